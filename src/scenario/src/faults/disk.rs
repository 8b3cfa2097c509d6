//! [`DiskFault`]: the ways in which a node's disk can be made to fail.

use std::fmt;
use std::time::Duration;

use consensusctl_wal as wal;
use serde::{Deserialize, Serialize};

/// A fault of a node's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskFault {
    /// No fault.
    #[default]
    Ok,
    /// Each sync takes this many milliseconds longer.
    Slow(u64),
    /// No sync returns until the fault changes.
    Stall,
    /// Writes and syncs fail.
    Fail,
    /// No file can grow.
    Full,
}

impl From<DiskFault> for wal::DiskFault {
    fn from(fault: DiskFault) -> Self {
        match fault {
            DiskFault::Ok => Self::Ok,
            DiskFault::Slow(ms) => Self::Slow(Duration::from_millis(ms)),
            DiskFault::Stall => Self::Stall,
            DiskFault::Fail => Self::Fail,
            DiskFault::Full => Self::Full,
        }
    }
}

impl From<wal::DiskFault> for DiskFault {
    fn from(fault: wal::DiskFault) -> Self {
        match fault {
            wal::DiskFault::Ok => Self::Ok,
            wal::DiskFault::Slow(by) => Self::Slow(by.as_millis() as u64),
            wal::DiskFault::Stall => Self::Stall,
            wal::DiskFault::Fail => Self::Fail,
            wal::DiskFault::Full => Self::Full,
        }
    }
}

impl fmt::Display for DiskFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ok => f.write_str("ok"),
            Self::Slow(ms) => write!(f, "slow:{ms}"),
            Self::Stall => f.write_str("stall"),
            Self::Fail => f.write_str("fail"),
            Self::Full => f.write_str("full"),
        }
    }
}
