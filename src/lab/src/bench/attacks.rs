//! [`measure_attack()`]: what one Byzantine node costs the callers of the honest nodes.
//!
//! Each case has its own cluster, because convictions and suspicions outlast an attack. The cluster is first measured
//! without a fault, as the control. The attack is then measured without a warm-up, so that the time to replace the
//! attacker counts.

use std::collections::BTreeSet;
use std::path::PathBuf;

use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{
    AttackSpec, ClusterStatus, Condition, Connector, Error, ObservedNode, SupervisedCluster, TemporaryCluster,
};
use consensusctl_core::NodeId;
use consensusctl_server::registry::Entry;
use futures_util::future::try_join_all;
use serde::Serialize;
use tokio::sync::watch;

use super::compare::LEADER_TIMEOUT;
use super::{BenchTarget, Figures, Load, measure, processors};

/// The longest measurement of a control, in seconds. A fault-free cluster is steady, and each case has a control.
const MAX_CONTROL_SECONDS: f64 = 15.0;

/// How attacks are measured.
#[derive(Clone, Debug)]
pub struct AttackPlan {
    /// The protocol. Each cluster is the smallest one that tolerates a fault.
    pub protocol: &'static Entry,
    /// The load of all honest nodes together.
    pub load: Load,
    /// The binary that runs supervisors and nodes.
    pub program: PathBuf,
    /// Which events are logged, in place of the configuration's setting.
    pub log: Option<String>,
}

impl AttackPlan {
    /// For how many seconds the cluster of one case is under load.
    pub fn seconds_per_case(&self) -> f64 {
        self.load.warm_up_seconds + self.control_seconds() + self.load.seconds
    }

    fn control_seconds(&self) -> f64 {
        self.load.seconds.min(MAX_CONTROL_SECONDS)
    }
}

/// The role of the attacker when the attack begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AttackerRole {
    /// The attacker leads.
    Primary,
    /// The attacker follows. It may lead later, if the leaders take turns.
    Backup,
}

impl AttackerRole {
    /// The name in results.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Primary => "primary",
            Self::Backup => "backup",
        }
    }
}

/// An attack from one role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AttackCase {
    /// The attack's [label](consensusctl_core::Attack::label).
    pub attack: String,
    /// The role of the attacker when the attack begins.
    pub role: AttackerRole,
}

/// How well the callers of the honest nodes were served during one measurement.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ServiceLevel {
    /// How many calls succeeded per second, at all honest nodes together.
    pub per_second: f64,
    /// The highest median latency of any honest node. `None` if one of the nodes answered no call.
    pub worst_median_ms: Option<f64>,
    /// The highest 99th percentile of the latency of any honest node. `None` if one of the nodes answered no call.
    pub worst_p99_ms: Option<f64>,
    /// The number of calls that failed.
    pub failed_calls: u64,
    /// By how much the epoch rose other than by planned turns. `None` if no honest node reported its status.
    pub unplanned_epochs: Option<u64>,
}

/// The result of one case. A ratio is `None` if one of its figures is missing, or if the control's figure is zero.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct AttackCost {
    /// What was measured.
    #[serde(flatten)]
    pub case: AttackCase,
    /// The node that attacked.
    pub attacker: NodeId,
    /// The number of cores to which the attacker was confined, if it was.
    pub attacker_cores: Option<usize>,
    /// The successful calls per second under attack, divided by those of the control.
    pub goodput_ratio: Option<f64>,
    /// The worst 99th percentile under attack, divided by that of the control.
    pub p99_ratio: Option<f64>,
    /// The worst median under attack, divided by that of the control.
    pub median_ratio: Option<f64>,
    /// The measurement without a fault.
    pub control: ServiceLevel,
    /// The measurement under attack.
    pub attacked: ServiceLevel,
}

/// Measures one case on a temporary cluster. Returns `None` if `interrupted` turns true first.
pub async fn measure_attack(
    plan: &AttackPlan,
    case: &AttackCase,
    interrupted: &watch::Receiver<bool>,
) -> Result<Option<AttackCost>, Error> {
    let mut config = ClusterConfig::defaults(plan.protocol);
    "bench".clone_into(&mut config.name);
    let temporary = TemporaryCluster::new("consensusctl-bench-", config, plan.protocol.nodes_for(1))?;
    let mut boot = temporary.boot(&plan.program, false);
    boot.log.clone_from(&plan.log);
    let measured = match temporary.up(&boot, interrupted.clone()).await {
        Ok(cluster) => Box::pin(measure_case(plan, case, cluster, interrupted)).await,
        Err(error) => Err(error),
    };
    temporary.down().await?;
    if *interrupted.borrow() {
        return Ok(None);
    }
    measured
        .map(Some)
        .map_err(|error| error.hint(format!("the cluster's files are in {}", temporary.keep().display())))
}

