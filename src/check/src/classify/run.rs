//! Classifies a history's operations by what is known about their place in the order of revisions.

use std::collections::BTreeMap;

use consensusctl_kv::{Op, Response, SessionTag};

use super::leases::LeaseEnds;
use crate::evidence::wrote;
use crate::explain::{Explanation, Rule, Verdict, name};
use crate::history::{CallOutcome, Consistency, History, Operation};

/// The place of an operation in the order of revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    /// The operation created this revision.
    Write(i64),
    /// The operation changed nothing, and comes after this revision and before the next. Compactions count as reads.
    Read(i64),
    /// The operation saw this revision on a node that may have lagged behind.
    Serializable(i64),
    /// The operation returned an error without a revision, and changed nothing.
    Floating,
    /// The operation may have created a revision.
    MaybeWrite,
    /// The operation had no effect and reveals nothing.
    NoEffect,
}

impl Placement {
    /// The revision, if it is known.
    pub(crate) fn revision(self) -> Option<i64> {
        match self {
            Self::Write(revision) | Self::Read(revision) | Self::Serializable(revision) => Some(revision),
            Self::Floating | Self::MaybeWrite | Self::NoEffect => None,
        }
    }
}

/// An operation of a recorded history, with its placement in the store's order of revisions.
#[derive(Debug)]
pub(crate) struct PlacedOp<'a> {
    pub(crate) operation: &'a Operation,
    pub(crate) place: Placement,
    /// When the operation's command was first called.
    pub(crate) invoked: u64,
    /// When the operation's reply first arrived; `u64::MAX` if it never did.
    pub(crate) completed: u64,
}

/// A history in which each operation is annotated with its [`Placement`] in the order of revisions.
#[derive(Debug)]
pub(crate) struct ClassifiedHistory<'a> {
    /// All operations, sorted by invocation time. This includes synthetic operations that represent the end of a lease.
    pub(crate) ops: Vec<PlacedOp<'a>>,
    pub(crate) ends: &'a LeaseEnds,
    /// Maps each revision to the index of the operation that created it, where the replies reveal that operation.
    pub(crate) writers: BTreeMap<i64, usize>,
    /// Maps each revision to the indices of the operations that read at that revision.
    pub(crate) readers: BTreeMap<i64, Vec<usize>>,
}

impl<'a> ClassifiedHistory<'a> {
    /// Classifies a history. Returns a verdict if the history contradicts itself before anything is replayed.
    pub(crate) fn new(history: &'a History, ends: &'a LeaseEnds) -> Result<Self, Verdict> {
        let mut ops: Vec<_> = history.operations.iter().chain(&ends.operations).map(classify).collect();
        ops.sort_by_key(|op| op.invoked);
        let mut run = Self { ops, ends, writers: BTreeMap::new(), readers: BTreeMap::new() };
        run.merge_sessions()?;
        run.index()?;
        run.sessions_are_opened_once()?;
        Ok(run)
    }

