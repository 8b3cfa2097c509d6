//! [`MaintenanceVoter`]: decides which [`Maintenance`] a member asks for, apart from the expiry of leases.

use std::time::Duration;

use consensusctl_core::{NodeId, Time, WallTime, probe};

use super::auto_compaction::{AutoCompaction, HistoryLimits};
use crate::{DiskSpace, KvError, Maintenance, Store};

/// The interval at which a member proposes its wall-clock time while authentication is enabled, in seconds.
///
/// These proposals advance the store's replicated clock, which therefore lags by up to this interval.
const TIME_STEP: u64 = 10 * 60;

/// The memory use below which a store does not need a large quota yet, in bytes.
///
/// Members postpone their first vote for a large quota until the store reaches this size. This keeps the votes out of a
/// new cluster's log, which then shows only the clients' commands.
const SMALL_STORE: u64 = 1 << 20;

/// The number of leases below which a store counts as small. The quota also limits the leases.
const FEW_LEASES: usize = 1000;

/// The smallest quota, in bytes, for which a member may postpone its first quota vote while the store is small.
///
/// Postponing is safe because clients cannot write this much between two maintenance checks.
const LARGE_QUOTA: u64 = 256 << 20;

/// The storage quota that a member wants the cluster to use, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WantedQuota {
    /// The quota in the member's configuration.
    Configured(u64),
    /// The member wants the cluster's current quota, or this default if the cluster has no quota yet.
    Default(u64),
}

impl WantedQuota {
    /// The wanted quota in bytes, for a member of a cluster whose quota is `current`.
    pub fn bytes(self, current: Option<u64>) -> u64 {
        match self {
            Self::Configured(bytes) => bytes,
            Self::Default(bytes) => current.unwrap_or(bytes),
        }
    }
}

/// Decides which maintenance a member votes for, such as a compaction or a quota, based on the member's settings.
///
/// Votes are recorded in the replicated store. The voter can therefore see that a vote was lost, and casts it again.
#[derive(Clone, Debug)]
pub struct MaintenanceVoter {
    member: NodeId,
    history: HistoryLimits,
    compaction: AutoCompaction,
    quota: WantedQuota,
    space: Option<DiskSpace>,
    /// Whether the store is still recovering from an alarm.
    ///
    /// This is true while an alarm is raised. If a compaction is running when the alarm is disarmed, it stays true
    /// until the compaction ends.
    awaits_relief: bool,
}

impl MaintenanceVoter {
    /// Creates the maintenance voter for `member`, given that member's history limits and its preferred storage quota.
    pub fn new(member: NodeId, history: HistoryLimits, quota: WantedQuota) -> Self {
        Self {
            member,
            history,
            compaction: AutoCompaction::new(history),
            quota,
            space: None,
            awaits_relief: false,
        }
    }

    /// Makes a limit on the number of revisions take effect only once in each `interval`.
    #[must_use]
    pub fn compacting_every(mut self, interval: Duration) -> Self {
        self.compaction.interval = interval;
        self
    }

    /// Takes a measurement of the member's disk; `None` if the measurement has failed.
    pub fn on_disk_space(&mut self, space: Option<DiskSpace>) {
        self.space = space;
    }

    fn wants_space_alarm(&mut self, store: &Store) -> bool {
        self.awaits_relief = store.refusal().is_some() || (self.awaits_relief && store.is_compacting());
        if store.refusal().is_some() && store.vote_of(self.member).no_space {
            return self.space.is_none_or(|space| space.is_tight(store.memory()));
        }
        // The alarm must not end when the first voters have space again, while others have none.
        let may_vote = !self.awaits_relief || store.are_disks_full();
        may_vote && self.space.is_some_and(|space| space.is_exhausted(store.memory()))
    }

