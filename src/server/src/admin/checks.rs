//! The conditions for being live or ready, and [`ReplicaChecks`] for those that concern a server's own replica.

use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::Goal;
use consensusctl_telemetry::ProblemKind;
use futures_util::stream::{StreamExt as _, repeat};

use crate::availability::{Availability, Obstacle};
use crate::node::Handle;
use crate::observe::sampler::{Sample, Sampler};
use crate::service::SharedService;

/// How long the read of a health check may take. This is less than health checkers usually wait.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the result of a health check is cached and shared between callers.
const INTERVAL: Duration = Duration::from_secs(1);

/// One of the conditions that `/livez` and `/readyz` check. The first four variants also exist in etcd.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HealthCheck {
    SerializableRead,
    LinearizableRead,
    DataCorruption,
    NonLearner,
    Disk,
    Certificate,
    Shutdown,
}

impl HealthCheck {
    /// Returns the health check that fails while `obstacle`, such as a full disk, keeps the server from serving calls.
    fn failed_by(obstacle: Obstacle) -> Self {
        match obstacle {
            Obstacle::Corrupt => Self::DataCorruption,
            Obstacle::FullDisk | Obstacle::StalledDisk | Obstacle::Quarantined => Self::Disk,
            Obstacle::Behind | Obstacle::NoLeader | Obstacle::StalledFeed => Self::LinearizableRead,
        }
    }
}

/// Runs a step of a check, with the time limit [`READ_TIMEOUT`].
pub(super) async fn timely<T, E: ToString>(step: impl Future<Output = Result<T, E>>) -> Result<T, String> {
    let result = tokio::time::timeout(READ_TIMEOUT, step).await;
    result
        .map_err(|_| format!("no successful read within {READ_TIMEOUT:?}"))?
        .map_err(|error| error.to_string())
}

/// Wraps the result of a health check in a sample that is cached for [`INTERVAL`].
pub(super) fn shared<T>(value: T) -> Sample<T> {
    Sample { value, valid_for: INTERVAL, continues: false }
}

/// Describes the first problem in `availability` that makes `check` fail; `None` if there is no such problem.
pub(super) fn obstacle_to(check: HealthCheck, availability: &Availability) -> Option<String> {
    availability.obstacles().iter().find(|it| HealthCheck::failed_by(**it) == check).map(Obstacle::to_string)
}

/// The health checks of a server's own replica. An error is the reason that the server reports.
#[tonic::async_trait]
pub(crate) trait ReplicaChecks: Send + Sync {
    /// Checks that the replica can read its own state, and returns what the state says about the replica's health.
    async fn read_state(&self) -> Result<ReplicaHealth, String>;

    /// Whether the replica is waiting for a leader.
    async fn lacks_leader(&self) -> bool;

    /// Checks that the replica's disk works, and has space.
    async fn check_disk(&self) -> Result<(), String>;

    /// Whether the certificate with which the replica reaches its peers has expired.
    fn has_expired_certificate(&self) -> bool;

    /// Whether the replica is about to stop.
    fn is_stopping(&self) -> bool;
}

/// What the state of a replica says about its health. The default is healthy.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct ReplicaHealth {
    /// The names of the alarms that affect the replica.
    pub(super) alarms: Vec<String>,
    /// Whether the replica's data is corrupt, or differs from the data of other replicas.
    pub(super) is_corrupt: bool,
    /// Whether the replica does not vote.
    pub(super) abstains: bool,
    /// Whether the replica is not meant to vote.
    pub(super) is_learner: bool,
}

/// The checks of a server without a replica, which all pass.
pub(crate) struct NoReplica;

#[tonic::async_trait]
impl ReplicaChecks for NoReplica {
    async fn read_state(&self) -> Result<ReplicaHealth, String> {
        Ok(ReplicaHealth::default())
    }

    async fn lacks_leader(&self) -> bool {
        false
    }

    async fn check_disk(&self) -> Result<(), String> {
        Ok(())
    }

    fn has_expired_certificate(&self) -> bool {
        false
    }

    fn is_stopping(&self) -> bool {
        false
    }
}

/// The checks of a node's replica.
pub(crate) struct NodeChecks {
    node: Handle,
    service: Arc<SharedService>,
    health: Sampler<Result<ReplicaHealth, String>>,
}

impl NodeChecks {
    /// Creates the checks of a node. Must be called within a tokio runtime.
    pub(crate) fn new(node: Handle, service: Arc<SharedService>) -> Self {
        let samples = repeat(node.clone()).then(|node| async move { shared(health_of(&node).await) });
        Self { node, service, health: Sampler::start(samples.boxed(), false) }
    }
}

#[tonic::async_trait]
impl ReplicaChecks for NodeChecks {
    async fn read_state(&self) -> Result<ReplicaHealth, String> {
        self.health.get().await
    }

    async fn lacks_leader(&self) -> bool {
        self.service.availability.current().await.obstacles().contains(&Obstacle::NoLeader)
    }

    async fn check_disk(&self) -> Result<(), String> {
        let availability = self.service.availability.current().await;
        obstacle_to(HealthCheck::Disk, &availability).map_or(Ok(()), Err)
    }

    fn has_expired_certificate(&self) -> bool {
        self.node.credentials().time_left().0.is_zero()
    }

    fn is_stopping(&self) -> bool {
        self.node.is_stopping()
    }
}

/// Determines a node's health from its status. Fails if the node does not respond in time to a read of its local state
/// or to the status request.
async fn health_of(node: &Handle) -> Result<ReplicaHealth, String> {
    timely(node.inspect(|_| ())).await?;
    let status = timely(node.status(false)).await?;
    // Unlike in etcd, the alarm of another member does not affect this member.
    let alarms = status.alarms.iter().filter(|alarm| alarm.member.is_none_or(|member| member == status.id));
    let is_corruption = |kind| matches!(kind, ProblemKind::Corrupt | ProblemKind::DataDiffers);
    Ok(ReplicaHealth {
        alarms: alarms.map(|alarm| alarm.name.clone()).collect(),
        is_corrupt: status.problems().iter().any(|problem| is_corruption(problem.kind)),
        abstains: status.replica.abstains,
        is_learner: node.configuration().get(status.id).is_some_and(|member| member.goal == Goal::Learner),
    })
}
