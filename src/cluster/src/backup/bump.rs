//! [`RevisionBump`]: raises the revision of a restored cluster, so that clients notice the restore.
//!
//! Clients remember revisions that are later than the backup. If the new cluster used those revisions again, watches
//! would skip its changes, and caches would keep keys that no longer exist. So the new cluster begins above them, with
//! everything before marked as compacted: an error that tells clients to read again.
//!
//! A fixed bump would repeat revisions if one backup is restored twice. So the default follows from the time at which the new
//! cluster got its id, which all hosts find in the configuration.

use clap::Args;
use serde::{Deserialize, Serialize};

/// The origin of the time from which a restored cluster's first revision is derived: the start of 2025, in Unix
/// milliseconds.
const EPOCH_MS: u64 = 1_735_689_600_000;

const DAY_MS: u64 = 86_400_000;

/// The number of revisions per millisecond, used to derive a restored cluster's default first revision from the time
/// since `EPOCH_MS`.
///
/// This exceeds a cluster's average write rate, so a restored cluster starts above all revisions of earlier clusters.
/// Revisions still fit into 14 digits until 2056, which matters because some clients print no more digits.
const REVISIONS_PER_MS: u64 = 100;

/// The amount that a restore adds to the revision if the cluster's creation time is unknown or implausible. etcd's
/// documentation suggests this value.
const FALLBACK_BUMP: i64 = 1_000_000_000;

/// The maximum amount by which a restore may raise the store's revision. It is limited because JSON parsers round very
/// large numbers.
const MAX_BUMP: i64 = 1 << 52;

/// At which revision a restored cluster begins.
#[derive(Args, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionBump {
    /// Add this to the restored revision; with 0, clients that have seen a later one miss changes without noticing [default:
    /// enough to pass all revisions of earlier clusters]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(0..=MAX_BUMP))]
    pub bump_revision: Option<i64>,
    /// Compact the restored history, so that watches and caches start over [default: true, unless the bump is 0]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub mark_compacted: Option<bool>,
}

impl RevisionBump {
    /// No bump: keeps the backup's revision and history. For data that has lost nothing.
    pub const NONE: Self = Self { bump_revision: Some(0), mark_compacted: None };

    /// Returns the revision at which a cluster starts when it is restored from a backup taken at `revision`.
    ///
    /// Unless an explicit increment is set, the result is derived from the cluster's creation time `created_ms` where
    /// possible.
    pub(crate) fn revision(self, revision: i64, created_ms: Option<u64>) -> i64 {
        let ticks = created_ms.unwrap_or(0).saturating_sub(EPOCH_MS).saturating_mul(REVISIONS_PER_MS);
        let by_time = i64::try_from(ticks).ok().filter(|ticks| (revision + 1..MAX_BUMP).contains(ticks));
        match (self.bump_revision, by_time) {
            (None, Some(ticks)) => ticks,
            (bump, _) => revision.saturating_add(bump.unwrap_or(FALLBACK_BUMP)),
        }
    }

    pub(super) fn marks_compacted(self) -> bool {
        self.mark_compacted.unwrap_or(self.bump_revision != Some(0))
    }

    /// Whether the revision of a restored store would be derived from a backup's creation time that is unknown or at
    /// least a day old.
    ///
    /// This is risky, because an earlier restore may already have used that revision. Always `false` if `bump_revision`
    /// is set.
    pub(super) fn is_outdated(self, created_ms: Option<u64>, now_ms: u64) -> bool {
        self.bump_revision.is_none() && created_ms.is_none_or(|time| now_ms.saturating_sub(time) >= DAY_MS)
    }

    /// Returns a warning for the operator if, with these options, clients may not notice that the cluster was restored
    /// from a backup.
    pub fn warning(self) -> Option<&'static str> {
        (self.bump_revision == Some(0) || !self.marks_compacted()).then_some(
            "watches and caches will not notice that changes were undone: restart all clients of the old cluster",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_restore_begins_above_the_first_and_a_wrong_clock_does_not_go_back() {
        let at = |revision, ms| RevisionBump::default().revision(revision, ms);
        let now = EPOCH_MS + 60_000_000_000;
        let first = at(50, Some(now));
        assert_eq!([at(50, Some(now + 1000)), at(first + 9, Some(now + 1000))], [first + 100_000; 2]);
        for wrong in [None, Some(0), Some(now), Some(u64::MAX)] {
            assert_eq!(at(first, wrong), first + FALLBACK_BUMP);
        }
        assert_eq!(RevisionBump::NONE.revision(50, Some(now)), 50);
        let is_outdated = |ms| RevisionBump::default().is_outdated(ms, now);
        assert_eq!([None, Some(now - DAY_MS), Some(now)].map(is_outdated), [true, true, false]);
    }
}
