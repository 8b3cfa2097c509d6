//! [`Shadow`]: what one server must know and do, derived from the server's inputs and outputs.
//!
//! The shadow judges each step in both directions: the server does nothing without a cause, and omits nothing that is
//! due. The shadow also compares the server's bookkeeping with its own. So the invariants between servers may read a
//! server's term, log and configuration.
//!
//! Raft leaves some choices to a server, such as its election timeout, its successor, and the base of its log. The
//! shadow checks that such a choice is allowed, and then adopts the choice.
//!
//! Each file has the rules of one concern, as in `server`.

/// Returns a violation of the invariant `$name` unless `$holds`. The shadow puts "node N" before the text.
macro_rules! require {
    ($holds:expr, $name:literal, $($detail:tt)+) => {{
        let holds: bool = $holds;
        if !holds {
            return Err(consensusctl_core::simulation::Violation::new($name, format!($($detail)+)));
        }
    }};
}

mod compaction;
mod election;
mod follower;
mod handover;
mod leader;
mod links;
mod log;
mod records;
mod recovery;
mod replication;
mod requests;
mod sending;
mod step;

use std::sync::Arc;

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{Configuration, DataId, Index, Input, Lsn, NodeId, Protocol as _, Role, Time};
use election::ShadowElection;
use follower::Receiving;
use leader::Tenure;
use links::ShadowLinks;
use log::ShadowLog;
use records::ShadowDisk;
use requests::Requests;
pub(super) use step::Stimulus;
use step::{Earlier, Step};

use crate::server::{Out, Raft};
use crate::storage::record::{Record, Term};

/// The model of one server on one data directory.
#[derive(Debug, Default)]
pub(super) struct Shadow {
    id: NodeId,
    data: DataId,
    /// The configuration that applies while neither the log nor a snapshot has one.
    bootstrap: Arc<Configuration>,
    /// All records that the server has written and not lost in a crash, including the released records.
    journal: Vec<(Lsn, Record)>,
    /// The first record that the disk must keep.
    released: Lsn,

    term: Term,
    voted_for: Option<NodeId>,
    /// The role after the last step; `None` before the first step.
    role: Option<Role>,
    log: ShadowLog,
    /// The index just before the first entry that the server still has.
    base: Index,
    /// The size of the entries in the server's memory, in bytes.
    memory: usize,
    commit: Index,
    applied: Index,
    /// The index of the newest snapshot that the server knows to be durable.
    snapshot: Index,
    /// The number of pieces of the newest snapshot.
    snapshot_pieces: u32,
    /// The size of the newest snapshot in bytes; `None` if no input has reported a size since the start.
    snapshot_bytes: Option<usize>,
    /// The index of the snapshot that the server is taking.
    taking: Option<Index>,

    disk: ShadowDisk,
    links: ShadowLinks,
    election: ShadowElection,
    receiving: Option<Receiving>,
    requests: Requests,
    tenure: Option<Box<Tenure>>,
}

impl Shadow {
    /// The shadow of a server with an empty data directory.
    ///
    /// `founders` is the cluster's first configuration. A server that has lost its first directory starts without one.
    pub(super) fn new(id: NodeId, data: DataId, founders: &Arc<Configuration>) -> Self {
        let bootstrap = if data == DataId::BOOTSTRAP { Arc::clone(founders) } else { Arc::default() };
        let mut log = ShadowLog::default();
        log.configure(Index::ZERO, Arc::clone(&bootstrap));
        Self { id, data, bootstrap, log, ..Self::default() }
    }

    /// Judges the step in which `replica` has answered `stimulus` with `out`.
    pub(super) fn step(&mut self, stimulus: &Stimulus, replica: &Raft, out: &Out) -> CheckResult {
        if self.role.is_none() {
            // No input shows when the server has started.
            self.election.heard = replica.server.election.last_heard;
        }
        let earlier = Earlier {
            term: self.term,
            role: self.role.replace(replica.role()).unwrap_or(Role::Follower),
            leader: self.election.leader,
            commit: self.commit,
            last: self.log.last_index(),
            configuration: self.log.configuration().index,
            pressure: self.disk.pressure,
        };
        self.note_report(stimulus);
        self.links.note(stimulus.now, &stimulus.input);
        self.links.stalls.observe(stimulus.now, &stimulus.input, &stimulus.options);
        let Stimulus { now, request_timeout, options, input } = stimulus;
        let step = Step {
            now: *now,
            request_timeout: *request_timeout,
            options,
            input,
            out,
            replica,
            earlier,
            disk_lag: self.disk.lag(*now),
        };
        self.judge(&step).map_err(|violation| self.blame(violation))
    }

    fn judge(&mut self, step: &Step<'_>) -> CheckResult {
        // These rules need the log as it was before the step.
        self.check_term(step)?;
        let has_voted = self.check_vote(step)?;
        let outcome = self.check_following(step)?;

        self.apply_records(step)?;
        self.apply_committed(step)?;
        self.check_bookkeeping(step.replica)?;
        self.check_append_response(step, outcome)?;
        self.check_link_answer(step)?;
        self.check_election(step, has_voted)?;
        self.check_sent_entries(step)?;
        self.check_requests(step)?;
        self.check_leading(step)?;
        self.check_working_leader(step)?;
        self.check_compaction(step)?;
        self.check_status(step)?;
        self.check_deadline(step)
    }

    /// Checks the server's status whenever its term or its leader changes. Leases and maintenance follow the status.
    fn check_status(&self, step: &Step<'_>) -> CheckResult {
        let expected = (self.term.0, self.election.leader);
        if expected == (step.earlier.term.0, step.earlier.leader) {
            return Ok(());
        }
        let status = step.replica.status();
        let shown = (status.epoch, status.leader);
        require!(
            shown == expected,
            "state-follows-the-records",
            "shows {shown:?} as its term and leader, instead of {expected:?}"
        );
        Ok(())
    }

    /// Notes what the engine reports about the disk and the state machine.
    fn note_report(&mut self, stimulus: &Stimulus) {
        match &stimulus.input {
            Input::Durable(lsn) => {
                self.disk.on_durable(stimulus.now, *lsn);
                self.log.on_durable(*lsn);
            }
            Input::Storage(pressure) => self.disk.pressure = *pressure,
            Input::Applied { index, .. } => self.applied = self.applied.max(*index),
            Input::SnapshotSize(size) => self.snapshot_bytes = Some(size.0),
            Input::Saved(meta) => {
                self.taking.take_if(|index| *index <= meta.index);
                if meta.index > self.snapshot {
                    self.snapshot = meta.index;
                    self.snapshot_pieces = meta.pieces;
                }
            }
            _ => {}
        }
    }

    /// Checks that the server asks to be woken no later than its earliest timer expires.
    fn check_deadline(&self, step: &Step<'_>) -> CheckResult {
        let timers = [
            self.tenure.as_ref().map_or_else(|| self.election.due(), |tenure| Some(tenure.due())),
            self.receiving.as_ref().and_then(Receiving::due),
            self.requests.due(step, &self.links, self.tenure.is_some()),
        ];
        let Some(due) = Time::earliest(&timers) else { return Ok(()) };
        let deadline = step.replica.deadline();
        require!(
            deadline.is_some_and(|deadline| deadline <= due),
            "timers-are-punctual",
            "sleeps until {deadline:?}, but a timer expires at {due:?}"
        );
        Ok(())
    }

    /// Names the server in a violation.
    fn blame(&self, mut violation: Violation) -> Violation {
        violation.detail = format!("node {} {}", self.id, violation.detail);
        violation
    }
}
