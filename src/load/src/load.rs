//! [`Load`]: what a benchmark does to a cluster.

use std::time::Duration;

use consensusctl_client::Consistency;
use serde::Serialize;

/// How long a call may take before it counts as an error.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The largest number of callers: half of what a node admits concurrently, so that it refuses no call because of that
/// limit.
pub const MAX_CONCURRENCY: usize = 8192;
/// The largest number of keys: their names have eight digits.
pub const MAX_KEYS: u64 = 99_999_999;
/// The maximum size of a value in a generated load, in bytes.
///
/// This leaves room for the key and the encoding overhead within the limit of 1.5 MiB per request.
pub const MAX_VALUE_BYTES: usize = 1 << 20;

/// The minimum size of values in a load with watches, in bytes. Each value must hold the time at which it was sent.
pub const MIN_WATCHED_BYTES: usize = 8;

/// The kind of requests that a benchmark's clients send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Operation {
    /// Write one key.
    Put,
    /// Read one key.
    Get,
    /// Read and write in turn.
    Mixed,
    /// Check whether a key exists, and write it, in one transaction.
    Txn,
    /// Write all keys, then keep overwriting them and compacting, so that the store keeps its size.
    ///
    /// The measurement starts and ends at a snapshot. Errors during the warm-up are counted, too.
    Growth,
    /// Imitates the Kubernetes API server: conditional updates, watches of resource kinds, paged lists, and
    /// compactions.
    Kubernetes,
}

impl Operation {
    /// The name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Mixed => "mixed",
            Self::Txn => "txn",
            Self::Growth => "growth",
            Self::Kubernetes => "kubernetes",
        }
    }

    /// Whether this workload needs all of its keys to be written before the benchmark starts.
    pub(crate) fn fills(self) -> bool {
        !matches!(self, Self::Put | Self::Txn)
    }
}

/// How callers connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Api {
    /// Each caller connects through the etcd API of one node, and trusts that node's answers.
    Etcd,
    /// Callers connect through the protocol's own client.
    Client,
}

/// The parameters of a benchmark load, such as its operation, its number of concurrent callers and its duration.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Load {
    /// The kind of request that the benchmark's clients send.
    pub operation: Operation,
    /// How the callers connect.
    pub api: Api,
    /// Use serializable reads, which may be stale, instead of linearizable ones.
    pub serializable: bool,
    /// The number of callers. Each makes one call at a time.
    pub concurrency: usize,
    /// How many calls all callers together make per second. Without a rate, each caller makes its next call when the
    /// last one is answered.
    pub rate: Option<f64>,
    /// The number of connections that the callers share. There are never more connections than callers.
    pub connections: usize,
    /// The length of the measurement window, in seconds.
    pub seconds: f64,
    /// The length of the warm-up before the measurement window, in seconds.
    pub warm_up_seconds: f64,
    /// The size of values, in bytes. For [`Operation::Kubernetes`], the size of the largest value.
    pub value_size: usize,
    /// The number of keys. Callers use them in turn.
    pub keys: u64,
    /// How many watches run during the load. Each watches all keys, or one kind of object in the Kubernetes load. With
    /// watches, values must have at least [`MIN_WATCHED_BYTES`].
    pub watchers: usize,
    /// How many commands a call contains. More than one only for puts through [`Api::Client`].
    pub batch: usize,
    /// Whether to count the [system calls](crate::SystemCalls) of the nodes.
    pub system_calls: bool,
}

impl Load {
    pub(crate) fn connections(&self) -> usize {
        self.connections.min(self.concurrency).max(1)
    }

    pub(crate) fn consistency(&self) -> Consistency {
        if self.serializable { Consistency::Serializable } else { Consistency::Linearizable }
    }
}
