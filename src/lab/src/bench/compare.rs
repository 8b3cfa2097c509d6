//! [`compare()`]: measures several protocols and other systems in turn, each on its own clusters.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{
    Condition, Connector, Error, KillSignal, SupervisedCluster, Target, TemporaryCluster, wait_for_interrupt,
};
use consensusctl_core::text::counted;
use consensusctl_server::registry::Entry;
use serde::Serialize;
use tokio::sync::watch;

use super::etcd::Etcd;
use super::{BenchTarget, Echo, Figures, Load, Operation, Outage, measure};

/// How long to wait for a cluster's leader before a measurement.
pub(super) const LEADER_TIMEOUT: Duration = Duration::from_mins(1);

/// A system that can be measured.
#[derive(Clone, Debug)]
pub enum System {
    /// A cluster of this program that runs a protocol.
    Protocol(&'static Entry),
    /// A cluster of etcd, with the path of its program.
    Etcd(PathBuf),
    /// A server that only answers, which gives an upper bound for all other systems.
    Echo,
}

impl System {
    /// The name in results.
    pub fn name(&self) -> String {
        match self {
            Self::Protocol(protocol) => protocol.name.to_owned(),
            Self::Etcd(program) => program.display().to_string(),
            Self::Echo => "echo".to_owned(),
        }
    }

    /// Whether the system's program can be run.
    pub fn is_installed(&self) -> bool {
        let Self::Etcd(program) = self else { return true };
        Command::new(program).arg("--version").stdin(Stdio::null()).output().is_ok()
    }
}

/// How many nodes a cluster of etcd has, unless the plan says something else.
const ETCD_NODES: u64 = 3;

/// What to compare, and how.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The systems, in the order in which they are measured.
    pub systems: Vec<System>,
    /// The number of nodes of each cluster. `None` for the smallest cluster that tolerates one fault.
    pub nodes: Option<u64>,
    /// The faults under which to measure, each in a separate run.
    ///
    /// Faults are injected only into this project's own protocols. Other systems run only for `Outage::None`.
    pub faults: Vec<Outage>,
    /// How many times each measurement of the benchmark is run.
    pub rounds: u32,
    /// The loads, which are measured one after the other on the same cluster.
    pub loads: Vec<Load>,
    /// Run nodes as tasks of a supervisor instead of processes.
    pub in_process: bool,
    /// The binary that runs supervisors and nodes.
    pub program: PathBuf,
    /// Which events are logged, in place of the configuration's setting.
    pub log: Option<String>,
}

/// One measurement of a cluster.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Measurement {
    /// The cluster's protocol, or the [name](System::name) of another system.
    pub protocol: String,
    /// How many nodes the cluster has.
    pub nodes: usize,
    /// How many of the nodes were down.
    pub fault: Outage,
    /// How many callers there were.
    pub concurrency: usize,
    /// How many keys the callers used.
    pub keys: u64,
    /// The round, starting at 1.
    pub round: u32,
    /// Throughput, latency and costs in this round.
    #[serde(flatten)]
    pub figures: Figures,
}

/// The progress of a comparison.
#[derive(Debug)]
pub enum Update<'a> {
    /// A description of the next step.
    Progress(String),
    /// A finished measurement.
    Measured(&'a Measurement),
}

impl Plan {
    /// The total number of measurements.
    pub fn measurements(&self) -> usize {
        self.loads.len() * self.rounds as usize * count_runs(&self.systems, &self.faults)
    }

    /// Returns a storage quota in bytes that is large enough for every benchmarked system, or `None` if no load fills
    /// the store.
    ///
    /// The quota has a wide margin, because etcd needs twice the size of the values that it stores.
    fn quota(&self) -> Option<u64> {
        let filling = self
            .loads
            .iter()
            .filter(|load| matches!(load.operation, Operation::Growth | Operation::Kubernetes));
        filling.map(|load| 4 * load.keys * (load.value_size as u64 + 256) + (8 << 30)).max()
    }
}

/// Counts the combinations of system and fault that a benchmark measures.
pub fn count_runs(systems: &[System], faults: &[Outage]) -> usize {
    systems.iter().map(|system| faults_of(system, faults).count()).sum()
}

/// The faults under which a system is measured.
fn faults_of<'a>(system: &System, faults: &'a [Outage]) -> impl Iterator<Item = Outage> + use<'a> {
    let can_fail = matches!(system, System::Protocol(_));
    faults.iter().copied().filter(move |fault| can_fail || *fault == Outage::None)
}

