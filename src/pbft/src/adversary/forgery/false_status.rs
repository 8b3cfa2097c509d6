//! A replica that lies only to the operator.

use crate::adversary::attack::AttackStrategy;

/// Follows the protocol. The replica's node falsifies the status: see
/// [`AttackKind::FALSE_STATUS`](consensusctl_core::AttackKind::FALSE_STATUS).
#[derive(Debug)]
pub(crate) struct FalseStatus;

impl AttackStrategy for FalseStatus {}
