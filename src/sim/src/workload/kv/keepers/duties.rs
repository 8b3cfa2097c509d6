//! [`Duties`]: which maintenance a member may propose, and which maintenance the member must propose.

use std::time::Duration;

use consensusctl_core::{NodeId, Time};
use consensusctl_kv::{HistoryLimits, KvError, Maintenance, MemberConditions, Setting, Store, StoreLimits};

/// By how many seconds a member's vote on the time differs from its clock when the member must vote again.
const TIME_STEP_SECONDS: u64 = 600;

/// The quota in bytes that a member with these `limits` wants in a new cluster.
pub(super) fn own_quota(limits: StoreLimits) -> u64 {
    limits.quota.unwrap_or(limits.memory / 8)
}

/// Whether `store` is too small to need a first quota of `quota` bytes.
pub(super) fn can_do_without(quota: u64, store: &Store) -> bool {
    store.quota().is_none() && store.memory() < 1 << 20 && quota >= 256 << 20
}

/// The free bytes below which a disk of `total` bytes is exhausted, and the free bytes below which the disk is tight.
pub(super) fn space_thresholds(total: u64, store: &Store) -> [u64; 2] {
    let reserve = (total / 6).min(64 << 20);
    [store.memory() + reserve, store.memory() * 5 / 4 + 2 * reserve]
}

/// What the simulator remembers of a member's checks since the member got its current limits.
#[derive(Debug, Default)]
pub(super) struct PastChecks {
    limits: StoreLimits,
    /// The time and the store's revision at each check.
    revisions: Vec<(Time, i64)>,
    /// Whether a cluster-wide setting has ever overridden the time for which the member keeps history.
    had_other_time: bool,
}

impl PastChecks {
    pub(super) fn note(&mut self, store: &Store, conditions: &MemberConditions) {
        if self.limits != conditions.limits {
            *self = Self { limits: conditions.limits, ..Self::default() };
        }
        self.had_other_time |= store.settings().contains_key(&Setting::KeepMinutes);
        self.revisions.push((conditions.now, store.revision()));
    }
}

/// Everything by which one check of a member's maintainer is judged.
pub(super) struct Duties<'a> {
    pub(super) member: NodeId,
    pub(super) store: &'a Store,
    pub(super) conditions: &'a MemberConditions,
    pub(super) past: &'a PastChecks,
    /// Whether the member is responsible for the remaining steps of a compaction.
    pub(super) continues: bool,
}

