//! A single run, from a seed to a report.

use std::any::type_name;
use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, Once};

use consensusctl_check::History;
use consensusctl_core::simulation::{CheckResult, Fingerprint, Probe, ProbeKind, Simulated, Violation};
use consensusctl_core::{FaultModel, Index, NodeId, Scheme, Sha256, SuggestedCommand};
use consensusctl_scenario::Scenario;
use consensusctl_telemetry::Event;
use consensusctl_telemetry::scene::{Charge, Scene};
use serde::Serialize;

use crate::coverage::Coverage;
use crate::faults::FaultMix;
use crate::nemesis::fault_log::{FaultOrigin, InjectedFault};
use crate::nemesis::schedule::Injection;
use crate::session::link::Link;
use crate::stats::Stats;
use crate::trace::{Trace, Tracing};
use crate::world::participants::Participants;
use crate::world::{Workload, World};

/// The parameters of a run, which is one simulation of a cluster. Equal options give equal runs.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// Determines all random choices.
    pub seed: u64,
    /// The variant of the seed. Any variant but 0 keeps the cluster, settings and faults, but changes the timing and
    /// the requests.
    pub variant: u64,
    /// The number of nodes; determined by the seed if it is `None`.
    pub nodes: Option<usize>,
    /// The Byzantine nodes and their attacks; determined by the seed if it is `None`.
    pub malicious: Option<Vec<(NodeId, String)>>,
    /// The signature scheme, if the protocol uses signatures.
    pub signatures: Scheme,
    /// The number of clients.
    pub clients: usize,
    /// The approximate number of calls that all clients start per second.
    pub rate: u64,
    /// How long clients work, in microseconds. The faults end after two thirds of this time.
    pub time_us: u64,
    /// The faults, and how often they occur.
    pub faults: FaultMix,
    /// The faults to inject; determined by the seed if it is `None`.
    pub schedule: Option<Vec<Injection>>,
    /// The scenario from which these options were [derived](crate::Simulator::options_for), if any.
    ///
    /// Unless `schedule` is set, the scenario's steps determine which faults are injected and when they end.
    pub scenario: Option<Arc<Scenario>>,
    /// The interactive session to replay, as set by [`options_for_link`](crate::Simulator::options_for_link). If there
    /// is one, all other options except `tracing` are ignored.
    pub link: Option<Arc<Link>>,
    /// Inject only the faults with these numbers; `None` for all.
    pub keep: Option<Vec<usize>>,
    /// Makes the run diverge partway through. With `(time, seed)`, the random delays of the network, the disks and the
    /// processors are reseeded at `time`, in microseconds.
    pub fork: Option<(u64, u64)>,
    /// How much of the run to trace.
    pub tracing: Tracing,
    /// Whether to record which situations the run reaches.
    pub coverage: bool,
}

impl Default for RunOptions {
    fn default() -> Self {
        Self {
            seed: 1,
            variant: 0,
            nodes: None,
            malicious: None,
            signatures: Scheme::Tag,
            clients: 5,
            rate: 50,
            time_us: 60_000_000,
            faults: FaultMix::default(),
            schedule: None,
            scenario: None,
            link: None,
            keep: None,
            fork: None,
            tracing: Tracing::Off,
            coverage: false,
        }
    }
}

impl RunOptions {
    /// Returns the scenario that the run follows; `None` if there is none, or if an explicit fault schedule overrides
    /// it.
    pub(crate) fn script(&self) -> Option<&Scenario> {
        self.scenario.as_deref().filter(|_| self.schedule.is_none())
    }

    /// Whether the run follows a scenario about performance. The nodes then have the sizes and timeouts of real nodes,
    /// on fast machines.
    pub(crate) fn is_realistic(&self) -> bool {
        self.script().is_some_and(Scenario::is_about_performance)
    }

    /// When the faults end.
    pub(crate) fn calm_at(&self) -> u64 {
        self.time_us / 3 * 2
    }

    /// The seed for the timing and the requests, derived from `seed` and `variant`.
    pub(crate) fn variant_seed(&self) -> u64 {
        if self.variant == 0 {
            return self.seed;
        }
        let mut print = Fingerprint::default();
        print.mix(self.seed);
        print.mix(self.variant);
        print.value()
    }

