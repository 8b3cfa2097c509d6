//! [`Lie`]: a message that breaks exactly one check.

use std::collections::BTreeMap;

use crate::{Keys, NodeId, Protocol};

/// An invalid message, for testing that [`Protocol::check`] rejects it.
///
/// It is derived from a valid message and breaks exactly one rule. If the check for that rule is missing, the message
/// is therefore accepted, and the test fails.
#[derive(Clone, Debug)]
pub struct Lie<M> {
    /// What is wrong with the message.
    pub flaw: &'static str,
    /// The member or client that is presented to the checker as the message's sender.
    pub from: NodeId,
    /// The deliberately invalid message.
    pub message: M,
}

/// The keys and settings that a protocol needs to build a [`Lie`]: a deliberately invalid message that tests its
/// checks.
#[derive(Debug)]
pub struct LieSetup<'a, P: Protocol> {
    /// The id of the cluster, which is part of everything that is signed.
    pub cluster_id: u64,
    /// The secret keys of everybody: members, former members, nodes that are not members yet, clients and the operator.
    pub keys: &'a BTreeMap<NodeId, Keys>,
    /// The protocol settings of the replica that receives the invalid message.
    pub options: &'a P::Options,
    /// The receiver's checker.
    pub checker: &'a P::Checker,
}
