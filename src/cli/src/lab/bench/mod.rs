//! `consensusctl bench`: measures clusters under load, and compares protocols.

mod args;
mod attacks;
mod print;

use std::collections::BTreeSet;
use std::io::BufWriter;
use std::path::Path;

use args::{BenchSettings, Clusters, LoadArgs, TemporaryClusters, check_connections};
use clap::Subcommand;
use consensusctl_client::Error as ClientError;
use consensusctl_client::proto::MAX_BATCH_COMMANDS;
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{Connector, NodeState, this_program};
use consensusctl_core::text::counted;
use consensusctl_lab::bench::{
    BenchTarget, Load, MAX_HISTORY_BYTES, Measurement, Operation, Outage, Plan, RecordedLoad, SystemCalls,
    Update, compare, measure, plot, record,
};
use print::BenchResults;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::kv::connect::ConnectArgs;
use crate::shell::files;
use crate::shell::refusal::Refusal;
use crate::shell::select::Selection;
use crate::{CliContext, CliError, CliResult, Interrupt};

const EXAMPLES: &str = "\
Examples:
  consensusctl bench put --protocol raft,pbft                    compare protocols on new clusters
  consensusctl bench put --protocol raft,pbft --fault none,one   the same, then with one node down
  consensusctl bench put --compare etcd,echo --concurrency 1,64,256 --plot put.svg
                                                                 compare with etcd, if installed
  consensusctl bench mixed --rate 2000                           2000 calls a second, half writes
  consensusctl bench put --watchers 100                          also how quickly changes arrive
  consensusctl bench growth --compare etcd --mib 64,512,2048     a write's cost as the store grows
  consensusctl bench kubernetes --compare etcd                   the load of a Kubernetes API server
  consensusctl bench attacks                                     what each attack of one liar costs
  consensusctl bench put --api client --batch 128                many commands in each message
  consensusctl bench get --serializable                          measure the running cluster
  consensusctl bench get --endpoints 10.0.0.1:5001,10.0.0.2:5001
  consensusctl bench mixed --history run.jsonl                   record the calls for `check`
  consensusctl bench put --protocol pbft --api client            with signed requests and replies

Each caller waits for the answer to a call before it makes the next one, unless there is a --rate. The costs of a \
command, such as messages and fsyncs, are counted by the nodes and summed over all of them; only the operator can read \
them, so with --endpoints add --cert. With --protocol or --compare, temporary clusters are started one at a time, on free \
ports and in a temporary directory (see $TMPDIR). Running clusters are not touched, but they share the machine.

In a running cluster, the keys that were written stay in the cluster. To delete them, run `consensusctl kv del --prefix \
bench/`.

Exit codes: 0 done, 1 failed or interrupted, 2 wrong usage, 5 no node could be reached.";

const TEMPORARY_EXAMPLES: &str = "\
Examples:
  consensusctl bench growth --compare etcd --mib 64,512,2048 --plot growth.svg
  consensusctl bench kubernetes --protocol raft,pbft --compare etcd

Clusters are started one at a time, on free ports and in a temporary directory (see $TMPDIR). Each node needs about \
three times the size of the store there.

Exit codes: 0 done, 1 failed or interrupted, 2 wrong usage.";

