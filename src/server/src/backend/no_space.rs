//! [`SpaceAlarm`]: keeps writes out of the log while the alarm `NOSPACE` is raised.
//!
//! The store refuses a write only after every node has logged it. Clients that keep trying would use up the space that is
//! reserved for deletions and compactions. So once the store has refused a write, a port reads the alarms before it orders
//! another write. The read is linearizable, so no write is refused after the alarm was disarmed.

use std::sync::atomic::{AtomicBool, Ordering};

use consensusctl_core::NodeId;
use consensusctl_kv::{Alarm, AlarmKind, AlarmOp, KvError, Op, Response};
use tonic::Status;

use super::identity::UserIdentity;
use super::upstream::Upstream;
use crate::api::errors::{store_error, store_error_of};

/// The size in bytes from which a gateway checks the alarm before a write. Under BFT, the check itself is written to
/// the log.
const LARGE_WRITE_BYTES: usize = 4 << 10;

/// What a port knows about the alarm `NOSPACE`.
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

    /// Whether an operation of this size has to pass [`check`](Self::check).
    pub(super) fn concerns(&self, upstream: &Upstream, op: &Op, bytes: usize) -> bool {
        let saves_space = matches!(upstream, Upstream::Node(_)) || bytes >= LARGE_WRITE_BYTES;
        saves_space && self.was_seen.load(Ordering::Relaxed) && op.adds_data()
    }

    /// Fails if the alarm is still raised.
    pub(super) async fn check(&self, upstream: &Upstream, identity: UserIdentity) -> Result<(), Status> {
        let (response, _) = upstream.read(identity, Op::Alarm(AlarmOp::List), 0).await?;
        let alarm = Alarm { kind: AlarmKind::NoSpace, member: NodeId::ZERO };
        if matches!(response, Response::Alarm(listed) if listed.alarms.contains(&alarm)) {
            return Err(store_error(KvError::NoSpace));
        }
        self.was_seen.store(false, Ordering::Relaxed);
        Ok(())
    }
}