async fn measure_case(
    plan: &AttackPlan,
    case: &AttackCase,
    mut cluster: SupervisedCluster,
    interrupted: &watch::Receiver<bool>,
) -> Result<AttackCost, Error> {
    // In the control, too, the node with the attacker's role has no callers.
    let status = cluster.wait(&[Condition::Leader], LEADER_TIMEOUT).await?;
    let spared = node_with(case.role, &status)?.id;
    let load = Load { seconds: plan.control_seconds(), ..plan.load.clone() };
    let control = measure_others(&mut cluster, &status, spared, &load, interrupted).await?;

    // Leaders may take turns under load, so the role may have moved to another node.
    let status = cluster.wait(&[Condition::Leader], LEADER_TIMEOUT).await?;
    let attacker = node_with(case.role, &status)?;
    let attack = AttackSpec::always(Some(case.attack.clone()));
    cluster.set_attack(BTreeSet::from([attacker.id]), Some(attack)).await?;
    let kind = plan.protocol.attack_kind(Some(case.attack.as_str()));
    let confined = attacker.pid.filter(|_| kind.is_some_and(|kind| kind.is_processor_bound));
    let attacker_cores = confined.and_then(|pid| processors::confine(pid, status.nodes.len()));
    let load = Load { warm_up_seconds: 0.0, ..plan.load.clone() };
    let under_attack = measure_others(&mut cluster, &status, attacker.id, &load, interrupted).await?;

    Ok(AttackCost {
        case: case.clone(),
        attacker: attacker.id,
        attacker_cores,
        goodput_ratio: ratio(Some(under_attack.per_second), Some(control.per_second)),
        p99_ratio: ratio(under_attack.worst_p99_ms, control.worst_p99_ms),
        median_ratio: ratio(under_attack.worst_median_ms, control.worst_median_ms),
        control,
        attacked: under_attack,
    })
}

/// Finds the leader, or else the node before the leader, which is the last one to get a turn.
fn node_with(role: AttackerRole, status: &ClusterStatus) -> Result<&ObservedNode, Error> {
    let nodes = &status.nodes;
    let leader = nodes.iter().position(|node| Some(node.id) == status.leader);
    let leader = leader.ok_or_else(|| Error::failed("the cluster has no leader"))?;
    Ok(match role {
        AttackerRole::Primary => &nodes[leader],
        AttackerRole::Backup => &nodes[(leader + nodes.len() - 1) % nodes.len()],
    })
}

/// Spreads `load` over all nodes except `spared`, and measures the callers of each node separately.
async fn measure_others(
    cluster: &mut SupervisedCluster,
    before: &ClusterStatus,
    spared: NodeId,
    load: &Load,
    interrupted: &watch::Receiver<bool>,
) -> Result<ServiceLevel, Error> {
    let connector = Connector::to_local(cluster.dir())?;
    let honest: Vec<&ObservedNode> = before.nodes.iter().filter(|node| node.id != spared).collect();
    let mut parts = Vec::new();
    for (position, node) in honest.iter().enumerate() {
        let share = |total: usize| (total + position) / honest.len();
        let endpoints = vec![node.address.clone()];
        let target = BenchTarget { endpoints, connector: connector.clone(), processes: BTreeSet::new() };
        let concurrency = share(load.concurrency);
        if concurrency > 0 {
            parts.push((
                target,
                Load { concurrency, connections: share(load.connections).max(1), ..load.clone() },
            ));
        }
    }
    let running: Vec<_> =
        parts.iter().map(|(target, load)| measure(target, load, interrupted.clone())).collect();
    let figures =
        try_join_all(running).await.map_err(|error| Error::failed(format!("cannot measure: {error}")))?;
    let after = cluster.status(false).await?;
    Ok(ServiceLevel {
        per_second: figures.iter().map(|node| node.per_second).sum(),
        worst_median_ms: worst(&figures, |node| node.latency_ms.p50),
        worst_p99_ms: worst(&figures, |node| node.latency_ms.p99),
        failed_calls: figures.iter().map(|node| node.errors.total()).sum(),
        unplanned_epochs: unplanned_epochs(&honest, &after),
    })
}

/// The highest latency of any node. `None` if a node answered no call, because its latency is then unbounded.
fn worst(nodes: &[Figures], latency: fn(&Figures) -> f64) -> Option<f64> {
    let have_answered = nodes.iter().all(|node| node.commands > 0);
    nodes.iter().map(latency).reduce(f64::max).filter(|_| have_answered)
}

/// By how much the epoch has risen other than by planned turns, as the median over the nodes in `before`.
///
/// The median leaves out a single node that asks for a new epoch in vain.
fn unplanned_epochs(before: &[&ObservedNode], after: &ClusterStatus) -> Option<u64> {
    let unplanned =
        |node: &ObservedNode| node.replica().map(|status| status.epoch.saturating_sub(status.planned_epochs));
    let rise = |earlier: &ObservedNode| {
        let later = after.nodes.iter().find(|node| node.id == earlier.id)?;
        Some(unplanned(later)?.saturating_sub(unplanned(earlier)?))
    };
    let mut rises: Vec<u64> = before.iter().copied().filter_map(rise).collect();
    rises.sort_unstable();
    rises.get(rises.len() / 2).copied()
}

fn ratio(attacked: Option<f64>, control: Option<f64>) -> Option<f64> {
    Some(attacked? / control.filter(|control| *control > 0.0)?)
}
