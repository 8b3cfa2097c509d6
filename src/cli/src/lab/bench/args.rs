//! The options of `bench`, and their validation.

use std::path::{Path, PathBuf};

use clap::builder::Resettable;
use clap::{Arg, ArgGroup, Args, ValueEnum};
use consensusctl_cluster::config::MAX_NODES;
use consensusctl_cluster::usable_memory;
use consensusctl_core::machine::MAX_INCARNATIONS;
use consensusctl_core::text::counted;
use consensusctl_lab::bench::{
    Api, Load, MAX_CONCURRENCY, MAX_KEYS, MAX_VALUE_BYTES, MIN_WATCHED_BYTES, Operation, Outage, System,
};
use consensusctl_server::registry;
use consensusctl_server::registry::Entry;

use crate::{CliError, CliResult};

/// The default number of connections that callers share.
pub(super) const DEFAULT_CONNECTIONS: usize = 8;
/// The default size of a value, in bytes.
pub(super) const DEFAULT_VALUE_BYTES: usize = 256;
/// The default number of keys.
pub(super) const DEFAULT_KEYS: u64 = 1000;
/// The default number of rounds when protocols are compared: enough for a median.
const DEFAULT_ROUNDS: u32 = 3;
/// The lowest rate that can be requested, in calls per second.
const MIN_RATE: f64 = 0.1;

/// The highest call rate that a benchmark accepts as an argument, in calls per second.
const MAX_RATE: f64 = 1_000_000.0;
/// The longest measurement window: an hour.
const MAX_SECONDS: f64 = 3600.0;

#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("temporary").args(["protocol", "compare"]).multiple(true))]
pub(crate) struct LoadArgs {
    /// Measure these protocols in turn, on temporary clusters [default: measure a running cluster]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    protocol: Vec<String>,
    /// Compare the protocols [default: raft] with other systems: `etcd`, the path of another etcd program, or `echo`, a
    /// server that does no work, which shows the limits of the machine
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    compare: Vec<String>,
    /// The number of concurrent callers; several numbers are measured one after another
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "64", value_parser = callers)]
    concurrency: Vec<usize>,
    /// Make this many calls per second, without waiting for earlier ones (open loop), as long as a caller is free.
    /// Latency then counts from when a call was due [default: closed loop]
    #[arg(long, value_name = "CALLS", value_parser = rate)]
    rate: Option<f64>,
    /// The number of connections (with `--api client`, of clients) that callers share [default: 8, but at most one per
    /// caller]
    #[arg(long, value_name = "N", value_parser = callers)]
    connections: Option<usize>,
    /// Measurement window, in seconds; it is extended if no call has ended in it
    #[arg(long, value_name = "S", default_value = "5", value_parser = seconds)]
    seconds: f64,
    /// Warm-up before each measurement window, in seconds
    #[arg(long, value_name = "S", default_value = "1", value_parser = warm_up)]
    warm_up: f64,
    /// The size of each value
    #[arg(long, value_name = "BYTES", default_value_t = DEFAULT_VALUE_BYTES, value_parser = value_size)]
    value_size: usize,
    /// The number of keys
    #[arg(long, value_name = "N", default_value_t = DEFAULT_KEYS)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    keys: u64,
    /// How many times to run all measurements [default: 3 with --protocol or --compare, otherwise 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: Option<u32>,
    /// How callers connect: over etcd's API to one node, which they trust, or with the protocol's own client
    #[arg(long, value_enum, default_value_t = ApiArg::Etcd)]
    api: ApiArg,
    /// The number of nodes in each cluster [default: as many as it takes to tolerate one fault]
    #[arg(long, value_name = "N", requires = "temporary", value_parser = clap::value_parser!(u64).range(1..=MAX_NODES as u64))]
    nodes: Option<u64>,
    /// Measure with all nodes up (`none`), with one node other than the leader killed (`one`), or both in turn
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "none", requires = "temporary")]
    fault: Vec<FaultArg>,
    /// Run all nodes of a cluster in a single process, instead of one process for each
    #[arg(long, requires = "temporary")]
    in_process: bool,
    /// Also count the system calls of the nodes, which slows them down a little. Needs `perf`, and usually root
    #[arg(long)]
    syscalls: bool,
    /// Also draw the results as an SVG file
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// Record all calls to a running cluster as a history for `check`, under a new key prefix. This slows the callers down,
    /// and the measurement ends early once the history takes 512 MiB of memory
    #[arg(long, value_name = "FILE", conflicts_with_all = ["temporary", "rounds"])]
    history: Option<PathBuf>,
}

/// Adjusts the default, help text or visibility of a shared benchmark option for the subcommand `bench growth`.
pub(super) fn of_growth(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "value_size" => arg.default_value("4096"),
        // etcd's file grows until a few compactions have freed pages.
        "warm_up" => arg.default_value("15"),
        "seconds" => arg.help("The shortest measurement window, in seconds; it ends with the next snapshot"),
        "keys" => arg.hide(true).conflicts_with("mib"),
        _ => of_temporary(arg),
    }
}

