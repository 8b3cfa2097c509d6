//! A replica that proposes and votes late.

use std::collections::VecDeque;

use consensusctl_core::{Outgoing, Time};

use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox, VoteFields};
use crate::message::Message;

/// How long the adversary delays messages, in tenths of the request timeout.
///
/// The remaining tenths let a busy machine reach agreement before the request times out.
const DELAY_TENTHS: u32 = 8;

/// The maximum number of messages that are held back. Above that, the oldest one is sent early.
const MAX_HELD: usize = 4096;

/// The attack that delays messages until just before the backups' timers would expire.
///
/// A primary delays its proposals, and a backup delays its votes by the same time. Messages are not reordered.
#[derive(Debug, Default)]
pub(crate) struct Delay {
    held: VecDeque<(Time, Outgoing<Message>)>,
}

impl AttackStrategy for Delay {
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        if !is_held(me, &outgoing.message) {
            return out.push(outgoing);
        }
        self.held.push_back((me.now + me.options.request_timer() * DELAY_TENTHS / 10, outgoing));
        if self.held.len() > MAX_HELD {
            out.extend(self.held.pop_front().map(|(_, oldest)| oldest));
        }
    }

    fn deadline(&self) -> Option<Time> {
        self.held.front().map(|(due, _)| *due)
    }

    fn on_timeout(&mut self, me: &FaultyReplica, out: &mut Outbox) {
        while let Some((_, outgoing)) = self.held.pop_front_if(|(due, _)| *due <= me.now) {
            out.push(outgoing);
        }
    }
}

fn is_held(me: &FaultyReplica, message: &Message) -> bool {
    match message {
        Message::PrePrepare { pre_prepare, .. } => pre_prepare.body.replica == me.id(),
        Message::Prepare(_) | Message::Commit(_) => {
            !me.is_primary(me.view) && VoteFields::of(message).is_some_and(|vote| vote.replica == me.id())
        }
        _ => false,
    }
}
