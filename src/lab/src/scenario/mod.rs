//! Runs a [`Scenario`] on a real cluster: breaks it on purpose under load, and judges it by what its clients saw.
//!
//! # The idea
//!
//! A [`Script`](consensusctl_scenario::Script) decides what happens next, and a `Harness` does it to the [`Subject`]: to
//! a temporary cluster of one of our protocols (`own`), or to another system that has etcd's API (`foreign`). Meanwhile,
//! several clients (`load`) write, read and watch, and a history records all their calls and the answers. At the end the
//! cluster must converge, every acknowledged write must be there, and [`consensusctl_check`] judges the history.
//!
//! # Invariants
//!
//! 1. The built-in scenarios wait for conditions, not for fixed times, wherever their result depends on it.
//! 2. Nothing that a correct cluster may do fails the built-in scenarios, such as an additional election or a refused
//!    write during a fault.
//! 3. No observed status of our own protocols ever shows two leaders in one epoch.
//! 4. No such status shows evidence against an honest node, or against a node whose attack leaves no proof.
//! 5. A finished scenario leaves no process, socket or fault behind, and keeps its directory only if it did not pass or
//!    if that was requested. On a cluster that it has not started, it touches only keys under a random prefix.
//! 6. A violated history is reported as a violation, whatever else went wrong. The exception is a scenario in which
//!    there are more adversaries than the protocol tolerates. Nothing is guaranteed there, so the verdict is only
//!    shown, with a label.

mod catalogue;
mod diagnostics;
mod driver;
mod foreign;
mod load;
mod own;
mod report;
mod run;
mod soak;

use std::time::Duration;

pub use catalogue::{CLASSIC, SCENARIOS, select, suites};
use consensusctl_scenario::{Action, Engine, Failure, Invalid, Mistake, STEP_TIMEOUT, Scenario, View};
use consensusctl_server::registry::Entry;
use diagnostics::Diagnostics;
pub use driver::{RunError, TestSetup};
pub use foreign::{Hooks, RunningCluster, System};
use load::ScenarioClients;
pub use report::{ScenarioReport, TestResult};
pub use run::run;
pub use soak::Growth;

/// How often a condition is polled: often enough to see most leaders, but too rarely to be a load.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The result of a step.
type StepResult = Result<(), Failure>;

/// What a scenario tests.
#[derive(Clone, Debug)]
pub enum Subject {
    /// A temporary cluster of this protocol.
    Protocol(&'static Entry),
    /// A temporary cluster of another system.
    System(System),
    /// A cluster that is already running.
    Running(Box<RunningCluster>),
}

impl Subject {
    /// The subject's name in reports.
    pub fn name(&self) -> &str {
        match self {
            Self::Protocol(entry) => entry.name,
            Self::System(system) => &system.name,
            Self::Running(_) => "endpoints",
        }
    }

    /// The number of nodes that the cluster under test has when it runs `scenario`.
    pub fn nodes(&self, scenario: &Scenario) -> u64 {
        match self {
            Self::Running(cluster) => cluster.endpoints.len() as u64,
            _ => scenario.cluster.nodes(self.engine().fault_model),
        }
    }

    /// Finds the first mistake in a scenario, or the first thing in it that cannot be done to this subject.
    pub fn check(&self, scenario: &Scenario) -> Result<(), Mistake> {
        if let Some(key) = scenario.hosts.first_key() {
            let why =
                Invalid::new("only the simulator can limit hosts").hint("run the file with `sim --scenario`");
            return Err(scenario.at(key, why));
        }
        let mut scenario = scenario.clone();
        let engine = self.engine();
        scenario.cluster.set_nodes(self.nodes(&scenario));
        match self {
            Self::Protocol(entry) => own::check(entry, &scenario, &engine),
            _ if !scenario.cluster.settings.is_empty() => {
                let why = Invalid::new("only the protocols of this program have settings");
                Err(scenario.at(scenario.cluster.settings.keys().next().map_or("", String::as_str), why))
            }
            Self::System(_) => scenario.check(&engine, &System::accepts),
            Self::Running(cluster) => cluster.check(&scenario, &engine),
        }
    }

    fn engine(&self) -> Engine {
        match self {
            Self::Protocol(entry) => Engine {
                attacks: entry.attacks,
                check_aim: entry.check_attack,
                message_kinds: entry.message_kinds,
                rolls: true,
                has_details: true,
                ..Engine::new(entry.name, entry.fault_model)
            },
            _ => Engine::new(self.name(), consensusctl_core::FaultModel::Crash),
        }
    }
}

/// The interface through which a scenario's script observes and controls a cluster.
trait Harness {
    /// Collects the state that the cluster's nodes report. The time and the client counters of the returned `View` are
    /// not filled in.
    async fn view(&mut self) -> Result<View, Failure>;

    /// Performs a scenario action that the test clients cannot perform alone. The action must have passed
    /// [`Subject::check`].
    async fn perform(&mut self, action: Action, clients: &mut ScenarioClients) -> StepResult;

    /// Stops the clients, waits until the nodes have converged, and reads everything back.
    async fn finish(&mut self, clients: &mut ScenarioClients) -> StepResult;
}

/// Converts an error into a `Failure` which reports that a scenario step did not succeed.
fn step_failed(error: impl std::fmt::Display) -> Failure {
    Failure::new("the step succeeds", error)
}
