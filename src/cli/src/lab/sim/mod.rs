//! `consensusctl sim`: runs simulated clusters.

mod causality;
mod exhaustive;
mod picture;

use std::collections::BTreeMap;
use std::io::BufWriter;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::{Duration, Instant};

use consensusctl_core::simulation::ProbeKind;
use consensusctl_core::text::{counted, joined};
use consensusctl_core::{NodeId, Scheme};
use consensusctl_lab::scenario::Subject;
use consensusctl_scenario::{HostLimits, Invalid, Scenario};
use consensusctl_server::registry;
use consensusctl_sim::{
    Failure, FaultMix, Link, Participants, RunOptions, RunReport, Shrunk, Simulator, Stats, Sweep,
    SweepReport, Tracing, parse_adversary,
};
use consensusctl_telemetry::{Event, EventKind};
use serde::Serialize;

use super::test;
use crate::shell::{files, parse};
use crate::{CliError, CliResult, Exit, Output, Program};

const EXAMPLES: &str = "\
Examples:
  consensusctl sim --seeds 1000
  consensusctl sim --seed 42 --trace
  consensusctl sim --seed 42 --trace --trace-nodes 1,3 --trace-kinds send,receive,fault
  consensusctl sim --faults=crashes,partitions --nodes 3
  consensusctl sim --faults=-rot,loss=20
  consensusctl sim --seeds 10000 --shard 0/4      a quarter of the sweep, for one of four machines
  consensusctl sim --seed 42 --html run.html      the messages of the run as a diagram
  consensusctl sim --scenario my.toml             the steps of a scenario, instead of random faults
  consensusctl sim --link 'seed=1&until=2000000'  a run of the playground, from its address
  consensusctl sim --exhaustive 2                 all runs of a few small cases, not random ones

Each seed determines one run of a whole cluster, in one thread and on a virtual clock. First, faults occur, which also \
depend on the seed: crashes between any two effects, torn and lost writes, failing disks, partitions, bad clocks. All \
invariants are checked after every step. Then the faults end, and every client must be served. Finally, all replicas \
must be equal, and the clients' history must be linearizable. A failure is reduced to the faults that cause it, and \
printed with the command that repeats it; --save writes it as a scenario file.

Exit codes: 0 all passed, 2 wrong usage, 3 an invariant was violated, 4 no verdict on a history, a required probe was not reached, or \
an exhaustive check has too many states.";

/// How many seeds to run by default.
const DEFAULT_SEEDS: u64 = 100;

