//! A primary that slows the cluster down, but stays below the limits at which backups call a primary slow.
//!
//! Only the end of the primary's turn bounds the cost of these attacks.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use consensusctl_core::{NodeId, Outgoing, Time};

use super::held::{HeldMessages, almost_a_timeout};
use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox, SlotId};
use crate::message::{Message, Sequence, Signed};

/// How long a proposal is held, in rounds of votes.
///
/// Backups allow four agreements, which are eight rounds. The proposal's own way to the backups takes up to one round.
const HELD_ROUNDS: u32 = 7;

/// The number of recent slots from which the length of a round is taken. Few slots follow a change of load quickly.
const MEASURED_SLOTS: usize = 8;

/// A late agreement takes the request timeout divided by this number.
///
/// A request may wait for one slot before it gets its own, and must not time out even then.
const AGREEMENTS_PER_TIMEOUT: u32 = 4;

/// Creates the variant of the attack that `aim` names.
pub(in crate::adversary) fn create(aim: Option<&str>) -> Result<Box<dyn AttackStrategy>, String> {
    match aim {
        None | Some("on=proposals") => Ok(Box::new(LateProposals::default())),
        Some("on=batches") => Ok(Box::new(SingleRequests)),
        Some("on=agreement") => Ok(Box::new(LateAgreement::default())),
        Some(aim) => {
            Err(format!("`drag` takes on=proposals, on=batches or on=agreement as its aim, not `{aim}`"))
        }
    }
}

/// The slot that `message` proposes, if the message is a proposal of the faulty replica.
fn own_proposal(me: &FaultyReplica, message: &Message) -> Option<SlotId> {
    let Message::PrePrepare { pre_prepare: Signed { body, .. }, .. } = message else { return None };
    (body.replica == me.id()).then_some((body.view, body.sequence))
}

/// Holds each proposal for just under four times as long as the backups take to agree on a slot.
#[derive(Debug, Default)]
struct LateProposals {
    held: HeldMessages,
    /// The backups' votes for the latest proposals.
    votes: BTreeMap<SlotId, Votes>,
    /// For each recent slot, the time from a quorum of PREPAREs to a quorum of COMMITs.
    rounds: VecDeque<Duration>,
}

/// The backups that have voted for a slot, with one bit for each backup.
#[derive(Debug, Default)]
struct Votes {
    prepares: u64,
    commits: u64,
    /// When the PREPAREs reached a quorum.
    prepared: Option<Time>,
}

impl LateProposals {
    /// The median length of a round of votes; zero before the first measurement.
    fn round(&self) -> Duration {
        let mut rounds: Vec<Duration> = self.rounds.iter().copied().collect();
        rounds.sort_unstable();
        rounds.get(rounds.len() / 2).copied().unwrap_or_default()
    }
}

impl AttackStrategy for LateProposals {
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        let Some(slot) = own_proposal(me, &outgoing.message) else { return out.push(outgoing) };
        self.votes.entry(slot).or_default();
        if self.votes.len() > MEASURED_SLOTS {
            self.votes.pop_first();
        }
        let delay = almost_a_timeout(me).min(self.round() * HELD_ROUNDS);
        self.held.hold(outgoing, me.now + delay, out);
    }

    fn observe(&mut self, me: &FaultyReplica, _: NodeId, message: &Message, _: &mut Outbox) {
        // The primary completes each quorum.
        let is_quorum = |backups: u64| backups.count_ones() as usize + 1 >= me.quorum.quorum();
        match message {
            Message::Prepare(Signed { body, .. }) => {
                let Some(votes) = self.votes.get_mut(&(body.view, body.sequence)) else { return };
                votes.prepares |= me.quorum.bit(body.replica);
                if is_quorum(votes.prepares) {
                    votes.prepared.get_or_insert(me.now);
                }
            }
            Message::Commit(Signed { body, .. }) => {
                let slot = (body.view, body.sequence);
                let Some(votes) = self.votes.get_mut(&slot) else { return };
                votes.commits |= me.quorum.bit(body.replica);
                if is_quorum(votes.commits) {
                    self.rounds.extend(votes.prepared.map(|prepared| me.now.since(prepared)));
                    self.votes.remove(&slot);
                }
                if self.rounds.len() > MEASURED_SLOTS {
                    self.rounds.pop_front();
                }
            }
            _ => {}
        }
    }

    fn deadline(&self) -> Option<Time> {
        self.held.deadline()
    }

    fn on_timeout(&mut self, me: &FaultyReplica, out: &mut Outbox) {
        self.held.release(me.now, out);
    }
}

/// Proposes without delay, but puts only one request into each slot.
#[derive(Debug)]
struct SingleRequests;

impl AttackStrategy for SingleRequests {
    fn proposes_singly(&self) -> bool {
        true
    }
}

/// Sends each proposal late to f backups, and withholds its own COMMIT, so that the others must wait for those backups.
///
/// The late backups change with each slot. So every backup mostly sees prompt proposals and a slow agreement.
#[derive(Debug, Default)]
struct LateAgreement {
    held: HeldMessages,
}

impl AttackStrategy for LateAgreement {
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        if let Message::Commit(Signed { body, .. }) = &outgoing.message
            && body.replica == me.id()
            && me.is_primary(body.view)
        {
            return;
        }
        if own_proposal(me, &outgoing.message).is_some_and(|(_, sequence)| is_late(me, outgoing.to, sequence))
        {
            let delay = me.options.request_timer() / AGREEMENTS_PER_TIMEOUT;
            self.held.hold(outgoing, me.now + delay, out);
        } else {
            out.push(outgoing);
        }
    }

    fn deadline(&self) -> Option<Time> {
        self.held.deadline()
    }

    fn on_timeout(&mut self, me: &FaultyReplica, out: &mut Outbox) {
        self.held.release(me.now, out);
    }
}

/// Whether `backup` is one of the f backups that receive the proposal for `sequence` late.
fn is_late(me: &FaultyReplica, backup: NodeId, sequence: Sequence) -> bool {
    let backups = me.peers().count() as u64;
    let position = me.peers().position(|peer| peer == backup);
    position.is_some_and(|position| (position as u64 + sequence.0) % backups < me.quorum.f() as u64)
}
