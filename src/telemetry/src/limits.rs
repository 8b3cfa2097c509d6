//! [`Limit`]: the table of limits at which a server turns clients away.
//!
//! Each row has a gauge, a log line when the limit is reached, and a [problem](crate::NodeStatus::problems) from 80 % on.
//! A queue has no row, because its callers only wait. The quota has an alarm and findings of its own.

use serde::{Deserialize, Serialize};

/// A resource of which a server has only so much. `docs/reference/limits.md` says how much.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "`Limit::row` describes each")]
pub enum Limit {
    Memory,
    CallMemory,
    Connections,
    WatchStreams,
    WatchMemory,
    KeepAliveStreams,
    ObserverStreams,
    OtherStreams,
    Snapshots,
    Leases,
    Users,
}

/// What a [`Limit`] is called, and what to do about it.
#[derive(Clone, Copy, Debug)]
pub struct LimitRow {
    /// The name in metrics and in JSON. It ends in `_bytes` if the limit is a size.
    pub name: &'static str,
    /// What is limited, as it follows an amount in a sentence.
    pub what: &'static str,
    /// What happens at the limit.
    pub consequence: &'static str,
    /// How to get more.
    pub remedy: &'static str,
}

impl Limit {
    /// All limits, in the order of the documentation.
    pub const ALL: [Self; 11] = [
        Self::Memory,
        Self::CallMemory,
        Self::Connections,
        Self::WatchStreams,
        Self::WatchMemory,
        Self::KeepAliveStreams,
        Self::ObserverStreams,
        Self::OtherStreams,
        Self::Snapshots,
        Self::Leases,
        Self::Users,
    ];

    /// Whether the limit is one of the replicated store, and so is the same at all nodes.
    pub const fn is_of_store(self) -> bool {
        matches!(self, Self::Leases | Self::Users)
    }

    /// The limit's row in the table.
    pub const fn row(self) -> LimitRow {
        const STREAM_ENDS: &str = "the client with the most streams loses one, and can open no more";
        const MORE_FOR_CALLS: &str =
            "give the process more memory; or set call_memory_bytes, if it has a configuration file";
        let (name, what, consequence, remedy) = match self {
            Self::Memory => (
                "memory_bytes",
                "of memory",
                "the system may kill the process",
                "give the process or its cgroup more memory, or lower quota_bytes and call_memory_bytes",
            ),
            Self::CallMemory => (
                "call_memory_bytes",
                "for requests and unread responses",
                "the address that holds the most loses a request or a connection",
                MORE_FOR_CALLS,
            ),
            Self::Connections => (
                "connections",
                "connections",
                "the connection that has been idle the longest is closed",
                "raise the limit of open files with `ulimit -n`, or find out which clients open so many connections",
            ),
            Self::WatchStreams => ("watch_streams", "watch streams", STREAM_ENDS, MORE_FOR_CALLS),
            Self::WatchMemory => {
                ("watch_memory_bytes", "for the keys of watches", STREAM_ENDS, MORE_FOR_CALLS)
            }
            Self::KeepAliveStreams => {
                ("keep_alive_streams", "keep-alive streams", STREAM_ENDS, MORE_FOR_CALLS)
            }
            Self::ObserverStreams => {
                ("observer_streams", "observers of elections", STREAM_ENDS, MORE_FOR_CALLS)
            }
            Self::OtherStreams => {
                ("other_streams", "streams of one other method", STREAM_ENDS, MORE_FOR_CALLS)
            }
            Self::Snapshots => {
                ("snapshots", "downloads of snapshots", STREAM_ENDS, "save fewer snapshots at a time")
            }
            Self::Leases => (
                "leases",
                "leases",
                "new leases are refused",
                "raise quota_bytes, or let clients share leases or revoke them",
            ),
            Self::Users => (
                "users_bytes",
                "for users, roles and permissions",
                "no more can be added",
                "delete users, or let them share roles",
            ),
        };
        LimitRow { name, what, consequence, remedy }
    }

    /// An amount of this resource, for people, such as `5000 watch streams` or `512 MiB of memory`.
    pub fn amount(self, value: u64) -> String {
        let LimitRow { name, what, .. } = self.row();
        match value {
            _ if !name.ends_with("_bytes") => format!("{value} {what}"),
            ..0x10_0000 => format!("{} KiB {what}", value >> 10),
            _ => format!("{} MiB {what}", value >> 20),
        }
    }
}

/// How much of a [`Limit`] is in use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The amount in use, in the unit of the limit.
    pub used: u64,
    /// The amount at which the limit is reached.
    pub capacity: u64,
}

impl Usage {
    /// The part that is in use, in per cent.
    pub fn percent(self) -> u64 {
        self.used.saturating_mul(100) / self.capacity.max(1)
    }

    /// Whether at least 80 % are in use.
    pub fn is_near_limit(self) -> bool {
        self.percent() >= 80
    }
}