#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
#[command(after_help = EXAMPLES, group(clap::ArgGroup::new("one_run").args(["seed", "link"])))]
pub(crate) struct SimArgs {
    /// The protocol to simulate [default: that of the scenario, or else the first]
    #[arg(long)]
    protocol: Option<String>,
    /// Run this scenario, a file or a built-in one, instead of random faults; see docs/reference/scenarios.md
    #[arg(long, value_name = "FILE", conflicts_with_all = ["nodes", "malicious", "clients", "rate", "faults", "time", "exhaustive", "require_probes", "save"])]
    scenario: Option<String>,
    /// Replay a run of the playground: its address, or the part after `#`
    #[arg(long, value_name = "LINK", conflicts_with_all = [
        "protocol", "scenario", "save", "seeds", "shard", "variant", "guided", "require_probes", "nodes", "malicious",
        "signatures", "clients", "rate", "faults", "time", "jobs", "keep", "when", "exhaustive", "history",
    ])]
    link: Option<String>,
    /// Save a run that fails as a scenario file, with only the faults that cause it
    #[arg(long, value_name = "FILE", conflicts_with_all = ["trace", "history", "when", "exhaustive"])]
    save: Option<PathBuf>,
    /// The number of seeds to run [default: 100]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// Run only this seed; with `--seeds`, start at this seed
    #[arg(long)]
    seed: Option<u64>,
    /// Run only part I of N equal parts of the seeds, with I from 0 to N - 1
    #[arg(long, value_name = "I/N", requires = "seeds", conflicts_with_all = ["trace", "history", "when"])]
    shard: Option<Shard>,
    /// Keep the cluster and the faults of `--seed`, but change the timing and the requests
    #[arg(long, value_name = "N", requires = "seed")]
    variant: Option<u64>,
    /// Use half of the runs for variants of the seeds that reached new coverage
    #[arg(long, conflicts_with_all = ["trace", "history", "variant"])]
    guided: bool,
    /// Fail if the sweep does not reach all code probes, apart from the rare ones
    #[arg(long, conflicts_with_all = ["trace", "history", "when", "html"])]
    require_probes: bool,
    /// The number of nodes in a cluster [default: 1 to 9 for raft and 4 to 13 for pbft, depending on the seed]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=15))]
    nodes: Option<u8>,
    /// A Byzantine node, as `ID=ATTACK`, or as `ID=twin` for a node that runs twice with the same key; can be
    /// repeated. `none` keeps all nodes honest. With more Byzantine nodes than the protocol tolerates, invariants may
    /// be violated: then all seeds are run and the violations counted [default: depends on the seed, never more than
    /// tolerated]
    #[arg(long, value_name = "ID=ATTACK", value_parser = parse_malicious)]
    malicious: Vec<AdversaryArg>,
    /// How to sign messages, if the protocol does: `ed25519` makes real signatures, `tag` a cheap keyed hash
    #[arg(long, value_name = "SCHEME", default_value = "tag", value_parser = parse_scheme)]
    signatures: Scheme,
    /// The number of clients
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    clients: u8,
    /// The approximate number of operations that all clients together begin per simulated second
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    rate: u64,
    /// The faults to inject: `all`, `none`, or a list of groups (links, partitions, crashes, nodes, disks, resources)
    /// and single faults. `NAME=WEIGHT` sets how often a fault occurs, `-NAME`
    /// excludes it; see docs/internals/simulator.md
    #[arg(long, value_name = "LIST", default_value = "all", value_parser = FaultMix::parse, allow_hyphen_values = true)]
    faults: FaultMix,
    /// How long clients send requests in each run, in simulated time
    #[arg(long, default_value = "60s", value_parser = parse::duration)]
    time: Duration,
    /// The number of threads [default: one per core]
    #[arg(long)]
    jobs: Option<usize>,
    /// Print everything that happens in the run of `--seed` or `--link`; with `--output json`, one object per line
    #[arg(long, requires = "one_run")]
    trace: bool,
    /// Trace only these nodes, by id
    #[arg(long, value_name = "IDS", requires = "trace", value_delimiter = ',')]
    trace_nodes: Vec<NodeId>,
    /// Trace only these kinds of events: send, receive, request, timer, link, protocol, disk, store, snapshot, lifecycle,
    /// fault, client, or types of messages, such as `AppendEntries`
    #[arg(long, value_name = "KINDS", requires = "trace", value_delimiter = ',')]
    trace_kinds: Vec<String>,
    /// Inject only these faults in the run of `--seed`, by their numbers in the report of a failure; or `none`
    #[arg(long, value_name = "NUMBERS", requires = "seed")]
    keep: Option<Keep>,
    /// Write a page with a diagram of the run of `--seed` or `--link`, or of the run that failed
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Find out when the failure of `--seed` became inevitable, and by which event: replays the run up to various
    /// points, and continues it with other delays
    #[arg(long, requires = "seed", conflicts_with_all = ["trace", "history", "html", "guided"])]
    when: bool,
    /// Instead of seeds, check all runs of a few small cases that deviate at most this many times from the plain
    /// schedule: by a lost, late or repeated message, a stalled disk, an isolated node, or an early timer or request.
    /// It uses one thread, and takes no other option than `--protocol`
    #[arg(long, value_name = "DEVIATIONS", value_parser = clap::value_parser!(u8).range(..=20), conflicts_with_all = [
        "seeds", "seed", "guided", "require_probes", "nodes", "malicious", "signatures", "clients", "rate", "faults", "time",
        "jobs", "html", "shard", "variant", "trace", "trace_nodes", "trace_kinds", "keep", "when", "history",
    ])]
    exhaustive: Option<u8>,
    /// Write the clients' history in the run of `--seed` to this file, for `consensusctl check`
    #[arg(long, value_name = "FILE", requires = "seed")]
    history: Option<PathBuf>,
}

/// The faults of a run to keep, by number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Keep(Vec<usize>);

