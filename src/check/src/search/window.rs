//! Finds the revisions at which an error reply may have occurred. Errors carry no revision, so the bounds come from the
//! operations before and after them in real time.

use consensusctl_kv::KvError;

use crate::classify::run::{ClassifiedHistory, Placement};
use crate::history::{CallOutcome, Consistency};

/// An error reply, and the range of revisions in which it may have occurred. The model must return the same error for
/// at least one of these revisions.
#[derive(Debug)]
pub(crate) struct ErrorWindow {
    pub(crate) index: usize,
    pub(crate) error: KvError,
    pub(crate) first: i64,
    pub(crate) last: i64,
}

/// Computes an [`ErrorWindow`] for each error reply that depends on the state of keys or on the revision.
pub(crate) fn windows(run: &ClassifiedHistory<'_>) -> Vec<ErrorWindow> {
    // Sorted by return time, the highest revision returned so far; sorted by call time, the lowest revision called from
    // then on.
    let mut returned = Vec::new();
    let mut called = Vec::new();
    for op in &run.ops {
        match op.place {
            Placement::Write(revision) => {
                returned.push((op.completed, revision));
                called.push((op.invoked, revision - 1));
            }
            Placement::Read(revision) => {
                returned.push((op.completed, revision));
                called.push((op.invoked, revision));
            }
            _ => {}
        }
    }
    let seen = run.writers.keys().chain(run.readers.keys()).copied().max().unwrap_or(1);
    returned.sort_unstable();
    called.sort_unstable();
    let mut highest = 1;
    for (_, revision) in &mut returned {
        highest = highest.max(*revision);
        *revision = highest;
    }
    let mut lowest = seen;
    for (_, revision) in called.iter_mut().rev() {
        lowest = lowest.min(*revision);
        *revision = lowest;
    }
    let first_maybe = run.at(Placement::MaybeWrite).map(|index| run.ops[index].invoked).min();
    let errors = run.ops.iter().enumerate().filter_map(|(index, op)| match op.operation.outcome {
        CallOutcome::Error(error) if op.place == Placement::Floating && depends_on_keys(error) => {
            let earlier = returned.partition_point(|(completed, _)| *completed < op.invoked);
            let later = called.partition_point(|(invoked, _)| *invoked <= op.completed);
            let first = if op.operation.consistency == Consistency::Serializable || earlier == 0 {
                1
            } else {
                returned[earlier - 1].1
            };
            let last = called.get(later).map_or(seen, |(_, revision)| *revision);
            // After the last revision seen, writes with unknown outcomes may have been executed that only this error
            // shows.
            if last == seen && first_maybe.is_some_and(|invoked| invoked <= op.completed) {
                return None;
            }
            Some(ErrorWindow { index, error, first, last: last.max(first) })
        }
        _ => None,
    });
    errors.collect()
}

/// Whether `error` depends only on the store's keys and revision, so that replaying the history can verify it.
///
/// This excludes errors that depend on leases, alarms, permissions or the grouping of commands into slots, because a
/// history does not show these. It also excludes errors about compacted revisions, which the `compaction` pass checks.
fn depends_on_keys(error: KvError) -> bool {
    use KvError::{Compacted, Corrupt, LeaseNotFound, NoSpace, SlotResultsTooLarge};
    !matches!(error, Compacted | LeaseNotFound | NoSpace | Corrupt | SlotResultsTooLarge)
        && !error.is_denial()
}