    pub(crate) fn operation(&self, index: usize) -> &'a Operation {
        self.ops[index].operation
    }

    /// Returns the indices of the operations that were classified as `place`.
    pub(crate) fn at(&self, place: Placement) -> impl Iterator<Item = usize> {
        self.ops.iter().enumerate().filter(move |(_, op)| op.place == place).map(|(index, _)| index)
    }

    /// Merges the calls with the same session and sequence number into one command. The command is executed at most
    /// once, after its first call, and all its replies must be equal.
    fn merge_sessions(&mut self) -> Result<(), Verdict> {
        let mut commands: BTreeMap<SessionTag, Vec<usize>> = BTreeMap::new();
        for (index, op) in self.ops.iter().enumerate() {
            if let Some(tag) = op.operation.session {
                commands.entry(tag).or_default().push(index);
            }
        }
        commands.into_values().filter(|calls| calls.len() > 1).try_for_each(|calls| self.merge(&calls))
    }

    fn merge(&mut self, calls: &[usize]) -> Result<(), Verdict> {
        let first = self.operation(calls[0]);
        if let Some(&other) = calls.iter().find(|&&call| self.operation(call).op != first.op) {
            let other = self.operation(other);
            let why = format!(
                "{} and {} use the same session and sequence number for different commands: the history is invalid",
                name(first),
                name(other)
            );
            return Err(Verdict::Unknown(why));
        }
        let answered: Vec<_> = calls.iter().copied().filter(|&call| self.is_answered(call)).collect();
        if let [kept, again @ ..] = &answered[..] {
            let kept = self.operation(*kept);
            let again = again.iter().map(|&call| self.operation(call));
            if let Some(other) = again.into_iter().find(|other| other.outcome != kept.outcome) {
                return Err(Verdict::Violated(executed_twice(kept, other)));
            }
        }
        let survivor = answered.first().copied().unwrap_or(calls[0]);
        let completed = answered.iter().map(|&call| self.ops[call].completed).min().unwrap_or(u64::MAX);
        let invoked = self.ops[calls[0]].invoked;
        for &call in calls.iter().filter(|&&call| call != survivor) {
            self.ops[call].place = Placement::NoEffect;
        }
        let op = &mut self.ops[survivor];
        op.invoked = invoked;
        op.completed = completed;
        if answered.is_empty() && calls.iter().any(|&call| may_have_run(self.operation(call))) {
            self.ops[survivor].place = Placement::MaybeWrite;
        }
        Ok(())
    }

    fn is_answered(&self, index: usize) -> bool {
        matches!(self.ops[index].place, Placement::Write(_) | Placement::Read(_) | Placement::Serializable(_))
    }

    fn index(&mut self) -> Result<(), Verdict> {
        for (index, op) in self.ops.iter().enumerate() {
            let operation = op.operation;
            if op.place.revision().is_some_and(|revision| revision < 1) {
                let why =
                    format!("{} has a reply without a revision, but other replies have one", name(operation));
                return Err(Verdict::Unknown(why));
            }
            match op.place {
                Placement::Write(revision) => {
                    if let Some(other) = self.writers.insert(revision, index) {
                        let other = self.ops[other].operation;
                        return Err(Verdict::Violated(one_revision_twice(revision, other, operation)));
                    }
                }
                Placement::Read(revision) | Placement::Serializable(revision) => {
                    self.readers.entry(revision).or_default().push(index);
                }
                Placement::Floating | Placement::MaybeWrite | Placement::NoEffect => {}
            }
        }
        Ok(())
    }

    fn sessions_are_opened_once(&self) -> Result<(), Verdict> {
        let mut opened = BTreeMap::new();
        for op in self.ops.iter().filter(|op| op.place != Placement::NoEffect) {
            if let Some(Response::OpenSession(reply)) = op.operation.response()
                && let Some(other) = opened.insert(reply.session, op.operation)
            {
                let story = format!("session {} was given to two clients", reply.session);
                let operations = [op.operation, other];
                return Err(Verdict::Violated(Explanation::new(Rule::ExactlyOnce, story, &operations)));
            }
        }
        Ok(())
    }
}

fn classify(operation: &Operation) -> PlacedOp<'_> {
    let place = match &operation.outcome {
        CallOutcome::Ok(response) if wrote(response) => Placement::Write(response.revision()),
        CallOutcome::Ok(response) if operation.consistency == Consistency::Serializable => {
            Placement::Serializable(response.revision())
        }
        CallOutcome::Ok(response) => Placement::Read(response.revision()),
        CallOutcome::Error(error) if error.never_executed() => Placement::Floating,
        CallOutcome::Unknown(_) | CallOutcome::Error(_) if may_have_run(operation) => Placement::MaybeWrite,
        CallOutcome::Refused(_) | CallOutcome::Unknown(_) | CallOutcome::Error(_) => Placement::NoEffect,
    };
    let completed = match operation.outcome {
        CallOutcome::Ok(_) | CallOutcome::Error(_) => operation.completed.unwrap_or(u64::MAX),
        CallOutcome::Refused(_) | CallOutcome::Unknown(_) => u64::MAX,
    };
    PlacedOp { operation, place, invoked: operation.invoked, completed }
}

/// Whether an operation with an unknown outcome can have created a revision.
fn may_have_run(operation: &Operation) -> bool {
    let may_write = !matches!(operation.op, Op::Compact(_) | Op::OpenSession) && !operation.op.is_read_only();
    may_write && operation.outcome.is_uncertain()
}

fn executed_twice(first: &Operation, second: &Operation) -> Explanation {
    let story = format!(
        "{} and {} are the same command of a session but got different replies: it was executed twice",
        name(first),
        name(second)
    );
    Explanation::new(Rule::ExactlyOnce, story, &[second, first])
}

fn one_revision_twice(revision: i64, first: &Operation, second: &Operation) -> Explanation {
    let story = format!(
        "{} and {} were both acknowledged as the write of revision {revision}: one of them was lost, or two nodes \
         accepted writes at the same time",
        name(first),
        name(second)
    );
    Explanation::new(Rule::OneWritePerRevision, story, &[second, first])
}