/// Runs a plan round by round, and in each round one system after the other. Every second round has the opposite order,
/// so that no system is always first. Stops when `interrupted` turns true. Each measurement is passed to `on_update` as
/// soon as it is finished.
pub async fn compare(
    plan: &Plan,
    interrupted: watch::Receiver<bool>,
    mut on_update: impl FnMut(Update<'_>),
) -> Result<(), Error> {
    for round in 1..=plan.rounds {
        let mut systems = plan.systems.clone();
        if round % 2 == 0 {
            systems.reverse();
        }
        for system in systems {
            if *interrupted.borrow() {
                return Ok(());
            }
            if faults_of(&system, &plan.faults).next().is_none() {
                continue;
            }
            on_update(Update::Progress(format!("round {round}: starting {}", system.name())));
            match &system {
                System::Protocol(protocol) => {
                    measure_protocol(plan, protocol, round, &interrupted, &mut on_update).await?;
                }
                System::Etcd(program) => {
                    let nodes = plan.nodes.unwrap_or(ETCD_NODES);
                    let mut interrupt = interrupted.clone();
                    let etcd = tokio::select! {
                        etcd = Etcd::start(program, nodes as u16, plan.quota()) => etcd?,
                        () = wait_for_interrupt(&mut interrupt) => return Ok(()),
                    };
                    let run =
                        RunInfo { system: system.name(), nodes: nodes as usize, round, fault: Outage::None };
                    measure_loads(plan, &etcd.target(), &run, None, &interrupted, &mut on_update).await?;
                }
                System::Echo => {
                    let echo = Echo::start()?;
                    let run = RunInfo { system: system.name(), nodes: 1, round, fault: Outage::None };
                    measure_loads(plan, &echo.target(), &run, None, &interrupted, &mut on_update).await?;
                }
            }
        }
    }
    Ok(())
}

/// Identifies the benchmark run in progress: the system, its number of nodes, the round and the outage.
struct RunInfo {
    system: String,
    nodes: usize,
    round: u32,
    fault: Outage,
}

/// Benchmarks `target` with each load in `plan`.
///
/// If `cluster` is given, waits for it to have a leader before each measurement.
async fn measure_loads(
    plan: &Plan,
    target: &BenchTarget,
    run: &RunInfo,
    mut cluster: Option<&mut SupervisedCluster>,
    interrupted: &watch::Receiver<bool>,
    on_update: &mut impl FnMut(Update<'_>),
) -> Result<(), Error> {
    let RunInfo { system, nodes, round, fault } = run;
    for load @ &Load { concurrency, keys, .. } in &plan.loads {
        if *interrupted.borrow() {
            break;
        }
        if let Some(cluster) = &mut cluster {
            cluster.wait(&[Condition::Leader], LEADER_TIMEOUT).await?;
        }
        let callers = counted(concurrency as u64, "caller", "callers");
        let used = counted(keys, "key", "keys");
        on_update(Update::Progress(format!("round {round}: {system}, fault {fault}, {callers}, {used}")));
        let figures = measure(target, load, interrupted.clone()).await;
        if *interrupted.borrow() && load.operation == Operation::Growth {
            // A part of a snapshot cycle says nothing.
            break;
        }
        let figures = figures.map_err(|error| Error::failed(format!("{system}: {error}")))?;
        let protocol = system.clone();
        let nodes = *nodes;
        let round = *round;
        let fault = *fault;
        on_update(Update::Measured(&Measurement {
            protocol,
            nodes,
            fault,
            concurrency,
            keys,
            round,
            figures,
        }));
    }
    Ok(())
}

/// Measures one protocol in one round. The cluster exists only for this round.
async fn measure_protocol(
    plan: &Plan,
    protocol: &'static Entry,
    round: u32,
    interrupted: &watch::Receiver<bool>,
    on_update: &mut impl FnMut(Update<'_>),
) -> Result<(), Error> {
    let mut config = ClusterConfig::defaults(protocol);
    "bench".clone_into(&mut config.name);
    config.quota_bytes = plan.quota();
    let temporary = TemporaryCluster::new(
        "consensusctl-bench-",
        config,
        plan.nodes.unwrap_or_else(|| protocol.nodes_for(1)),
    )?;
    let mut boot = temporary.boot(&plan.program, plan.in_process);
    boot.log.clone_from(&plan.log);
    let measured = match temporary.up(&boot, interrupted.clone()).await {
        Ok(cluster) => measure_cluster(plan, cluster, (protocol, round), interrupted, on_update).await,
        Err(_) if *interrupted.borrow() => Ok(()),
        Err(error) => Err(error),
    };
    temporary.down().await?;
    if measured.is_err() {
        let kept = temporary.keep();
        return measured
            .map_err(|error| error.hint(format!("the cluster's files are in {}", kept.display())));
    }
    Ok(())
}

/// Benchmarks `cluster` with every combination of a fault and a load in `plan`.
async fn measure_cluster(
    plan: &Plan,
    mut cluster: SupervisedCluster,
    (protocol, round): (&Entry, u32),
    interrupted: &watch::Receiver<bool>,
    on_update: &mut impl FnMut(Update<'_>),
) -> Result<(), Error> {
    let nodes = cluster.info().await?.nodes;
    let connector = Connector::to_local(cluster.dir())?;
    let mut down = BTreeSet::new();
    for &fault in &plan.faults {
        if fault == Outage::One && down.is_empty() {
            down = cluster.resolve(&[Target::Follower]).await?;
            cluster.kill(down.clone(), KillSignal::Kill).await?;
        }
        let running = nodes.iter().filter(|node| !down.contains(&node.id));
        let target = BenchTarget {
            endpoints: running.clone().map(|node| node.address.clone()).collect(),
            connector: connector.clone(),
            processes: running.filter_map(|node| node.pid).collect(),
        };
        let run = RunInfo { system: protocol.name.to_owned(), nodes: nodes.len(), round, fault };
        measure_loads(plan, &target, &run, Some(&mut cluster), interrupted, on_update).await?;
        if *interrupted.borrow() {
            break;
        }
    }
    Ok(())
}
