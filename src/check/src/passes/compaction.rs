//! Checks compactions and everything that depends on them, separately from the replay.
//!
//! A compaction changes no revision and no key. It only forbids reads below its revision, and compactions at or below
//! it. So the replay ignores compactions and keeps every revision readable, and this pass compares successful and
//! refused requests with the compactions, which are ordered by the revisions of their replies:
//!
//! 1. A compaction that succeeded comes after all compactions at lower revisions.
//! 2. A successful read below a compaction's revision came before the compaction.
//! 3. A request that was refused as compacted came after a compaction above its revision.
//!
//! Serializable reads are exempt from 2, because their node may lag behind. A compaction with an unknown outcome is
//! assumed to have been executed if a refusal needs it, and not otherwise.

use std::collections::BTreeMap;

use consensusctl_kv::{KvError, Op};

use super::order::LatestCall;
use crate::classify::run::{ClassifiedHistory, Placement};
use crate::evidence::Footprint;
use crate::explain::{Explanation, Rule, Verdict, name};
use crate::history::CallOutcome;

/// A compaction that succeeded.
#[derive(Debug)]
struct Compaction {
    index: usize,
    /// Everything below this revision was removed.
    below: i64,
    /// Operations that certainly came after the compaction.
    until: Vec<usize>,
}

/// Checks that the compactions in a history are consistent with the requests that were served or refused.
pub(crate) fn check(run: &ClassifiedHistory<'_>) -> Result<(), Verdict> {
    let mut chain = compactions(run)?;
    let served = served(run);
    for compaction in &chain {
        let revision = place(run, compaction.index);
        if let Some(&(index, ..)) =
            served.iter().find(|&&(_, at, asked)| at > revision && asked < compaction.below)
        {
            return Err(served_after(run, index, compaction));
        }
    }
    refusals(run, &mut chain)?;
    in_time(run, &chain, &served)
}

fn place(run: &ClassifiedHistory<'_>, index: usize) -> i64 {
    run.ops[index].place.revision().unwrap_or_default()
}

/// Returns the successful compactions in ascending order of the compacted revision, which is the only order in which
/// they can all succeed.
fn compactions(run: &ClassifiedHistory<'_>) -> Result<Vec<Compaction>, Verdict> {
    let mut chain: Vec<Compaction> = run
        .ops
        .iter()
        .enumerate()
        .filter(|(_, op)| matches!(op.place, Placement::Read(_)))
        .filter_map(|(index, op)| match &op.operation.op {
            Op::Compact(request) => Some(Compaction { index, below: request.revision, until: Vec::new() }),
            _ => None,
        })
        .collect();
    chain.sort_by_key(|compaction| (place(run, compaction.index), compaction.below));
    if let Some(compaction) = chain.iter().find(|compaction| compaction.below > place(run, compaction.index))
    {
        let operation = run.operation(compaction.index);
        let story = format!("{} compacted a revision that the store had not reached yet", name(operation));
        return Err(violated(&story, &[operation]));
    }
    if let Some([first, second]) = chain.array_windows().find(|[first, second]| first.below >= second.below) {
        let first = run.operation(first.index);
        let second = run.operation(second.index);
        let story =
            format!("{} succeeded although {} had already compacted that far", name(second), name(first));
        return Err(violated(&story, &[second, first]));
    }
    Ok(chain)
}

/// Returns the successful reads of an explicit revision, as `(operation index, store revision, requested revision)`.
///
/// Reads within transactions are left out. Whether they were executed depends on the branch, and this pass must not
/// report false violations.
fn served(run: &ClassifiedHistory<'_>) -> Vec<(usize, i64, i64)> {
    let numbered = run.ops.iter().enumerate().filter_map(|(index, op)| match (&op.operation.op, op.place) {
        (Op::Range(request), Placement::Read(at)) if request.revision > 0 => {
            Some((index, at, request.revision))
        }
        _ => None,
    });
    numbered.collect()
}

