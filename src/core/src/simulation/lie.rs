//! [`Lie`]: a message that breaks exactly one check.

use std::collections::BTreeMap;

use crate::{Keys, NodeId, Protocol};

/// A message that [`Protocol::check`] must not accept. It is made from a valid one, and breaks one rule and nothing else,
/// so no other check can hide that this one is missing.
#[derive(Clone, Debug)]
pub struct Lie<M> {
    /// What is wrong with it.
    pub flaw: &'static str,
    /// The member or client from whose link the checker gets it.
    pub from: NodeId,
    /// The message.
    pub message: M,
}

/// What lies are made with.
#[derive(Debug)]
pub struct LieSetup<'a, P: Protocol> {
    /// Part of everything that is signed.
    pub cluster_id: u64,
    /// The secret keys of everybody: members, former members, nodes that are none yet, clients and the operator.
    pub keys: &'a BTreeMap<NodeId, Keys>,
    /// The receiver's settings.
    pub options: &'a P::Options,
    /// The receiver's checker.
    pub checker: &'a P::Checker,
}
