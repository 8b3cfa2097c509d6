//! [`Facts`]: where a replica stands, according to its inputs and its records.

use std::collections::BTreeMap;
use std::time::Duration;

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{
    Committed, Digest, Input, InstallProgress, NodeId, SnapshotMeta, Time, VecMap, probe,
};

use super::log::ShadowLog;
use super::replay::Members;
use crate::message::{Message, Sequence, Status, View};
use crate::options::Options;
use crate::replica::Replica;
use crate::state::context::Out;
use crate::state::record::Record;

/// The progress of a replica at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Standing {
    pub(super) view: View,
    /// Whether the replica waits for the NEW-VIEW of `view`.
    pub(super) is_changing: bool,
    /// The last stable checkpoint.
    pub(super) stable: Sequence,
    /// The last slot that the replica has handed to its store.
    pub(super) executed: Sequence,
    /// The stable checkpoint at which the replica's own state has turned out to be wrong.
    pub(super) diverged: Option<Sequence>,
}

/// The last STATUS that has arrived from a peer.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerReport {
    pub(super) status: Status,
    pub(super) arrived: Time,
    /// Whether the peer fetches a state, or has fetched a state and is still behind the stable checkpoint.
    pub(super) is_transferring: bool,
}

/// What all checks know about a replica.
#[derive(Debug, Default)]
pub(super) struct Facts {
    pub(super) id: NodeId,
    pub(super) options: Options,
    /// The time of the current step, by the replica's clock.
    pub(super) now: Time,
    /// The time of the previous step; `None` in the first step.
    previous: Option<Time>,
    /// How much of the time since the previous step the replica does not count.
    pub(super) excused: Duration,
    /// The shortest timeout that fits the replica's measurements.
    pub(super) least_timeout: Duration,
    pub(super) log: ShadowLog,
    /// The replica's progress before the current step.
    pub(super) earlier: Standing,
    pub(super) current: Standing,
    /// The stable checkpoint before the last stable checkpoint; zero after a restart.
    pub(super) previous_stable: Sequence,
    /// The last executed slot that changes the membership.
    last_change: Sequence,
    /// The size of the commands that the replica has executed since its last checkpoint or restart.
    bytes_since_checkpoint: usize,
    /// The digests of the states that the replica keeps in memory.
    pub(super) states: BTreeMap<Sequence, Digest>,
    /// The slot of the newest snapshot that the replica knows to be durable.
    pub(super) saved: Sequence,
    /// The size of a snapshot, as last reported to the replica; zero before the first report.
    pub(super) snapshot_bytes: usize,
    /// The reports that have arrived since the last membership change.
    pub(super) reports: VecMap<NodeId, PeerReport>,
    /// The members against which the replica holds evidence. `accusations` checks that evidence.
    pub(super) convicted: Vec<NodeId>,
    /// The number of keys against which the replica holds evidence.
    accused: usize,
    /// Whether a status interval begins with the current step.
    pub(super) is_tick: bool,
    next_tick: Option<Time>,
    pub(super) has_lost_data: bool,
    /// Whether the replica waits for a new key. Always false unless the replica has lost data.
    pub(super) is_recovering: bool,
}

impl Facts {
    pub(super) fn new(id: NodeId, bootstrap: &[NodeId]) -> Self {
        let members = Members { index: Sequence::ZERO, voters: bootstrap.to_vec(), all: bootstrap.to_vec() };
        Self { id, log: ShadowLog::new(members), ..Self::default() }
    }

    pub(super) fn members(&self) -> &Members {
        &self.log.written.members
    }

    pub(super) fn is_member(&self) -> bool {
        !self.is_recovering && self.members().all.contains(&self.id)
    }

    pub(super) fn is_voter(&self) -> bool {
        !self.is_recovering && self.members().voters.contains(&self.id)
    }

    pub(super) fn other_voters(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members().voters.iter().copied().filter(|id| *id != self.id)
    }

    pub(super) fn is_peer(&self, id: NodeId) -> bool {
        id != self.id && self.members().all.contains(&id)
    }

    pub(super) fn primary(&self) -> NodeId {
        self.members().primary(self.current.view)
    }

    /// Whether the replica must refuse to follow `primary` because of evidence.
    pub(super) fn rejects(&self, primary: NodeId) -> bool {
        self.convicted.contains(&primary) && self.convicted.len() <= self.members().thresholds().f
    }

    /// Whether the replica has adopted another configuration in the current step.
    pub(super) fn has_reconfigured(&self) -> bool {
        self.earlier.view.config_index() != self.members().index
    }

