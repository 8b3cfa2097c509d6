//! [`Simulator`]: the simulator of one protocol and one state machine.

use std::sync::Arc;

use consensusctl_core::NodeId;
use consensusctl_core::simulation::{Probe, Simulated};
use consensusctl_scenario::{Invalid, Mistake, Scenario};

use crate::exhaustive::{Bounds, Explored, explore};
use crate::nemesis::script;
use crate::run::{RunOptions, RunReport, probes, run};
use crate::search::replay;
use crate::session::link::Link;
use crate::session::{self, InteractiveProtocol};
use crate::workload::kv::Kv;
use crate::workload::simple::{Simple, SimulatedMachine};
use crate::world::participants::check_adversaries;

/// The Byzantine nodes and their attacks.
type Adversaries = [(NodeId, String)];

/// A callback that gets each result of an exhaustive search, and says whether the search should go on.
type OnResult<'a> = &'a mut dyn FnMut(&Explored) -> bool;

/// Runs one protocol with one state machine.
#[derive(Clone, Copy, Debug)]
pub struct Simulator {
    run: fn(&RunOptions) -> RunReport,
    explore: fn(Bounds, OnResult<'_>) -> Vec<Explored>,
    probes: fn() -> Vec<&'static Probe>,
    check_adversaries: fn(&Adversaries, Option<usize>) -> Result<(), String>,
    options_for: fn(&Scenario, &[&'static Probe]) -> Result<RunOptions, Mistake>,
    parse_link: fn(&str) -> Result<Link, Invalid>,
    interactive: Option<InteractiveProtocol>,
}

impl Simulator {
    /// The simulator of `P` with the key-value store.
    pub const fn of<P: Simulated>() -> Self {
        Self {
            run: |options| match &options.link {
                Some(link) => session::replay::<P>(link, options.tracing),
                None => run::<P, Kv>(options),
            },
            explore: explore::<P>,
            probes: probes::<P, Kv>,
            check_adversaries: check_adversaries::<P>,
            options_for: options_for::<P>,
            parse_link: Link::parse::<P>,
            interactive: Some(InteractiveProtocol::of::<P>()),
        }
    }

    /// Creates a simulator that runs protocol `P` with the state machine `M` instead of the key-value store.
    pub const fn with_machine<P: Simulated, M: SimulatedMachine>() -> Self {
        Self {
            run: run::<P, Simple<M>>,
            explore: explore::<P>,
            probes: probes::<P, Simple<M>>,
            check_adversaries: check_adversaries::<P>,
            options_for: options_for::<P>,
            parse_link: |_| Err(Invalid::new("a link needs the key-value store")),
            interactive: None,
        }
    }

    /// Builds the options for simulating `scenario`, from its `[replay]` section if it has one, and otherwise from its
    /// steps.
    pub fn options_for(self, scenario: &Scenario) -> Result<RunOptions, Mistake> {
        (self.options_for)(scenario, &self.probes())
    }

    /// Parses `link` as a [`Link`] to an interactive simulation, and returns the options that replay that simulation.
    pub fn options_for_link(self, link: &str) -> Result<RunOptions, Invalid> {
        Ok(RunOptions { link: Some(Arc::new((self.parse_link)(link)?)), ..RunOptions::default() })
    }

    /// The protocol's interactive sessions; `None` with another state machine than the key-value store.
    pub const fn interactive(self) -> Option<InteractiveProtocol> {
        self.interactive
    }

    /// Runs one seed.
    pub fn run(self, options: &RunOptions) -> RunReport {
        (self.run)(options)
    }

    /// Exhaustively checks the protocol on a few small test cases. Returns the last result of each case.
    ///
    /// Each round allows one more deviation from the default schedule, such as a delayed message. The search ends at
    /// the first violation, or at `bounds`.
    pub fn explore(self, bounds: Bounds, progress: OnResult<'_>) -> Vec<Explored> {
        (self.explore)(bounds, progress)
    }

    /// The [`Probe`]s (marked branches) in the code that the simulator runs, in order.
    pub fn probes(self) -> Vec<&'static Probe> {
        (self.probes)()
    }

    /// Checks a choice of Byzantine nodes and their attacks. The number of nodes is given if it is known.
    pub fn check_adversaries(self, adversaries: &Adversaries, nodes: Option<usize>) -> Result<(), String> {
        (self.check_adversaries)(adversaries, nodes)
    }
}

fn options_for<P: Simulated>(scenario: &Scenario, probes: &[&'static Probe]) -> Result<RunOptions, Mistake> {
    let Some(saved) = &scenario.replay else { return script::options_for::<P>(scenario) };
    scenario.check_protocol(P::NAME)?;
    let options = replay::options_for(scenario, saved, scenario.cluster.nodes(P::FAULT_MODEL), probes)?;
    let applicable = options.faults.applicable(!P::TOLERATED_ATTACKS.is_empty(), P::RECONFIGURABLE);
    let is_possible = |fault| applicable.iter().any(|(known, weight)| *known == fault && *weight > 0);
    if let Some(wrong) = options.schedule.iter().flatten().find(|injection| !is_possible(injection.fault)) {
        let why = format!("{} is not among the `faults` that {} has", wrong.fault.name(), P::NAME);
        return Err(scenario.at("schedule", Invalid::new(why)));
    }
    let adversaries = check_adversaries::<P>(options.malicious.as_deref().unwrap_or_default(), options.nodes);
    adversaries.map(|()| options).map_err(|why| scenario.at("malicious", Invalid::new(why)))
}