    /// A copy of these options with the seed and the variant of `report`. Use it to repeat one run of a sweep.
    #[must_use]
    pub fn of(&self, report: &RunReport) -> Self {
        Self { seed: report.seed, variant: report.variant, ..self.clone() }
    }

    /// Returns a copy of these options that takes the cluster size and the Byzantine nodes from `participants` instead
    /// of deriving them from the seed.
    #[must_use]
    pub fn with(&self, participants: &Participants) -> Self {
        let malicious = participants.is_bft.then(|| participants.malicious.clone());
        Self { nodes: Some(participants.nodes), malicious, ..self.clone() }
    }

    /// The command that repeats the run.
    pub fn command(&self, protocol: &str) -> String {
        let sim = SuggestedCommand::new("sim");
        if let Some(link) = &self.link {
            return sim.option("--link", link).to_string();
        }
        let signatures = match self.signatures {
            Scheme::Tag => None,
            Scheme::Ed25519 => Some("ed25519"),
        };
        let keep = self.keep.as_ref().map(|keep| or_none(keep.iter().map(ToString::to_string)).join(","));
        let run = sim
            .option("--protocol", protocol)
            .option_for_each("--scenario", self.scenario.as_ref().map(|scenario| &scenario.name))
            .option("--seed", self.seed)
            .option_for_each("--variant", (self.variant != 0).then_some(self.variant));
        if self.scenario.is_some() {
            return run
                .option_for_each("--signatures", signatures)
                .option_for_each("--keep", keep.filter(|_| self.schedule.is_some()))
                .to_string();
        }
        let malicious = self
            .malicious
            .as_ref()
            .map(|adversaries| or_none(adversaries.iter().map(|(id, attack)| format!("{id}={attack}"))));
        run.option_for_each("--nodes", self.nodes)
            .option_for_each("--malicious", malicious.unwrap_or_default())
            .option_for_each("--signatures", signatures)
            .option("--clients", self.clients)
            .option("--rate", self.rate)
            .option("--time", format!("{}ms", self.time_us / 1000))
            .option_for_each("--faults", (self.faults != FaultMix::default()).then_some(&self.faults))
            .option_for_each("--keep", keep)
            .to_string()
    }
}

/// The values of an option, or the single value `none` in place of an empty list.
fn or_none(values: impl Iterator<Item = String>) -> Vec<String> {
    let values: Vec<String> = values.collect();
    if values.is_empty() { vec!["none".to_owned()] } else { values }
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct RunReport {
    /// The run's random seed, copied from [`RunOptions::seed`].
    pub seed: u64,
    /// The value of [`RunOptions::variant`].
    pub variant: u64,
    /// The size of the cluster and its adversaries, as chosen by the options or the seed.
    pub participants: Participants,
    /// A digest of everything that happened: equal for equal runs, on any machine.
    pub digest: u64,
    /// Counts of what happened.
    pub stats: Stats,
    /// The violated invariant, if any.
    pub failure: Option<Failure>,
    /// The reason why the clients' history could not be judged correct or incorrect, if that happened.
    pub unknown: Option<String>,
    /// The faults that have happened, in the order in which they began. The faults of an interactive run are only in its
    /// trace.
    pub faults: Vec<InjectedFault>,
    /// The part of the schedule that was due before the end, whether or not its faults have happened.
    pub schedule: Vec<Injection>,
    /// The faults of `schedule` as they were planned, before their targets were known.
    pub(crate) planned: Vec<Injection>,
    /// The situations that the run reached, if requested.
    pub coverage: Coverage,
    /// The events that were traced during the run, as selected by `RunOptions::tracing`.
    pub trace: Vec<Event>,
    /// The last change of each node's role before `trace` begins.
    pub earlier_roles: Vec<Event>,
    /// The cluster at the end, or at the failure. Only if the run is traced.
    pub scene: Option<Scene>,
    /// The verified evidence that the nodes hold at the end, or at the failure. Only if the run is traced.
    pub evidence: Vec<Charge>,
    /// The clients' history.
    pub history: History,
}

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Failure {
    /// The invariant's name. It is `linearizability` for the checker's verdict, and `panic` for a failed assertion.
    pub invariant: &'static str,
    /// What was observed.
    pub detail: String,
    /// The slot that the violation is about, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index: Option<Index>,
    /// When the invariant was violated, in microseconds of the run.
    #[serde(rename = "at_us")]
    pub at: u64,
}

/// The probes (marked code branches) of a protocol, a workload, the engine and the log, in order.
pub(crate) fn probes<P: Simulated, W: Workload>() -> Vec<&'static Probe> {
    let crate_of = |name: &'static str| name.split("::").next().unwrap_or(name);
    let owners = [type_name::<P>(), type_name::<W::Machine>(), "consensusctl_engine", "consensusctl_wal"]
        .map(crate_of);
    let is_run = |probe: &&Probe| owners.contains(&probe.owner);
    let of_others = if P::FAULT_MODEL == FaultModel::Crash { ProbeKind::Bft } else { ProbeKind::Cft };
    let mut probes: Vec<_> = Probe::all().filter(is_run).filter(|probe| probe.kind != of_others).collect();
    probes.sort();
    // A build with planted bugs has several copies of some functions.
    probes.dedup();
    probes
}

