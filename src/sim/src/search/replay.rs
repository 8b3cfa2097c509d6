//! Saves a shrunk run as a scenario file, and reads its section `[replay]` back.

use std::fmt::Write as _;
use std::sync::Arc;

use consensusctl_core::Scheme;
use consensusctl_core::simulation::Probe;
use consensusctl_core::text::joined;
use consensusctl_scenario::{Invalid, Mistake, ReplaySection, ReplayedFault, Scenario};

use crate::{FaultKind, FaultMix, FaultOrigin, Injection, RunOptions, Shrunk, Target};

impl Shrunk {
    /// Returns the text of a scenario file that reproduces this simulation.
    ///
    /// The file's `[replay]` section repeats the run exactly in the simulator. Its steps approximate the same faults on
    /// a real cluster.
    pub fn to_scenario(&self, protocol: &str) -> String {
        let RunOptions { seed, variant, clients, rate, time_us, faults, signatures, .. } = &self.options;
        let report = &self.report;
        let invariant = report.failure.as_ref().map_or("nothing", |failure| failure.invariant);
        let malicious =
            joined(report.participants.malicious.iter().map(|(id, attack)| format!("\"{id}={attack}\"")));
        let signatures = if *signatures == Scheme::Tag { "tag" } else { "ed25519" };
        let nodes = report.participants.nodes;
        let mut steps = String::new();
        let mut schedule = String::new();
        let mut moments = Vec::new();
        for injection in &report.schedule {
            let origin = FaultOrigin::Schedule(injection.number);
            if let Some(fault) = report.faults.iter().find(|fault| fault.origin == origin) {
                moments.extend(steps_of(&Injection { at: fault.from, ..injection.clone() }, nodes));
            }
        }
        moments.sort_by_key(|(at, _)| *at);
        // Writing to a string cannot fail.
        for (at, step) in moments {
            let _ = writeln!(steps, "at {}ms\n{step}", at / 1000);
        }
        for Injection { at, trigger, lasts, fault, target, seed, .. } in &report.planned {
            let node =
                if let Target::Node(n) = target { format!(" node = {},", n + 1) } else { String::new() };
            let when = trigger.map_or_default(|probe| format!(" when = {probe:?},"));
            let _ = writeln!(
                schedule,
                "  {{ fault = \"{}\",{node} at = \"{at}us\",{when} lasts = \"{lasts}us\", seed = \"{seed}\" }},",
                fault.name()
            );
        }
        format!(
            r#"shows = "seed {seed} of the simulator violates the invariant {invariant}"

# The nearest faults that a real cluster has. The simulator runs them only if you delete [replay].
steps = """
{steps}heal
wait 50 writes
"""

[cluster]
protocol = "{protocol}"
nodes = {nodes}
malicious = [{malicious}]

[workload]
rate = {rate}

# The exact run, for this version of the simulator.
[replay]
seed = "{seed}"
variant = "{variant}"
signatures = "{signatures}"
clients = {clients}
time = "{time_us}us"
faults = "{faults}"
schedule = [
{schedule}]
"#
        )
    }
}

/// The scenario steps that start and end a fault similar to `injection`, each with its time.
fn steps_of(injection: &Injection, nodes: usize) -> Vec<(u64, String)> {
    let id = if let Target::Node(n) = injection.target { n + 1 } else { 1 };
    let link = |effect: &str| (format!("link set {effect}"), "link heal".to_owned());
    let disk = |fault: &str| (format!("disk {id} {fault}"), format!("disk {id} --heal"));
    let partition = |shape: &str| (format!("partition {shape}"), "partition heal".to_owned());
    let (begin, end) = match injection.fault {
        FaultKind::Kill
        | FaultKind::PowerLoss
        | FaultKind::TornWrites
        | FaultKind::MidWrite
        | FaultKind::FailSync
        | FaultKind::FailWrite => (format!("kill {id}"), format!("cluster restart {id}")),
        FaultKind::Blackout => ("kill all".to_owned(), "cluster restart all".to_owned()),
        FaultKind::Pause => (format!("pause {id}"), format!("resume {id}")),
        FaultKind::SlowSync => disk("--slow 100ms"),
        FaultKind::StallSync => disk("--stall"),
        FaultKind::FullDisk => disk("--full"),
        FaultKind::Loss if nodes > 1 => link("all all --lose 0.2"),
        FaultKind::Delay if nodes > 1 => link("all all --reorder 0.1 --by 400ms"),
        FaultKind::Duplicate if nodes > 1 => link("all all --duplicate 0.2"),
        FaultKind::Reorder if nodes > 1 => link("all all --reorder 0.4"),
        FaultKind::OneWay | FaultKind::Clog if nodes > 1 => link(&format!("{id} all --cut")),
        FaultKind::Isolate | FaultKind::Halves if nodes > 1 => partition(&id.to_string()),
        FaultKind::Bridge if nodes > 2 => partition(&format!("--bridge {id}")),
        FaultKind::SeesAll if nodes > 2 => partition(&format!("--sees-all {id}")),
        FaultKind::Ring if nodes > 3 => partition("--ring"),
        fault => {
            return vec![(
                injection.at,
                format!("# only in the simulator: {} {}", fault.name(), injection.target),
            )];
        }
    };
    vec![(injection.at, begin), (injection.at + injection.lasts, end)]
}

/// Returns the options that reproduce a saved simulation run.
///
/// `nodes` is the cluster size. `probes` lists the protocol's instrumented code locations, which saved faults can name
/// as their triggers.
pub(crate) fn options_for(
    scenario: &Scenario,
    replay: &ReplaySection,
    nodes: u64,
    probes: &[&'static Probe],
) -> Result<RunOptions, Mistake> {
    let invalid = |key: &str, why: String| scenario.at(key, Invalid::new(why));
    let injection = |(number, saved): (usize, &ReplayedFault)| {
        let invalid = |why: &str| invalid("schedule", format!("fault {} of the schedule: {why}", number + 1));
        let probe = |name: &String| {
            probes.iter().find(|probe| probe.name == name).ok_or_else(|| invalid("there is no such probe"))
        };
        Ok(Injection {
            number,
            at: saved.at.as_micros() as u64,
            trigger: saved.when.as_ref().map(probe).transpose()?.map(|probe| probe.name),
            lasts: saved.lasts.as_micros() as u64,
            fault: FaultKind::named(&saved.fault).ok_or_else(|| invalid("there is no such fault"))?,
            target: match saved.node {
                None => Target::Leader,
                Some(id) if (1..=nodes).contains(&id.0) => Target::Node(id.position()),
                Some(_) => return Err(invalid("there is no such node")),
            },
            seed: saved.seed,
        })
    };
    Ok(RunOptions {
        seed: replay.seed,
        variant: replay.variant,
        nodes: Some(nodes as usize),
        malicious: Some(
            scenario.cluster.malicious.iter().map(|(id, attack)| (*id, attack.clone())).collect(),
        ),
        signatures: match &*replay.signatures {
            "tag" => Scheme::Tag,
            "ed25519" => Scheme::Ed25519,
            _ => return Err(invalid("signatures", "must be tag or ed25519".to_owned())),
        },
        clients: replay.clients.get().into(),
        rate: scenario.workload.rate.unwrap_or(RunOptions::default().rate),
        time_us: replay.time.as_micros() as u64,
        faults: FaultMix::parse(&replay.faults).map_err(|why| invalid("faults", why))?,
        schedule: Some(replay.schedule.iter().enumerate().map(injection).collect::<Result<_, _>>()?),
        scenario: Some(Arc::new(scenario.clone())),
        ..RunOptions::default()
    })
}