impl FromStr for Keep {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "none" {
            return Ok(Self(Vec::new()));
        }
        let number = |part: &str| part.trim().parse().map_err(|_| format!("`{part}` is not a number"));
        text.split(',').map(number).collect::<Result<_, _>>().map(Self)
    }
}

/// The value of `--shard`: one of several equal parts of the range of seeds.
#[derive(Clone, Copy, Debug)]
struct Shard {
    index: u64,
    count: u64,
}

impl FromStr for Shard {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed =
            text.split_once('/').and_then(|(index, count)| index.parse().ok().zip(count.parse().ok()));
        let (index, count) = parsed.ok_or("expected I/N, such as 0/4")?;
        if index < count { Ok(Self { index, count }) } else { Err("I must be from 0 to N - 1") }
    }
}

/// The first seed of a sweep, and the number of seeds.
fn seeds(args: &SimArgs, options: &RunOptions) -> Result<(u64, u64), CliError> {
    let first = options.seed;
    let is_single = args.seed.is_some() || options.schedule.is_some();
    let all = args.seeds.unwrap_or(if is_single { 1 } else { DEFAULT_SEEDS });
    let Shard { index, count } = args.shard.unwrap_or(Shard { index: 0, count: 1 });
    if first.checked_add(all - 1).is_none() {
        return Err(CliError::usage(format!("--seeds: the last seed is {}", u64::MAX)));
    }
    if count > all {
        return Err(CliError::usage(format!("--shard: {count} shards need at least {count} seeds")));
    }
    let start = |index: u64| (u128::from(all) * u128::from(index) / u128::from(count)) as u64;
    Ok((first + start(index), start(index + 1) - start(index)))
}

/// A node and its attack, or `None` for an honest cluster.
type AdversaryArg = Option<(NodeId, String)>;

fn parse_malicious(text: &str) -> Result<AdversaryArg, String> {
    if text == "none" { Ok(None) } else { parse_adversary(text).map(Some) }
}

fn parse_scheme(text: &str) -> Result<Scheme, String> {
    match text {
        "tag" => Ok(Scheme::Tag),
        "ed25519" => Ok(Scheme::Ed25519),
        _ => Err("must be tag or ed25519".to_owned()),
    }
}

/// The results of simulating a range of seeds, as printed with `--output json`.
#[derive(Debug, Serialize)]
struct SweepSummary<'a> {
    protocol: &'a str,
    first_seed: u64,
    runs: u64,
    simulated_hours: f64,
    real_seconds: f64,
    factor: f64,
    jobs: usize,
    stats: &'a Stats,
    /// For each invariant, the number of runs that violated it.
    ///
    /// A count can exceed 1 only if the runs have more Byzantine nodes than the protocol tolerates.
    violations: &'a BTreeMap<&'static str, u64>,
    unknown: &'a [(u64, String)],
    /// The code probes (instrumented places in the code) that no simulation has reached.
    unreached: Vec<Unreached>,
    failure: Option<FailureReport>,
}

#[derive(Debug, Serialize)]
struct Unreached {
    probe: &'static str,
    /// Whether this place in the code is expected to be reached only when many seeds are run.
    rare: bool,
}

/// The details of one failed simulation run, as shown in the summary of the `sim` command.
#[derive(Debug, Serialize)]
struct FailureReport {
    seed: u64,
    /// Whether the faults of the failed run came from a scenario's steps instead of a fault schedule.
    #[serde(skip)]
    is_scripted: bool,
    /// The nodes and clients of the run, and which nodes are Byzantine.
    cast: String,
    outside_the_fault_model: bool,
    /// The commit that this binary was built from, if it was built in a checkout.
    commit: &'static str,
    invariant: &'static str,
    detail: String,
    at_us: u64,
    replay: String,
    faults_before: usize,
    /// How many of `faults` are from the schedule. The others stay until the end of the run.
    #[serde(skip)]
    faults_kept: u64,
    faults: Vec<String>,
    trace: Vec<String>,
}