/// Adjusts the default value and help text of a shared benchmark option for `bench kubernetes`.
pub(super) fn of_kubernetes(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "value_size" => {
            arg.default_value("8192").help("The size of the largest objects; the smallest have an eighth")
        }
        "keys" => arg.default_value("20000"),
        "seconds" => arg.default_value("20"),
        _ => of_temporary(arg),
    }
}

/// Adapts an option to a benchmark that always runs on temporary clusters.
fn of_temporary(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "protocol" => arg.help("Measure these protocols in turn, on temporary clusters [default: raft]"),
        "rounds" => arg.help("How many times to run all measurements [default: 3]"),
        "compare" => arg.help("Compare the protocols with `etcd`, or with the etcd program at a path"),
        "history" => arg.hide(true),
        "nodes" | "fault" | "in_process" => arg.requires(Resettable::Reset),
        _ => arg,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ApiArg {
    Etcd,
    Client,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FaultArg {
    None,
    One,
}

/// What to measure: the validated options.
#[derive(Debug)]
pub(super) struct BenchSettings {
    pub(super) target: Clusters,
    /// The template for the benchmark's load. Each measurement sets its own number of callers and keys.
    pub(super) load: Load,
    pub(super) concurrency: Vec<usize>,
    keys: Vec<u64>,
    pub(super) rounds: u32,
    pub(super) plot: Option<PathBuf>,
    pub(super) history: Option<PathBuf>,
}

/// The clusters to measure.
#[derive(Debug)]
pub(super) enum Clusters {
    /// Temporary clusters.
    Temporary(TemporaryClusters),
    /// Benchmark the already running cluster that the user has selected.
    Running,
}

/// The temporary clusters to start.
#[derive(Debug)]
pub(super) struct TemporaryClusters {
    pub(super) systems: Vec<System>,
    pub(super) nodes: Option<u64>,
    pub(super) faults: Vec<Outage>,
    pub(super) in_process: bool,
}

impl BenchSettings {
    /// Adds watches to the load.
    pub(super) fn with_watchers(mut self, watchers: usize) -> CliResult<Self> {
        if watchers > 0 && self.load.value_size < MIN_WATCHED_BYTES {
            let message = format!("--value-size {}: too small to watch", self.load.value_size);
            return Err(CliError::usage(message).hint(format!(
                "a watched value contains the time at which it was sent, and needs at least {MIN_WATCHED_BYTES} bytes"
            )));
        }
        if watchers > 0
            && let Clusters::Temporary(clusters) = &self.target
            && clusters.systems.iter().any(|system| matches!(system, System::Echo))
        {
            return Err(CliError::usage("--compare echo: nothing changes there, so it cannot be watched"));
        }
        self.load.watchers = watchers;
        Ok(self)
    }

    /// Puts several commands into each call.
    pub(super) fn with_batch(mut self, commands: usize) -> CliResult<Self> {
        if commands > 1 && self.load.api != Api::Client {
            return Err(CliError::usage(format!("--batch {commands}: etcd's API has no batches"))
                .hint("leave out --batch, or add --api client unless you compare with another system"));
        }
        if commands * self.load.concurrency > MAX_CONCURRENCY {
            let message = format!(
                "--batch {commands}: all callers together may have {MAX_CONCURRENCY} commands in progress"
            );
            return Err(CliError::usage(message)
                .hint(format!("use --concurrency {} or less", MAX_CONCURRENCY / commands)));
        }
        self.load.batch = commands;
        Ok(self)
    }

    /// Sets the store sizes, in MiB, at which the `growth` benchmark takes its measurements.
    pub(super) fn with_sizes(mut self, mut mib: Vec<u32>) -> CliResult<Self> {
        let Clusters::Temporary(clusters) = &self.target else { return Ok(self) };
        if self.concurrency.len() > 1 || clusters.faults.len() > 1 {
            return Err(CliError::usage(
                "growth varies the size, so it takes one --concurrency and one --fault",
            ));
        }
        if self.load.value_size == 0 {
            return Err(CliError::usage("--value-size 0: empty values do not fill a store"));
        }
        mib.sort_unstable();
        let bytes: Vec<u64> = distinct(mib).into_iter().map(|mib| u64::from(mib) << 20).collect();
        let keys = |bytes: &u64| Some(bytes / self.load.value_size as u64).filter(|keys| *keys <= MAX_KEYS);
        self.keys = bytes.iter().map(keys).collect::<Option<_>>().ok_or_else(|| {
            CliError::usage(format!("--mib: more than {MAX_KEYS} keys of this size"))
                .hint("use a larger --value-size")
        })?;
        let nodes = |system: &System| match system {
            System::Protocol(protocol) => clusters.nodes.unwrap_or_else(|| protocol.nodes_for(1)),
            System::Etcd(_) | System::Echo => 0,
        };
        let needed =
            clusters.systems.iter().map(nodes).max().unwrap_or(0) * bytes.last().unwrap_or(&0) / 2 * 3;
        if let Some(memory) = usable_memory().filter(|memory| *memory < needed) {
            let needed = needed >> 20;
            let memory = memory >> 20;
            return Err(CliError::usage(format!(
                "--mib: the nodes would need {needed} MiB of memory, and there are {memory}"
            ))
            .hint("use smaller sizes, or --nodes 1"));
        }
        Ok(self)
    }

    /// Fails if `--history` is combined with options whose calls cannot be recorded in a single history.
    pub(super) fn check_history(&self) -> CliResult {
        let why = match self.target {
            _ if self.history.is_none() => return Ok(()),
            Clusters::Temporary(_) => "only put, get, mixed and txn on a running cluster can be recorded",
            Clusters::Running if self.concurrency.len() > 1 => "a history has one --concurrency",
            Clusters::Running if self.load.watchers > 0 => "--watchers cannot be recorded",
            Clusters::Running if self.load.batch > 1 => "--batch cannot be recorded",
            Clusters::Running => return Ok(()),
        };
        Err(CliError::usage(format!("--history: {why}")))
    }

    /// Returns the loads to run against each cluster: one for each combination of key count and concurrency.
    pub(super) fn loads(&self) -> Vec<Load> {
        let of = |&keys| {
            self.concurrency.iter().map(move |&concurrency| Load { concurrency, keys, ..self.load.clone() })
        };
        self.keys.iter().flat_map(of).collect()
    }

    /// The number of measurements on one cluster.
    pub(super) fn measurements(&self) -> usize {
        self.loads().len() * self.rounds as usize
    }
}

impl LoadArgs {
    pub(super) fn validate(mut self, operation: Operation) -> CliResult<BenchSettings> {
        if matches!(operation, Operation::Growth | Operation::Kubernetes) {
            let name = operation.name();
            if self.compare.iter().any(|other| other == "echo") {
                return Err(CliError::usage(format!(
                    "--compare echo: {name} needs a system that stores keys"
                )));
            }
            if self.protocol.is_empty() {
                self.protocol.push(registry::default_protocol().name.to_owned());
            }
        }
        for (option, file) in [("--plot", &self.plot), ("--history", &self.history)] {
            if let Some(dir) = file.as_deref().and_then(Path::parent)
                && !dir.as_os_str().is_empty()
                && !dir.is_dir()
            {
                return Err(CliError::usage(format!("{option}: there is no directory {}", dir.display())));
            }
        }
        let most = self.concurrency.iter().copied().max().unwrap_or(1);
        let connections = self.connections.unwrap_or_else(|| DEFAULT_CONNECTIONS.min(most));
        if connections > most {
            let callers = counted(most as u64, "caller", "callers");
            return Err(CliError::usage(format!(
                "--connections {connections}, but there are only {callers}"
            ))
            .hint(format!(
                "use at most one connection per caller, or more callers: --concurrency {connections}"
            )));
        }
        let api = match self.api {
            ApiArg::Etcd => Api::Etcd,
            ApiArg::Client => Api::Client,
        };
        let load = Load {
            operation,
            api,
            serializable: false,
            concurrency: most,
            rate: self.rate,
            connections,
            seconds: self.seconds,
            warm_up_seconds: self.warm_up,
            value_size: self.value_size,
            keys: self.keys,
            watchers: 0,
            batch: 1,
            system_calls: self.syscalls,
        };
        let rounds = self.rounds.unwrap_or(if self.is_comparison() { DEFAULT_ROUNDS } else { 1 });
        let concurrency = distinct(self.concurrency.clone());
        let plot = self.plot.clone();
        let keys = vec![load.keys];
        let history = self.history.clone();
        Ok(BenchSettings { target: self.target(&load)?, keys, load, concurrency, rounds, plot, history })
    }

    fn target(self, load: &Load) -> CliResult<Clusters> {
        if !self.is_comparison() {
            return Ok(Clusters::Running);
        }
        let protocols = protocols(&self.protocol)?;
        let others = distinct(self.compare).into_iter().map(other).collect::<CliResult<Vec<_>>>()?;
        if !others.is_empty() && load.api == Api::Client {
            let message = "--compare: other systems have only etcd's API, and not the protocol's own client";
            return Err(CliError::usage(message).hint("leave out --api client"));
        }
        let faults = distinct(self.fault).into_iter().map(|fault| match fault {
            FaultArg::None => Outage::None,
            FaultArg::One => Outage::One,
        });
        let mut faults: Vec<Outage> = faults.collect();
        // Measure without a fault first, because a killed node stays down.
        faults.sort_unstable();
        if !others.is_empty() && !faults.contains(&Outage::None) {
            let message = "--fault one: other systems are measured only without a fault";
            return Err(CliError::usage(message).hint("leave out --compare, or use --fault none,one"));
        }
        for protocol in &protocols {
            check_connections(load.api, load.connections, protocol.connect.is_some())?;
            if let Some(nodes) = self.nodes
                && faults.contains(&Outage::One)
                && protocol.max_faults(nodes) == 0
            {
                return Err(CliError::usage(format!(
                    "--fault one: {}: {}",
                    protocol.name,
                    protocol.tolerance(nodes)
                ))
                .hint("without --nodes, each cluster has enough nodes to tolerate one fault"));
            }
        }
        // The others come first, so that the ratios compare the protocols to them.
        let systems = others.into_iter().chain(protocols.into_iter().map(System::Protocol)).collect();
        let clusters = TemporaryClusters { systems, nodes: self.nodes, faults, in_process: self.in_process };
        Ok(Clusters::Temporary(clusters))
    }

    /// Returns whether `--protocol` or `--compare` was given, in which case the benchmark starts its own temporary
    /// clusters.
    fn is_comparison(&self) -> bool {
        !self.protocol.is_empty() || !self.compare.is_empty()
    }
}

/// A system to compare with: etcd, or the echo server.
fn other(name: String) -> CliResult<System> {
    if registry::named(&name).is_ok() {
        return Err(CliError::usage(format!("--compare {name}: this is a protocol"))
            .hint(format!("name the protocols to compare like this: --protocol {name}")));
    }
    Ok(if name == "echo" { System::Echo } else { System::Etcd(name.into()) })
}

/// The protocols with these names, without duplicates; the default one if there are none.
fn protocols(names: &[String]) -> CliResult<Vec<&'static Entry>> {
    if names.is_empty() {
        return Ok(vec![registry::default_protocol()]);
    }
    let find = |name: &String| registry::named(name).map_err(CliError::usage);
    distinct(names.to_vec()).iter().map(find).collect()
}

/// Removes duplicates, and keeps the order.
pub(super) fn distinct<T: PartialEq>(all: Vec<T>) -> Vec<T> {
    let mut distinct = Vec::new();
    for one in all {
        if !distinct.contains(&one) {
            distinct.push(one);
        }
    }
    distinct
}

pub(super) fn watchers(text: &str) -> Result<usize, String> {
    if text == "0" { Ok(0) } else { callers(text) }
}

pub(super) fn callers(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(0) => Err("must be at least 1".to_owned()),
        Ok(count) if count <= MAX_CONCURRENCY => Ok(count),
        Ok(_) => Err(format!("must be at most {MAX_CONCURRENCY}: a node accepts no more concurrent calls")),
        Err(_) => Err("must be a whole number".to_owned()),
    }
}