/// Runs one seed.
pub(crate) fn run<P: Simulated, W: Workload>(options: &RunOptions) -> RunReport {
    Sha256::memoized(|| {
        let mut world = World::<P, W>::new(options.clone(), Trace::new(options.tracing));
        let planned = world.plan.schedule.clone();
        Probe::set_recording(true);
        let ended = catching(|| world.run());
        Probe::set_recording(false);
        world.count_probes();
        report(world, planned, ended)
    })
}

/// Builds the report of a finished simulation. `planned` is the fault schedule with which the simulation began.
pub(crate) fn report<P: Simulated, W: Workload>(
    mut world: World<P, W>,
    mut planned: Vec<Injection>,
    ended: CheckResult,
) -> RunReport {
    planned.retain(|injection| injection.at <= world.now);
    let mut report = RunReport {
        seed: world.plan.options.seed,
        variant: world.plan.options.variant,
        participants: world.plan.participants.clone(),
        digest: world.observed.digest.value(),
        stats: world.stats(),
        failure: None,
        unknown: None,
        schedule: world.plan.schedule.iter().filter(|injection| injection.at <= world.now).cloned().collect(),
        planned,
        faults: std::mem::take(&mut world.injected.log).finish(world.now),
        coverage: std::mem::take(&mut world.observed.coverage),
        trace: world.trace.take(),
        earlier_roles: world.trace.earlier_roles(),
        scene: None,
        evidence: Vec::new(),
        history: History::default(),
    };
    for fault in report.faults.iter().filter(|fault| fault.origin != FaultOrigin::Lasting) {
        *report.stats.injected.entry(fault.kind).or_default() += 1;
    }
    if world.trace.is_on() {
        // After a failed assertion, a replica may be in no state to describe itself. The report then has no scene.
        let _ = catching(|| {
            report.scene = Some(world.scene());
            report.evidence = world.evidence();
            Ok(())
        });
    }
    world.workload.finish(&mut report);
    let violation = ended.and_then(|()| W::judge(&world, &mut report)).err();
    report.failure = violation.map(|Violation { invariant, detail, index }| Failure {
        invariant,
        detail,
        index,
        at: world.now,
    });
    report
}

thread_local! {
    /// The message and source location of the last panic that the simulator caught on this thread.
    static CAUGHT: RefCell<Option<String>> = const { RefCell::new(None) };
    static CATCHING: RefCell<bool> = const { RefCell::new(false) };
}

/// Turns a failed assertion in the tested code into a violation. Prints nothing to standard error.
pub(crate) fn catching(work: impl FnOnce() -> CheckResult) -> CheckResult {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if cfg!(panic = "unwind") && CATCHING.with_borrow(|catching| *catching) {
                CAUGHT.set(Some(info.to_string()));
            } else {
                before(info);
            }
        }));
    });
    CATCHING.set(true);
    let result = panic::catch_unwind(AssertUnwindSafe(work));
    CATCHING.set(false);
    result.unwrap_or_else(|_| {
        let message = CAUGHT.take().unwrap_or_else(|| "unknown reason".to_owned());
        Err(Violation::new("panic", message))
    })
}