/// Runs the simulations that `args` describes and prints the results.
#[expect(clippy::disallowed_methods, reason = "the duration is only printed")]
pub(crate) fn run(args: &SimArgs, program: Program, out: &mut Output) -> CliResult {
    out.yield_to(args.html.iter().chain(&args.history).chain(&args.save))?;
    let scenario = args.scenario.as_deref().map(test::one).transpose()?;
    let named = args.protocol.as_deref().or(scenario.as_ref().and_then(|it| it.cluster.protocol.as_deref()));
    let named = named.or(args.link.as_deref().and_then(Link::protocol_of));
    let protocol = named.unwrap_or(registry::default_protocol().name);
    let simulated = program.protocols.iter().filter_map(|(entry, simulator)| Some((*entry, (*simulator)?)));
    let (entry, simulator) =
        simulated.clone().find(|(entry, _)| entry.name == protocol).ok_or_else(|| {
            CliError::usage(format!("unknown protocol {protocol}"))
                .hint(format!("the protocols are {}", joined(simulated.map(|(entry, _)| entry.name))))
        })?;
    if let Some(deviations) = args.exhaustive {
        return exhaustive::run(entry.name, simulator, deviations, out);
    }
    if let Some(link) = &args.link {
        let options = simulator.options_for_link(link).map_err(|Invalid { message, hint }| {
            hint.into_iter().fold(CliError::usage(format!("--link: {message}")), CliError::hint)
        })?;
        return run_one(args, &options, (entry, simulator), out);
    }
    let options = match &scenario {
        Some(scenario) => options_for(scenario, (entry, simulator), options(args), args.seed)?,
        None => options(args),
    };
    let adversaries = options.malicious.as_deref().unwrap_or_default();
    simulator
        .check_adversaries(adversaries, options.nodes)
        .map_err(|why| CliError::usage(format!("--malicious: {why}")))?;
    if args.when {
        return causality::run(&options, simulator, out);
    }
    let is_single = args.seed.is_some() && args.seeds.is_none();
    if args.trace || args.history.is_some() || (args.html.is_some() && is_single && args.save.is_none()) {
        return run_one(args, &options, (entry, simulator), out);
    }
    let jobs = args.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
    let (seed, seeds) = seeds(args, &options)?;
    let sweep = Sweep { options: RunOptions { seed, ..options }, seeds, jobs, guided: args.guided };
    let progress = out.progress(seeds, "simulating");
    let begun = Instant::now();
    let outcome = consensusctl_sim::sweep(simulator, &sweep, &|_| progress.inc(1));
    let took = begun.elapsed().as_secs_f64();
    progress.finish_and_clear();

    let shrunk = outcome.failure.as_ref().map(|failing| {
        out.note(&format!("seed {} fails: looking for the faults that cause it", failing.seed));
        let _spinner = out.spinner("repeating the run with fewer faults");
        consensusctl_sim::shrink(simulator, &sweep.options.of(failing), failing)
    });
    if let (Some(file), Some(shrunk)) = (&args.html, &shrunk) {
        let options = RunOptions { tracing: picture::TRACING, ..shrunk.options.clone() };
        picture::write(file, entry, &shrunk.options, &simulator.run(&options), out)?;
    }
    if let (Some(file), Some(shrunk)) = (&args.save, &shrunk) {
        files::write(file, &shrunk.to_scenario(entry.name))?;
        out.note(&format!("saved the failure as {}", file.display()));
    }
    let failure = shrunk.as_ref().map(|shrunk| report_failure(program, entry.name, shrunk));
    let simulated = outcome.stats.simulated_us as f64 / 1e6;
    let unreached =
        simulator.probes().into_iter().filter(|probe| !outcome.stats.probes.contains_key(probe.name));
    // Probes are a goal for the random faults, not for the few of a scenario.
    let unreached = unreached.filter(|_| scenario.is_none());
    let summary = SweepSummary {
        protocol: entry.name,
        first_seed: sweep.options.seed,
        runs: outcome.runs,
        simulated_hours: simulated / 3600.0,
        real_seconds: took,
        factor: simulated / took.max(1e-9),
        jobs: jobs.min(seeds as usize),
        stats: &outcome.stats,
        violations: &outcome.violations,
        unknown: &outcome.unknown,
        unreached: unreached
            .map(|probe| Unreached { probe: probe.name, rare: probe.kind == ProbeKind::Rare })
            .collect(),
        failure,
    };
    print(out, &summary)?;
    let wants_faults =
        scenario.is_none() && args.faults != FaultMix::none() && args.keep != Some(Keep(Vec::new()));
    if wants_faults && summary.failure.is_none() && outcome.stats.injected.is_empty() {
        out.warn("no fault was injected: --time is too short, or --faults or --keep name none that these runs have");
    }
    verdict(summary, &outcome, args.require_probes)?;
    if out.is_json() { Ok(()) } else { out.line("passed") }
}

