//! A replica that lies only to the operator.

use super::super::message::Message;
use super::attack::{Attack, FaultyReplica};
use crate::consensus::Outgoing;

/// Follows the protocol. Its node falsifies the status: see [`Behaviour::FALSE_STATUS`](crate::consensus::Behaviour::FALSE_STATUS).
#[derive(Debug)]
pub(super) struct FalseStatus;

impl Attack for FalseStatus {
    fn tamper(&mut self, _me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Vec<Outgoing<Message>>) {
        out.push(outgoing);
    }
}