#[derive(Debug, Subcommand)]
#[command(after_help = EXAMPLES)]
pub(crate) enum BenchCommand {
    /// Write keys
    #[command(after_help = EXAMPLES)]
    Put {
        #[command(flatten)]
        load: LoadArgs,
        /// Also run N watches on all keys, and measure how quickly changes arrive
        #[arg(long, value_name = "N", default_value = "0", value_parser = args::watchers)]
        watchers: usize,
        /// Send this many puts in each call; needs `--api client`
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=MAX_BATCH_COMMANDS as i64))]
        batch: u16,
    },
    /// Read keys, after writing them
    #[command(after_help = EXAMPLES)]
    Get {
        #[command(flatten)]
        load: LoadArgs,
        /// Read from a single node, whose data may be stale
        #[arg(long)]
        serializable: bool,
    },
    /// Alternate writes and reads
    #[command(after_help = EXAMPLES)]
    Mixed {
        #[command(flatten)]
        load: LoadArgs,
    },
    /// Write keys in transactions that also check whether they exist
    #[command(after_help = EXAMPLES)]
    Txn {
        #[command(flatten)]
        load: LoadArgs,
    },
    /// Fill a store in steps, and measure writes at each size
    ///
    /// At each size, the callers overwrite the keys and compact the history, so that the size stays the same. Each
    /// measurement covers whole cycles from one snapshot to the next, which takes minutes for a large store. On etcd,
    /// it covers at least half of the keys.
    #[command(after_help = TEMPORARY_EXAMPLES, mut_args = args::of_growth)]
    Growth {
        #[command(flatten)]
        load: LoadArgs,
        /// The sizes of all values together, in MiB
        #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "64,256,1024", value_parser = clap::value_parser!(u32).range(1..))]
        mib: Vec<u32>,
    },
    /// Do what Kubernetes does to its store
    ///
    /// Callers update objects of 20 kinds with compare-and-swap. Each watch follows one kind, one client lists kinds in
    /// pages of 500, and the history is compacted every three minutes, or twice in a shorter measurement.
    #[command(after_help = TEMPORARY_EXAMPLES, mut_args = args::of_kubernetes)]
    Kubernetes {
        #[command(flatten)]
        load: LoadArgs,
        /// The number of watches
        #[arg(long, value_name = "N", default_value = "300", value_parser = args::watchers)]
        watchers: usize,
    },
    /// Measure what each attack of one Byzantine node costs
    ///
    /// Callers write keys at the honest nodes. Goodput and latency are shown as ratios to a control without faults.
    #[command(after_help = attacks::EXAMPLES)]
    Attacks(attacks::AttackBenchArgs),
}

/// Makes the measurements and prints the results, even if it ends early.
pub(crate) async fn run(context: &mut CliContext<'_>, command: BenchCommand) -> CliResult {
    let settings = match command {
        BenchCommand::Attacks(args) => return Box::pin(attacks::run(context, &args)).await,
        BenchCommand::Put { load, watchers, batch } => {
            load.validate(Operation::Put)?.with_watchers(watchers)?.with_batch(batch.into())?
        }
        BenchCommand::Get { load, serializable } => {
            let mut settings = load.validate(Operation::Get)?;
            settings.load.serializable = serializable;
            settings
        }
        BenchCommand::Mixed { load } => load.validate(Operation::Mixed)?,
        BenchCommand::Txn { load } => load.validate(Operation::Txn)?,
        BenchCommand::Growth { load, mib } => load.validate(Operation::Growth)?.with_sizes(mib)?,
        BenchCommand::Kubernetes { load, watchers } => {
            load.validate(Operation::Kubernetes)?.with_watchers(watchers)?
        }
    };
    settings.check_history()?;
    if let Clusters::Temporary(clusters) = &settings.target {
        context.select.refuse(Refusal::TemporaryBenchmark)?;
        if let Some(missing) = clusters.systems.iter().find(|system| !system.is_installed()) {
            return Err(CliError::failed(format!("{} is not installed", missing.name()))
                .hint("install it (on Debian: package etcd-server), or leave it out of --compare"));
        }
    }
    if settings.load.system_calls
        && let Err(error) = SystemCalls::check().await
    {
        return Err(CliError::failed(format!("--syscalls: cannot count system calls with perf: {error}"))
            .hint("install perf (on Debian: package linux-perf), and run this as root"));
    }
    warn_of_debug_build(context);
    context.out.yield_to(settings.plot.iter().chain(&settings.history))?;
    let interrupt = Interrupt::listen()?;
    let mut measured = Vec::new();
    let ended = match &settings.target {
        Clusters::Temporary(clusters) => {
            measure_temporary(context, &settings, clusters, interrupt.subscribe(), &mut measured).await
        }
        Clusters::Running => measure_running(context, &settings, interrupt.subscribe(), &mut measured).await,
    };
    let results = BenchResults::of(&settings, &measured, interrupt.received());
    if !measured.is_empty() {
        results.print(context.out)?;
        draw(&settings, &results)?;
    }
    ended?;
    results.verdict()
}

fn warn_of_debug_build(context: &mut CliContext<'_>) {
    if cfg!(debug_assertions) {
        context.out.warn("this is a debug build, so the results mean little; use `cargo run --release`");
    }
}

/// Warns if the files of temporary clusters would be in memory.
fn warn_of_free_syncs(context: &mut CliContext<'_>) {
    let dir = std::env::temp_dir();
    if in_memory(&dir) {
        let message = format!("{} is in memory, where an fsync costs nothing", dir.display());
        context.out.warn(&format!("{message}; set TMPDIR to a directory on a disk"));
    }
}

