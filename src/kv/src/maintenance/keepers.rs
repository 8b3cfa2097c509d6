//! [`LeaseKeeper`] and [`Maintainer`]: what a member proposes on its own.
//!
//! Each of the two has at most one proposal in progress. The caller checks at a regular interval, proposes what it is
//! given like a client's command, and reports the outcome.

use std::time::Duration;

use consensusctl_core::{FaultModel, NodeId, Status, Time, WallTime, probe};

use crate::{
    CompactionResponse, DiskSpace, Expiry, HistoryLimits, Leases, Maintenance, MaintenanceVoter, Renewal,
    Reply, Response, Store, WantedQuota,
};

/// How often a member checks whether it should propose a lease expiry or other maintenance.
///
/// etcd looks for expired leases at the same interval.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// What a member knows about the cluster's leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// For how long the member has been without a leader since its start.
    pub leaderless: Duration,
    /// Whether the member is the leader or primary.
    pub leads: bool,
}

impl Leadership {
    /// Reads the leadership from the `status` of `member`.
    pub fn of(member: NodeId, status: &Status) -> Self {
        Self { leaderless: status.leaderless, leads: status.leader == Some(member) }
    }
}

/// Tracks the remaining time of leases on one member, and votes to revoke those that have expired.
///
/// In a crash-tolerant protocol, only the leader votes. Under BFT, every replica does.
///
/// All members track the time, so that a new leader can continue the countdown. The countdown pauses while there is no
/// leader, because clients cannot renew leases then.
#[derive(Clone, Debug)]
pub struct LeaseKeeper {
    fault_model: FaultModel,
    expiry: Expiry,
    /// The member's total time without a leader, as of the last check.
    leaderless: Duration,
    is_proposing: bool,
}

impl LeaseKeeper {
    /// Creates the lease keeper for a node that has just started. Every lease begins with its full TTL.
    ///
    /// No lease is shorter than the protocol's `grace_period`. One proposal has at most `max_votes` votes.
    pub fn new(fault_model: FaultModel, grace_period: Duration, max_votes: usize) -> Self {
        let expiry = Expiry::new(max_votes).outlasting(grace_period);
        Self { fault_model, expiry, leaderless: Duration::ZERO, is_proposing: false }
    }

    /// The expiry votes to propose now, if there are any.
    pub fn check(&mut self, now: Time, leases: &Leases, leadership: Leadership) -> Option<Maintenance> {
        self.leaderless = leadership.leaderless;
        if self.is_proposing {
            return None;
        }
        let follows_leader = self.fault_model == FaultModel::Crash;
        let votes = self.expiry.check(self.lease_time(now), leases);
        self.is_proposing = !votes.is_empty() && (leadership.leads || !follows_leader);
        probe!(Cft, "a follower leaves an expired lease to its leader", if !votes.is_empty() && !self.is_proposing);
        self.is_proposing.then_some(Maintenance::ExpireLeases(votes))
    }

    /// Whether the last check has left renewals in `leases` untimed, so that the caller should check again at once.
    pub fn is_behind(&self, leases: &Leases) -> bool {
        !self.is_proposing && self.expiry.is_behind(leases)
    }

    /// Records whether the pending proposal of lease expiry votes was ordered by the protocol.
    ///
    /// Returns `true` if the caller should check for expired leases again at once. More votes may be due, because one
    /// proposal cannot hold them all when thousands of leases expire together.
    pub fn on_outcome(&mut self, is_ordered: bool) -> bool {
        self.is_proposing = false;
        if !is_ordered {
            // While nothing can be ordered, clients cannot keep their leases alive, either.
            probe!("expiry votes cannot be ordered");
            self.expiry.restart();
        }
        is_ordered
    }

    /// How long a lease has left until it expires, given its latest renewal.
    pub fn remaining(&self, renewal: Renewal, now: Time) -> Duration {
        self.expiry.remaining(renewal, self.lease_time(now))
    }

    /// The clock by which leases expire: `now` minus the total time without a leader. This clock can step back when a
    /// leader turns out to have failed.
    fn lease_time(&self, now: Time) -> Time {
        Time::from_origin(now.since_origin().saturating_sub(self.leaderless))
    }
}

/// How often etcd compacts with `--auto-compaction-mode=revision`.
const ETCD_COMPACTION_INTERVAL: Duration = Duration::from_mins(5);

/// How large the store may become, and how much of its history is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreLimits {
    /// The quota that this node votes for: a limit on the store's [memory](Store::memory), in bytes.
    ///
    /// With `None`, the node keeps the cluster's current quota, or uses the [default](Self::default_quota) in a new
    /// cluster.
    pub quota: Option<u64>,
    /// The memory that this node's process may use, in bytes.
    pub memory: u64,
    /// The history that is kept. Without limits, history is kept until a client compacts it.
    pub history: HistoryLimits,
    /// Whether the node stands in for etcd. The alarm for a full store then stays until it is disarmed, and a limit on the
    /// number of revisions is applied every five minutes.
    pub is_like_etcd: bool,
}

