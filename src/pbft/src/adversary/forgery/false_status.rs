//! A replica that lies only to the operator.

use crate::adversary::attack::AttackStrategy;

/// The attack that reports a false status; see
/// [`AttackKind::FALSE_STATUS`](consensusctl_core::AttackKind::FALSE_STATUS).
///
/// This type leaves the protocol's messages unchanged, because the status is falsified by the node that hosts the
/// replica.
#[derive(Debug)]
pub(crate) struct FalseStatus;

impl AttackStrategy for FalseStatus {}
