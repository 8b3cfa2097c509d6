//! A replica that lies only to the operator.

use consensusctl_core::Outgoing;

use crate::adversary::attack::{AttackContext, FaultyReplica};
use crate::message::Message;

/// Follows the protocol. Its node falsifies the status: see [`AttackKind::FALSE_STATUS`](consensusctl_core::AttackKind::FALSE_STATUS).
#[derive(Debug)]
pub(crate) struct FalseStatus;

impl AttackContext for FalseStatus {
    fn tamper(&mut self, _me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Vec<Outgoing<Message>>) {
        out.push(outgoing);
    }
}
