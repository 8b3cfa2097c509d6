//! [`HeldMessages`]: the messages that an attack sends later.

use std::collections::VecDeque;
use std::time::Duration;

use consensusctl_core::{Outgoing, Time};

use crate::adversary::attack::{FaultyReplica, Outbox};
use crate::message::Message;

/// The longest delay that lets no request time out, in tenths of the request timeout.
///
/// The remaining tenths let a busy machine reach agreement before the request times out.
const DELAY_TENTHS: u32 = 8;

/// The maximum number of messages that are held back. Above that, the oldest one is sent early.
const MAX_HELD: usize = 4096;

/// The delay that ends just before the backups' request timers expire.
pub(super) fn almost_a_timeout(me: &FaultyReplica) -> Duration {
    me.options.request_timer() * DELAY_TENTHS / 10
}

/// Messages that are held back, each with the time at which it is due. The messages are not reordered.
#[derive(Debug, Default)]
pub(super) struct HeldMessages(VecDeque<(Time, Outgoing<Message>)>);

impl HeldMessages {
    /// Holds a message back until `due`. If too many messages are held, adds the oldest one to `out`.
    pub(super) fn hold(&mut self, outgoing: Outgoing<Message>, due: Time, out: &mut Outbox) {
        self.0.push_back((due, outgoing));
        if self.0.len() > MAX_HELD {
            out.extend(self.0.pop_front().map(|(_, oldest)| oldest));
        }
    }

    /// When the oldest message is due.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.0.front().map(|(due, _)| *due)
    }

    /// Adds the messages that are due to `out`.
    pub(super) fn release(&mut self, now: Time, out: &mut Outbox) {
        while let Some((_, outgoing)) = self.0.pop_front_if(|(due, _)| *due <= now) {
            out.push(outgoing);
        }
    }
}
