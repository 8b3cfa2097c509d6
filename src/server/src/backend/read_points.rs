//! [`ReadPoints`]: one linearizable read that all callers of a port share.
//!
//! Anyone may ask whether the cluster responds, and whether it needs a login. If each such call had a read of its own,
//! callers without a login could saturate a PBFT cluster. The same read tells a node how far it has to catch up before
//! its own state may decide who can do what.
//!
//! # Invariants
//!
//! 1. A caller of [`ReadPoints::next`] gets the result of a read that began after its call.
//! 2. One read is in progress at a time, and at most one begins in each [`INTERVAL`].

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use consensusctl_client::proto::Header;
use consensusctl_coordination::Freshness;
use consensusctl_core::{self as consensus, Index, NodeId};
use consensusctl_kv::{AuthOp, AuthResponse, AuthResult, AuthStatus, Op, Response};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;

use super::identity::UserIdentity;
use super::upstream::Upstream;
use crate::api::errors::{mismatch, node_error, stopped};

/// The minimum time between the starts of two shared reads.
const INTERVAL: Duration = Duration::from_millis(10);

/// The [`INTERVAL`] at a PBFT gateway while auth is enabled. Callers without a login must not keep the cluster busy.
const GUARDED_INTERVAL: Duration = Duration::from_millis(250);

/// For how long the result of a read answers health checks. At a PBFT gateway, each read orders a slot.
const MAX_AGE: Duration = Duration::from_secs(1);

/// How long a port caches whether auth is enabled, and whether a token is valid.
pub(crate) const RECHECK: Duration = Duration::from_secs(5);

/// How often a node that has had no read point since its start checks whether it can get a read point.
const START_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The state of the cluster at some moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadPoint {
    pub(crate) auth: AuthStatus,
    pub(crate) revision: i64,
    pub(crate) header: Header,
}

/// The shared reads of a port, which end when this is dropped.
pub(crate) struct ReadPoints {
    shared: Arc<Shared>,
    _task: JoinSet<()>,
}

struct Shared {
    upstream: Upstream,
    wanted: Notify,
    rounds: watch::Sender<Rounds>,
    /// The first read point since the start.
    first: OnceLock<Index>,
}

struct Rounds {
    begun: u64,
    ended: u64,
    /// The result of the last round that has ended.
    result: Result<ReadPoint, Status>,
    /// Whether auth was enabled at the last read point; `true` before the first read point.
    needs_login: bool,
    /// When the last round began.
    began: Instant,
    /// When `result` arrived; `None` before the first round has ended.
    arrived: Option<Instant>,
}

impl ReadPoints {
    /// Starts the shared reads of a port. Must be called within a tokio runtime.
    pub(crate) fn start(upstream: Upstream) -> Self {
        let rounds = watch::Sender::new(Rounds {
            begun: 0,
            ended: 0,
            result: Err(stopped()),
            needs_login: true,
            began: Instant::now(),
            arrived: None,
        });
        let shared = Arc::new(Shared { upstream, wanted: Notify::new(), rounds, first: OnceLock::new() });
        let mut task = JoinSet::new();
        task.spawn(Arc::clone(&shared).run());
        Self { shared, _task: task }
    }

    /// A read point that includes everything that was acknowledged before this call.
    pub(crate) async fn next(&self) -> Result<ReadPoint, Status> {
        let mut rounds = self.shared.rounds.subscribe();
        let wanted = rounds.borrow().begun + 1;
        self.shared.wanted.notify_one();
        rounds.wait_for(|rounds| rounds.ended >= wanted).await.map_err(|_| stopped())?.result.clone()
    }

    /// The result of the last read if it is no older than [`MAX_AGE`], and otherwise of the next read to end.
    pub(crate) async fn recent(&self) -> Result<ReadPoint, Status> {
        let mut rounds = self.shared.rounds.subscribe();
        let wanted = {
            let last = rounds.borrow();
            if last.arrived.is_some_and(|arrived| arrived.elapsed() < MAX_AGE) {
                return last.result.clone();
            }
            if last.begun == last.ended {
                self.shared.wanted.notify_one();
            }
            last.ended + 1
        };
        rounds.wait_for(|rounds| rounds.ended >= wanted).await.map_err(|_| stopped())?.result.clone()
    }

