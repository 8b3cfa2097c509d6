//! Replays a history on the model, and searches for the operations that created the revisions without a known writer.
//!
//! For each revision, the write is executed on the model, and every reply at that revision is compared with the
//! model's. At a revision without a known writer (a *gap*), the search tries a candidate; if replies differ later, it
//! goes back. This is the search of Wing and Gong (1993), with improvements from Lowe (2017) and from constraint
//! solvers. Three things keep it short:
//!
//! - A difference concerns certain keys. Only gaps after the last revision at which the state of those keys is certain,
//!   and only those whose candidates may write them, can be the cause. The search jumps back to the latest of these.
//!   When that gap runs out of candidates, the search jumps to the latest gap that any of its dead ends blamed.
//! - When the search reaches a gap again that it had jumped over, it tries the previous candidate first.
//! - If two candidates have the same operation, the second is not tried where the first failed: an operation that fits
//!   a gap in time fits every later gap.
//!
//! If the events of a watch differ from the model's and no gap can be the cause, the watch is wrong in every order. That is
//! noted, and the replay goes on without the watch. So one replay usually judges all watches.

mod window;
pub(crate) mod witness;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consensusctl_core::text::counted;
use consensusctl_kv::{KeyRange, Op, Response, Store};
use window::{ErrorWindow, windows};
use witness::Witness;

use crate::classify::knowledge::Knowledge;
use crate::classify::leases;
use crate::classify::run::ClassifiedHistory;
use crate::explain::{Explanation, Rule, Verdict};
use crate::mismatch::{Mismatch, concerned, get};
use crate::passes::watches::{Difference, Watches};
use crate::{Limits, Summary};

/// A gap (a revision without a known writer) that is filled with a candidate operation.
struct Choice {
    gap: i64,
    /// The state of the model store before the search made this choice. It is restored when the search backtracks.
    before: Store,
    candidates: Vec<usize>,
    /// The index of the next candidate to try.
    next: usize,
    chosen: usize,
    /// The earlier revisions at which a wrong guess could explain why the candidates tried for this choice have failed.
    ///
    /// The search has to guess whenever the history does not show which operation wrote a revision.
    blamed: BTreeSet<i64>,
}

/// Why the replay cannot go on.
struct DeadEnd {
    failure: Box<Mismatch>,
    blamed: BTreeSet<i64>,
}

/// Why the search ended without success.
enum Stop {
    Violated(Box<Explanation>),
    /// Every order has failed. The order that got furthest failed because a watch differed from the model in this way.
    Watch(Box<Difference>),
    /// The search has reached its limits. The text says how far the search got.
    OutOfBudget(String),
}

/// Selects the watches that make the search backtrack when their events differ from the model's.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Heeded {
    All,
    Only(usize),
    None,
}

/// The maximum number of wrong watches that [`find_culprits`] identifies. Each one costs two more replays of the
/// history.
const MAX_SEARCHED_WATCHES: usize = 8;

struct Search<'a, 'w> {
    run: &'a ClassifiedHistory<'a>,
    watches: &'a mut Watches<'w>,
    heeded: Heeded,
    knowledge: Knowledge,
    limits: &'a Limits<'a>,
    model: Store,
    choices: Vec<Choice>,
    /// Maps each operation that the search has chosen as a writer to the revision that it is assumed to have created.
    used: BTreeMap<usize, i64>,
    /// For each revision without a known writer, the index of the operation to try first.
    preferred: BTreeMap<i64, usize>,
    windows: Vec<ErrorWindow>,
    /// For each error reply in `windows`, the revision at which the model has reproduced the error, or `None` if it has
    /// not done so yet.
    explained: Vec<Option<i64>>,
    /// The highest revision at which a replay has failed so far, and the reason for that failure.
    deepest: Option<(i64, Mismatch)>,
    steps: u64,
    backtracks: u64,
}

