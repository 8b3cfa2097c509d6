//! [`SnapshotLoop`]: paces the snapshot store, and routes its results.

use std::time::Duration;

use consensusctl_core::{Input, StateMachine, Time};
use consensusctl_wal::WalError;

use super::FULL_DISK_RETRY_INTERVAL;
use crate::executor::ExecutorWork;
use crate::snapshot_store::{SnapshotResult, SnapshotStore};

/// How long the snapshot loop rests after a step, as a multiple of the step's duration. So a snapshot takes at most a
/// quarter of the disk's time and of a core, and few syncs of the log coincide with a sync of the snapshot.
const REST_PER_STEP: u32 = 3;

/// The maximum pause that the snapshot loop makes between two steps of writing a snapshot.
///
/// A pause is proportional to the duration of the preceding step. It is capped because a very slow step has spent most
/// of its time waiting for other work.
const LONGEST_REST: Duration = Duration::from_millis(30);

/// Whether the log grows so fast that a snapshot must be written without pauses.
///
/// `saved` is the number of snapshot bytes written so far, and `logged` the number of log bytes written since the
/// snapshot began. Until the snapshot is finished, overwritten values stay in memory, and the log cannot be truncated.
const fn is_urgent(saved: u64, logged: u64) -> bool {
    logged > (16 << 20) + saved / 16
}

/// An action that the driver of a [`SnapshotLoop`] must carry out. `T` is the protocol's type of messages.
pub enum SnapshotOutput<T, M: StateMachine> {
    /// A report for the core loop.
    Report(Input<T>),
    /// Work for the apply loop.
    Apply(ExecutorWork<M>),
}

/// The loop around the [`SnapshotStore`].
///
/// A round begins when work arrives, or at the [deadline](Self::deadline). The driver calls [`step`](Self::step) and
/// [`on_stepped`](Self::on_stepped), and [routes](Self::route) the step's result.
#[derive(Debug, Default)]
pub struct SnapshotLoop {
    /// When to try a full disk again.
    retry_at: Option<Time>,
    /// When to write the next piece of this node's own snapshot.
    rested_at: Time,
    /// How many bytes the log had written when the current snapshot began.
    logged_before: u64,
    /// Whether this node's own snapshot was the only work at the last step.
    was_only_saving: bool,
}

impl SnapshotLoop {
    /// When the next round is due if no work arrives; `None` if there is nothing to do.
    pub fn deadline<M: StateMachine>(&self, store: &SnapshotStore<M>) -> Option<Time> {
        if store.is_idle() {
            return self.retry_at;
        }
        Some(if store.is_only_saving() { self.rested_at } else { Time::ZERO })
    }

    /// Lets the store do one unit of work. An error is final.
    pub fn step<M: StateMachine>(
        &mut self,
        now: Time,
        store: &mut SnapshotStore<M>,
    ) -> Result<Option<SnapshotResult<M>>, WalError> {
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            store.retry();
        }
        self.was_only_saving = store.is_only_saving();
        store.step()
    }

    /// Sets the next deadline after a step that `took` this long. `logged` is the number of bytes that the log has
    /// written since the node started.
    pub fn on_stepped<M: StateMachine>(
        &mut self,
        now: Time,
        took: Duration,
        logged: u64,
        store: &SnapshotStore<M>,
    ) {
        let saved = store.saved_bytes();
        if saved == 0 {
            self.logged_before = logged;
        }
        if self.was_only_saving && !is_urgent(saved, logged - self.logged_before) {
            self.rested_at = now + (took * REST_PER_STEP).min(LONGEST_REST);
        }
        if store.wants_retry() {
            self.retry_at.get_or_insert(now + FULL_DISK_RETRY_INTERVAL);
        }
    }

    /// Returns the outputs for the result of the store's last step.
    pub fn route<T, M: StateMachine>(
        result: SnapshotResult<M>,
        store: &SnapshotStore<M>,
    ) -> impl Iterator<Item = SnapshotOutput<T, M>> + use<T, M> {
        let size = store.size_after(&result).map(|size| SnapshotOutput::Report(Input::SnapshotSize(size)));
        let output = match result {
            SnapshotResult::Saved(meta) => Some(SnapshotOutput::Report(Input::Saved(meta))),
            SnapshotResult::Piece(piece) => Some(SnapshotOutput::Report(Input::Piece(piece))),
            SnapshotResult::Progress(progress) => Some(SnapshotOutput::Report(Input::Install(progress))),
            SnapshotResult::Received { meta, state, repair } => {
                Some(SnapshotOutput::Apply(ExecutorWork::Replace { meta, state, repair }))
            }
            SnapshotResult::Shrunk | SnapshotResult::Full => None,
        };
        size.into_iter().chain(output)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_urgent_once_the_log_outgrows_its_allowance() {
        assert!(!is_urgent(32 << 20, 18 << 20));
        assert!(is_urgent(32 << 20, (18 << 20) + 1));
    }
}