/// Measures protocols in turn, on temporary clusters.
async fn measure_temporary(
    context: &mut CliContext<'_>,
    settings: &BenchSettings,
    clusters: &TemporaryClusters,
    interrupted: watch::Receiver<bool>,
    measured: &mut Vec<Measurement>,
) -> CliResult {
    let program = this_program()?;
    warn_of_free_syncs(context);
    let plan = Plan {
        systems: clusters.systems.clone(),
        nodes: clusters.nodes,
        faults: clusters.faults.clone(),
        rounds: settings.rounds,
        loads: settings.loads(),
        in_process: clusters.in_process,
        program,
        log: context.log.clone(),
    };
    let seconds = settings.load.warm_up_seconds + settings.load.seconds;
    let bar = context.out.planned_progress(plan.measurements() as u64, seconds, "starting");
    let ended = compare(&plan, interrupted, |event| match event {
        Update::Progress(what) => bar.set_message(what),
        Update::Measured(one) => {
            bar.suspend(|| note(context, &settings.load, one));
            measured.push(one.clone());
            bar.inc(1);
        }
    })
    .await;
    bar.finish_and_clear();
    Ok(ended?)
}

/// Benchmarks a cluster that is already running, and appends the results to `measured`.
async fn measure_running(
    context: &mut CliContext<'_>,
    settings: &BenchSettings,
    interrupted: watch::Receiver<bool>,
    measured: &mut Vec<Measurement>,
) -> CliResult {
    let (target, nodes) = target(context, settings).await?;
    let protocol = protocol_of(&target).await?;
    check_connections(settings.load.api, settings.load.connections, target.connector.counts_votes())?;
    let seconds = settings.load.warm_up_seconds + settings.load.seconds;
    let bar = context.out.planned_progress(settings.measurements() as u64, seconds, "measuring");
    for round in 1..=settings.rounds {
        for load @ Load { concurrency, keys, .. } in settings.loads() {
            if *interrupted.borrow() {
                break;
            }
            bar.set_message(format!("round {round}: {}", counted(concurrency as u64, "caller", "callers")));
            let figures = if let Some(file) = &settings.history {
                let (figures, recorded) =
                    record(&target, &load, interrupted.clone()).await.map_err(|error| cannot(&error))?;
                bar.suspend(|| save(context, file, recorded, &protocol, &load))?;
                figures
            } else {
                measure(&target, &load, interrupted.clone()).await.map_err(|error| cannot(&error))?
            };
            let protocol = protocol.clone();
            let one = Measurement { protocol, nodes, fault: Outage::None, concurrency, keys, round, figures };
            bar.suspend(|| note(context, &load, &one));
            measured.push(one);
            bar.inc(1);
        }
    }
    bar.finish_and_clear();
    Ok(())
}

fn save(
    context: &mut CliContext<'_>,
    file: &Path,
    recorded: RecordedLoad,
    protocol: &str,
    load: &Load,
) -> CliResult {
    let RecordedLoad { mut history, is_full } = recorded;
    if is_full {
        let calls = history.operations.len();
        let mib = MAX_HISTORY_BYTES >> 20;
        context
            .out
            .warn(&format!("the measurement ended early: its {calls} calls fill the history's {mib} MiB"));
    }
    protocol.clone_into(&mut history.header.protocol);
    history.header.source = format!("bench {}", load.operation.name());
    let written = files::create(file).and_then(|out| history.write(BufWriter::new(out)));
    written.map(drop).map_err(|error| CliError::cannot("write", file, error))
}

/// Prints a finished measurement as a progress line while the benchmark continues.
///
/// Prints nothing in JSON mode, because the JSON output already lists every measurement.
fn note(context: &mut CliContext<'_>, load: &Load, one: &Measurement) {
    if !context.out.is_json() {
        context.out.note(&print::line(load, one));
    }
}

