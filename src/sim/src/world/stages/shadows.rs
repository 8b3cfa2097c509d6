//! Shows the steps of a node's stages to their [shadows](crate::invariants::engine), and compares each state that comes
//! from a disk or from a peer with the [reference](crate::invariants::reference).

use consensusctl_core::simulation::{CheckResult, Simulated, Violation};
use consensusctl_core::{
    Configuration, FaultModel, Index, InstallProgress, Lsn, NodeId, ReadRecords, RecordRequest, State,
    StateMachine as _,
};
use consensusctl_engine::{Effects, Recovery, SnapshotResult, SnapshotWork};
use consensusctl_wal::FaultyDisk;

use crate::invariants::engine::executor::ExecutorShadow;
use crate::invariants::engine::{EngineShadow, files};
use crate::invariants::reference::{Reference, check_shared};
use crate::world::node::SimNode;
use crate::world::{Workload, World};

impl<P: Simulated, W: Workload> World<P, W> {
    /// Runs a check of the shadows of node `n`, if the node has any.
    pub(super) fn shadow(
        &mut self,
        n: usize,
        check: impl FnOnce(&mut EngineShadow, &FaultyDisk) -> CheckResult,
    ) -> CheckResult {
        let SimNode { id, shadow: Some(shadow), disk, storage, disk_violation, .. } = &mut self.nodes[n]
        else {
            return Ok(());
        };
        shadow.cost.was_disk_full |= storage.full;
        let result = disk_violation.get().cloned().map_or_else(|| check(shadow, disk), Err);
        result.map_err(|violation| of_node(*id, violation))
    }

    /// Gives node `n`, which has just started, new shadows, and checks everything that the node has recovered.
    ///
    /// `has_kept_disk` is false if the simulator has replaced the node's disk since the last start.
    pub(crate) fn check_start(&mut self, n: usize, recovery: &Recovery, has_kept_disk: bool) -> CheckResult {
        if W::IS_INTERACTIVE || self.nodes[n].byzantine || self.plan.participants.outside_the_fault_model {
            return Ok(());
        }
        let applied = self.replica(n).executor.state().applied;
        let loaded = self.reference_state(recovery.snapshot.unwrap_or_default());
        let loaded_bytes = loaded.map_or(0, |state| state.size_hint());
        let node = &mut self.nodes[n];
        let id = node.id;
        let origin = (P::FAULT_MODEL == FaultModel::Crash).then_some((id, recovery.incarnation));
        let executor = ExecutorShadow::new(origin, applied, loaded_bytes);
        let before = node.shadow.take().filter(|_| has_kept_disk);
        let shadow = EngineShadow::new(&node.disk, recovery, executor, before.as_deref());
        node.shadow = Some(Box::new(shadow.map_err(|violation| of_node(id, violation))?));
        let first = Lsn(recovery.last_lsn.next().0 - recovery.records as u64);
        self.audit_log(n, &RecordRequest { peer: NodeId::ZERO, ranges: vec![first..=recovery.last_lsn] })?;
        self.check_own_state(n)
    }

    /// Checks that the rollback markers which node `n` has just saved would survive a crash.
    pub(crate) fn check_markers(&mut self, n: usize) -> CheckResult {
        self.shadow(n, |_, disk| files::check_directory(disk))
    }

    /// Checks the effects that the sequencer of node `n` has made of one event.
    pub(super) fn check_sequencer(&mut self, n: usize, effects: &Effects<P, W::Machine>) -> CheckResult {
        self.shadow(n, |shadow, _| {
            for (_, record) in &effects.log.records {
                shadow.log.append(record.clone());
                shadow.cost.log_bytes += record.len();
            }
            shadow.sequencer.check(effects)
        })
    }

    /// Checks the disk of node `n` after a step of its log. `synced` is the last durable record, if the log claims one.
    pub(super) fn check_log(&mut self, n: usize, synced: Option<Lsn>) -> CheckResult {
        self.shadow(n, |shadow, disk| match synced {
            Some(claimed) => shadow.log.on_synced(disk, claimed),
            None => shadow.log.follow(disk).map(drop),
        })?;
        let audit = self.nodes[n].shadow.as_mut().and_then(|shadow| shadow.log.audit());
        audit.map_or(Ok(()), |request| self.audit_log(n, &request))
    }

    /// Reads records that the log of node `n` must have.
    fn audit_log(&mut self, n: usize, request: &RecordRequest) -> CheckResult {
        let detail = match self.replica(n).logger.reader().read(request.clone()) {
            Ok(read) => match self.check_read(n, request, &read) {
                Ok(()) => return Ok(()),
                Err(violation) => violation.detail,
            },
            Err(error) => format!("node {} cannot read its log: {error}", self.nodes[n].id),
        };
        Err(Violation::new("needed-records-stay", detail))
    }

