//! The basic types of the contract: one newtype for each counter, so that counters cannot be mixed up.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::codec::{Decode, Encode};

macro_rules! counter {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Encode, Decode)]
        pub struct $name(pub u64);

        impl $name {
            /// The initial value, 0.
            pub const ZERO: Self = Self(0);

            /// The next value.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0 + 1)
            }

            /// The previous value, or zero.
            #[must_use]
            pub const fn prev(self) -> Self {
                Self(self.0.saturating_sub(1))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

counter! {
    /// A member of the cluster. Ids start at 1.
    #[derive(Serialize, Deserialize)]
    #[serde(transparent)]
    NodeId
}
counter! {
    /// Identifies a node's data directory. A new id shows that the node may have forgotten its votes and log entries.
    DataId
}
counter! {
    /// A position in the replicated log. The first slot has the index 1.
    #[derive(Serialize, Deserialize)]
    #[serde(transparent)]
    Index
}
counter! {
    /// A period with at most one leader: Raft's term, PBFT's view.
    #[derive(Serialize, Deserialize)]
    #[serde(transparent)]
    Epoch
}
counter! {
    /// Log sequence number: the number of a record in this node's own log on disk. Zero is before the first.
    #[derive(Serialize, Deserialize)]
    #[serde(transparent)]
    Lsn
}
counter! {
    /// Identifies one attempt of a linearizable read at one node. Unique within one incarnation of the node.
    #[derive(Serialize, Deserialize)]
    #[serde(transparent)]
    ReadId
}

impl NodeId {
    /// The operator, who signs membership changes under BFT. This is the id of neither a node nor a client.
    pub const OPERATOR: Self = Self(u64::MAX);

    /// The lowest id of clients that sign their requests.
    pub const FIRST_CLIENT: Self = Self(1001);

    /// The ids of a new cluster of `count` nodes: 1 to `count`.
    pub fn up_to(count: u64) -> impl Iterator<Item = Self> + Clone {
        (1..=count).map(Self)
    }

    /// The id of the node at `position` in a list of nodes whose ids are 1, 2, 3 and so on.
    pub const fn from_position(position: usize) -> Self {
        Self(position as u64 + 1)
    }

    /// The position of this node in a list of nodes whose ids are 1, 2, 3 and so on.
    pub const fn position(self) -> usize {
        self.prev().0 as usize
    }
}

impl FromStr for NodeId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        text.parse().map(Self)
    }
}

impl DataId {
    /// The data directory id of the members that a cluster is created with.
    pub const BOOTSTRAP: Self = Self::ZERO;

    /// The highest incarnation number for which [`above`](Self::above) is guaranteed not to overflow.
    ///
    /// Incarnation numbers are based on Unix time in milliseconds, where this value is in the year 6429.
    pub const MAX_INCARNATION: u64 = 1 << 47;

    /// The id of a directory that is created after the bootstrap. The id consists of the time of creation, in
    /// milliseconds since the Unix epoch, and a random number.
    pub const fn new(created_ms: u64, random: u16) -> Self {
        Self(created_ms << 16 | random as u64)
    }

    /// Returns an id whose [first incarnation](Self::first_incarnation) is greater than `incarnation`. That is this id,
    /// unless its creation time is too early, for example because of a wrong clock.
    #[must_use]
    pub const fn above(self, incarnation: u64) -> Self {
        if self.0 >> 16 > incarnation {
            self
        } else {
            Self::new(incarnation.saturating_add(1), self.0 as u16)
        }
    }

    /// The number from which a node with this directory counts its incarnations (starts): the directory's creation
    /// time.
    ///
    /// Request ids contain the incarnation, so a node that has lost its data must not reuse an earlier number.
    pub const fn first_incarnation(self) -> u64 {
        self.0 >> 16
    }
}

/// Time on one node's monotonic clock, since that clock's own origin. It never goes backward. Times of different nodes
/// cannot be compared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Time(Duration);

impl Time {
    /// The clock's origin.
    pub const ZERO: Self = Self(Duration::ZERO);

    /// The time at `since_origin` after the origin.
    pub const fn from_origin(since_origin: Duration) -> Self {
        Self(since_origin)
    }

    /// Returns this time as the duration since the clock's starting point.
    pub const fn since_origin(self) -> Duration {
        self.0
    }

    /// The duration since `earlier`; zero if `earlier` is not earlier.
    #[must_use]
    #[inline]
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// The earliest time at which one of these timers expires; `None` if no timer is set.
    #[inline]
    pub fn earliest(timers: &[Option<Self>]) -> Option<Self> {
        // This runs several times in each step of a protocol, and the compiler does not inline `flatten().min()`.
        let mut earliest = None;
        for timer in timers {
            if earliest.is_none() || timer.is_some() && *timer < earliest {
                earliest = *timer;
            }
        }
        earliest
    }
}

impl std::ops::Add<Duration> for Time {
    type Output = Self;

    #[inline]
    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration))
    }
}

/// A wall-clock time in milliseconds since the Unix epoch, taken by the node that proposed an entry.
///
/// The time is part of the replicated state. It is only displayed and used to derive ids, and is never compared with
/// other times.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Encode, Decode)]
pub struct WallTime(pub u64);

/// A SHA-256 digest of something that replicas compare.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode)]
pub struct Digest(pub [u8; 32]);

impl Digest {
    /// The first eight hexadecimal digits, for tables and traces.
    pub fn short(&self) -> String {
        hex::encode(&self.0[..4])
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.short())
    }
}

/// Identifies a client request that is waiting for an answer at this node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Ticket {
    /// A command.
    Command(RequestId),
    /// A read.
    Read(ReadId),
}

/// Identifies one proposal permanently. A proposal that is forwarded or resent keeps its id, and the engine executes
/// each id once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Encode, Decode)]
pub struct RequestId {
    /// The node (or, where clients sign their requests, the client) that proposed the request.
    pub origin: NodeId,
    /// The origin's incarnation, which grows with every start of the origin.
    pub incarnation: u64,
    /// The number of the proposal, which grows by one with every proposal of the incarnation.
    pub counter: u64,
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.origin, self.incarnation, self.counter)
    }
}
