//! Chooses which messages a part-time attack affects. Messages about the same subject share one choice.

use consensusctl_core::Attack;

use super::attack::FaultyReplica;
use crate::message::{Message, ReadReport, Signed};

/// The domain separator for the random choice of when to attack.
///
/// It is passed to [`FaultyReplica::choose`], so that this choice is independent of the random choices within an
/// attack.
const OCCASION: u64 = 0x0CCA_5104;

/// The tag for messages that concern a log slot. It is one of the inputs to the pseudorandom choice in [`draw`].
const SLOT: u64 = 1;
const CHECKPOINT: u64 = 2;
const VIEW: u64 = 3;
const STATUS: u64 = 4;
const REQUEST: u64 = 5;
const STATE: u64 = 6;
const EVIDENCE: u64 = 7;
const MEMBERS: u64 = 8;
const MOMENT: u64 = 9;

/// Draws the pseudorandom number below [`Attack::ALWAYS`] that decides whether to attack a message.
///
/// Messages about the same subject, such as one slot in one view, get the same number. So an equivocation affects
/// either all messages about a slot or none.
pub(super) fn draw(me: &FaultyReplica, message: &Message) -> u16 {
    draw_about(me, subject(message))
}

/// Draws the number that decides whether to attack at the current time, for a choice that concerns no message.
pub(super) fn draw_now(me: &FaultyReplica) -> u16 {
    draw_about(me, [MOMENT, me.now.since_origin().as_micros() as u64, 0, 0])
}

fn draw_about(me: &FaultyReplica, [kind, one, two, three]: [u64; 4]) -> u16 {
    let drawn = me.choose(Attack::ALWAYS.into(), &[OCCASION, kind, one, two, three]);
    u16::try_from(drawn).unwrap_or(Attack::ALWAYS)
}

fn subject(message: &Message) -> [u64; 4] {
    match message {
        Message::PrePrepare { pre_prepare: Signed { body, .. }, .. } => {
            [SLOT, body.view.0, body.sequence.0, 0]
        }
        Message::Prepare(Signed { body, .. }) => [SLOT, body.view.0, body.sequence.0, 0],
        Message::Commit(Signed { body, .. }) => [SLOT, body.view.0, body.sequence.0, 0],
        Message::Checkpoint(Signed { body, .. }) => [CHECKPOINT, body.sequence.0, 0, 0],
        Message::Stable(stable) => [CHECKPOINT, stable.sequence().0, 0, 0],
        Message::ViewChange(Signed { body, .. }) => [VIEW, body.view.0, body.replica.0, 0],
        Message::NewView(Signed { body, .. }) => [VIEW, body.view.0, body.replica.0, 0],
        Message::Status(Signed { body, .. }) => [STATUS, body.view.0, body.stable.0, body.committed.0],
        Message::Request(Signed { body, .. }) => {
            let first = body.commands.first().map_or(0, |(counter, _)| *counter);
            [REQUEST, body.client.0, body.incarnation, first]
        }
        Message::Reply(Signed { body, .. }) | Message::Disputed(Signed { body, .. }) => {
            let first = body.results.first().map_or(0, |(counter, _)| *counter);
            [REQUEST, body.client.0, body.incarnation, first]
        }
        Message::FetchBatch(fetch) => [STATE, fetch.sequence.0, 0, 0],
        Message::Batch { sequence, .. } => [STATE, sequence.0, 0, 0],
        Message::FetchState(fetch) => [STATE, fetch.sequence.0, fetch.number.into(), 1],
        Message::State(state) => [STATE, state.sequence.0, state.number.into(), 1],
        Message::Read(round) | Message::ReadReport(ReadReport { round, .. }) => {
            [REQUEST, 0, round.incarnation, round.number]
        }
        Message::Evidence(_) => [EVIDENCE, 0, 0, 0],
        Message::FetchMembers(fetch) => [MEMBERS, fetch.after.0, 0, 0],
        Message::Members(successors) | Message::Successors(successors) => {
            [MEMBERS, successors.last().map_or(0, |next| next.configuration.index.0), 0, 0]
        }
    }
}
