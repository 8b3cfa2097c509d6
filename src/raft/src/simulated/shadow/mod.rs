//! [`Shadow`]: what one server must know and may do, derived from the server's inputs and outputs.
//!
//! The shadow judges what a server writes, commits, votes and answers, and compares the server's bookkeeping with its own.
//! So the invariants between servers may read a server's term, log and configuration.
//!
//! The shadow has no timers, windows or resends of its own. The simulator judges these by their outcomes: the time to
//! recover, the bytes sent and the changes of the leader. Only a mistake that those outcomes hide has a rule here.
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
mod leader;
mod log;
mod records;
mod recovery;
mod replication;
mod requests;
mod step;

use std::sync::Arc;

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{
    Configuration, DataId, Index, Input, Lsn, NodeId, Protocol as _, Role, SnapshotSize,
};
use election::ShadowElection;
use follower::Receiving;
use leader::Tenure;
use log::ShadowLog;
use records::ShadowDisk;
use replication::DiskReads;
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
    commit: Index,
    applied: Index,
    /// The index of the newest snapshot that the server knows to be durable.
    snapshot: Index,
    /// The size of the newest snapshot; `None` if no input has reported a size since the start.
    snapshot_size: Option<SnapshotSize>,

    disk: ShadowDisk,
    election: ShadowElection,
    receiving: Option<Receiving>,
    requests: Requests,
    tenure: Option<Tenure>,
    disk_reads: DiskReads,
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
        let earlier = Earlier {
            term: self.term,
            role: self.role.replace(replica.role()).unwrap_or(Role::Follower),
            leader: self.election.leader,
            commit: self.commit,
            last: self.log.last_index(),
            configuration: self.log.configuration().index,
        };
        self.note_report(stimulus);
        let Stimulus { now, options, input } = stimulus;
        let step = Step { now: *now, options, input, out, replica, earlier, disk_lag: self.disk.lag(*now) };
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
        self.check_election(step, has_voted)?;
        self.check_sent_entries(step)?;
        self.disk_reads.check(step)?;
        self.check_requests(step)?;
        self.check_leading(step)?;
        self.check_compaction(step)?;
        self.check_status(step)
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
                self.disk.on_durable(*lsn);
                self.log.on_durable(*lsn);
            }
            Input::Storage(pressure) => self.disk.pressure = *pressure,
            Input::Applied { index, .. } => self.applied = self.applied.max(*index),
            Input::SnapshotSize(size) => self.snapshot_size = Some(*size),
            Input::Saved(meta) => self.snapshot = self.snapshot.max(meta.index),
            _ => {}
        }
    }

    /// Names the server in a violation.
    fn blame(&self, mut violation: Violation) -> Violation {
        violation.detail = format!("node {} {}", self.id, violation.detail);
        violation
    }
}
