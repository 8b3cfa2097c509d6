//! Runs each node's [`Maintainer`], and checks that no maintenance is left at the end of a run.

use consensusctl_check::{Consistency, Invocation};
use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_core::{FaultModel, Input, NodeId, SnapshotSize, Status};
use consensusctl_kv::{
    CompactionRequest, DiskSpace, KvError, Leadership, Maintainer, Maintenance, MaintenanceStep,
    MemberConditions, Op, Reply, Response, Store, StoreLimits,
};
use consensusctl_scenario::FaultKind;

use super::duties::{Duties, PastChecks, can_do_without, own_quota, space_thresholds};
use crate::workload::kv::{Asker, Kv};
use crate::world::World;

/// The first client id under which the history records the members' votes for compactions.
const FIRST_MEMBER_ID: u64 = 2000;

/// For how long most members find the same amount of disk space, in microseconds: long enough to agree on an alarm.
const SPACE_PERIOD_US: u64 = 2_000_000;

/// A node's [`Maintainer`], and what the simulator remembers to judge the maintainer.
#[derive(Debug)]
pub(super) struct MaintenanceTask {
    maintainer: Maintainer,
    past: PastChecks,
    /// Whether the node was responsible for the steps of a compaction at its last check.
    continues: bool,
    is_proposing: bool,
}

impl MaintenanceTask {
    pub(super) fn new(member: NodeId, fault_model: FaultModel, limits: StoreLimits) -> Self {
        let maintainer = Maintainer::new(member, fault_model, limits);
        Self { maintainer, past: PastChecks::default(), continues: false, is_proposing: false }
    }

    /// Checks that `step` is what `member` must do with this `store`.
    fn judge(
        &self,
        member: NodeId,
        store: &Store,
        conditions: &MemberConditions,
        step: &MaintenanceStep,
    ) -> CheckResult {
        let duties = Duties { member, store, conditions, past: &self.past, continues: self.continues };
        if step.shortens_log != duties.is_tight() {
            let detail =
                format!("node {member} does {step:?} with {} bytes and {conditions:?}", store.memory());
            return Err(Violation::new("tight-disks-shorten-logs", detail));
        }
        match &step.proposal {
            Some(vote) if duties.allow(vote) => Ok(()),
            Some(vote) => {
                let detail = format!(
                    "node {member} votes {vote:?} at revision {}, with {conditions:?}",
                    store.revision()
                );
                Err(Violation::new("votes-follow-settings", detail))
            }
            None => duties.overdue().map_or(Ok(()), |duty| {
                Err(Violation::new("maintenance-is-done", format!("node {member} does not {duty}")))
            }),
        }
    }
}

impl<P: Simulated> World<P, Kv> {
    /// Lets node `n`, which has this `status`, look for maintenance. The node may crash if it shortens its log.
    pub(super) fn check_maintenance(&mut self, n: usize, status: &Status) -> CheckResult {
        let id = self.nodes[n].id;
        let conditions = MemberConditions {
            now: self.nodes[n].clock.at(self.now),
            wall: self.wall_time(n),
            leadership: Leadership::of(id, status),
            space: self.measure_space(n),
            limits: self.workload.settings.limits_of(id, self.progress.calm.is_some()),
        };
        let store = self.nodes[n].replica.as_ref().expect("steps reach only running nodes").executor.state();
        let task = &mut self.workload.programs[n].keepers.maintenance;
        let step = task.maintainer.check(store, &conditions);
        if task.is_proposing {
            let Some(second) = step.proposal else { return Ok(()) };
            return Err(Violation::new(
                "votes-follow-settings",
                format!("node {id} proposes {second:?} out of turn"),
            ));
        }
        task.past.note(store, &conditions);
        task.continues = P::FAULT_MODEL == FaultModel::Byzantine || status.leader == Some(id);
        task.is_proposing = step.proposal.is_some();
        task.judge(id, store, &conditions, &step)?;
        match step.proposal {
            Some(Maintenance::Compact(revision)) => {
                // The vote explains why reads are refused later.
                let client = FIRST_MEMBER_ID + n as u64;
                let op = Op::Compact(CompactionRequest { revision });
                let call = Invocation { client, session: None, op, consistency: Consistency::Linearizable };
                let _ = self.workload.recorder.invoke(self.now, call);
            }
            Some(Maintenance::Quota(bytes)) if conditions.limits.quota.is_none() => {
                self.workload.answers.chose_quota(store.applied, own_quota(conditions.limits), bytes);
            }
            _ => {}
        }
        if let Some(proposal) = step.proposal {
            self.propose(n, Asker::Maintainer, proposal);
        }
        if step.shortens_log {
            if let Some(shadow) = &mut self.nodes[n].shadow {
                shadow.cost.was_disk_full = true;
            }
            self.instruct(n, Input::SnapshotSize(SnapshotSize::NO_ROOM))?;
        }
        Ok(())
    }

