//! Named end-to-end scenarios: a real cluster, broken on purpose under load, judged by what its clients saw.
//!
//! # The idea
//!
//! A [`Scenario`] is a script of some ten lines that drives a [`TestCluster`]: kill the leader, wait for a number of
//! acknowledged writes, restart it. Each scenario gets its own cluster with a supervisor, processes (or tasks), disks
//! and sockets, on free ports and in a temporary directory. It never touches the user's clusters. While the script
//! runs, several clients (see `load`) write, delete, compare-and-swap and read, and a history records all their calls
//! and the answers. At the end the cluster must converge, every acknowledged write must be there, and
//! [`consensusctl_check`] judges the history.
//!
//! Scripts are about leaders, epochs and faults, and do not depend on a protocol. What differs between protocols (how
//! many nodes tolerate how many faults, which settings there are) comes from [`consensusctl_server::registry`]. A
//! scenario that needs a setting which a protocol lacks does not apply to that protocol.
//!
//! # Invariants
//!
//! 1. Scripts never sleep for a fixed time. They wait for a condition or for a number of acknowledged writes, and each
//!    wait ends after [`STEP_TIMEOUT`], about ten times what a small, busy machine needs.
//! 2. Nothing that a correct cluster may do fails a scenario, such as an additional election or a refused write during
//!    a fault.
//! 3. No observed status ever shows two leaders in one epoch.
//! 4. No observed status ever shows evidence against an honest node, or one whose attack leaves no
//!    proof.
//! 5. A finished scenario leaves no process or socket behind, and keeps its directory only if it did not pass or if
//!    that was requested.
//! 6. A violated history is reported as a violation, whatever else went wrong. The exception is a scenario in which
//!    there are more adversaries than the protocol tolerates. Nothing is guaranteed there, so the verdict is only
//!    shown, with a label.

mod byzantine_suite;
mod catalogue;
mod diagnostics;
mod load;
mod report;
mod run;
mod scripts;
mod test_cluster;

use std::pin::Pin;
use std::time::Duration;

pub use catalogue::{SCENARIOS, select, suites};
use consensusctl_cluster::outside_fault_model;
use consensusctl_server::registry::Entry;
pub(crate) use diagnostics::Diagnostics;
pub use report::{Failure, Report, TestResult};
pub use run::{RunError, TestSetup, run};
pub use test_cluster::TestCluster;

/// The longest that a single step of a script may take.
pub const STEP_TIMEOUT: Duration = Duration::from_mins(1);

/// The largest cluster of a scenario. More nodes, with their clients, would overload a small machine, and the scenario
/// would test the machine instead of the cluster.
pub const MAX_NODES: u64 = 5;

/// The result of a script or of one of its steps.
pub type StepResult = Result<(), Failure>;

/// A running script.
pub type ScriptFuture<'a> = Pin<Box<dyn Future<Output = StepResult> + 'a>>;

/// A named script, and the cluster that it needs.
#[derive(Clone, Copy)]
pub struct Scenario {
    /// The suite that it belongs to.
    pub suite: &'static str,
    /// Its name in the suite. Names are stable.
    pub name: &'static str,
    /// What it shows, in a sentence.
    pub shows: &'static str,
    /// The cluster that the script needs.
    pub cluster: ClusterSpec,
    /// Drives the cluster while the clients run.
    pub script: for<'a> fn(&'a mut TestCluster) -> ScriptFuture<'a>,
}

/// The cluster that a scenario needs.
#[derive(Clone, Copy, Debug)]
pub struct ClusterSpec {
    /// How many faults it tolerates. It is fewer if that would take more than [`MAX_NODES`].
    pub faults: u64,
    /// How many nodes it has in addition to those.
    pub spare_nodes: u64,
    /// Protocol settings that the script needs. The scenario applies only to protocols that have them.
    pub settings: &'static [(&'static str, i64)],
    /// `None` for a scenario that fits every protocol. `Some` restricts it to BFT protocols, and lists the initial
    /// adversaries, with their attacks.
    pub adversaries: Option<&'static [(u64, &'static str)]>,
}

/// The smallest cluster that tolerates a fault, with any protocol.
const ANY_PROTOCOL: ClusterSpec = ClusterSpec { faults: 1, spare_nodes: 0, settings: &[], adversaries: None };

/// The same with a BFT protocol. All nodes are honest at the start.
const BFT: ClusterSpec = ClusterSpec { adversaries: Some(&[]), ..ANY_PROTOCOL };

impl Scenario {
    /// Its name on the command line, such as `chaos/pause`.
    pub fn path(&self) -> String {
        format!("{}/{}", self.suite, self.name)
    }

    /// How many faults its cluster tolerates under this protocol.
    pub fn faults(&self, protocol: &Entry) -> u64 {
        let fits = |faults: &u64| protocol.nodes_for(*faults) + self.cluster.spare_nodes <= MAX_NODES;
        (1..=self.cluster.faults).rev().find(fits).unwrap_or(1)
    }

    /// How many nodes its cluster has under this protocol.
    pub fn nodes(&self, protocol: &Entry) -> u64 {
        protocol.nodes_for(self.faults(protocol)) + self.cluster.spare_nodes
    }

    /// Whether the protocol has everything that the script needs.
    pub fn applies_to(&self, protocol: &Entry) -> bool {
        let known = (protocol.default_options)();
        let has_attack = |name: &str| protocol.attack_kind(Some(name)).is_some();
        let has_attacks = self.cluster.adversaries.is_none_or(|adversaries| {
            !protocol.attacks.is_empty() && adversaries.iter().all(|(_, attack_kind)| has_attack(attack_kind))
        });
        has_attacks && self.cluster.settings.iter().all(|(name, _)| known.contains_key(*name))
    }

    /// The initial adversaries.
    pub fn adversaries(&self) -> Vec<u64> {
        self.cluster.adversaries.unwrap_or_default().iter().map(|(id, _)| *id).collect()
    }

    /// The warning to show if there are more adversaries than the protocol tolerates. Nothing is guaranteed then, so
    /// whatever the clients see is not the cluster's fault.
    pub fn outside_the_fault_model(&self, protocol: &Entry) -> Option<String> {
        outside_fault_model(protocol, self.nodes(protocol) as usize, self.adversaries().len())
    }
}

impl std::fmt::Debug for Scenario {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Scenario").field("path", &self.path()).finish_non_exhaustive()
    }
}