/// Searches for an order of the operations in `run` that explains their replies, and returns the verdict.
///
/// Violations that are caused only by watch events are added to `watches.findings` instead.
pub(crate) fn judge(
    run: &ClassifiedHistory<'_>,
    watches: &mut Watches<'_>,
    witness: &Witness,
    limits: &Limits<'_>,
) -> Verdict {
    let verdict = |result| match result {
        Ok(summary) => Verdict::Passed(summary),
        Err(Stop::Violated(explanation)) => Verdict::Violated(*explanation),
        Err(Stop::Watch(difference)) => Verdict::Violated(difference.explanation),
        Err(Stop::OutOfBudget(why)) => Verdict::Unknown(why),
    };
    let has_watches = !watches.is_empty();
    let together = verdict(replay(run, watches, Heeded::All, witness, limits));
    if !has_watches || !matches!(together, Verdict::Violated(_)) {
        return together;
    }
    // A wrong event may have led the search away from the order that explains the replies.
    let alone = verdict(replay(run, watches, Heeded::None, witness, limits));
    if matches!(alone, Verdict::Passed(_)) {
        find_culprits(run, watches, witness, limits);
    }
    // If the budget did not suffice to tell who is at fault, the violation still stands.
    if matches!(alone, Verdict::Violated(_)) || !watches.findings.is_empty() { alone } else { together }
}

/// Finds the watches that were sent wrong events, and records them in `watches`.
///
/// Called when some order of the operations explains all replies, but none explains all watch events as well.
fn find_culprits(
    run: &ClassifiedHistory<'_>,
    watches: &mut Watches<'_>,
    witness: &Witness,
    limits: &Limits<'_>,
) {
    let hedged = |found: Explanation| {
        let story = format!("no order explains all replies and events; in the best one, {}", found.story);
        Explanation { rule: Rule::WatchReliable, story, ..found }
    };
    for _ in 0..MAX_SEARCHED_WATCHES {
        let mut suspect = match replay(run, watches, Heeded::All, witness, limits) {
            Err(Stop::Watch(suspect)) => suspect,
            Err(Stop::Violated(found)) => return watches.note(hedged(*found)),
            Ok(_) | Err(Stop::OutOfBudget(_)) => return,
        };
        // It may be right, and only disagree with another watch.
        match replay(run, watches, Heeded::Only(suspect.watch), witness, limits) {
            Err(Stop::Watch(difference)) => suspect = difference,
            _ => suspect.explanation = hedged(suspect.explanation),
        }
        watches.reject(*suspect);
    }
}

fn replay(
    run: &ClassifiedHistory<'_>,
    watches: &mut Watches<'_>,
    heeded: Heeded,
    witness: &Witness,
    limits: &Limits<'_>,
) -> Result<Summary, Stop> {
    let knowledge = Knowledge::new(run);
    let preferred = witness.preferred(run, &knowledge);
    let windows = windows(run);
    let mut search = Search {
        run,
        watches,
        heeded,
        knowledge,
        limits,
        model: run.ends.store(),
        choices: Vec::new(),
        used: BTreeMap::new(),
        preferred,
        explained: vec![None; windows.len()],
        windows,
        deepest: None,
        steps: 0,
        backtracks: 0,
    };
    let last = search.run_to_the_end()?;
    Ok(Summary {
        operations: run.ops.len() - run.ends.operations.len(),
        unknown: search.knowledge.maybe_writes.len() - run.ends.operations.len(),
        unknown_executed: search
            .choices
            .iter()
            .filter(|choice| !matches!(run.operation(choice.chosen).op, Op::Lease(_)))
            .count(),
        revision: last,
        backtracks: search.backtracks,
    })
}

impl Search<'_, '_> {
    fn run_to_the_end(&mut self) -> Result<i64, Stop> {
        let run = self.run;
        let last = run.writers.keys().chain(run.readers.keys()).copied().max().unwrap_or(1);
        let mut revision = 1;
        while revision <= last {
            self.step_within_budget()?;
            revision = match self.step(revision) {
                Ok(()) => revision + 1,
                Err(dead_end) => self.go_back(revision, dead_end)?,
            };
        }
        Ok(last)
    }

    fn step_within_budget(&mut self) -> Result<(), Stop> {
        self.steps += 1;
        let look_at_clock = self.steps.is_multiple_of(256);
        let spent = self.steps > self.limits.steps || (look_at_clock && (self.limits.expired)());
        if !spent {
            return Ok(());
        }
        Err(Stop::OutOfBudget(format!(
            "the budget ran out after {} and {}, with {} of unknown outcome to place; allow more time",
            counted(self.steps, "step", "steps"),
            counted(self.backtracks, "reverted choice", "reverted choices"),
            counted(self.knowledge.maybe_writes.len() as u64, "operation", "operations")
        )))
    }