/// The target of the load, and the number of nodes in the cluster as far as it is known.
async fn target(context: &mut CliContext<'_>, settings: &BenchSettings) -> CliResult<(BenchTarget, usize)> {
    let (endpoints, connector) = match context.selection()? {
        Selection::Local(_) => return local_target(context).await,
        _ if settings.load.system_calls => return Err(CliError::usage("--syscalls needs a supervisor")),
        Selection::Endpoints(endpoints) => {
            (endpoints.clone(), Connector::to_any_node(endpoints, context.select.access()?))
        }
        Selection::File(_) => {
            let nodes = context.cluster().await?.status(false).await?.nodes;
            let running: Vec<_> = nodes
                .iter()
                .filter(|node| node.reachable)
                .map(|node| node.client_address().to_owned())
                .collect();
            let connector = ConnectArgs::default().connector(context).await?;
            // Only the operator learns which nodes run.
            (if running.is_empty() { connector.addresses().to_vec() } else { running }, connector)
        }
    };
    let nodes = endpoints.len().max(connector.addresses().len());
    Ok((BenchTarget { endpoints, connector, processes: BTreeSet::new() }, nodes))
}

async fn local_target(context: &mut CliContext<'_>) -> CliResult<(BenchTarget, usize)> {
    context.select.refuse(Refusal::LocalBenchmark)?;
    let cluster = context.supervised().await.map_err(|error| {
        let compare =
            "or compare protocols on temporary clusters: consensusctl bench put --protocol raft,pbft";
        let hint =
            error.hint.as_ref().map_or_else(|| compare.to_owned(), |hint| format!("{hint}; {compare}"));
        error.hint(hint)
    })?;
    let info = cluster.info().await?;
    let nodes = info.nodes.len();
    let running = info.nodes.iter().filter(|node| node.state == NodeState::Running);
    let processes = running.clone().filter_map(|node| node.pid).collect();
    let config = ClusterConfig::load(&cluster.dir().config())?;
    let endpoints: Vec<String> =
        running.filter_map(|node| Some(config.member(node.id)?.client_address().to_owned())).collect();
    if endpoints.is_empty() {
        return Err(CliError::unreachable(format!(
            "no node of the cluster {} is running",
            cluster.dir().name()
        ))
        .hint(format!("bring them back with: {}", cluster.dir().command("cluster restart"))));
    }
    Ok((BenchTarget { endpoints, connector: Connector::to_local(cluster.dir())?, processes }, nodes))
}

/// Asks the target's nodes which protocol they run, and returns the first successful answer.
///
/// Returns `"other"` if nodes are reachable but none reports a protocol, because they then belong to another
/// implementation of the etcd API.
async fn protocol_of(BenchTarget { endpoints, connector, .. }: &BenchTarget) -> CliResult<String> {
    let mut asked = JoinSet::new();
    for endpoint in endpoints {
        let client = connector
            .access()
            .control_client(endpoint)
            .map_err(|error| CliError::usage(error.to_string()))?;
        asked.spawn(async move { client.ping().await });
    }
    let answers = asked.join_all().await;
    if let Some(Ok(ping)) = answers.iter().find(|answer| answer.is_ok()) {
        return Ok(ping.protocol.clone());
    }
    let unreachable =
        |answer: &Result<_, ClientError>| matches!(answer, Err(ClientError::Unreachable { .. }));
    if !answers.iter().all(unreachable) {
        return Ok("other".to_owned());
    }
    let error = CliError::unreachable(format!("no node answers at {}", endpoints.join(", ")));
    Err(match connector.local() {
        Some(dir) => error.hint(format!("see which nodes are running with: {}", dir.command("status"))),
        None => error.hint("nodes must be running there, and be reachable from here"),
    })
}

fn cannot(error: &ClientError) -> CliError {
    match error {
        ClientError::Unreachable { .. } => CliError::unreachable(error.to_string()),
        _ => CliError::failed(format!("cannot measure: {error}")),
    }
}

fn draw(settings: &BenchSettings, results: &BenchResults<'_>) -> CliResult {
    let Some(file) = &settings.plot else { return Ok(()) };
    let svg = plot::svg(&results.title(), &settings.load, &results.summary).map_err(CliError::failed)?;
    files::write(file, &svg)
}

/// Whether files in this directory are only in memory. False if that is unknown.
#[cfg(target_os = "linux")]
fn in_memory(dir: &Path) -> bool {
    use nix::sys::statfs::{TMPFS_MAGIC, statfs};
    statfs(dir).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC)
}

/// Whether files in this directory are only in memory. False if that is unknown.
#[cfg(not(target_os = "linux"))]
fn in_memory(_dir: &Path) -> bool {
    false
}
