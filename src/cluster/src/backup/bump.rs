//! [`RevisionBump`]: raises the revision of a restored cluster, so that clients notice the restore.
//!
//! These are the options of the command line. [`Restoration`] decides.

use clap::Args;
use consensusctl_kv::Restoration;
use serde::{Deserialize, Serialize};

const DAY_MS: u64 = 86_400_000;

/// At which revision a restored cluster begins.
#[derive(Args, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionBump {
    /// Add this to the restored revision; with 0, clients that have seen a later one miss changes without noticing [default:
    /// enough to pass all revisions of earlier clusters]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(0..=Restoration::MAX_BUMP))]
    pub bump_revision: Option<i64>,
    /// Compact the restored history, so that watches and caches start over [default: true, unless the bump is 0]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub mark_compacted: Option<bool>,
}

impl RevisionBump {
    /// No bump: keeps the backup's revision and history. For data that has lost nothing.
    pub const NONE: Self = Self { bump_revision: Some(0), mark_compacted: None };

    /// The restoration with these options of a cluster that got its id at `created_ms`.
    pub(crate) fn restoration(self, created_ms: Option<u64>) -> Restoration {
        Restoration { bump: self.bump_revision, mark_compacted: self.mark_compacted, created_ms }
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
        (self.bump_revision == Some(0) || !self.restoration(None).marks_compacted()).then_some(
            "watches and caches will not notice that changes were undone: restart all clients of the old cluster",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_creation_time_is_outdated_after_a_day() {
        let now = 20_000 * DAY_MS;
        let is_outdated = |ms| RevisionBump::default().is_outdated(ms, now);
        assert_eq!([None, Some(now - DAY_MS), Some(now)].map(is_outdated), [true, true, false]);
    }
}