    /// Makes up a measurement of node `n`'s disk. With small disks, the free space is often just beside a threshold.
    fn measure_space(&mut self, n: usize) -> Option<DiskSpace> {
        const LARGE_DISK: u64 = 1 << 40;
        let is_small =
            self.workload.settings.has_small_disks && self.plan.options.faults.has(FaultKind::FullDisk);
        if !is_small || self.progress.calm.is_some() {
            return Some(DiskSpace { available: LARGE_DISK, total: LARGE_DISK });
        }
        let own = &mut self.workload.programs[n].rng;
        let stream = if own.chance(200) { own.any() } else { self.now / SPACE_PERIOD_US };
        let mut rng = Rng::new(self.plan.options.seed, stream);
        let total = *rng.pick(&[60 << 20, LARGE_DISK]);
        let [exhausted, tight] = space_thresholds(total, self.store(n));
        let available = *rng.pick(&[0, exhausted - 1, exhausted, tight - 1, tight, total, total]);
        rng.chance(900).then_some(DiskSpace { available, total })
    }

    /// Handles the outcome of a proposal of the node's [`Maintainer`]. `reply` is `None` if there was no reply.
    pub(crate) fn on_maintenance_outcome(&mut self, n: usize, reply: Option<&Reply>) -> CheckResult {
        let task = &mut self.workload.programs[n].keepers.maintenance;
        let next = task.maintainer.on_outcome(reply);
        task.is_proposing =
            task.continues && matches!(reply, Some(Ok(Response::Compact(step))) if step.pending);
        if next != task.is_proposing.then_some(Maintenance::ContinueCompaction) {
            let detail = format!("{} proposes {next:?} after {reply:?}", self.nodes[n].name());
            return Err(Violation::new("maintenance-is-done", detail));
        }
        if let Some(next) = next {
            self.propose(n, Asker::Maintainer, next);
        }
        Ok(())
    }

    /// Returns a violation if `nodes`, whose states are equal, have maintenance left to do at the end of a run. This
    /// includes expiring leases, which nobody renews by then.
    pub(crate) fn unfinished_maintenance(&self, nodes: &[usize]) -> Option<Violation> {
        let store = self.store(*nodes.first()?);
        let settings = &self.workload.settings;
        if !store.leases().is_empty() {
            return Some(Violation::new("leases-end", "there are leases that nobody keeps alive"));
        }
        let ids = nodes.iter().map(|n| self.nodes[*n].id);
        let agree = ids.filter(|id| store.has_member(*id) && settings.misconfigured != Some(*id)).count();
        let needed =
            store.config().members.len().div_ceil(if P::FAULT_MODEL == FaultModel::Crash { 2 } else { 3 });
        let lowest = own_quota(settings.usual);
        let highest = self.nodes.iter().map(|node| own_quota(settings.limits_of(node.id, true))).max()?;
        let history = settings.usual.history;
        let kept = store.revision() - store.compacted().max(1);
        let is_too_long = |most: u64| history.time.is_none() && kept as u64 > most + most / 10;
        // Where one vote is enough, the lowest is the quota. Members without a quota of their own may have adopted it.
        let one_decides = settings.misconfigured.is_some() && (needed == 1 || settings.usual.quota.is_none());
        let what = if store.is_compacting() {
            "a compaction does not end"
        } else if agree < needed || !store.settings().is_empty() {
            return None;
        } else if store.quota().unwrap_or(u64::MAX) > highest && !can_do_without(lowest, store) {
            "the quota is higher than the members want"
        } else if store.quota().is_some_and(|it| it < lowest) && !one_decides {
            "the quota is lower than the members want"
        } else if history.revisions.is_some_and(is_too_long) && store.refusal() != Some(KvError::Corrupt) {
            "the history is longer than the members want"
        } else {
            return None;
        };
        Some(Violation::new("maintenance-is-done", what))
    }
}