    /// The quota to vote for now; `None` if the member has already voted for it, or if the store is still too small to
    /// need a quota.
    ///
    /// A member without a configured quota keeps its earlier vote. If it adopted the current quota instead, a single
    /// other member could move the quota step by step.
    fn quota_to_vote_for(&self, store: &Store) -> Option<u64> {
        let voted = store.quota_of(self.member);
        let known = voted.or(store.quota.agreed);
        let wanted = self.quota.bytes(known);
        probe!(Cft, "a member adopts the cluster's quota instead of its default", if voted.is_none() && wanted != self.quota.bytes(None));
        let is_small = store.memory() < SMALL_STORE && store.leases().len() < FEW_LEASES;
        let can_wait = voted.or(store.quota()).is_none() && is_small && wanted >= LARGE_QUOTA;
        (voted != Some(wanted) && !can_wait).then_some(wanted)
    }

    /// Returns the maintenance command that this member should propose now, if any. Must be called regularly.
    ///
    /// If `continues` is set, this member also proposes the remaining steps of an unfinished compaction.
    pub fn next(&mut self, store: &Store, now: Time, wall: WallTime, continues: bool) -> Option<Maintenance> {
        self.compaction.limits = self.history.overridden_by(store.settings());
        let is_half_full = store.quota().is_some_and(|quota| store.memory() > quota / 2);
        let due = self.compaction.check(now, store.revision(), store.compacted(), is_half_full);
        let vote = store.vote_of(self.member);
        let seconds = wall.0 / 1000;
        let wants_alarm = self.wants_space_alarm(store);
        // Votes from a time when it had other settings, or a wrong clock, must not add up with those of another
        // misconfigured member.
        let is_outdated = vote.compact > due.unwrap_or(0).max(store.compacted())
            || (vote.no_space && !wants_alarm)
            || vote.time >= seconds + TIME_STEP;
        if !store.has_member(self.member) {
            None
        } else if is_outdated {
            Some(Maintenance::Withdraw)
        } else if wants_alarm && !vote.no_space {
            Some(Maintenance::NoSpace)
        } else if let Some(bytes) = self.quota_to_vote_for(store) {
            Some(Maintenance::Quota(bytes))
        } else if store.auth_status().enabled && seconds >= vote.time + TIME_STEP {
            Some(Maintenance::Time(seconds))
        } else if let Some(due) =
            due.filter(|due| *due > vote.compact && store.refusal() != Some(KvError::Corrupt))
        {
            Some(Maintenance::Compact(due))
        } else {
            (store.is_compacting() && continues).then_some(Maintenance::ContinueCompaction)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Op, PutRequest, StoreConfig, Vote};

    /// Builds a store at revision 21, and runs each member's maintenance on it. `settings` has one `(revisions to keep,
    /// quota)` pair for each member.
    fn after_maintenance(trusts_nodes: bool, settings: &[(Option<u64>, u64)]) -> Store {
        let members = (1..=settings.len() as u64).map(NodeId).collect();
        let mut store = Store::with_config(StoreConfig {
            members,
            trusts_nodes,
            expiry_votes: 2,
            ..StoreConfig::default()
        });
        for _ in 0..20 {
            store.execute(&Op::Put(PutRequest { key: "k".into(), ..PutRequest::default() })).unwrap();
        }
        for (member, (revisions, quota)) in (1..).zip(settings.iter().copied()) {
            maintain(&mut store, member, revisions, WantedQuota::Configured(quota));
        }
        store
    }

    fn maintain(store: &mut Store, member: u64, revisions: Option<u64>, quota: WantedQuota) {
        let mut voter = MaintenanceVoter::new(NodeId(member), HistoryLimits { revisions, time: None }, quota);
        while let Some(maintenance) = voter.next(store, Time::ZERO, WallTime(0), true) {
            store.maintain(NodeId(member), &maintenance).unwrap();
        }
    }

    #[test]
    fn the_alarm_takes_two_disks_that_are_nearly_full_at_the_same_time() {
        for (trusts_nodes, size) in [(true, 3), (false, 4)] {
            let mut store = after_maintenance(trusts_nodes, &vec![(None, u64::MAX); size]);
            let mut refusal_after = |member, available| {
                let mut voter = MaintenanceVoter::new(
                    NodeId(member),
                    HistoryLimits::default(),
                    WantedQuota::Configured(u64::MAX),
                );
                voter.on_disk_space(Some(DiskSpace { available, total: 1 << 30 }));
                while let Some(maintenance) = voter.next(&store, Time::ZERO, WallTime(0), true) {
                    store.maintain(NodeId(member), &maintenance).unwrap();
                }
                store.refusal()
            };
            assert_eq!(refusal_after(1, 0), None);
            assert_eq!(refusal_after(1, 65 << 20), None);
            assert_eq!(refusal_after(2, 0), None, "the first vote was withdrawn");
            assert_eq!(refusal_after(3, 64 << 20), Some(KvError::NoSpace));
            assert_eq!(refusal_after(3, 100 << 20), Some(KvError::NoSpace), "space is still tight");
            assert_eq!(refusal_after(1, 0), Some(KvError::NoSpace));
            assert_eq!(refusal_after(2, 200 << 20), Some(KvError::NoSpace), "two disks are still full");
            assert_eq!(refusal_after(3, 200 << 20), None, "the alarm ends with its cause");
        }
    }

    #[test]
    fn a_member_withdraws_the_votes_of_its_former_settings() {
        let mut store = after_maintenance(true, &[(Some(1), 0), (None, u64::MAX), (None, u64::MAX)]);
        assert_ne!(store.vote_of(NodeId(1)), Vote::default());
        maintain(&mut store, 1, None, WantedQuota::Configured(u64::MAX));
        assert_eq!((store.vote_of(NodeId(1)), store.quota_of(NodeId(1))), (Vote::default(), Some(u64::MAX)));
    }

    #[test]
    fn a_member_without_a_setting_adopts_the_quota_of_the_cluster_and_keeps_it() {
        let mut store = after_maintenance(true, &[(None, 9000), (None, 9000), (None, u64::MAX)]);
        store.change_members([1, 4, 5].map(NodeId).into(), 1);
        assert_eq!(store.quota(), Some(9000));
        maintain(&mut store, 4, None, WantedQuota::Default(5));
        maintain(&mut store, 1, None, WantedQuota::Default(7));
        assert_eq!([store.quota(), store.quota_of(NodeId(4)), store.quota_of(NodeId(1))], [Some(9000); 3]);
    }

    #[test]
    fn the_votes_of_members_that_have_left_no_longer_limit_the_quota() {
        let mut store =
            after_maintenance(true, &[(None, 9000), (None, 9000), (None, 20_000), (None, 20_000)]);
        assert_eq!(store.quota(), Some(9000));
        store.change_members([2, 3, 4].map(NodeId).into(), 1);
        assert_eq!(store.quota(), Some(20_000));
    }

    #[test]
    fn replacing_a_member_does_not_let_another_decide_alone() {
        let mut store = after_maintenance(true, &[(None, 9000), (None, 9000), (None, 5000)]);
        store.change_members([1, 3].map(NodeId).into(), 1);
        store.change_members([1, 3, 4].map(NodeId).into(), 1);
        maintain(&mut store, 4, None, WantedQuota::Default(7));
        assert_eq!(store.quota(), Some(9000));
    }

    #[test]
    fn a_quota_that_only_one_member_wants_is_not_adopted() {
        let mut store = after_maintenance(false, &[(None, u64::MAX); 4]);
        store.maintain(NodeId(1), &Maintenance::Quota(u64::MAX)).unwrap();
        (2..=4).for_each(|member| maintain(&mut store, member, None, WantedQuota::Default(9000)));
        assert_eq!(store.quota(), Some(9000));
    }

    #[test]
    fn the_settings_of_one_member_decide_nothing_and_those_of_f_plus_one_do() {
        let usual = (None, u64::MAX);
        let odd = (Some(1), 0);
        let other = (Some(5), u64::MAX);
        for (trusts_nodes, size) in [(true, 3), (false, 4)] {
            let outcome = |settings: &[_]| {
                let all: Vec<_> = settings.iter().copied().chain([usual; 4]).take(size).collect();
                let store = after_maintenance(trusts_nodes, &all);
                (store.compacted(), store.quota())
            };
            assert_eq!(outcome(&[odd]), (-1, None));
            assert_eq!(outcome(&[odd, other]), (16, None), "the longer history is kept");
            assert_eq!(outcome(&[(None, 0), (None, 0)]), (-1, Some(0)));
        }
    }
}