impl Default for StoreLimits {
    /// No automatic compaction, and a quota that suits small machines.
    fn default() -> Self {
        Self { quota: None, memory: 2 << 30, history: HistoryLimits::default(), is_like_etcd: false }
    }
}

impl StoreLimits {
    /// The default quota in bytes: an eighth of the memory, so that several nodes fit on one machine.
    pub fn default_quota(&self) -> u64 {
        self.memory / 8
    }

    /// The quota in bytes that this node votes for in a new cluster.
    pub fn initial_quota(&self) -> u64 {
        self.wanted_quota().bytes(None)
    }

    fn wanted_quota(&self) -> WantedQuota {
        self.quota.map_or(WantedQuota::Default(self.default_quota()), WantedQuota::Configured)
    }
}

/// What a member's maintenance depends on, apart from the store.
#[derive(Clone, Copy, Debug)]
pub struct MemberConditions {
    /// The member's monotonic clock.
    pub now: Time,
    /// The member's time of day.
    pub wall: WallTime,
    /// What the member knows about the cluster's leadership.
    pub leadership: Leadership,
    /// The space on the member's disk; `None` if the measurement has failed.
    pub space: Option<DiskSpace>,
    /// The limits in the member's settings, which the operator can change while the member runs.
    pub limits: StoreLimits,
}

/// What a member must do after a [`Maintainer::check`].
#[derive(Clone, Debug, Default)]
pub struct MaintenanceStep {
    /// The command to propose.
    pub proposal: Option<Maintenance>,
    /// Whether the member must keep as little log as possible, because its disk is nearly full.
    pub shortens_log: bool,
}

/// Decides which maintenance commands a node proposes.
///
/// The commands cast the node's votes on compaction, the storage quota, disk space and the current time, or continue a
/// compaction in progress.
#[derive(Clone, Debug)]
pub struct Maintainer {
    member: NodeId,
    fault_model: FaultModel,
    limits: StoreLimits,
    voter: MaintenanceVoter,
    continues: bool,
    is_proposing: bool,
}

impl Maintainer {
    /// Creates the maintainer of a `member` that has just started with these `limits`.
    pub fn new(member: NodeId, fault_model: FaultModel, limits: StoreLimits) -> Self {
        let interval = if limits.is_like_etcd { ETCD_COMPACTION_INTERVAL } else { Duration::ZERO };
        let voter =
            MaintenanceVoter::new(member, limits.history, limits.wanted_quota()).compacting_every(interval);
        Self { member, fault_model, limits, voter, continues: false, is_proposing: false }
    }

    /// Returns the maintenance that is due now. Nothing is due while the previous proposal is pending.
    pub fn check(&mut self, store: &Store, conditions: &MemberConditions) -> MaintenanceStep {
        let MemberConditions { now, wall, leadership, space, limits } = *conditions;
        if self.is_proposing {
            return MaintenanceStep::default();
        }
        if limits != self.limits {
            probe!(Cft, "a running member gets other limits");
            *self = Self::new(self.member, self.fault_model, limits);
        }
        // A Byzantine primary might not continue a compaction.
        self.continues = leadership.leads || self.fault_model == FaultModel::Byzantine;
        self.voter.on_disk_space(space);
        let vote = self.voter.next(store, now, wall, self.continues);
        let ends_alarm = !limits.is_like_etcd && store.has_member(self.member) && store.has_room_again();
        let proposal = vote.or(ends_alarm.then_some(Maintenance::EndSpaceAlarm));
        self.is_proposing = proposal.is_some();
        MaintenanceStep { proposal, shortens_log: space.is_some_and(|space| space.is_tight(store.memory())) }
    }

    /// Handles the outcome of a maintenance proposal. `reply` is `None` if no reply arrived.
    ///
    /// Returns a follow-up proposal if this node should continue an unfinished compaction. Any other work waits for the
    /// next periodic check.
    pub fn on_outcome(&mut self, reply: Option<&Reply>) -> Option<Maintenance> {
        let is_pending =
            matches!(reply, Some(Ok(Response::Compact(CompactionResponse { pending: true, .. }))));
        self.is_proposing = is_pending && self.continues;
        self.is_proposing.then_some(Maintenance::ContinueCompaction)
    }
}

#[cfg(test)]
mod tests {
    use crate::{Alarm, AlarmKind, AlarmOp, CompactionRequest, LeaseOp, Op, PutRequest, StoreConfig};

    use super::*;

    const ME: NodeId = NodeId(1);

    /// A fault model, the leader, and whether node 1 must act.
    const DUTIES: [(FaultModel, NodeId, bool); 3] = [
        (FaultModel::Crash, ME, true),
        (FaultModel::Crash, NodeId(2), false),
        (FaultModel::Byzantine, NodeId(2), true),
    ];