fn verdict(summary: SweepSummary<'_>, outcome: &SweepReport, require_probes: bool) -> CliResult {
    if let Some(failure) = summary.failure {
        return Err(CliError::new(Exit::Violated, violation_message(&failure, outcome)).hint(failure.replay));
    }
    if let Some((seed, why)) = outcome.unknown.first() {
        let unknown = outcome.unknown.len();
        let all = counted(outcome.runs, "history", "histories");
        let message = format!("no verdict on {unknown} of {all}; the first is from seed {seed}: {why}");
        return Err(CliError::unknown(message).hint(format!(
            "search longer: repeat this with --seed {seed} --history FILE and without --seeds, then run: consensusctl check --time 10m FILE"
        )));
    }
    match summary.unreached.iter().find(|unreached| require_probes && !unreached.rare) {
        Some(Unreached { probe, .. }) => {
            Err(CliError::unknown(format!("no run has reached the probe \"{probe}\""))
                .hint("run more seeds, or add the faults and requests that lead there"))
        }
        None => Ok(()),
    }
}

/// Formats the error message for a simulation that violated an invariant.
///
/// If the simulated faults exceed what the protocol tolerates, the message says so, and counts the violations of each
/// invariant over all seeds.
fn violation_message(failure: &FailureReport, outcome: &SweepReport) -> String {
    if !failure.outside_the_fault_model {
        return format!("seed {} violated an invariant: {}", failure.seed, failure.invariant);
    }
    let counts =
        joined(outcome.violations.iter().map(|(invariant, count)| format!("{invariant} in {count}")));
    format!(
        "{} violated, which can happen outside the fault model; of {}: {counts}",
        failure.invariant,
        counted(outcome.runs, "seed", "seeds")
    )
}

fn options(args: &SimArgs) -> RunOptions {
    RunOptions {
        seed: args.seed.unwrap_or(1),
        variant: args.variant.unwrap_or_default(),
        nodes: args.nodes.map(usize::from),
        malicious: (!args.malicious.is_empty()).then(|| args.malicious.iter().flatten().cloned().collect()),
        signatures: args.signatures,
        clients: args.clients.into(),
        rate: args.rate,
        time_us: args.time.as_micros() as u64,
        faults: args.faults.clone(),
        keep: args.keep.clone().map(|keep| keep.0),
        tracing: if args.trace { Tracing::All } else { Tracing::Off },
        ..RunOptions::default()
    }
}

