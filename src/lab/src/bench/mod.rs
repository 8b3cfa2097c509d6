//! Benchmarks: the throughput of a cluster under load, its latency, and what each command costs the nodes.
//!
//! # The idea
//!
//! A [`Load`] is a closed loop by default: each of N callers makes one call at a time, and the next one when it is
//! answered. So a slow cluster gets fewer calls, and if it stalls for a moment, the long latency is counted only once
//! for each caller. With a [rate](Load::rate), the callers follow a plan instead. If a call has to wait because the one
//! before it took long, its latency includes this time. [`measure()`] runs a load on a [`BenchTarget`] and returns the
//! [`Figures`]. The `Meter` reads the nodes' own counters before and after. The difference, divided by the number of
//! commands, is what one command costs all nodes together.
//!
//! [`compare()`] measures protocols against each other, and against etcd: each on its own [temporary
//! cluster](consensusctl_cluster::TemporaryCluster), one after the other, in several rounds, so that other work on the
//! machine affects all of them alike. It compares two protocols by their ratio within each round, and by how much that
//! varies between rounds ([`Ratio`]).
//!
//! While callers write, clients can watch the keys ([`Load::watchers`]). Each value then begins with the time at which
//! it was sent, which shows how long a change takes to arrive.
//!
//! # Invariants
//!
//! 1. A call counts if it is answered within the measurement window. The warm-up before the window does not count.
//! 2. A failed call counts as an error of its kind, never as throughput or latency.
//! 3. Counters are read right before the window opens and right before it closes, so that the time that reading takes
//!    shifts both readings alike. If a node stopped or started in between, no costs are reported.
//! 4. Only one protocol is measured at a time. A cluster of the user is measured only if the user named it.

mod caller;
pub(crate) mod compare;
mod echo;
mod etcd;
mod figures;
mod load;
pub(crate) mod measure;
mod meter;
pub mod plot;
mod summary;
mod system_calls;

use std::fmt;

pub use caller::{BenchTarget, Caller};
pub use compare::{Measurement, Plan, System, Update, compare, count_runs};
pub use figures::{Arrivals, Errors, Figures, Latency, Spread};
pub use load::{Api, CALL_TIMEOUT, Load, MAX_CONCURRENCY, MAX_VALUE_BYTES, MIN_WATCHED_BYTES, Operation};
pub use measure::measure;
pub use meter::Costs;
use meter::Meter;
use serde::Serialize;
pub use summary::{ArrivalsSummary, Ratio, Summary, ratios, summarize};
pub use system_calls::SystemCalls;

/// How many nodes are down during a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Fault {
    /// All nodes are running.
    None,
    /// One, which is not the leader and was killed before.
    One,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "none",
            Self::One => "one",
        })
    }
}
