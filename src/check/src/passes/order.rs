//! Checks that the order of revisions agrees with real time, without replaying anything.
//!
//! Revisions order all operations that carry one: first the write that created a revision, then the reads at it, then
//! the next write. If an operation comes after another one in this order but returned before that one was called, there
//! is no linearization. A single pass through the order that tracks the latest call so far finds every such pair.
//! Nothing else needs to be checked: operations can be assigned points in time in this order, each between its call and
//! its return, exactly if no operation returns before one that precedes it is called.

use std::collections::BTreeMap;

use consensusctl_core::text::counted;
use consensusctl_kv::Op;

use crate::classify::knowledge::Knowledge;
use crate::classify::run::{ClassifiedHistory, Placement};
use crate::explain::{Explanation, Rule, Verdict, name, seconds};
use crate::mismatch::Mismatch;

/// Tracks which of the operations visited so far was called last. A pass over the operations in their logical order
/// uses this to find violations of real-time order.
#[derive(Clone, Debug, Default)]
pub(crate) struct LatestCall {
    overall: Option<usize>,
    /// The index of each client's most recently called operation.
    ///
    /// This is tracked per client because a client's consecutive operations have a known order, even if their
    /// timestamps are equal.
    by_client: BTreeMap<u64, usize>,
}

impl LatestCall {
    pub(crate) fn add(&mut self, run: &ClassifiedHistory<'_>, index: usize) {
        let invoked = run.ops[index].invoked;
        if self.overall.is_none_or(|latest| run.ops[latest].invoked < invoked) {
            self.overall = Some(index);
        }
        let own = self.by_client.entry(run.operation(index).client).or_insert(index);
        *own = (*own).max(index);
    }

    /// Checks whether placing operation `index` next in the execution order would violate real-time order.
    ///
    /// If so, returns an already placed operation that was invoked only after operation `index` had returned.
    pub(crate) fn contradicts(&self, run: &ClassifiedHistory<'_>, index: usize) -> Option<usize> {
        let op = &run.ops[index];
        let overall = self.overall.filter(|&other| run.ops[other].invoked > op.completed);
        let own = self.by_client.get(&op.operation.client).copied();
        overall.or(own.filter(|&other| other > index && run.ops[other].invoked >= op.completed))
    }
}

/// Checks that a history has enough writes to account for the revisions observed, and that the order of the revisions
/// agrees with real time.
pub(crate) fn check(run: &ClassifiedHistory<'_>) -> Result<(), Verdict> {
    revisions_exist(run)?;
    order_in_time(run)
}

/// Checks that enough writes exist to explain each revision in a reply.
///
/// Two kinds of writes count: known writes up to that revision, and writes with unknown outcomes that were called
/// before the reply arrived.
fn revisions_exist(run: &ClassifiedHistory<'_>) -> Result<(), Verdict> {
    let maybe: Vec<u64> = run.at(Placement::MaybeWrite).map(|index| run.ops[index].invoked).collect();
    let seen = run.ops.iter().enumerate().filter_map(|(index, op)| {
        let revision = op.place.revision()?;
        Some((revision, op.place != Placement::Write(revision), index))
    });
    let mut seen: Vec<(i64, bool, usize)> = seen.collect();
    seen.sort_unstable();
    let mut known = 0;
    for (revision, read, index) in seen {
        known += usize::from(!read);
        let unknown = maybe.partition_point(|&invoked| invoked <= run.ops[index].completed);
        if revision - 1 > (known + unknown) as i64 {
            return Err(Verdict::Violated(too_many(run, index, revision, known + unknown)));
        }
    }
    Ok(())
}