    /// Waits until a node's own state is fresh enough to decide. A gateway has no state of its own.
    pub(crate) async fn catch_up(&self, freshness: Freshness) -> Result<(), Status> {
        let Upstream::Node(node) = &self.shared.upstream else { return Ok(()) };
        let read_point = match freshness.read_point(self.shared.first.get().copied()) {
            Some(known) => known,
            // In a box, because space for it would make every call larger.
            None => Box::pin(self.next()).await?.auth.applied,
        };
        node.wait_until_applied(read_point).await.map_err(node_error)
    }

    /// Whether there has been a read point since the start.
    pub(crate) fn has_had_one(&self) -> bool {
        self.shared.first.get().is_some()
    }

    /// Whether auth is enabled, as far as is known without asking.
    pub(crate) fn needs_login(&self) -> bool {
        match &self.shared.upstream {
            Upstream::Node(node) => node.needs_login(),
            Upstream::Gateway(_) => {
                let rounds = self.shared.rounds.borrow();
                if rounds.began.elapsed() >= RECHECK {
                    self.shared.wanted.notify_one();
                }
                rounds.needs_login
            }
        }
    }
}

impl Shared {
    async fn run(self: Arc<Self>) {
        loop {
            self.wait_until_wanted().await;
            let began = Instant::now();
            self.rounds.send_modify(|rounds| {
                rounds.begun += 1;
                rounds.began = began;
            });
            let result = self.read().await;
            // Only a gateway that signs its requests has an id.
            let orders_reads =
                matches!(&self.upstream, Upstream::Gateway(gateway) if gateway.id() != NodeId::ZERO);
            let is_guarded = orders_reads && result.as_ref().is_ok_and(|point| point.auth.enabled);
            self.rounds.send_modify(|rounds| {
                if let Ok(point) = &result {
                    if self.first.set(point.auth.applied).is_ok()
                        && matches!(self.upstream, Upstream::Node(_))
                    {
                        // In etcd's words, for which test harnesses wait.
                        tracing::info!("ready to serve client requests");
                    }
                    rounds.needs_login = point.auth.enabled;
                }
                rounds.ended = rounds.begun;
                rounds.result = result;
                rounds.arrived = Some(Instant::now());
            });
            sleep_until(began + if is_guarded { GUARDED_INTERVAL } else { INTERVAL }).await;
        }
    }

    /// Waits until a read is wanted. A node gets its first read point without being asked, so that it can serve
    /// serializable reads when it has lost the quorum.
    async fn wait_until_wanted(&self) {
        while let (Upstream::Node(node), None) = (&self.upstream, self.first.get()) {
            if timeout(START_POLL_INTERVAL, self.wanted.notified()).await.is_ok() {
                return;
            }
            match node.status(false).await {
                Ok(status) if can_read(&status.replica) => return,
                Ok(_) => {}
                Err(_) => break,
            }
        }
        self.wanted.notified().await;
    }

    async fn read(&self) -> Result<ReadPoint, Status> {
        match self.upstream.read(UserIdentity::default(), Op::Auth(AuthOp::Status), 0).await? {
            (Response::Auth(AuthResponse { revision, result: AuthResult::Status(auth) }), header) => {
                Ok(ReadPoint { auth, revision, header })
            }
            (other, _) => Err(mismatch(&other)),
        }
    }
}

/// Whether a read is likely to succeed. A read that waits for replicas which are still starting would make a PBFT
/// replica suspect its primary.
fn can_read(replica: &consensus::Status) -> bool {
    let reporting = replica.peers.iter().filter(|peer| peer.matched > 0).count();
    replica.leader.is_some() && replica.applied > 0 && 2 * reporting >= replica.peers.len()
}