    /// Replays one revision: executes its write on the model, unless [`Self::go_back`] has already done so. Then checks
    /// the reads, watches and errors at that revision.
    fn step(&mut self, revision: i64) -> Result<(), DeadEnd> {
        if self.model.revision() < revision {
            match self.run.writers.get(&revision) {
                Some(&writer) => self.write(writer, revision)?,
                None => self.open_gap(revision)?,
            }
        }
        let run = self.run;
        for &reader in run.readers.get(&revision).map_or(&[][..], Vec::as_slice) {
            self.read(reader, revision)?;
        }
        self.compare_watches(revision)?;
        self.explain_errors(revision)
    }

    fn compare_watches(&mut self, revision: i64) -> Result<(), DeadEnd> {
        let chosen = self.choices.last().filter(|choice| choice.gap == revision).map(|choice| choice.chosen);
        let writer = self.run.writers.get(&revision).copied().or(chosen);
        let mut doubts = Vec::new();
        for difference in self.watches.differences(&self.model, writer.map(|it| self.run.operation(it))) {
            let blamed = self.blame(Some(std::slice::from_ref(&difference.key)), revision, revision);
            if difference.is_proven || blamed.is_empty() {
                self.watches.reject(difference);
            } else if [Heeded::All, Heeded::Only(difference.watch)].contains(&self.heeded) {
                doubts.push((difference, blamed));
            }
        }
        let watches = doubts.len();
        let Some((first, blamed)) = doubts.into_iter().next() else { return Ok(()) };
        Err(DeadEnd { failure: Box::new(Mismatch::Watch { first, watches }), blamed })
    }

    fn write(&mut self, writer: usize, revision: i64) -> Result<(), DeadEnd> {
        let operation = self.run.operation(writer);
        // If the reply shows the previous state, that state is kept to explain a difference.
        let reply = if matches!(&operation.op, Op::Put(request) if !request.prev_kv) {
            self.model.execute(&operation.op)
        } else {
            let mut after = self.model.clone();
            let reply = after.execute(&operation.op);
            if reply.as_ref().ok() == operation.response() {
                self.model = after;
            }
            reply
        };
        match operation.response() {
            Some(actual) if reply.as_ref().ok() != Some(actual) => {
                Err(self.differs(writer, reply, actual, revision, revision - 1))
            }
            _ => Ok(()),
        }
    }

    fn read(&mut self, reader: usize, revision: i64) -> Result<(), DeadEnd> {
        let operation = self.run.operation(reader);
        let Some(actual) = operation.response() else { return Ok(()) };
        let expected = match &operation.op {
            Op::Range(request) => self.model.range(request).map(Response::Range),
            // `compaction` checks compactions; replies do not show the state of sessions.
            Op::Compact(_) | Op::OpenSession => return Ok(()),
            op => self.model.clone().execute(op),
        };
        if expected.as_ref().ok() == Some(actual) {
            return Ok(());
        }
        // A read at an old revision shows only what was certain by then, not what became certain later.
        let until = match &operation.op {
            Op::Range(request) if request.revision > 0 => revision.min(request.revision),
            _ => revision,
        };
        Err(self.differs(reader, expected, actual, revision, until))
    }

    /// Builds the search failure for operation `index`, whose `actual` reply differs from the reply `expected` by the
    /// model store.
    ///
    /// `until` is the last revision that has been applied to the model store.
    fn differs(
        &self,
        index: usize,
        expected: consensusctl_kv::Reply,
        actual: &Response,
        revision: i64,
        until: i64,
    ) -> DeadEnd {
        let keys = concerned(&self.run.operation(index).op, &expected, actual, &self.model);
        let blamed = self.blame(keys.as_deref(), revision, until);
        let states = keys.unwrap_or_default().into_iter();
        let keys = states.map(|key| (key.clone(), get(&self.model, &key, 0))).collect();
        DeadEnd { failure: Box::new(Mismatch::Reply { index, expected, keys }), blamed }
    }

    /// Checks which of the recorded error replies the model reproduces at `revision`, and marks them as explained.
    ///
    /// Each error reply has a range of revisions in which it may have occurred. Fails if an error's range ends at
    /// `revision` and the error is still unexplained.
    fn explain_errors(&mut self, revision: i64) -> Result<(), DeadEnd> {
        for number in 0..self.windows.len() {
            let window = &self.windows[number];
            if self.explained[number].is_some() || !(window.first..=window.last).contains(&revision) {
                continue;
            }
            let reply = self.model.clone().execute(&self.run.operation(window.index).op);
            if reply.err() == Some(window.error) {
                self.explained[number] = Some(revision);
            } else if revision == window.last {
                let blamed = self.blame(None, revision, revision);
                return Err(DeadEnd { failure: Box::new(Mismatch::Error(window.index)), blamed });
            }
        }
        Ok(())
    }

