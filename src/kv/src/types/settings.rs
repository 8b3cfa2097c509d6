//! [`Settings`]: what the operator has decided for the whole cluster.
//!
//! The settings are a part of the replicated state. For a setting that is not set, the members vote according to their
//! own files.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use consensusctl_core::{Decode, Encode};

/// The values of the settings that are set.
pub type Settings = BTreeMap<Setting, u64>;

/// A cluster-wide setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum Setting {
    /// The most [memory](crate::Store::memory) that the store may need.
    QuotaBytes,
    /// How many revisions to keep: see [`HistoryLimits::revisions`](crate::HistoryLimits::revisions); 0 for no such
    /// limit.
    KeepRevisions,
    /// The number of minutes of history to keep, or 0 for no time limit.
    ///
    /// See [`HistoryLimits::time`](crate::HistoryLimits::time).
    KeepMinutes,
}

impl Setting {
    /// All settings, in the order in which they are shown.
    pub const ALL: [Self; 3] = [Self::QuotaBytes, Self::KeepRevisions, Self::KeepMinutes];

    /// The setting's name in the configuration file and on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::QuotaBytes => "quota_bytes",
            Self::KeepRevisions => "keep_revisions",
            Self::KeepMinutes => "keep_minutes",
        }
    }

    /// Returns the range of valid values for this setting.
    ///
    /// The quota is at least 1 MiB, because a smaller store would be full almost at once.
    pub const fn range(self) -> RangeInclusive<u64> {
        match self {
            Self::QuotaBytes => 1 << 20..=1 << 50,
            Self::KeepRevisions => 0..=1 << 50,
            Self::KeepMinutes => 0..=10 * 365 * 24 * 60,
        }
    }
}

/// Sets a setting, or unsets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct SettingChange {
    /// The setting to change.
    pub setting: Setting,
    /// The new value, which must be within the setting's [range](Setting::range).
    ///
    /// `None` clears the cluster-wide value, so that the members determine the setting again.
    pub value: Option<u64>,
}
