//! The tasks of a node that propose on their own: the [`LeaseKeeper`] and the [`Maintainer`] of real nodes, and the checks
//! of what they propose.

use consensusctl_check::{Consistency, Invocation};
use consensusctl_coordination::{CHECK_INTERVAL, Leadership, LeaseKeeper, Maintainer};
use consensusctl_core::simulation::{CheckResult, Simulated, Violation};
use consensusctl_core::{Encode as _, FaultModel, NodeId, Time, WallTime};
use consensusctl_kv::{
    CompactionRequest, Expiry, KvError, Maintenance, MaintenanceVoter, Op, Payload, Reply, Setting, Store,
    WantedQuota,
};

use super::leases::{LeaseTimes, expiry_vote};
use super::settings::{MemberLimits, WorkloadSettings};
use super::{Asker, Kv, Task};
use crate::world::World;
use crate::world::event::StageStep;
use crate::world::node::{ClientRequest, ReplyTo};

/// The first client id under which the history records the members' votes for compactions.
const FIRST_MEMBER_ID: u64 = 2000;

/// By how many seconds a member's vote on the time may differ from its clock.
const TIME_TOLERANCE_SECONDS: u64 = 3600;

/// A node's background tasks, the [`LeaseKeeper`] and the [`Maintainer`], with the data needed to check their
/// proposals. A restart resets them.
#[derive(Debug)]
pub(super) struct Keepers {
    leases: LeaseKeeper,
    maintainer: Maintainer,
    limits: MemberLimits,
    pub(super) times: LeaseTimes,
    /// The time and the store's revision at each periodic run of the [`Maintainer`].
    revisions: Vec<(Time, i64)>,
    /// Whether a cluster-wide setting has ever overridden the history retention time in `limits`.
    had_other_time: bool,
    /// Whether the lease keeper waits for the outcome of a proposal.
    is_expiring: bool,
    /// Whether the maintainer waits for the outcome of a proposal.
    is_maintaining: bool,
}

impl Keepers {
    pub(super) fn new(id: NodeId, fault_model: FaultModel, settings: &WorkloadSettings) -> Self {
        let limits = settings.limits_of(id);
        Self {
            leases: LeaseKeeper::new(fault_model, Expiry::new(settings.max_expiry_votes)),
            maintainer: Maintainer::new(
                fault_model,
                MaintenanceVoter::new(id, limits.history, WantedQuota::Configured(limits.quota)),
            ),
            limits,
            times: LeaseTimes::default(),
            revisions: Vec::new(),
            had_other_time: false,
            is_expiring: false,
            is_maintaining: false,
        }
    }

    /// Whether a maintenance vote, such as one for a compaction, is consistent with the member's settings and clock.
    fn is_justified(&self, vote: &Maintenance, store: &Store, now: Time, wall: WallTime) -> bool {
        let history = self.limits.history.overridden_by(store.settings());
        match *vote {
            Maintenance::Compact(before) => {
                let was_reached =
                    |kept| self.revisions.iter().any(|(at, it)| *it >= before && now.since(*at) >= kept);
                (history.revisions.is_some() || history.time.is_some())
                    && (history.revisions.is_none_or(|kept| before + kept as i64 <= store.revision())
                        || history.time.is_some()
                            && store.quota().is_some_and(|quota| 2 * store.memory() > quota))
                    && history.time.is_none_or(was_reached)
            }
            Maintenance::Quota(bytes) => bytes == self.limits.quota,
            Maintenance::Time(seconds) => seconds <= wall.0 / 1000,
            Maintenance::ContinueCompaction | Maintenance::Withdraw => true,
            Maintenance::ExpireLeases(_) | Maintenance::Raise(_) | Maintenance::NoSpace => false,
        }
    }

