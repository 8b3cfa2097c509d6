//! [`Restoration`]: turns a backup into the first state of a new cluster, so that clients notice the restore.
//!
//! Clients remember revisions that are later than the backup. If the new cluster used those revisions again, watches
//! would skip its changes, and caches would keep keys that no longer exist. So the new cluster begins above them, with
//! everything before marked as compacted: an error that tells clients to read again.
//!
//! A fixed bump would repeat revisions if one backup is restored twice. So the default follows from the time at which the new
//! cluster got its id, which all hosts find in the configuration.

use consensusctl_core::{Index, State, probe};

use crate::Store;

/// The log index at which a restored cluster's initial snapshot is placed.
const RESTORED_INDEX: Index = Index(1);

/// The origin of the time from which a restored cluster's first revision is derived: the start of 2025, in Unix
/// milliseconds.
const EPOCH_MS: u64 = 1_735_689_600_000;

/// The number of revisions per millisecond, used to derive a restored cluster's default first revision from the time
/// since `EPOCH_MS`.
///
/// This exceeds a cluster's average write rate, so a restored cluster starts above all revisions of earlier clusters.
/// Revisions still fit into 14 digits until 2056, which matters because some clients print no more digits.
const REVISIONS_PER_MS: u64 = 100;

/// The amount that a restore adds to the revision if the cluster's creation time is unknown or implausible. etcd's
/// documentation suggests this value.
const FALLBACK_BUMP: i64 = 1_000_000_000;

/// How a backup is restored. All members of the new cluster must use the same values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Restoration {
    /// The amount to add to the backup's revision. With `None`, the first revision follows from `created_ms`.
    pub bump: Option<i64>,
    /// Whether the backup's history is compacted. With `None`, the history is compacted unless `bump` is 0.
    pub mark_compacted: Option<bool>,
    /// When the new cluster got its id, in Unix milliseconds.
    pub created_ms: Option<u64>,
}

impl Restoration {
    /// The maximum amount by which a restore may raise the store's revision. JSON parsers round larger numbers.
    pub const MAX_BUMP: i64 = 1 << 52;

    /// The revision at which the new cluster starts, if the backup was taken at the revision `saved`.
    pub fn first_revision(self, saved: i64) -> i64 {
        let ticks = self.created_ms.unwrap_or(0).saturating_sub(EPOCH_MS).saturating_mul(REVISIONS_PER_MS);
        let by_time = i64::try_from(ticks).ok().filter(|ticks| (saved + 1..Self::MAX_BUMP).contains(ticks));
        match (self.bump, by_time) {
            (None, Some(ticks)) => ticks,
            (bump, _) => saved.saturating_add(bump.unwrap_or(FALLBACK_BUMP)),
        }
    }

    /// Whether the revisions before the new cluster's first revision count as compacted.
    pub fn marks_compacted(self) -> bool {
        self.mark_compacted.unwrap_or(self.bump != Some(0))
    }

    /// The state with which the cluster `cluster_id` starts from the store in a `backup`.
    pub fn first_state(self, backup: Store, cluster_id: u64) -> State<Store> {
        let revision = self.first_revision(backup.revision());
        probe!("a restore skips revisions", if revision > backup.revision());
        let mut store = backup.for_new_cluster(cluster_id, RESTORED_INDEX);
        store.skip_to(revision, self.marks_compacted());
        store.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_restore_begins_above_the_first_and_a_wrong_clock_does_not_go_back() {
        let at =
            |saved, created_ms| Restoration { created_ms, ..Restoration::default() }.first_revision(saved);
        let now = EPOCH_MS + 60_000_000_000;
        let first = at(50, Some(now));
        assert_eq!([at(50, Some(now + 1000)), at(first + 9, Some(now + 1000))], [first + 100_000; 2]);
        for wrong in [None, Some(0), Some(now), Some(u64::MAX)] {
            assert_eq!(at(first, wrong), first + FALLBACK_BUMP);
        }
        let unbumped = Restoration { bump: Some(0), mark_compacted: None, created_ms: Some(now) };
        assert_eq!(unbumped.first_revision(50), 50);
    }

    #[test]
    fn skipped_revisions_count_as_compacted_by_default() {
        let compacts = |bump| Restoration { bump, ..Restoration::default() }.marks_compacted();
        assert_eq!([None, Some(0), Some(1)].map(compacts), [true, false, true]);
    }
}
