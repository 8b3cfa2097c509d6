//! [`SpaceAlarm`]: keeps writes out of the log while the alarm `NOSPACE` is raised.
//!
//! The store refuses a write only after every node has logged it. Clients that keep trying would use up the space that is
//! reserved for deletions and compactions. So once the store has refused a write, a port reads the alarms before it orders
//! another write. The read is linearizable, so no write is refused after the alarm was disarmed.

use std::sync::atomic::{AtomicBool, Ordering};

use consensusctl_core::NodeId;
use consensusctl_kv::{Alarm, AlarmKind, AlarmOp, KvError, Op, Response};
use tonic::Status;

use crate::api::errors::{ExecuteResult, store_error, store_error_of};

/// Remembers whether the server has seen the cluster's `NOSPACE` alarm.
#[derive(Debug, Default)]
pub(super) struct SpaceAlarm {
    was_seen: AtomicBool,
}

impl SpaceAlarm {
    /// Notes that a command has failed with this status.
    pub(super) fn on_refusal(&self, status: &Status) {
        if store_error_of(status) == Some(KvError::NoSpace) {
            self.was_seen.store(true, Ordering::Relaxed);
        }
    }

    /// Whether `op` must pass [`check`](Self::check) before it is proposed, because it adds data and the alarm
    /// `NOSPACE` may be raised.
    pub(super) fn concerns(&self, op: &Op) -> bool {
        self.was_seen.load(Ordering::Relaxed) && op.adds_data()
    }

    /// Lists the cluster's alarms with `read`, and fails if the `NoSpace` alarm is among them. `read` must be
    /// linearizable.
    pub(super) async fn check<F: Future<Output = ExecuteResult>>(
        &self,
        read: impl FnOnce(Op) -> F,
    ) -> Result<(), Status> {
        // In a box, because space for the read would make every write larger.
        let (response, _) = Box::pin(read(Op::Alarm(AlarmOp::List))).await?;
        let alarm = Alarm { kind: AlarmKind::NoSpace, member: NodeId::ZERO };
        if matches!(response, Response::Alarm(listed) if listed.alarms.contains(&alarm)) {
            return Err(store_error(KvError::NoSpace));
        }
        self.was_seen.store(false, Ordering::Relaxed);
        Ok(())
    }
}