    /// Whether the replica has executed the last slot of its configuration.
    pub(super) fn has_configuration_ended(&self) -> bool {
        self.last_change > self.members().index
    }

    /// Whether so much waits for the disk that the replica may refuse to write more.
    pub(super) fn is_disk_behind(&self) -> bool {
        self.log.unsynced_bytes > self.options.max_undurable_bytes
    }

    /// The duration of `count` status intervals.
    pub(super) fn intervals(&self, count: u64) -> Duration {
        Duration::from_millis(self.options.status_interval_ms * count)
    }

    /// Forgets what the replica held only in memory. Takes the last executed slot from the restarted replica, because
    /// the module `recovery` checks that slot.
    pub(super) fn restart(&mut self, replica: &Replica, snapshot: Option<&SnapshotMeta>) {
        let saved = snapshot.map_or(Sequence::ZERO, |meta| meta.index.into());
        if self.has_outgrown_copy(saved) {
            self.log.adopted = None;
        } else if self.log.adopted.is_some() {
            self.log.adopt(replica);
        }
        *self = Self {
            id: self.id,
            log: std::mem::take(&mut self.log),
            has_lost_data: self.has_lost_data,
            saved,
            last_change: snapshot.map_or(Sequence::ZERO, |meta| meta.configuration.index.into()),
            current: Standing { executed: replica.executed(), ..Standing::default() },
            ..Self::default()
        };
        self.follow_log();
        self.follow_keys(replica);
    }

    /// Whether a restart with the snapshot `saved` needs no record of an older copy of the disk.
    ///
    /// A configuration that knows the replica's new key voids the copy's later slots. The snapshot covers the others.
    fn has_outgrown_copy(&self, saved: Sequence) -> bool {
        let begin = self.members().index;
        !self.is_recovering
            && begin == self.current.view.config_index()
            && self.log.adopted.is_some_and(|adopted| adopted < begin && begin <= saved)
    }

    pub(super) fn begin_step(&mut self, now: Time, options: &Options) {
        if self.next_tick.is_none() {
            self.options.clone_from(options);
        }
        self.previous = self.next_tick.map(|_| self.now);
        self.now = now;
        self.earlier = self.current;
        self.is_tick = self.next_tick.is_none_or(|due| due <= now);
        if self.is_tick {
            self.next_tick = Some(now + self.intervals(1));
        }
    }

    pub(super) fn follow_input(&mut self, input: &Input<Message>) {
        match input {
            Input::Message { from, message } => {
                if let Message::Status(signed) = message.get()
                    && self.is_peer(*from)
                {
                    self.note_status(signed.body);
                }
            }
            Input::Durable(lsn) => self.log.sync(*lsn),
            Input::Checkpointed { index, digest } if index.0 <= self.current.executed.0 => {
                self.states.insert((*index).into(), *digest);
                self.compare_states();
            }
            Input::Saved(meta) => self.saved = self.saved.max(meta.index.into()),
            Input::SnapshotSize(size) => self.snapshot_bytes = size.0,
            Input::Install(InstallProgress::Done(meta)) => self.note_installed(meta.index.into()),
            _ => {}
        }
    }

    fn note_status(&mut self, status: Status) {
        let was_transferring = self.reports.get(&status.replica).is_some_and(|report| report.is_transferring);
        let is_transferring =
            status.fetching > Sequence::ZERO || was_transferring && status.committed < self.current.stable;
        self.reports.insert(status.replica, PeerReport { status, arrived: self.now, is_transferring });
    }

    fn note_installed(&mut self, sequence: Sequence) {
        if sequence >= self.current.executed || self.current.diverged.is_some() {
            probe!(Rare, "a repair takes a replica back to an earlier slot", if sequence < self.current.executed);
            probe!("an installed state is older than the stable checkpoint", if sequence < self.current.stable);
            self.current.executed = sequence;
            self.current.diverged.take_if(|at| *at <= sequence);
            self.saved = sequence;
            self.bytes_since_checkpoint = 0;
            self.states.clear();
        }
    }