pub(super) fn seconds(text: &str) -> Result<f64, String> {
    let given = warm_up(text)?;
    if given > 0.0 { Ok(given) } else { Err("must be greater than 0".to_owned()) }
}

fn rate(text: &str) -> Result<f64, String> {
    let given: f64 = text.parse().map_err(|_| "must be a number of calls per second".to_owned())?;
    if (MIN_RATE..=MAX_RATE).contains(&given) {
        Ok(given)
    } else {
        Err(format!("must be from {MIN_RATE} to {MAX_RATE} calls per second"))
    }
}

pub(super) fn warm_up(text: &str) -> Result<f64, String> {
    let given: f64 = text.parse().map_err(|_| "must be a number of seconds".to_owned())?;
    if (0.0..=MAX_SECONDS).contains(&given) {
        Ok(given)
    } else {
        Err(format!("must be from 0 to {MAX_SECONDS} seconds"))
    }
}

fn value_size(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(bytes) if bytes <= MAX_VALUE_BYTES => Ok(bytes),
        Ok(_) => Err(format!(
            "must be at most {MAX_VALUE_BYTES}: a request is limited to 1.5 MiB, with its key and encoding"
        )),
        Err(_) => Err("must be a number of bytes".to_owned()),
    }
}

/// Fails if a benchmark would use more BFT clients than replicas can track. The clients share one signing key, and
/// replicas remember only `MAX_INCARNATIONS` clients for each key.
pub(super) fn check_connections(api: Api, connections: usize, counts_votes: bool) -> CliResult {
    if api == Api::Client && counts_votes && connections > MAX_INCARNATIONS {
        let message =
            format!("--connections {connections}: replicas remember {MAX_INCARNATIONS} clients of one key");
        return Err(CliError::usage(message).hint(format!(
            "use at most {MAX_INCARNATIONS} with --api client; callers share them without waiting for each other"
        )));
    }
    Ok(())
}
