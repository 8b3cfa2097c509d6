//! [`AutoCompaction`]: decides when old revisions may be compacted.

use std::collections::VecDeque;
use std::time::Duration;

use consensusctl_core::Time;

use crate::{Setting, Settings};

/// The limits on how much history automatic compaction keeps.
///
/// If both limits are set, a revision is kept as long as either requires it. Once the store uses more than half of its
/// quota, only the `time` limit applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistoryLimits {
    /// The number of revisions to keep.
    pub revisions: Option<u64>,
    /// How long old revisions stay readable.
    pub time: Option<Duration>,
}

impl HistoryLimits {
    /// A member's own limits, with each limit replaced by the cluster-wide setting if that setting is set.
    #[must_use]
    pub fn overridden_by(self, settings: &Settings) -> Self {
        let limit = |setting| settings.get(&setting).map(|limit| Some(*limit).filter(|limit| *limit > 0));
        let time = |minutes: u64| Duration::from_secs(minutes.saturating_mul(60));
        Self {
            revisions: limit(Setting::KeepRevisions).unwrap_or(self.revisions),
            time: limit(Setting::KeepMinutes).map_or(self.time, |minutes| minutes.map(time)),
        }
    }
}

/// Sets by how much the history may exceed its limit before it is compacted: by the limit divided by this number. The
/// slack lets each compaction discard many revisions.
const SLACK_DIVISOR: u32 = 10;

/// Decides when to compact, and remembers when the latest revisions were reached.
#[derive(Clone, Debug)]
pub(crate) struct AutoCompaction {
    pub(crate) limits: HistoryLimits,
    /// How often the limit on the number of revisions is applied. With zero, it is applied whenever it is exceeded.
    pub(crate) interval: Duration,
    /// When the current interval has begun, and the store's revision then. The revision is 0 in the first interval.
    last_round: Option<(Time, i64)>,
    /// Times and the revisions that the store had reached by then, the oldest first.
    reached: VecDeque<(Time, i64)>,
}

impl AutoCompaction {
    /// Creates a policy that decides when to compact, so that the store's history stays within `limits`.
    pub(crate) fn new(limits: HistoryLimits) -> Self {
        Self { limits, interval: Duration::ZERO, last_round: None, reached: VecDeque::new() }
    }

    /// Returns the revision to compact at, if it is time to. Must be called regularly.
    pub(crate) fn check(
        &mut self,
        now: Time,
        revision: i64,
        compacted: i64,
        is_half_full: bool,
    ) -> Option<i64> {
        let counted_from = self.revision_of_last_round(now, revision);
        let by_number =
            self.limits.revisions.filter(|_| !is_half_full || self.limits.time.is_none()).map(|kept| {
                let slack = (kept / u64::from(SLACK_DIVISOR)).max(1) as i64;
                let oldest = counted_from.saturating_sub_unsigned(kept);
                if !self.interval.is_zero() || oldest - compacted.max(1) >= slack { oldest } else { 0 }
            });
        let by_time = self.limits.time.map(|time| self.reached_before(now, time, revision));
        let oldest = by_number.into_iter().chain(by_time).min()?;
        (oldest > compacted.max(1)).then_some(oldest)
    }

    /// The revision that the store had when the current interval began.
    fn revision_of_last_round(&mut self, now: Time, revision: i64) -> i64 {
        let (began, reached) = self.last_round.get_or_insert((now, 0));
        if now.since(*began) >= self.interval {
            *began = now;
            *reached = revision;
        }
        *reached
    }

    /// The revision that the store had reached `time` before `now`; 0 if that is unknown.
    fn reached_before(&mut self, now: Time, time: Duration, revision: i64) -> i64 {
        if self.reached.back().is_none_or(|(last, _)| now.since(*last) >= time / SLACK_DIVISOR) {
            self.reached.push_back((now, revision));
        }
        let is_old = |(at, _): &(Time, i64)| now.since(*at) >= time;
        while self.reached.get(1).is_some_and(is_old) {
            self.reached.pop_front();
        }
        self.reached.front().filter(|reached| is_old(reached)).map_or(0, |(_, revision)| *revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::from_origin(Duration::from_secs(seconds))
    }

    #[test]
    fn a_number_of_revisions_is_kept() {
        let mut auto = AutoCompaction::new(HistoryLimits { revisions: Some(100), time: None });
        assert_eq!(auto.check(at(0), 100, -1, false), None);
        assert_eq!(auto.check(at(0), 110, -1, false), None, "too few to be worth it");
        assert_eq!(auto.check(at(0), 111, -1, false), Some(11));
        assert_eq!(auto.check(at(0), 120, 11, false), None);
        assert_eq!(auto.check(at(0), 121, 11, false), Some(21));
    }

    #[test]
    fn revisions_are_kept_for_a_time() {
        let limits = HistoryLimits { revisions: None, time: Some(Duration::from_secs(100)) };
        let mut auto = AutoCompaction::new(limits);
        let compactions: Vec<(u64, i64)> = (0..=130)
            .filter_map(|second| Some((second, auto.check(at(second), 10 * second as i64, -1, false)?)))
            .filter(|(second, _)| second % 10 == 0)
            .collect();
        assert_eq!(compactions, [(110, 100), (120, 200), (130, 300)], "after 100 s, as far as it is known");
        assert_eq!(auto.check(at(131), 1310, 300, false), None, "nothing new is old enough");
    }

    #[test]
    fn the_more_generous_limit_counts() {
        let limits = HistoryLimits { revisions: Some(10), time: Some(Duration::from_secs(100)) };
        let mut auto = AutoCompaction::new(limits);
        assert_eq!(auto.check(at(0), 50, -1, false), None);
        assert_eq!(auto.check(at(100), 1000, -1, false), Some(50));
        assert_eq!(auto.check(at(100), 55, -1, false), Some(45));
        assert_eq!(auto.check(at(100), 55, -1, true), Some(50), "unless the quota is near");
    }
}
