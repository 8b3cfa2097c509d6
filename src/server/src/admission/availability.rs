//! [`AvailabilityMonitor`]: observes a node or a gateway, and applies its [`Availability`] to calls.

use std::time::Duration;

use axum::http::HeaderMap;
use consensusctl_client::proto::REQUIRE_LEADER;
use consensusctl_coordination::{
    Availability, AvailabilityJudge, CallKind, CallNeeds, GatewayObservation, Obstacle,
};
use consensusctl_core::Time;
use consensusctl_telemetry::{NodeStatus, SILENCE};
use futures_util::future::BoxFuture;
use futures_util::stream::{StreamExt as _, unfold};
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};

use crate::api::errors::{no_connection, no_leader, not_keeping_up, stopped, with_unknown_outcome};
use crate::backend::Backend;
use crate::backend::upstream::Upstream;
use crate::node::fanout::Subscriber;
use crate::observe::sampler::{Sample, Sampler};

/// How often to observe a server that keeps up.
const INTERVAL: Duration = Duration::from_millis(500);

/// How often to observe a server that does not keep up, so that it serves again without delay.
const RECOVERY_INTERVAL: Duration = Duration::from_millis(50);

/// How long to wait for the next observation, which may show that an obstacle has just ended.
const OBSERVATION_WAIT: Duration = RECOVERY_INTERVAL.saturating_mul(3);

/// How long a new call waits for an election. A new stream also waits this long before it is refused, because
/// clients reopen streams without a pause.
const ELECTION_WAIT: Duration = Duration::from_secs(1);

/// For how long after the start of a port new streams wait, because the other nodes may be starting, too.
const STARTUP_WAIT: Duration = Duration::from_secs(10);

/// How long a gateway keeps trying a stalled feed that nobody uses. After that, the next watch tries again.
const FEED_RETRY_TIME: Duration = Duration::from_mins(1);

/// The metadata by which etcd's Go client can be recognised.
const GO_CLIENT: &str = "client-api-version";

/// What a call to this path needs.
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

/// Tracks whether the server behind a port keeps up with the cluster.
///
/// A node is observed all the time. To observe a gateway costs a read of the cluster, so a gateway is observed only
/// while a caller depends on the result, or while it does not keep up.
pub(crate) struct AvailabilityMonitor {
    sampler: Sampler<Availability>,
    backend: Backend,
    started: Instant,
}

impl AvailabilityMonitor {
    /// Starts to monitor the server behind `backend`. Must be called within a tokio runtime.
    pub(crate) fn start(backend: Backend) -> Self {
        let started = Instant::now();
        let is_node = matches!(backend.upstream(), Upstream::Node(_));
        let observer = Observer {
            backend: backend.clone(),
            judge: AvailabilityJudge::default(),
            started,
            stalled_feed: None,
        };
        let samples = unfold(observer, move |mut observer| async move {
            let value = observer.observe().await;
            let valid_for = if value.keeps_up() { INTERVAL } else { RECOVERY_INTERVAL };
            let continues = is_node || !value.keeps_up();
            Some((Sample { value, valid_for, continues }, observer))
        });
        Self { sampler: Sampler::start(samples.boxed(), is_node), backend, started }
    }

    /// The availability, for a health check.
    pub(crate) async fn current(&self) -> Availability {
        self.wait_for(OBSERVATION_WAIT, Availability::keeps_up).await
    }

    /// Whether a call can skip [`admit`](Self::admit). This takes no time.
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

    /// Completes with the error for the caller when an open call must end.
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

    /// How long a new call waits for the obstacles to end.
    fn patience(&self, call: CallNeeds, availability: &Availability) -> Duration {
        if call.kind.is_open_ended() && !self.backend.has_had_quorum() {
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

struct Observer {
    backend: Backend,
    judge: AvailabilityJudge,
    /// A subscriber that keeps a stalled feed running after its watches have ended, and the time until which it does
    /// so.
    stalled_feed: Option<(Subscriber, Instant)>,
    started: Instant,
}

impl Observer {
    async fn observe(&mut self) -> Availability {
        let now = || Time::from_origin(self.started.elapsed());
        match self.backend.upstream() {
            Upstream::Node(node) => {
                let ask = async {
                    let measurements = node.measurements().await.ok()?;
                    let status = NodeStatus { measurements, ..node.status(false).await.ok()? };
                    Some((status, self.backend.has_leader().await))
                };
                // A node that has stopped, or whose core does not answer, has no leader.
                let (status, has_leader) = timeout(SILENCE, ask).await.ok().flatten().unwrap_or_default();
                self.judge.node(now(), &status, node.fault_model(), has_leader)
            }
            Upstream::Gateway(gateway) => {
                let asked = now();
                let revision = match self.backend.recent_read_point().await {
                    Ok(point) => Some(point.revision.unsigned_abs()),
                    // The cluster answers, but is too busy to name its revision.
                    Err(error) if error.code() == Code::ResourceExhausted => Some(0),
                    Err(_) => None,
                };
                let received = gateway.feed().received().map(i64::unsigned_abs);
                let availability =
                    self.judge.gateway(now(), GatewayObservation { asked, revision, received });
                let is_stalled = availability.obstacles().contains(&Obstacle::StalledFeed);
                if is_stalled && self.stalled_feed.is_none() {
                    self.stalled_feed = Some((gateway.feed().subscribe(), Instant::now() + FEED_RETRY_TIME));
                }
                self.stalled_feed.take_if(|(_, until)| !is_stalled || *until <= Instant::now());
                availability
            }
        }
    }
}