impl Duties<'_> {
    /// Whether the member's settings, clock and disk give a reason for `proposal`.
    pub(super) fn allow(&self, proposal: &Maintenance) -> bool {
        let store = self.store;
        let vote = store.vote_of(self.member);
        match *proposal {
            _ if !store.has_member(self.member) => false,
            Maintenance::Compact(before) => before > vote.compact && self.may_compact(before),
            // The model judges the size of a quota that is not configured.
            Maintenance::Quota(bytes) => {
                self.owes_quota() && self.conditions.limits.quota.is_none_or(|it| it == bytes)
            }
            Maintenance::Time(seconds) => self.owes_time() && seconds == self.seconds(),
            Maintenance::NoSpace => self.is_exhausted() && !vote.no_space,
            Maintenance::ContinueCompaction => self.continues && store.is_compacting(),
            Maintenance::Withdraw => {
                let sustains_alarm =
                    store.refusal().is_some() && (self.is_tight() || self.conditions.space.is_none());
                self.owes_withdrawal()
                    || vote.compact > store.compacted().max(self.overdue_compaction()).max(0)
                    || (vote.no_space && !sustains_alarm && !self.needs_alarm())
            }
            // The model judges whether the alarm ends.
            Maintenance::EndSpaceAlarm => store.has_room_again(),
            Maintenance::ExpireLeases(_) | Maintenance::Raise(_) => false,
        }
    }

    /// Describes the maintenance that the member must propose now, if there is any.
    pub(super) fn overdue(&self) -> Option<&'static str> {
        let store = self.store;
        let vote = store.vote_of(self.member);
        let owes_compaction = self.overdue_compaction() > vote.compact.max(store.compacted()).max(1);
        let duties = [
            (self.owes_withdrawal(), "withdraw a vote that no longer holds"),
            (self.needs_alarm() && !vote.no_space, "report its full disk"),
            (store.has_room_again(), "end an alarm that has lost its cause"),
            (self.owes_quota(), "vote on the quota"),
            (self.owes_time(), "vote on the time"),
            (owes_compaction && store.refusal() != Some(KvError::Corrupt), "vote for a compaction"),
            (self.continues && store.is_compacting(), "continue a compaction"),
        ];
        duties
            .into_iter()
            .find_map(|(is_due, duty)| is_due.then_some(duty))
            .filter(|_| store.has_member(self.member))
    }

    /// Whether the member has so little disk space that it must keep its log short.
    pub(super) fn is_tight(&self) -> bool {
        self.conditions
            .space
            .is_some_and(|space| space.available < space_thresholds(space.total, self.store)[1])
    }

    fn is_exhausted(&self) -> bool {
        self.conditions
            .space
            .is_some_and(|space| space.available < space_thresholds(space.total, self.store)[0])
    }

    /// Whether the disk is exhausted, and neither an alarm nor a compaction promises relief.
    fn needs_alarm(&self) -> bool {
        self.is_exhausted() && self.store.refusal().is_none() && !self.store.is_compacting()
    }

    fn seconds(&self) -> u64 {
        self.conditions.wall.0 / 1000
    }

    fn owes_time(&self) -> bool {
        self.store.auth_status().enabled
            && self.seconds() >= self.store.vote_of(self.member).time + TIME_STEP_SECONDS
    }

    fn owes_quota(&self) -> bool {
        let limits = self.conditions.limits;
        match self.store.quota_of(self.member) {
            Some(voted) => limits.quota.is_some_and(|configured| configured != voted),
            None => !can_do_without(own_quota(limits), self.store),
        }
    }

    fn owes_withdrawal(&self) -> bool {
        let vote = self.store.vote_of(self.member);
        vote.time >= self.seconds() + TIME_STEP_SECONDS
            || (vote.no_space && self.conditions.space.is_some() && !self.is_tight())
            || (vote.compact > self.store.compacted().max(0) && !self.may_compact(vote.compact))
    }

    /// The history that the member must keep. A cluster-wide setting overrides the member's own, and 0 lifts a limit.
    fn history(&self) -> HistoryLimits {
        let mut history = self.conditions.limits.history;
        if let Some(&revisions) = self.store.settings().get(&Setting::KeepRevisions) {
            history.revisions = (revisions > 0).then_some(revisions);
        }
        if let Some(&minutes) = self.store.settings().get(&Setting::KeepMinutes) {
            history.time = (minutes > 0).then(|| Duration::from_secs(minutes.saturating_mul(60)));
        }
        if history.time.is_some() && self.store.quota().is_some_and(|quota| 2 * self.store.memory() > quota) {
            history.revisions = None;
        }
        history
    }

    fn may_compact(&self, before: i64) -> bool {
        let history = self.history();
        let now = self.conditions.now;
        let was_reached =
            |kept| self.past.revisions.iter().any(|(at, it)| *it >= before && now.since(*at) >= kept);
        history != HistoryLimits::default()
            && history.revisions.is_none_or(|kept| before + kept as i64 <= self.store.revision())
            && history.time.is_none_or(was_reached)
    }

    /// The revision up to which the member must want a compaction by now; at most 0 if there is no such revision.
    fn overdue_compaction(&self) -> i64 {
        let history = self.history();
        let revisions = &self.past.revisions;
        let before = |end: Time, by| revisions.iter().rposition(|(at, _)| *at + by <= end);
        // The maintainer notes the revision only now and then, and a repair may have lowered it in the meantime.
        let by_time = |kept| {
            let first = before(revisions[before(self.conditions.now, kept)?].0, kept / 5)?;
            revisions[first..].iter().map(|(_, revision)| *revision).min()
        };
        let by_number = history.revisions.map(|kept| self.store.revision() - (kept + kept / 10) as i64);
        let limits = by_number.into_iter().chain(history.time.map(|kept| by_time(kept).unwrap_or(0)));
        // While there is another limit of the time, the maintainer notes the revision at other intervals.
        let is_known = history.time.is_none() || !self.past.had_other_time;
        limits.min().filter(|revision| is_known && *revision > 1).unwrap_or(0)
    }
}