/// Validates `scenario`, and returns the simulator options for running it.
///
/// The command line (`given` and `seed`) can override only the seed, the variant, the signature scheme, `keep` and
/// `tracing`.
fn options_for(
    scenario: &Scenario,
    (entry, simulator): (&'static registry::Entry, Simulator),
    given: RunOptions,
    seed: Option<u64>,
) -> CliResult<RunOptions> {
    let checked = simulator.options_for(scenario).and_then(|own| {
        // Only the registry can check the settings.
        if scenario.replay.is_none() {
            // The check is the one for real clusters, which refuse limits on their hosts.
            let mut unlimited = scenario.clone();
            unlimited.hosts = HostLimits::default();
            Subject::Protocol(entry).check(&unlimited).map(|()| own)
        } else {
            Ok(own)
        }
    });
    let own = checked.map_err(|found| test::mistake(&scenario.name, &scenario.text, found))?;
    Ok(RunOptions {
        seed: seed.unwrap_or(own.seed),
        variant: if given.variant == 0 { own.variant } else { given.variant },
        signatures: if given.signatures == Scheme::Tag { own.signatures } else { given.signatures },
        keep: given.keep,
        tracing: given.tracing,
        ..own
    })
}

/// Runs one seed, and prints its trace or writes its history.
fn run_one(
    args: &SimArgs,
    options: &RunOptions,
    (entry, simulator): (&registry::Entry, Simulator),
    out: &mut Output,
) -> CliResult {
    let messages = entry.message_kinds.iter().map(|kind| kind.name);
    let kinds: Vec<_> = EventKind::ALL.iter().map(|kind| kind.name()).chain(messages).collect();
    if let Some(wrong) =
        args.trace_kinds.iter().find(|it| !kinds.iter().any(|kind| kind.eq_ignore_ascii_case(it)))
    {
        return Err(CliError::usage(format!("--trace-kinds: unknown kind `{wrong}`"))
            .hint(format!("the kinds are {}", joined(kinds))));
    }
    let tracing = if args.trace { Tracing::All } else { picture::TRACING };
    let tracing = if args.trace || args.html.is_some() { tracing } else { Tracing::Off };
    let spinner = out.spinner("simulating");
    let report = simulator.run(&RunOptions { tracing, ..options.clone() });
    spinner.finish_and_clear();
    let nodes = report.participants.nodes as u64;
    if let Some(wrong) = args.trace_nodes.iter().find(|id| !(1..=nodes).contains(&id.0)) {
        return Err(CliError::usage(format!(
            "--trace-nodes: this run has nodes 1 to {nodes}, but not {wrong}"
        )));
    }
    for line in report.trace.iter().filter(|line| args.trace && is_selected(args, line)) {
        if out.is_json() { out.object(line)? } else { out.line(&line.to_string())? }
    }
    if let Some(file) = &args.html {
        picture::write(file, entry, options, &report, out)?;
    }
    if let Some(path) = &args.history {
        let write = || -> std::io::Result<()> {
            report.history.write(BufWriter::new(files::create(path)?)).map(drop)
        };
        write().map_err(|error| CliError::failed(format!("{}: {error}", path.display())))?;
    }
    if out.is_json() {
        out.object(&RunResult {
            cast: report.participants.to_string(),
            digest: format!("{:016x}", report.digest),
            violation: report.failure.as_ref(),
            unknown: report.unknown.as_deref(),
        })?;
    }
    out.note(&format!("{}; digest {:016x}", report.participants, report.digest));
    match (&report.failure, &report.unknown) {
        (Some(failure), _) => {
            Err(CliError::new(Exit::Violated, failure_message(failure, &report.participants)))
        }
        (None, Some(why)) => Err(CliError::unknown(why.clone())),
        (None, None) => {
            out.note("no violation");
            Ok(())
        }
    }
}

/// Whether a line passes the trace's filters.
fn is_selected(args: &SimArgs, line: &Event) -> bool {
    let node =
        args.trace_nodes.is_empty() || line.place.node().is_some_and(|node| args.trace_nodes.contains(&node));
    let named = |kind: &String| {
        line.kind().name().eq_ignore_ascii_case(kind)
            || line.fact.message_name().is_some_and(|message| message.eq_ignore_ascii_case(kind))
    };
    node && (args.trace_kinds.is_empty() || args.trace_kinds.iter().any(named))
}

/// The outcome of a simulation run, printed as the last line of its JSON output.
#[derive(Debug, Serialize)]
struct RunResult<'a> {
    cast: String,
    digest: String,
    /// The violated invariant, if there is one.
    violation: Option<&'a Failure>,
    /// Why there is no verdict on the history, if there is none.
    unknown: Option<&'a str>,
}

fn failure_message(failure: &Failure, participants: &Participants) -> String {
    let outside = if participants.outside_the_fault_model {
        " violated, which can happen outside the fault model"
    } else {
        ""
    };
    format!("at {:.6} s: {}{outside}: {}", failure.at as f64 / 1e6, failure.invariant, failure.detail)
}

fn report_failure(program: Program, protocol: &str, shrunk: &Shrunk) -> FailureReport {
    let RunReport { seed, participants, faults, stats, trace, failure, .. } = &shrunk.report;
    let failure = failure.clone().unwrap_or_else(|| Failure {
        invariant: "not-repeatable",
        detail: "the run did not fail again, which is a bug in the simulator".to_owned(),
        index: None,
        at: 0,
    });
    FailureReport {
        seed: *seed,
        is_scripted: shrunk.options.scenario.is_some() && shrunk.options.schedule.is_none(),
        cast: participants.to_string(),
        outside_the_fault_model: participants.outside_the_fault_model,
        commit: program.commit.unwrap_or("unknown"),
        invariant: failure.invariant,
        detail: failure.detail,
        at_us: failure.at,
        replay: shrunk.options.command(protocol),
        faults_before: shrunk.faults_before,
        faults_kept: stats.injected.values().sum(),
        faults: faults.iter().map(ToString::to_string).collect(),
        trace: trace.iter().map(ToString::to_string).collect(),
    }
}

