//! [`AvailabilityMonitor`]: delays, refuses or ends calls while the server's [`Availability`] says that it cannot serve
//! them.

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use consensusctl_client::proto::REQUIRE_LEADER;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::api::errors::{no_connection, no_leader, not_keeping_up, stopped, with_unknown_outcome};
use crate::availability::{Availability, CallKind, CallNeeds, Obstacle};
use crate::observe::sampler::{Sampler, StopOnDrop};
use crate::upstream::Upstream;
use crate::upstream::availability::RECOVERY_INTERVAL;

/// How long to wait for the next availability check, which may show that the server has just recovered.
const OBSERVATION_WAIT: Duration = RECOVERY_INTERVAL.saturating_mul(3);

/// How long a new call waits for a leader to be elected before it is refused.
///
/// New streams wait too, because clients would otherwise reopen a refused stream in a tight loop.
const ELECTION_WAIT: Duration = Duration::from_secs(1);

/// The period after a port's start in which new streams wait for the server to become available instead of being
/// refused. The other nodes may still be starting, too.
const STARTUP_WAIT: Duration = Duration::from_secs(10);

/// The metadata by which etcd's Go client can be recognised.
const GO_CLIENT: &str = "client-api-version";

/// Classifies a call by its method, and by whether its headers require a leader. The result decides which server
/// problems cause the call to be refused.
pub(crate) fn needs_of(path: &str, headers: &HeaderMap) -> CallNeeds {
    let kind = match path.rsplit_once('/').unwrap_or_default() {
        ("/etcdserverpb.Maintenance" | "/etcdserverpb.Cluster", _) => CallKind::Maintenance,
        (_, "Authenticate") => CallKind::Login,
        ("/etcdserverpb.Auth", _) => CallKind::Auth,
        (_, "LeaseKeepAlive") => CallKind::KeepAlive,
        (_, "Watch" | "Lock" | "Campaign" | "Observe") => CallKind::Waiting,
        _ => CallKind::Store,
    };
    CallNeeds { kind, requires_leader: headers.get(REQUIRE_LEADER).is_some_and(|value| value == "true") }
}

/// Tracks whether this node or gateway keeps up with the cluster.
pub(crate) struct AvailabilityMonitor {
    sampler: Sampler<Availability>,
    upstream: Arc<Upstream>,
    started: Instant,
}

impl AvailabilityMonitor {
    /// Starts monitoring the availability of `upstream`. Must be called within a tokio runtime.
    pub(super) fn start(upstream: Arc<Upstream>) -> Self {
        let sampler = Arc::clone(&upstream.reports).observe_availability();
        Self { sampler, upstream, started: Instant::now() }
    }

    /// Returns a guard that stops the monitoring when it is dropped.
    ///
    /// The guard is needed because detached tasks may keep the monitor itself alive after the server's ports have
    /// closed.
    pub(crate) fn stop_on_drop(&self) -> StopOnDrop {
        self.sampler.stop_on_drop()
    }

    /// Returns whether this server currently keeps up with the cluster, and if not, why. Used by health checks.
    pub(crate) async fn current(&self) -> Availability {
        self.wait_for(OBSERVATION_WAIT, Availability::keeps_up).await
    }

    /// Whether the last known availability allows this call, so that it can skip [`admit`](Self::admit). Never waits.
    pub(crate) fn is_open_to(&self, call: CallNeeds) -> bool {
        self.sampler.peek().as_ref().map_or(!call.requires_leader, |it| it.refuses(call).is_none())
    }

    /// Refuses a new call that should go to another server. `headers` are the call's headers.
    pub(crate) async fn admit(&self, call: CallNeeds, headers: &HeaderMap) -> Result<(), Status> {
        if self.is_open_to(call) {
            return Ok(());
        }
        let patience = self.patience(call, &self.sampler.get().await);
        match self.wait_for(patience, |it| it.refuses(call).is_none()).await.refuses(call) {
            None => Ok(()),
            Some(Obstacle::Behind | Obstacle::Quarantined)
                if !call.kind.is_open_ended() && headers.contains_key(GO_CLIENT) =>
            {
                Err(no_connection())
            }
            Some(_) if call.requires_leader => Err(no_leader()),
            Some(obstacle) => Err(not_keeping_up(obstacle)),
        }
    }

    /// Returns a future that completes when the server can no longer serve a running call with the requirements `call`.
    ///
    /// The future yields the error to send to the client.
    pub(crate) fn end_of(&self, call: CallNeeds) -> BoxFuture<'static, Status> {
        let mut latest = self.sampler.subscribe();
        Box::pin(async move {
            loop {
                let obstacle = latest.borrow_and_update().as_ref().and_then(|it| it.ends(call));
                if let Some(obstacle) = obstacle {
                    let refusal = if call.requires_leader { no_leader() } else { not_keeping_up(obstacle) };
                    // Unlike a call that is refused, this one may have had an effect.
                    return with_unknown_outcome(refusal);
                }
                if latest.changed().await.is_err() {
                    return stopped();
                }
            }
        })
    }

    /// Returns how long a new call waits for the server to become available before the call is refused.
    fn patience(&self, call: CallNeeds, availability: &Availability) -> Duration {
        if call.kind.is_open_ended() && self.upstream.read_points.first().is_none() {
            STARTUP_WAIT.saturating_sub(self.started.elapsed()).max(ELECTION_WAIT)
        } else if call.kind.is_open_ended() || availability.ends(call).is_none() {
            ELECTION_WAIT
        } else {
            OBSERVATION_WAIT
        }
    }

    /// The availability as soon as it meets a condition, or after `patience`.
    async fn wait_for(&self, patience: Duration, condition: impl Fn(&Availability) -> bool) -> Availability {
        let mut latest = self.sampler.subscribe();
        drop(timeout(patience, latest.wait_for(|it| it.as_ref().is_some_and(&condition))).await);
        self.sampler.get().await
    }
}