    /// Checks the records that node `n` has read back.
    pub(super) fn check_read(
        &mut self,
        n: usize,
        request: &RecordRequest,
        read: &ReadRecords,
    ) -> CheckResult {
        if read.records.is_empty() && self.nodes[n].storage.full {
            return Ok(()); // The node may have no file descriptor left.
        }
        self.shadow(n, |shadow, _| shadow.log.check_read(request, read))
    }

    /// Checks the results of the last piece of work of the executor of node `n`.
    pub(super) fn check_executor(&mut self, n: usize) -> CheckResult {
        let SimNode { id, shadow: Some(shadow), replica: Some(replica), .. } = &mut self.nodes[n] else {
            return Ok(());
        };
        let done = &replica.apply.done;
        shadow.executor.check(replica.executor.state(), done).map_err(|violation| of_node(*id, violation))?;
        for work in &done.snapshot_store {
            match work {
                SnapshotWork::Keep(kept) => {
                    self.observed.agreement.epoch(*id, kept.snapshot.index(), kept.epoch)?;
                }
                SnapshotWork::Shrunk(index, _) => shadow.cost.shrunk_at = shadow.cost.shrunk_at.max(*index),
                _ => {}
            }
        }
        if done.installed.is_some() { self.check_own_state(n) } else { Ok(()) }
    }

    /// Checks a result of the snapshot store of node `n`.
    pub(super) fn check_snapshot_result(
        &mut self,
        n: usize,
        result: &SnapshotResult<W::Machine>,
    ) -> CheckResult {
        let is_full = self.nodes[n].storage.full;
        self.shadow(n, |shadow, disk| {
            let previous = shadow.snapshots.newest();
            shadow.snapshots.on_result(result, disk, is_full)?;
            match result {
                SnapshotResult::Saved(_) => shadow.cost.on_saved(previous)?,
                SnapshotResult::Received { .. } => shadow.cost.excuse(),
                SnapshotResult::Progress(InstallProgress::Failed { index, why, .. })
                    if P::FAULT_MODEL == FaultModel::Crash && !is_full && *index >= previous.index =>
                {
                    let detail = format!("refuses the snapshot of an honest peer: {why}");
                    return Err(Violation::new("pieces-are-stored", detail).at(*index));
                }
                _ => {}
            }
            Ok(())
        })?;
        if let SnapshotResult::Progress(InstallProgress::Shared { index, parts }) = result
            && let Some(compared) =
                self.nodes[n].shadow.as_ref().and_then(|shadow| shadow.snapshots.compared_state())
            && let Some(own) = self.reference_state(compared)
            && let Some(incoming) = self.reference_state(*index)
        {
            check_shared(parts, &W::equal_parts(&own, &incoming), [compared, *index])?;
        }
        Ok(())
    }

    /// Checks that the snapshot thread of node `n`, which goes to sleep, owes nothing.
    pub(super) fn check_snapshots_done(&mut self, n: usize) -> CheckResult {
        let replica = self.replica(n);
        let kept = replica.snapshot_store.kept();
        let will_retry = replica.loops.snapshots.deadline(&replica.snapshot_store).is_some();
        self.shadow(n, |shadow, _| shadow.snapshots.on_idle(kept, will_retry))
    }

    /// The state that the agreed slots up to `index` lead to; `None` if that state is not known.
    pub(crate) fn reference_state(&mut self, index: Index) -> Option<State<W::Machine>> {
        // Before the first slot, a node that joins does not even know the members.
        if index == Index::ZERO || self.plan.participants.outside_the_fault_model {
            return None;
        }
        if self.reference.is_none() {
            self.reference = Some(Reference::new(self.first_state().0, P::FAULT_MODEL));
        }
        self.reference.as_mut()?.at(self.observed.agreement.order(), index)
    }

    /// Compares the state of the running node `n` with the reference.
    pub(crate) fn check_own_state(&mut self, n: usize) -> CheckResult {
        let executor = &self.replica(n).executor;
        let state = executor.state().clone();
        let configuration = Configuration::clone(executor.configuration());
        self.check_state(self.nodes[n].id, &state, &configuration)
    }

    /// Compares a state that was rebuilt from the data of `node`, and its members, with the reference.
    pub(crate) fn check_state(
        &mut self,
        node: NodeId,
        state: &State<W::Machine>,
        configuration: &Configuration,
    ) -> CheckResult {
        let index = state.applied;
        let Some(reference) = self.reference_state(index) else { return Ok(()) };
        self.observed.agreement.members(node, index, configuration)?;
        let Some(field) = state.differing_field(&reference) else { return Ok(()) };
        let detail =
            format!("the state at index {index} from the data of node {node} has a wrong field `{field}`");
        Err(Violation::new("rebuilt-states-are-right", detail).at(index))
    }
}

/// Completes the detail of a shadow's violation.
fn of_node(node: NodeId, mut violation: Violation) -> Violation {
    violation.detail.insert_str(0, &format!("node {node} "));
    violation
}