    /// Returns the gaps that may have affected the state of `keys` at revision `until`.
    ///
    /// A gap is a revision whose writing operation is unknown, so that the search has to guess it. `revision` is the
    /// revision that is being replayed. If `keys` is `None`, returns all gaps up to `until`.
    fn blame(&self, keys: Option<&[Bytes]>, revision: i64, until: i64) -> BTreeSet<i64> {
        let all = || self.choices.iter().map(|choice| choice.gap).filter(|&gap| gap <= until).collect();
        let Some(keys) = keys else { return all() };
        let mut blamed = BTreeSet::new();
        let mut open: Vec<(Bytes, i64)> = keys.iter().map(|key| (key.clone(), until)).collect();
        let mut seen = BTreeSet::new();
        while let Some((key, until)) = open.pop() {
            if !seen.insert((key.clone(), until)) {
                continue;
            }
            let since = self.knowledge.certain_until(&key, revision.min(until + 1));
            let from = self.choices.partition_point(|choice| choice.gap <= since);
            let to = self.choices.partition_point(|choice| choice.gap <= until).max(from);
            let choices = &self.choices[from..to];
            for choice in choices {
                let footprint = &self.knowledge.maybe_writes[&choice.chosen];
                if footprint.may_write(&key) {
                    blamed.insert(choice.gap);
                    // What it did also depends on the keys that it compared.
                    let Some(compared) = only_keys(&footprint.compares) else { return all() };
                    open.extend(compared.into_iter().map(|compared| (compared, choice.gap - 1)));
                }
            }
            for choice in choices {
                if self.may_be_written(&choice.candidates, &key, &blamed) {
                    blamed.insert(choice.gap);
                }
            }
        }
        blamed
    }

    /// Whether any operation in `candidates` may write `key`.
    ///
    /// Skips operations that the search has already chosen as the writer of a revision in `blamed`, because they cannot
    /// write another revision until that choice is undone.
    fn may_be_written(&self, candidates: &[usize], key: &Bytes, blamed: &BTreeSet<i64>) -> bool {
        let free = |index: &&usize| self.used.get(index).is_none_or(|gap| !blamed.contains(gap));
        candidates.iter().filter(free).any(|index| self.knowledge.maybe_writes[index].may_write(key))
    }

    /// Chooses a writer for `gap`, a revision without a known writer. Called when the replay reaches the revision going
    /// forward, not when it backtracks.
    fn open_gap(&mut self, gap: i64) -> Result<(), DeadEnd> {
        let mut candidates = self.knowledge.candidates(gap).to_vec();
        let preferred = self.preferred.get(&gap);
        if let Some(at) = candidates.iter().position(|candidate| Some(candidate) == preferred) {
            candidates[..=at].rotate_right(1);
        }
        let before = self.model.clone();
        let choice = Choice { gap, before, candidates, next: 0, chosen: 0, blamed: BTreeSet::new() };
        self.fill(choice).map_err(|blamed| DeadEnd { failure: Box::new(Mismatch::Gap(gap)), blamed })
    }

    /// Fills the gap with the next candidate that works; if there is none, returns the earlier gaps that may be the
    /// cause.
    ///
    /// A gap is a revision whose writing operation is not known.
    fn fill(&mut self, mut choice: Choice) -> Result<(), BTreeSet<i64>> {
        while let Some(&candidate) = choice.candidates.get(choice.next) {
            choice.next += 1;
            if let Some(&gap) = self.used.get(&candidate) {
                choice.blamed.insert(gap);
                continue;
            }
            let op = &self.run.operation(candidate).op;
            let tried = &choice.candidates[..choice.next - 1];
            if tried
                .iter()
                .any(|&other| !self.used.contains_key(&other) && self.run.operation(other).op == *op)
            {
                continue;
            }
            let mut model = choice.before.clone();
            let written = leases::execute(&mut model, op).is_ok() && model.revision() == choice.gap;
            let blamed = if written {
                self.disproved(choice.gap, candidate, &model)
            } else {
                let compared = only_keys(&self.knowledge.maybe_writes[&candidate].compares);
                Some(self.blame(compared.as_deref(), choice.gap, choice.gap - 1))
            };
            if let Some(blamed) = blamed {
                choice.blamed.extend(blamed);
                continue;
            }
            choice.chosen = candidate;
            self.used.insert(candidate, choice.gap);
            self.preferred.insert(choice.gap, candidate);
            self.model = model;
            self.choices.push(choice);
            return Ok(());
        }
        Err(choice.blamed)
    }