fn print(out: &mut Output, summary: &SweepSummary<'_>) -> CliResult {
    if out.is_json() {
        return out.document(summary);
    }
    if let Some(failure) = &summary.failure {
        let kept = failure.faults_kept;
        let before = counted(failure.faults_before as u64, "fault", "faults");
        let faults =
            if failure.is_scripted { String::new() } else { format!(", with {kept} of its {before}") };
        out.line(&format!("the last steps of seed {} ({}){faults}:", failure.seed, failure.cast))?;
        for line in &failure.trace {
            out.line(line)?;
        }
        out.line(match (failure.faults.is_empty(), failure.is_scripted) {
            (true, _) => "\nit fails without any fault",
            (false, true) => "\nits faults:",
            (false, false) => "\nthe faults that cause it:",
        })?;
        for fault in &failure.faults {
            out.line(&format!("  {fault}"))?;
        }
        out.line(&format!(
            "\nat {:.6} s: {}: {}",
            failure.at_us as f64 / 1e6,
            failure.invariant,
            failure.detail
        ))?;
        out.line(&format!("\nat commit {}; repeat it with:\n  {}\n", failure.commit, failure.replay))?;
    }
    let stats = summary.stats;
    let mut rows = vec![
        vec!["runs".to_owned(), summary.runs.to_string()],
        vec!["simulated hours".to_owned(), format!("{:.2}", summary.simulated_hours)],
    ];
    let counts = [
        ("elections", stats.elections),
        ("crashes", stats.crashes),
        ("  between two effects", stats.crashes_between_effects),
        ("restarts", stats.restarts),
        ("torn writes", stats.torn_writes),
        ("lost writes", stats.lost_writes),
        ("damaged disks detected", stats.rot_detected),
        ("messages", stats.messages),
        ("  lost", stats.messages_lost),
        ("  duplicated", stats.messages_duplicated),
        ("  delayed", stats.messages_delayed),
        ("  reordered", stats.messages_reordered),
        ("  invalid ones refused", stats.lies_refused),
        ("unauthenticated links refused", stats.strangers_refused),
        ("old copies of disks noticed", stats.old_copies),
        ("snapshots", stats.snapshots),
        ("  installed", stats.installs),
        ("client operations", stats.operations),
        ("  answered", stats.answered),
        ("  refused", stats.refused),
        ("  unknown", stats.unknown),
        ("  retries", stats.retries),
        ("digests compared", stats.digests_compared),
        ("changes watched", stats.changes_watched),
        ("locks taken", stats.locks_taken),
    ];
    rows.extend(counts.map(|(what, count)| vec![what.to_owned(), count.to_string()]));
    rows.extend(
        stats.calls.iter().map(|(node, count)| vec![format!("calls at node {node}"), count.to_string()]),
    );
    rows.extend(
        summary
            .violations
            .iter()
            .map(|(name, count)| vec![format!("violations of {name}"), count.to_string()]),
    );
    rows.push(vec!["faults injected".to_owned(), stats.injected.values().sum::<u64>().to_string()]);
    rows.extend(stats.injected.iter().map(|(fault, count)| vec![format!("  {fault}"), count.to_string()]));
    rows.push(vec!["probes reached".to_owned(), stats.probes.len().to_string()]);
    out.table(&["what", "count"], rows)?;
    if summary.failure.is_none() && summary.runs > 1 && !summary.unreached.is_empty() {
        out.line("\nprobes that no run has reached:")?;
        for Unreached { probe, rare } in &summary.unreached {
            out.line(&format!("  {probe}{}", if *rare { " (rare)" } else { "" }))?;
        }
    }
    out.line(&format!(
        "\n{} in {:.1} s on {}: {:.0} times real time",
        counted(summary.runs, "run", "runs"),
        summary.real_seconds,
        counted(summary.jobs as u64, "thread", "threads"),
        summary.factor
    ))
}
