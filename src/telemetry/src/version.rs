//! [`Version`]: which programs can work together.

use serde::{Deserialize, Serialize};

/// A binary's release, and the wire protocol versions and storage formats that it supports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Version {
    /// The release, for people.
    pub release: String,
    /// The versions of the messages between nodes that the program speaks.
    pub wire: WireVersions,
    /// The format of the program's logs.
    pub log_format: u32,
    /// The format of the program's snapshots.
    pub snapshot_format: u32,
}

/// A range of versions of the messages between nodes. `docs/internals/wire-format.md` lists them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireVersions {
    /// The oldest supported version.
    pub oldest: u32,
    /// The newest supported version, inclusive.
    pub newest: u32,
}

impl WireVersions {
    /// The versions that this program supports.
    pub const OURS: Self = Self { oldest: 9, newest: 9 };

    /// The newest version that both ranges include, if there is one.
    pub fn agree(self, other: Self) -> Option<u32> {
        Some(self.newest.min(other.newest)).filter(|version| *version >= self.oldest.max(other.oldest))
    }
}

impl std::fmt::Display for WireVersions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { oldest, newest } = self;
        if oldest == newest {
            write!(f, "wire version {newest}")
        } else {
            write!(f, "wire versions {oldest} to {newest}")
        }
    }
}

impl Version {
    /// Describes the program's storage formats.
    pub fn formats(&self) -> String {
        format!("log format {} and snapshot format {}", self.log_format, self.snapshot_format)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_speak_the_newest_version_that_both_know() {
        let range = |oldest, newest| WireVersions { oldest, newest };
        for (other, agreed) in
            [(range(1, 1), None), (range(1, 2), Some(2)), (range(1, 9), Some(3)), (range(4, 5), None)]
        {
            assert_eq!((range(2, 3).agree(other), other.agree(range(2, 3))), (agreed, agreed), "{other}");
        }
    }
}
