//! [`Simulator`]: the simulator of one protocol and one state machine.

use consensusctl_core::NodeId;
use consensusctl_core::simulation::{Probe, Simulated};

use crate::exhaustive::{Bounds, Explored, explore};
use crate::run::{Report, RunOptions, probes, run};
use crate::workload::kv::Kv;
use crate::workload::simple::{Simple, SimulatedMachine};
use crate::world::participants::check_adversaries;

/// The Byzantine nodes and their attacks.
type Adversaries = [(NodeId, String)];

/// Gets each result of an exhaustive search, and says whether it should go on.
type Progress<'a> = &'a mut dyn FnMut(&Explored) -> bool;

/// Runs one protocol with one state machine.
#[derive(Clone, Copy, Debug)]
pub struct Simulator {
    run: fn(&RunOptions) -> Report,
    explore: fn(Bounds, Progress<'_>) -> Vec<Explored>,
    probes: fn() -> Vec<&'static Probe>,
    check_adversaries: fn(&Adversaries, Option<usize>) -> Result<(), String>,
}

impl Simulator {
    /// The simulator of `P` with the key-value store.
    pub const fn of<P: Simulated>() -> Self {
        Self {
            run: run::<P, Kv>,
            explore: explore::<P>,
            probes: probes::<P, Kv>,
            check_adversaries: check_adversaries::<P>,
        }
    }

    /// The simulator of `P` with another state machine.
    pub const fn with_machine<P: Simulated, M: SimulatedMachine>() -> Self {
        Self {
            run: run::<P, Simple<M>>,
            explore: explore::<P>,
            probes: probes::<P, Simple<M>>,
            check_adversaries: check_adversaries::<P>,
        }
    }

    /// Runs one seed.
    pub fn run(self, options: &RunOptions) -> Report {
        (self.run)(options)
    }

    /// Checks all runs of the protocol's small cases, with more and more deviations from the plain schedule, until one
    /// fails. Returns the last result of each case.
    pub fn explore(self, bounds: Bounds, progress: Progress<'_>) -> Vec<Explored> {
        (self.explore)(bounds, progress)
    }

    /// The probes in the code that it runs, in order.
    pub fn probes(self) -> Vec<&'static Probe> {
        (self.probes)()
    }

    /// Checks a choice of Byzantine nodes and their attacks. The number of nodes is given if it is known.
    pub fn check_adversaries(self, adversaries: &Adversaries, nodes: Option<usize>) -> Result<(), String> {
        (self.check_adversaries)(adversaries, nodes)
    }
}