/// Explains why operation `index` cannot have seen `revision`: at most `writes` writes can precede it, which is too
/// few.
///
/// If possible, the explanation names a specific revision that no operation can have created.
fn too_many(run: &ClassifiedHistory<'_>, index: usize, revision: i64, writes: usize) -> Explanation {
    // Skip this for absurd revisions: listing everything missing below them would be useless.
    let sane = 2 * run.ops.len() as i64 + 1_000;
    if run.readers.keys().chain(run.writers.keys()).all(|&seen| seen < sane) {
        let knowledge = Knowledge::new(run);
        let impossible = |gap: &i64| knowledge.candidates(*gap).is_empty();
        let shown = knowledge.proofs.keys().copied().find(impossible);
        if let Some(gap) = shown.or_else(|| knowledge.gaps.iter().copied().find(impossible)) {
            return Mismatch::Gap(gap).explain(run, &knowledge, |_| None);
        }
    }
    let operation = run.operation(index);
    let story = format!(
        "{} saw revision {revision}, but when it returned ({}), at most {} that can precede it had been called, and \
         the first write creates revision 2",
        name(operation),
        seconds(run.ops[index].completed),
        counted(writes as u64, "write", "writes")
    );
    Explanation::new(Rule::UnexplainedRevision, story, &[operation])
}

/// Checks that ordering the operations by revision is consistent with their call and return times.
fn order_in_time(run: &ClassifiedHistory<'_>) -> Result<(), Verdict> {
    let mut all = LatestCall::default();
    let mut writes = LatestCall::default();
    let mut revisions: Vec<i64> = run.writers.keys().chain(run.readers.keys()).copied().collect();
    revisions.sort_unstable();
    revisions.dedup();
    for revision in revisions {
        if let Some(&writer) = run.writers.get(&revision) {
            if let Some(other) = all.contradicts(run, writer) {
                return Err(went_back(run, writer, other));
            }
            all.add(run, writer);
            writes.add(run, writer);
        }
        let readers = run.readers.get(&revision).map_or(&[][..], Vec::as_slice);
        for &reader in readers {
            if let Some(other) = writes.contradicts(run, reader) {
                return Err(from_the_future(run, reader, other));
            }
            let linearizable = run.ops[reader].place == Placement::Read(revision);
            if let Some(other) = all.contradicts(run, reader).filter(|_| linearizable) {
                return Err(went_back(run, reader, other));
            }
        }
        readers
            .iter()
            .filter(|&&r| run.ops[r].place == Placement::Read(revision))
            .for_each(|&r| all.add(run, r));
    }
    Ok(())
}

/// The verdict when `early` returned before `late` was called, yet the revision of `late` is not higher.
fn went_back(run: &ClassifiedHistory<'_>, early: usize, late: usize) -> Verdict {
    let first = run.operation(early);
    let second = run.operation(late);
    let high = run.ops[early].place.revision();
    let low = run.ops[late].place.revision();
    let high = high.unwrap_or_default();
    let low = low.unwrap_or_default();
    let kind = match (run.ops[late].place, &second.op) {
        (Placement::Write(_), _) => "write",
        (_, Op::Range(_)) => "stale read",
        _ => "operation",
    };
    let compared = if high == low { "the same" } else { "lower" };
    let story = format!(
        "the {kind} on {} was called at {}, after {} had returned revision {high} at {}, yet its own revision {low} is \
         {compared}",
        name(second),
        seconds(run.ops[late].invoked),
        name(first),
        seconds(run.ops[early].completed)
    );
    Verdict::Violated(Explanation::new(Rule::RealTime, story, &[second, first]))
}

/// The verdict when a read returned a revision that includes a write which had not been called yet.
fn from_the_future(run: &ClassifiedHistory<'_>, reader: usize, writer: usize) -> Verdict {
    let read = run.operation(reader);
    let write = run.operation(writer);
    let story = format!(
        "{} returned revision {} at {}, although {}, which created revision {}, was not called until {}",
        name(read),
        run.ops[reader].place.revision().unwrap_or_default(),
        seconds(run.ops[reader].completed),
        name(write),
        run.ops[writer].place.revision().unwrap_or_default(),
        seconds(run.ops[writer].invoked)
    );
    Verdict::Violated(Explanation::new(Rule::FromTheFuture, story, &[read, write]))
}
