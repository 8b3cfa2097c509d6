//! A replica that receives everything and sends nothing.

use consensusctl_core::Outgoing;

use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox};
use crate::message::Message;

#[derive(Debug)]
pub(crate) struct Silent;

impl AttackStrategy for Silent {
    fn tamper(&mut self, _: &FaultyReplica, _: Outgoing<Message>, _: &mut Outbox) {}
}