    fn led_by(leader: NodeId) -> Leadership {
        Leadership::of(ME, &Status { leader: Some(leader), ..Status::default() })
    }

    fn conditions(minutes: u64, limits: StoreLimits) -> MemberConditions {
        let now = Time::ZERO + Duration::from_mins(minutes);
        MemberConditions { now, wall: WallTime(0), leadership: led_by(ME), space: None, limits }
    }

    /// Executes all that `maintainer` proposes.
    fn maintain(maintainer: &mut Maintainer, store: &mut Store, conditions: &MemberConditions) {
        while let Some(proposal) = maintainer.check(store, conditions).proposal {
            store.maintain(ME, &proposal).unwrap();
            maintainer.on_outcome(None);
        }
    }

    fn put(store: &mut Store, bytes: usize) -> Reply {
        store.execute(&Op::Put(PutRequest {
            key: "k".into(),
            value: vec![0; bytes].into(),
            ..PutRequest::default()
        }))
    }

    #[test]
    fn the_alarm_for_a_full_store_ends_with_its_cause_except_in_place_of_etcd() {
        for is_like_etcd in [false, true] {
            let limits = StoreLimits { quota: Some(100_000), is_like_etcd, ..StoreLimits::default() };
            let mut maintainer = Maintainer::new(ME, FaultModel::Crash, limits);
            let mut store = Store::new();
            let mut is_refusing = |store: &mut Store| {
                maintain(&mut maintainer, store, &conditions(0, limits));
                store.refusal().is_some()
            };
            assert!(!is_refusing(&mut store));
            while put(&mut store, 10_000).is_ok() {}
            assert!(is_refusing(&mut store));
            let compaction = CompactionRequest { revision: store.revision() };
            store.execute(&Op::Compact(compaction)).unwrap();
            assert_eq!(is_refusing(&mut store), is_like_etcd);

            for kind in [AlarmKind::NoSpace, AlarmKind::Corrupt] {
                let alarm = Alarm { kind, member: NodeId::ZERO };
                store.execute(&Op::Alarm(AlarmOp::Raise(alarm))).unwrap();
                assert!(is_refusing(&mut store), "a client's {kind:?} stays");
                store.execute(&Op::Alarm(AlarmOp::Disarm(alarm))).unwrap();
            }
        }
    }

    #[test]
    fn in_place_of_etcd_revisions_are_compacted_every_five_minutes() {
        let history = HistoryLimits { revisions: Some(3), time: None };
        let limits = StoreLimits { history, is_like_etcd: true, ..StoreLimits::default() };
        let mut maintainer = Maintainer::new(ME, FaultModel::Crash, limits);
        let mut store = Store::new();
        let compacted_after = |minutes| {
            for _ in 0..10 {
                put(&mut store, 1).unwrap();
            }
            maintain(&mut maintainer, &mut store, &conditions(minutes, limits));
            store.compacted()
        };
        assert_eq!([0, 4, 5, 9, 10].map(compacted_after), [-1, -1, 28, 28, 48]);
    }

    #[test]
    fn a_lease_is_voted_out_when_due_and_starts_anew_if_the_vote_fails() {
        let ttl = Duration::from_mins(1);
        let mut store = Store::new();
        store.execute(&Op::Lease(LeaseOp::Grant { id: 1, ttl: 60 })).unwrap();
        let renewal = store.leases().renewed_after(0).next().unwrap();
        for (fault_model, leader, acts) in DUTIES {
            let mut keeper = LeaseKeeper::new(fault_model, Duration::ZERO, 10);
            assert_eq!(keeper.check(Time::ZERO, store.leases(), led_by(leader)), None);
            assert_eq!(keeper.check(Time::ZERO + ttl, store.leases(), led_by(leader)).is_some(), acts);
            for is_ordered in [true, false] {
                assert_eq!(keeper.on_outcome(is_ordered), is_ordered);
                assert_eq!(keeper.remaining(renewal, Time::ZERO + ttl) < ttl, is_ordered);
            }
        }
    }

    #[test]
    fn a_member_votes_for_its_new_limits_and_leaves_compactions_only_to_a_trusted_leader() {
        let store = Store::with_config(StoreConfig { members: [ME].into(), ..StoreConfig::default() });
        let limits = StoreLimits { memory: 8000, ..StoreLimits::default() };
        assert_eq!(limits.initial_quota(), 1000);
        let unfinished = Ok(Response::Compact(CompactionResponse { revision: 1, pending: true }));
        for (fault_model, leader, acts) in DUTIES {
            let mut maintainer = Maintainer::new(ME, fault_model, StoreLimits::default());
            let leadership = led_by(leader);
            let conditions =
                MemberConditions { now: Time::ZERO, wall: WallTime(0), leadership, space: None, limits };
            assert_eq!(maintainer.check(&store, &conditions).proposal, Some(Maintenance::Quota(1000)));
            assert_eq!(maintainer.on_outcome(Some(&unfinished)).is_some(), acts);
        }
    }
}