    /// Checks the assumption that the operation `candidate` created the revision `gap`, resulting in `model`.
    ///
    /// If a reply contradicts the model, returns the earlier revisions whose assumed writers may be the cause.
    /// Otherwise, returns `None`.
    fn disproved(&self, gap: i64, candidate: usize, model: &Store) -> Option<BTreeSet<i64>> {
        let wrong = self.wrong_by_proof(gap, model).or_else(|| {
            let mut absent = self.knowledge.absent.get(&gap)?.iter();
            absent.find(|key| get(model, key, 0).is_some())
        })?;
        // The result depends on the key itself and on the keys compared: another branch would have written something
        // else.
        let keys = only_keys(&self.knowledge.maybe_writes[&candidate].compares).map(|mut keys| {
            keys.push(wrong.clone());
            keys
        });
        Some(self.blame(keys.as_deref(), gap, gap - 1))
    }

    /// Finds a key whose state in `model` contradicts what recorded replies show was written at the revision `gap`.
    fn wrong_by_proof(&self, gap: i64, model: &Store) -> Option<&Bytes> {
        let wrong = self.knowledge.proofs.get(&gap)?.iter().find(|proof| {
            let shown = &proof.observation.kv;
            let held = get(model, &proof.observation.kv.key, 0);
            held.is_none_or(|held| {
                let state = (held.create_revision, held.mod_revision, held.version);
                if proof.creation {
                    state != (gap, gap, 1)
                } else {
                    state != (shown.create_revision, gap, shown.version)
                        || (proof.observation.value && held.value != shown.value)
                }
            })
        })?;
        Some(&wrong.observation.kv.key)
    }

    /// Backtracks to the latest gap that may have caused the dead end, and that has another candidate writer. Returns
    /// the revision at which the replay continues.
    ///
    /// A gap is a revision whose writing operation is not known.
    fn go_back(&mut self, revision: i64, dead_end: DeadEnd) -> Result<i64, Stop> {
        let DeadEnd { failure, mut blamed } = dead_end;
        if blamed.is_empty() {
            return Err(self.violated(&failure));
        }
        if self
            .deepest
            .as_ref()
            .is_none_or(|(at, deepest)| (revision, failure.depth()) > (*at, deepest.depth()))
        {
            self.deepest = Some((revision, *failure));
        }
        while let Some(gap) = blamed.pop_last() {
            self.step_within_budget()?;
            self.backtracks += 1;
            let Some(mut choice) = self.take_back(gap) else { break };
            choice.blamed.append(&mut blamed);
            match self.fill(choice) {
                Ok(()) => return Ok(gap),
                Err(earlier) => blamed = earlier,
            }
        }
        let (_, failure) = self.deepest.take().unwrap_or((revision, Mismatch::Gap(revision)));
        Err(self.violated(&failure))
    }

    /// Reverts all choices from this gap on, and returns the choice for this gap.
    ///
    /// A gap is a revision whose writing operation is not known.
    fn take_back(&mut self, gap: i64) -> Option<Choice> {
        while let Some(choice) = self.choices.pop() {
            self.used.remove(&choice.chosen);
            if choice.gap == gap {
                for explained in &mut self.explained {
                    explained.take_if(|revision| *revision >= gap);
                }
                return Some(choice);
            }
        }
        None
    }

    fn violated(&self, failure: &Mismatch) -> Stop {
        if let Mismatch::Watch { first, .. } = failure {
            return Stop::Watch(Box::new(first.clone()));
        }
        let placed = |revision: i64| {
            let known = self.run.writers.get(&revision).copied();
            known.or_else(|| self.used.iter().find(|(_, gap)| **gap == revision).map(|(index, _)| *index))
        };
        Stop::Violated(Box::new(failure.explain(self.run, &self.knowledge, placed)))
    }
}

/// The keys, if all spans are single keys.
fn only_keys(spans: &[KeyRange]) -> Option<Vec<Bytes>> {
    spans.iter().map(|span| span.single_key().cloned()).collect()
}