    /// Describes the maintenance action that member `id` is overdue for, if any. Called when its [`Maintainer`]
    /// proposes nothing.
    fn omission(&self, id: NodeId, store: &Store, now: Time, wall: WallTime) -> Option<&'static str> {
        let vote = store.vote_of(id);
        let seconds = wall.0 / 1000;
        let history = self.limits.history.overridden_by(store.settings());
        let before = |end: Time, by| self.revisions.iter().rposition(|(at, _)| *at + by <= end);
        // The maintainer notes the revision only now and then, and a repair may have lowered it in the meantime.
        let by_time = |kept| {
            let first = before(self.revisions[before(now, kept)?].0, kept / 5)?;
            self.revisions[first..].iter().map(|(_, revision)| *revision).min()
        };
        let by_number = history.revisions.map(|kept| store.revision() - (kept + kept / 10) as i64);
        let limits = by_number.into_iter().chain(history.time.map(|kept| by_time(kept).unwrap_or(0)));
        // While there is another limit of the time, the maintainer notes the revision at other intervals.
        let due = limits.min().filter(|_| history.time.is_none() || !self.had_other_time).unwrap_or(0);
        if !store.has_member(id) {
            None
        } else if vote.time > seconds + TIME_TOLERANCE_SECONDS {
            Some("withdraw a vote that no longer holds")
        } else if self.limits.quota < u64::MAX && store.quota_of(id) != Some(self.limits.quota) {
            Some("vote on the quota")
        } else if store.auth_status().enabled && seconds > vote.time + TIME_TOLERANCE_SECONDS {
            Some("vote on the time")
        } else {
            (due > vote.compact.max(store.compacted()).max(1) && store.refusal() != Some(KvError::Corrupt))
                .then_some("vote for a compaction")
        }
    }
}

impl<P: Simulated> World<P, Kv> {
    /// Runs node `n`'s periodic tasks and client programs, and schedules the next tick. An attacking node instead votes
    /// to expire all leases.
    pub(super) fn on_tick(&mut self, n: usize) -> CheckResult {
        self.later(n, CHECK_INTERVAL.as_micros() as u64, StageStep::Task(Task::Tick));
        self.report_to_gateway(n);
        if self.nodes[n].byzantine {
            let votes: Vec<_> = self.store(n).leases().renewed_after(0).map(expiry_vote).collect();
            if !votes.is_empty() && self.nodes[n].is_lying() {
                let payload = Payload::Maintenance(Maintenance::ExpireLeases(votes));
                self.request(n, ReplyTo::Nobody, ClientRequest::Command(payload.to_bytes()));
            }
            return Ok(());
        }
        self.check_leases(n)?;
        self.check_maintenance(n)?;
        if self.progress.quiet.is_none() {
            if self.workload.settings.has_leases {
                self.hold_lease(n);
            }
            self.compete_for_lock(n)?;
            self.eavesdrop(n);
            self.notify_progress(n);
        }
        Ok(())
    }

    fn leadership(&mut self, n: usize) -> Leadership {
        let status = self.replica(n).sequencer.status();
        Leadership { leaderless: status.leaderless, leads: status.leader == Some(self.nodes[n].id) }
    }

    fn check_leases(&mut self, n: usize) -> CheckResult {
        let now = self.nodes[n].clock.at(self.now);
        let leadership = self.leadership(n);
        let leases = self.store(n).leases().clone();
        let keepers = &mut self.workload.programs[n].keepers;
        self.nodes[n].outages.check(leadership.leaderless)?;
        keepers
            .times
            .follow(self.nodes[n].outages.total(), P::FAULT_MODEL == FaultModel::Crash && !leadership.leads);
        let votes = keepers.leases.check(now, &leases, leadership);
        if !keepers.is_expiring {
            keepers.times.check_deadlines(now, votes.as_ref(), &leases, &keepers.leases)?;
        }
        let Some(votes) = votes else { return Ok(()) };
        keepers.is_expiring = true;
        keepers.times.check(now, &votes, &leases)?;
        self.propose(n, Asker::LeaseKeeper, votes);
        Ok(())
    }