    /// Follows the records and slots in `out`, and checks that the replica's memory agrees with them.
    pub(super) fn follow_output(&mut self, replica: &Replica, out: &Out) -> CheckResult {
        let patience = &replica.context().patience;
        self.excused = patience.excused_since(self.previous.unwrap_or(self.now));
        self.least_timeout = patience.least_timeout();
        for (lsn, record) in &out.records {
            self.check_record(record)?;
            self.log.append(*lsn, record);
            let former = self.current;
            self.follow_log();
            if self.current.stable > former.stable {
                self.previous_stable = former.stable;
                self.compare_states();
            }
        }
        for slot in &out.committed {
            let at = Sequence::from(slot.index);
            ensure!(
                self,
                self.current.diverged.is_none(),
                "wrong-state-unused",
                "executes {at} on a wrong state"
            );
            ensure!(
                self,
                !self.has_configuration_ended(),
                "former-orders-are-void",
                "executes {at} before it has the next members"
            );
            self.check_checkpoint(slot, out)?;
            self.current.executed = at;
            if slot.configuration.is_some() {
                self.last_change = self.last_change.max(at);
            }
        }
        if self.has_reconfigured() {
            self.reports.clear();
        }
        self.follow_keys(replica);
        self.check_standing(replica)
    }

    /// Checks that the replica takes a checkpoint after the executed `slot` if one is due.
    fn check_checkpoint(&mut self, slot: &Committed, out: &Out) -> CheckResult {
        let at = Sequence::from(slot.index);
        self.bytes_since_checkpoint += slot.proposals.iter().map(|it| it.command.len()).sum::<usize>();
        let is_checkpoint = slot.configuration.is_some()
            || slot.proposals.is_empty()
            || at.0.is_multiple_of(self.options.checkpoint_interval)
            || self.bytes_since_checkpoint >= self.options.checkpoint_bytes()
            || at == self.current.stable;
        if is_checkpoint {
            self.bytes_since_checkpoint = 0;
        }
        let is_due = is_checkpoint && at >= self.current.stable;
        ensure!(
            self,
            !is_due || out.checkpoint == Some(slot.index),
            "checkpoints-are-taken",
            "takes no checkpoint at {at}"
        );
        Ok(())
    }

    /// Checks the view, the stable checkpoint and the last executed slot that the replica has in memory.
    pub(super) fn check_standing(&self, replica: &Replica) -> CheckResult {
        let Standing { view, is_changing, stable, executed, .. } = self.current;
        let expected = (view, !is_changing, stable, executed);
        let found = (replica.view(), replica.is_active(), replica.low_water_mark(), replica.executed());
        ensure!(
            self,
            found == expected,
            "memory-follows-records",
            "has (view, entered, stable, executed) = {found:?}, but its records lead to {expected:?}"
        );
        Ok(())
    }

    fn check_record(&self, record: &Record) -> CheckResult {
        let Standing { view, is_changing, stable, .. } = self.current;
        match record {
            Record::PrePrepare { pre_prepare, .. } => {
                let at = pre_prepare.body.sequence;
                let is_in_window = stable < at && at.0 <= stable.0 + self.options.window;
                ensure!(
                    self,
                    is_in_window && pre_prepare.body.view == view && !is_changing,
                    "votes-stay-in-bounds",
                    "accepts {:?} outside its window or its installed view: {:?}",
                    pre_prepare.body,
                    self.current
                );
            }
            Record::Prepared(prepared) => {
                ensure!(
                    self,
                    prepared.view() == view && !is_changing,
                    "votes-stay-in-bounds",
                    "prepares {:?} outside its installed view: {:?}",
                    prepared.pre_prepare.body,
                    self.current
                );
            }
            Record::Decision { sequence, commits, .. } => {
                let agree = commits.windows(2).all(|pair| pair[0].body.digest == pair[1].body.digest);
                ensure!(
                    self,
                    agree && !commits.is_empty(),
                    "log-serves-what-was-decided",
                    "logs the decision of {sequence} without matching COMMITs"
                );
            }
            _ => {}
        }
        Ok(())
    }

    fn follow_log(&mut self) {
        self.current.view = self.log.written.view;
        self.current.is_changing = self.log.written.is_changing;
        self.current.stable = self.log.written.stable;
    }

    /// Notes whether the replica waits for a new key, and whose keys the replica has convicted.
    fn follow_keys(&mut self, replica: &Replica) {
        self.is_recovering = self.has_lost_data && replica.context().is_recovering();
        let accused = replica.accused().count();
        if accused != self.accused || self.has_reconfigured() {
            self.accused = accused;
            self.convicted = replica.convicted().collect();
        }
    }

    fn compare_states(&mut self) {
        let at = self.current.stable;
        let digests = self.states.get(&at).zip(self.log.written.stable_digests.get(&at));
        if digests.is_some_and(|(own, agreed)| own != agreed) {
            probe!(Trigger, "a replica finds its state wrong");
            self.states.remove(&at);
            self.current.diverged = Some(at);
        }
    }
}
