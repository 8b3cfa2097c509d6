//! [`ExecutorShadow`]: the index that a node's state must have, and the results that the executor owes.

use std::collections::VecDeque;

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{Committed, Index, NodeId, ReadId, State, StateMachine, Ticket};
use consensusctl_engine::{Executed, ExecutorWork, SnapshotWork};

use crate::invariants::difference::first_difference;

/// The model of one node's executor.
#[derive(Debug, Default)]
pub(crate) struct ExecutorShadow {
    /// The node and the incarnation whose commands get results; `None` if all commands do, as under BFT.
    origin: Option<(NodeId, u64)>,
    applied: Index,
    /// The reads that the executor has not served yet, each with its read point.
    reads: Vec<(ReadId, Index)>,
    /// The checkpoints that have no digest yet, oldest first.
    checkpoints: VecDeque<Index>,
    /// Whether the executor has asked for an [`ExecutorWork::Continue`] that it has not got yet.
    will_continue: bool,
    /// The state's largest size since the state last halved, in bytes.
    peak_bytes: usize,
    /// The results that the current work must have.
    due: Results,
}

/// The results of one piece of work, reduced to what is cheap to compare.
#[derive(Debug, Default, PartialEq)]
struct Results {
    applied: Option<Index>,
    commands: usize,
    request_statuses: usize,
    /// The index of a received snapshot, and whether the snapshot is a repair.
    installed: Option<(Index, bool)>,
    discards_states: bool,
    compared: Option<Index>,
    /// The index and the size of a state that has halved.
    shrunk: Option<(Index, usize)>,
}

impl ExecutorShadow {
    /// Creates the model of an executor that has loaded `loaded_bytes` of state, and replayed its log up to `applied`.
    pub(crate) fn new(origin: Option<(NodeId, u64)>, applied: Index, loaded_bytes: usize) -> Self {
        Self { origin, applied, peak_bytes: loaded_bytes, ..Self::default() }
    }

    /// Notes the work that the executor is about to do.
    pub(crate) fn on_work<M: StateMachine>(&mut self, work: &ExecutorWork<M>) {
        match work {
            ExecutorWork::Commit(slots) => self.on_slots(slots),
            ExecutorWork::Read { id, at, .. } => self.reads.push((*id, *at)),
            ExecutorWork::Checkpoint(index) => {
                self.checkpoints.extend((*index == self.applied).then_some(*index));
            }
            ExecutorWork::Compare => self.due.compared = Some(self.applied),
            ExecutorWork::Continue => self.will_continue = false,
            ExecutorWork::RequestStatus(ids) => self.due.request_statuses += ids.len(),
            ExecutorWork::Replace { meta, repair, .. } => {
                if *repair || meta.index > self.applied {
                    self.applied = meta.index;
                    self.checkpoints.clear();
                }
                self.due.applied = Some(self.applied);
                self.due.installed = Some((meta.index, *repair));
                self.due.discards_states = *repair;
            }
        }
    }

    fn on_slots(&mut self, slots: &[Committed]) {
        for slot in slots {
            // A slot after a gap was committed before a repair, and will come again.
            if slot.index <= self.applied.next() {
                self.applied = self.applied.max(slot.index);
                let origins =
                    slot.proposals.iter().map(|proposal| (proposal.id.origin, proposal.id.incarnation));
                self.due.commands +=
                    origins.filter(|origin| self.origin.is_none_or(|own| own == *origin)).count();
            }
        }
        self.due.applied = Some(self.applied);
    }

    /// Checks the state and the results after the work of the last [`on_work`](Self::on_work).
    pub(crate) fn check<M: StateMachine>(&mut self, state: &State<M>, done: &Executed<M>) -> CheckResult {
        if state.applied != self.applied {
            let detail = format!("has a state at index {} instead of {}", state.applied, self.applied);
            return Err(Violation::new("order-without-gaps", detail).at(self.applied));
        }
        self.check_reads(done)?;
        self.check_results(state.size_hint(), &Results::of(done))?;
        if let Some((index, _)) = done.checkpointed
            && self.checkpoints.pop_front() != Some(index)
        {
            let detail =
                format!("reports a checkpoint at index {index}, which is not the next one that is due");
            return Err(Violation::new("executor-does-its-work", detail).at(index));
        }
        let has_work = !self.checkpoints.is_empty() || state.has_background_work();
        if done.unfinished != (has_work && !self.will_continue) {
            let detail = if done.unfinished {
                "asks to continue, although no work is left or it has already asked"
            } else {
                "does not ask to continue an unfinished checkpoint or cleanup"
            };
            return Err(Violation::new("executor-does-its-work", detail));
        }
        self.will_continue |= done.unfinished;
        Ok(())
    }

    fn check_reads<M: StateMachine>(&mut self, done: &Executed<M>) -> CheckResult {
        let applied = self.applied;
        let answered = done.answers.iter().filter_map(|(ticket, _)| match ticket {
            Ticket::Read(id) => Some(*id),
            Ticket::Command(_) => None,
        });
        for id in answered.chain(done.queries.iter().map(|query| query.id)) {
            let Some(position) = self.reads.iter().position(|(read, at)| *read == id && *at <= applied)
            else {
                let detail = format!("serves read {} at index {applied}, before the read is due", id.0);
                return Err(Violation::new("reads-are-served-when-due", detail).at(applied));
            };
            self.reads.swap_remove(position);
        }
        let Some((id, at)) = self.reads.iter().find(|(_, at)| *at <= applied) else { return Ok(()) };
        let detail = format!("is at index {applied}, but lets read {} wait for index {at}", id.0);
        Err(Violation::new("reads-are-served-when-due", detail).at(*at))
    }

    fn check_results(&mut self, state_bytes: usize, found: &Results) -> CheckResult {
        let mut due = std::mem::take(&mut self.due);
        if due.applied.is_some() {
            let has_halved = state_bytes < self.peak_bytes / 2;
            due.shrunk = has_halved.then_some((self.applied, state_bytes.max(1)));
            self.peak_bytes = if has_halved { state_bytes } else { self.peak_bytes.max(state_bytes) };
        }
        if *found == due {
            return Ok(());
        }
        let detail = format!("reports wrong results of execution: {}", first_difference(found, &due));
        Err(Violation::new("executor-does-its-work", detail).at(self.applied))
    }
}

impl Results {
    fn of<M: StateMachine>(done: &Executed<M>) -> Self {
        let answered = done.answers.iter().filter(|(ticket, _)| matches!(ticket, Ticket::Command(_)));
        let mut results = Self {
            applied: done.applied,
            commands: answered.count() + done.unanswered.len() + done.outcomes.len(),
            request_statuses: done.request_statuses.len(),
            installed: done.installed.as_ref().map(|installed| (installed.meta.index, installed.repair)),
            ..Self::default()
        };
        for work in &done.snapshot_store {
            match work {
                SnapshotWork::Discard => results.discards_states = true,
                SnapshotWork::Compare(own) => results.compared = Some(own.index()),
                SnapshotWork::Shrunk(index, size) => results.shrunk = Some((*index, size.0)),
                _ => {}
            }
        }
        results
    }
}