/// Checks that some compaction can explain each "compacted" error, and records which operations must have come after
/// each compaction.
fn refusals(run: &ClassifiedHistory<'_>, chain: &mut [Compaction]) -> Result<(), Verdict> {
    let maybe: Vec<(u64, i64)> = run
        .ops
        .iter()
        .filter(|op| op.operation.outcome.is_uncertain())
        .filter_map(|op| match &op.operation.op {
            Op::Compact(request) => Some((op.invoked, request.revision)),
            _ => None,
        })
        .collect();
    for (index, op) in run.ops.iter().enumerate() {
        if op.operation.outcome != CallOutcome::Error(KvError::Compacted) {
            continue;
        }
        // A read at the compacted revision succeeds, but a compaction there is refused.
        let above = match &op.operation.op {
            Op::Compact(request) => Some(request.revision),
            Op::Range(request) => (request.revision > 0).then(|| request.revision + 1),
            op => Footprint::of(op).asks_for.map(|asked| asked + 1),
        };
        let Some(above) = above else {
            let story =
                format!("{} was refused as compacted, but does not ask for a revision", name(op.operation));
            return Err(violated(&story, &[op.operation]));
        };
        // As in etcd, a new store counts as compacted at -1, and a transaction is checked against that.
        if above < 0 || maybe.iter().any(|&(invoked, revision)| revision >= above && invoked <= op.completed)
        {
            continue;
        }
        let cause = chain.iter_mut().find(|compaction| compaction.below >= above);
        let Some(cause) = cause.filter(|cause| run.ops[cause.index].invoked <= op.completed) else {
            let story = format!(
                "{} was refused as compacted, but no compaction that far had been requested",
                name(op.operation)
            );
            return Err(violated(&story, &[op.operation]));
        };
        cause.until.push(index);
    }
    Ok(())
}

/// Checks that the order of reads and compactions agrees with real time.
///
/// A read that succeeded at some revision must have taken effect before that revision was compacted. So the read must
/// have been called before the compaction returned. If another request failed because of the compaction, the read must
/// also have been called before that request returned.
fn in_time(
    run: &ClassifiedHistory<'_>,
    chain: &[Compaction],
    served: &[(usize, i64, i64)],
) -> Result<(), Verdict> {
    let mut before = LatestCall::default();
    let mut earlier: BTreeMap<i64, Vec<usize>> = BTreeMap::new();
    for &(index, _, asked) in served {
        earlier.entry(asked).or_default().push(index);
    }
    for compaction in chain {
        // Successful reads below this compaction's revision precede it, and all later compactions.
        let later = earlier.split_off(&compaction.below);
        std::mem::replace(&mut earlier, later)
            .into_values()
            .flatten()
            .for_each(|index| before.add(run, index));
        if let Some(other) = before.contradicts(run, compaction.index) {
            return Err(served_after(run, other, compaction));
        }
        before.add(run, compaction.index);
        if let Some((seen, other)) =
            compaction.until.iter().find_map(|&seen| Some((seen, before.contradicts(run, seen)?)))
        {
            let refused = run.operation(seen);
            let other = run.operation(other);
            let story = format!(
                "{} was refused as compacted, although {}, which was called later, must precede the compaction",
                name(refused),
                name(other)
            );
            return Err(violated(&story, &[refused, other, run.operation(compaction.index)]));
        }
    }
    Ok(())
}

fn served_after(run: &ClassifiedHistory<'_>, index: usize, compaction: &Compaction) -> Verdict {
    let operation = run.operation(index);
    let cause = run.operation(compaction.index);
    let story = format!(
        "{} came after {}, which compacted up to revision {}, so it should have been refused",
        name(operation),
        name(cause),
        compaction.below
    );
    violated(&story, &[operation, cause])
}

fn violated(story: &str, operations: &[&crate::Operation]) -> Verdict {
    Verdict::Violated(Explanation::new(Rule::Compaction, story, operations))
}
