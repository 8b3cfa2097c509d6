//! Benchmarks: the throughput of a cluster under load, its latency, and what each command costs the nodes.
//!
//! [`measure()`] runs one [`Load`] on a cluster; [`consensusctl_load`] explains how.
//!
//! [`compare()`] measures protocols against each other, and against etcd: each on its own [temporary
//! cluster](consensusctl_cluster::TemporaryCluster), one after the other, in several rounds, so that other work on the
//! machine affects all of them alike. It compares two protocols by their ratio within each round, and by how much that
//! varies between rounds ([`Ratio`]).
//!
//! [`measure_attack()`] compares a cluster under attack with the same cluster before the attack.
//!
//! Only one protocol is measured at a time. A cluster of the user is measured only if the user named it.

mod attacks;
pub(crate) mod compare;
mod etcd;
pub mod plot;
mod processors;
mod summary;

use std::fmt;

pub use attacks::{AttackCase, AttackCost, AttackPlan, AttackerRole, ServiceLevel, measure_attack};
pub use compare::{Measurement, Plan, System, Update, compare, count_runs};
pub use consensusctl_load::*;
use serde::Serialize;
pub use summary::{ArrivalsSummary, BenchSummary, Ratio, ratios, summarize};

/// How many nodes are down during a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outage {
    /// All nodes are running.
    None,
    /// One node, which is not the leader, was killed before the measurement.
    One,
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "none",
            Self::One => "one",
        })
    }
}