    fn check_maintenance(&mut self, n: usize) -> CheckResult {
        let now = self.nodes[n].clock.at(self.now);
        let wall = self.wall_time(n);
        let leadership = self.leadership(n);
        let node = &self.nodes[n];
        let keepers = &mut self.workload.programs[n].keepers;
        let store = node.replica.as_ref().expect("steps reach only running nodes").executor.state();
        keepers.had_other_time |= store.settings().contains_key(&Setting::KeepMinutes);
        keepers.revisions.extend((!keepers.is_maintaining).then_some((now, store.revision())));
        let Some(vote) = keepers.maintainer.check(store, now, wall, leadership) else {
            let omission = keepers.omission(node.id, store, now, wall).filter(|_| !keepers.is_maintaining);
            let Some(what) = omission else { return Ok(()) };
            return Err(Violation::new("maintenance-is-done", format!("{} does not {what}", node.name())));
        };
        keepers.is_maintaining = true;
        if !keepers.is_justified(&vote, store, now, wall) {
            let name = node.name();
            let revision = store.revision();
            let limits = keepers.limits;
            let detail = format!("{name} votes {vote:?} at revision {revision}, with {limits:?}");
            return Err(Violation::new("votes-follow-settings", detail));
        }
        if let Maintenance::Compact(revision) = vote {
            // It explains why reads are refused later.
            let client = FIRST_MEMBER_ID + n as u64;
            let op = Op::Compact(CompactionRequest { revision });
            let call = Invocation { client, session: None, op, consistency: Consistency::Linearizable };
            let _ = self.workload.recorder.invoke(self.now, call);
        }
        self.propose(n, Asker::Maintainer, vote);
        Ok(())
    }

    fn propose(&mut self, n: usize, asker: Asker, maintenance: Maintenance) {
        let caller = self.workload.programs[n].ask(n, asker);
        self.request(n, caller, ClientRequest::Command(Payload::Maintenance(maintenance).to_bytes()));
    }

    /// Handles the outcome of a node's proposal to expire leases. `is_ordered` is whether the proposal went through
    /// consensus.
    pub(super) fn on_expiry_outcome(&mut self, n: usize, is_ordered: bool) -> CheckResult {
        let keepers = &mut self.workload.programs[n].keepers;
        keepers.is_expiring = false;
        if !is_ordered {
            keepers.times.start_over(self.nodes[n].clock.at(self.now));
        }
        if keepers.leases.on_outcome(is_ordered) { self.check_leases(n) } else { Ok(()) }
    }

    /// Handles the outcome of a proposal of the node's [`Maintainer`]. `reply` is `None` if there was no reply.
    pub(super) fn on_maintenance_outcome(&mut self, n: usize, reply: Option<&Reply>) {
        let keepers = &mut self.workload.programs[n].keepers;
        let next = keepers.maintainer.on_outcome(reply);
        keepers.is_maintaining = next.is_some();
        if let Some(next) = next {
            self.propose(n, Asker::Maintainer, next);
        }
    }

    /// Returns a violation if `nodes`, whose states are equal, have maintenance left to do at the end of a run. This
    /// includes expiring leases, which nobody renews by then.
    pub(super) fn unfinished_maintenance(&self, nodes: &[usize]) -> Option<Violation> {
        let store = self.store(*nodes.first()?);
        let settings = &self.workload.settings;
        if !store.leases().is_empty() {
            return Some(Violation::new("leases-end", "there are leases that nobody keeps alive"));
        }
        let ids = nodes.iter().map(|n| self.nodes[*n].id);
        let agree =
            ids.filter(|id| store.has_member(*id) && settings.limits_of(*id) == settings.usual).count();
        let MemberLimits { history, quota } = settings.usual;
        let kept = store.revision() - store.compacted().max(1);
        let is_too_long = |most: u64| history.time.is_none() && kept as u64 > most + most / 10;
        // Where one vote is enough, the lowest is the quota.
        let one_decides = store.config().votes() == 1 && settings.misconfigured.is_some();
        let what = if store.is_compacting() {
            "a compaction does not end"
        } else if agree < store.config().votes() || !store.settings().is_empty() {
            return None;
        } else if store.quota().unwrap_or(u64::MAX) > quota {
            "the quota is higher than the members want"
        } else if store.quota().is_some_and(|it| it < quota) && !one_decides {
            "the quota is lower than the members want"
        } else if history.revisions.is_some_and(is_too_long) && store.refusal() != Some(KvError::Corrupt) {
            "the history is longer than the members want"
        } else {
            return None;
        };
        Some(Violation::new("maintenance-is-done", what))
    }
}
