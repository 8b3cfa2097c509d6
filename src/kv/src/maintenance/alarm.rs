//! [`Alarms`]: problems that an operator should know about, as in etcd.
//!
//! An alarm that concerns the whole cluster makes the store refuse writes until it is disarmed. An alarm that concerns
//! a single node refuses nothing, because the other nodes can continue.

use std::collections::BTreeSet;

use consensusctl_core::{Encode, NodeId};

use crate::{Alarm, AlarmKind, AlarmOp, KvError, LeaseOp, Op, StoreConfig};

/// The alarms that were raised and not yet disarmed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode)]
pub(crate) struct Alarms(pub(crate) BTreeSet<Alarm>);

impl Alarms {
    /// Executes an alarm operation, and returns the alarms that it has raised, disarmed or listed.
    pub(crate) fn execute(&mut self, config: &StoreConfig, op: AlarmOp) -> Result<Vec<Alarm>, KvError> {
        match op {
            AlarmOp::Raise(alarm) => {
                let is_known = alarm.member == NodeId::ZERO || config.members.contains(&alarm.member);
                if !is_known {
                    return Err(KvError::MemberNotFound);
                }
                self.0.insert(alarm);
                Ok(vec![alarm])
            }
            AlarmOp::Disarm(alarm) => Ok(self.0.take(&alarm).into_iter().collect()),
            AlarmOp::List => Ok(self.0.iter().copied().collect()),
        }
    }

    /// The error for writes that add data, if there is a reason to refuse them.
    pub(crate) fn refusal(&self) -> Option<KvError> {
        let has = |kind| self.0.contains(&Alarm { kind, member: NodeId::ZERO });
        if has(AlarmKind::Corrupt) {
            Some(KvError::Corrupt)
        } else if has(AlarmKind::NoSpace) {
            Some(KvError::NoSpace)
        } else {
            None
        }
    }

    /// Refuses an operation if an alarm forbids it.
    pub(crate) fn check(&self, op: &Op) -> Result<(), KvError> {
        match self.refusal() {
            Some(KvError::Corrupt) if changes_data(op) => Err(KvError::Corrupt),
            Some(KvError::NoSpace) if op.adds_data() => Err(KvError::NoSpace),
            _ => Ok(()),
        }
    }
}

/// Whether `op` may write keys, grant or revoke a lease, or compact the history. The `CORRUPT` alarm blocks such
/// operations.
fn changes_data(op: &Op) -> bool {
    match op {
        Op::Put(_)
        | Op::DeleteRange(_)
        | Op::Compact(_)
        | Op::Lease(LeaseOp::Grant { .. } | LeaseOp::Revoke(_)) => true,
        Op::Txn(txn) => !txn.is_read_only(),
        Op::Range(_)
        | Op::ContinueCompaction
        | Op::OpenSession
        | Op::Lease(_)
        | Op::Alarm(_)
        | Op::Auth(_)
        | Op::Configure(_)
        | Op::PinSnapshot => false,
    }
}

impl Op {
    /// Whether the operation may need more space. Deletions do not count: they need space only until the next
    /// compaction.
    pub fn adds_data(&self) -> bool {
        match self {
            Self::Put(_) | Self::Lease(LeaseOp::Grant { .. }) => true,
            Self::Txn(txn) => txn.puts(),
            _ => false,
        }
    }
}
