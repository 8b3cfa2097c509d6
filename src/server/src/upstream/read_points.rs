//! [`ReadPoints`]: one linearizable read that all callers of a port share.
//!
//! Anyone may ask whether the cluster responds, and whether it needs a login. If each such call had a read of its own,
//! callers without a login could saturate a PBFT cluster. The same read tells a node how far it has to catch up before
//! its own state may decide who can do what.
//!
//! A successful read also shows that the store has worked off the commands before it: see [`PermitGuard`].
//!
//! # Invariants
//!
//! 1. A caller of [`ReadPoints::next`] gets the result of a read that began after its call.
//! 2. One read is in progress at a time, however many callers wait.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use consensusctl_client::proto::Header;
use consensusctl_core::Index;
use consensusctl_kv::{
    AuthOp, AuthResponse, AuthResult, AuthStatus, Op, Response, UNCOUNTED, expensive_work,
};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::admission::fair_queue::Permit;
use crate::api::errors::{ExecuteResult, mismatch, stopped, store_error_of};

/// The minimum time from the start of a read that has failed to the start of the next.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// How long health checks reuse the result of a linearizable read. At a PBFT gateway, each new read costs a round of
/// consensus.
const MAX_AGE: Duration = Duration::from_secs(1);

/// How long a port caches whether auth is enabled, and whether a token is valid.
pub(crate) const RECHECK: Duration = Duration::from_secs(5);

/// The cluster's revision and auth status, as one linearizable read has returned them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadPoint {
    pub(crate) auth: AuthStatus,
    pub(crate) revision: i64,
    pub(crate) header: Header,
}

/// Performs the linearizable reads for [`ReadPoints`], and decides when they are due.
#[tonic::async_trait]
pub(super) trait ReadPointSource: Send + Sync {
    /// Reads linearizably, without a login.
    async fn read_anonymously(&self, op: Op) -> ExecuteResult;

    /// Waits until a read is due, while no read has succeeded yet. A caller that needs a read notifies `wanted`.
    async fn wait_for_first_read(&self, wanted: &Notify) {
        wanted.notified().await;
    }

    /// Called once, after the first successful linearizable read.
    fn on_first_read_point(&self) {}
}

/// Reads the cluster's revision and auth status on demand. All waiting callers of a port share one linearizable read.
/// Dropping this value stops the reads.
pub(crate) struct ReadPoints {
    shared: Arc<SharedReader>,
    _task: JoinSet<()>,
}

struct SharedReader {
    source: Arc<dyn ReadPointSource>,
    wanted: Notify,
    rounds: watch::Sender<Rounds>,
    /// The log index returned by the server's first successful linearizable read.
    first: OnceLock<Index>,
    /// The permits of commands that the store may still have to execute, oldest first. Their queues limit their number.
    unanswered: Mutex<Vec<Arc<Permit>>>,
}

/// Keeps the permit of an expensive command for as long as the command may occupy the store.
///
/// A command stays in the log although its caller gives up or its time runs out. If that freed the permit, expensive
/// commands could enter the log faster than the store executes them. So without the store's answer, the permit is kept
/// until a later linearizable read has succeeded.
pub(super) struct PermitGuard<'a> {
    reader: &'a SharedReader,
    permit: Option<Arc<Permit>>,
}

impl PermitGuard<'_> {
    /// Frees the permit at once if `answer` comes from the store.
    pub(super) fn on_answer(mut self, answer: &ExecuteResult) {
        if answer.as_ref().err().is_none_or(|status| store_error_of(status).is_some()) {
            self.permit = None;
        }
    }
}

impl Drop for PermitGuard<'_> {
    fn drop(&mut self) {
        if let Some(permit) = self.permit.take() {
            self.reader.unanswered().push(permit);
            self.reader.wanted.notify_one();
        }
    }
}

struct Rounds {
    begun: u64,
    ended: u64,
    /// The result of the last round that has ended.
    result: Result<ReadPoint, Status>,
    /// Whether auth was enabled at the last successful read; `true` until a read has succeeded.
    needs_login: bool,
    /// When the most recent shared linearizable read began.
    began: Instant,
    /// When `result` arrived; `None` before the first round has ended.
    arrived: Option<Instant>,
}

impl ReadPoints {
    /// Starts the task that performs the linearizable reads. Must be called within a tokio runtime.
    pub(super) fn start(source: Arc<dyn ReadPointSource>) -> Arc<Self> {
        let rounds = watch::Sender::new(Rounds {
            begun: 0,
            ended: 0,
            result: Err(stopped()),
            needs_login: true,
            began: Instant::now(),
            arrived: None,
        });
        let shared = Arc::new(SharedReader {
            source,
            wanted: Notify::new(),
            rounds,
            first: OnceLock::new(),
            unanswered: Mutex::default(),
        });
        let mut task = JoinSet::new();
        task.spawn(Arc::clone(&shared).run());
        Arc::new(Self { shared, _task: task })
    }

    /// Waits for the result of a read that begins after this call. The result reflects every write that was
    /// acknowledged before the call.
    pub(crate) async fn next(&self) -> Result<ReadPoint, Status> {
        let mut rounds = self.shared.rounds.subscribe();
        let wanted = rounds.borrow().begun + 1;
        self.shared.wanted.notify_one();
        rounds.wait_for(|rounds| rounds.ended >= wanted).await.map_err(|_| stopped())?.result.clone()
    }

    /// Guards the `permit` of a call that is about to pass `op` on. The guard does nothing if the operation is cheap in
    /// any store.
    pub(super) fn guard(&self, op: &Op, permit: Option<&Arc<Permit>>) -> PermitGuard<'_> {
        PermitGuard { reader: &self.shared, permit: expensive_work(op, UNCOUNTED).and(permit).cloned() }
    }

    /// Waits until a read fails while a [`PermitGuard`] has left a permit behind, and returns the error. Starts no read.
    pub(crate) async fn next_failure(&self) -> Status {
        let mut rounds = self.shared.rounds.subscribe();
        let ended_before = rounds.borrow().ended;
        let is_stuck = |rounds: &Rounds| rounds.result.is_err() && !self.shared.unanswered().is_empty();
        let failed = rounds.wait_for(|rounds| rounds.ended > ended_before && is_stuck(rounds)).await;
        failed.ok().and_then(|rounds| rounds.result.clone().err()).unwrap_or_else(stopped)
    }

    /// Returns a recent reading of the cluster's revision and auth status.
    ///
    /// Uses the cached result if it is younger than [`MAX_AGE`]. Otherwise, waits for the read in progress, or starts a
    /// new one.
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

    /// The log index that the first successful read since the server's start has returned; `None` until the server has
    /// reached a quorum.
    pub(crate) fn first(&self) -> Option<Index> {
        self.shared.first.get().copied()
    }

    /// Whether auth was enabled at the last successful read. Triggers a new read in the background if the last read is
    /// older than [`RECHECK`].
    pub(super) fn needs_login(&self) -> bool {
        let rounds = self.shared.rounds.borrow();
        if rounds.began.elapsed() >= RECHECK {
            self.shared.wanted.notify_one();
        }
        rounds.needs_login
    }
}

impl SharedReader {
    async fn run(self: Arc<Self>) {
        loop {
            if self.first.get().is_none() {
                self.source.wait_for_first_read(&self.wanted).await;
            } else {
                self.wanted.notified().await;
            }
            let began = Instant::now();
            self.rounds.send_modify(|rounds| {
                rounds.begun += 1;
                rounds.began = began;
            });
            let earlier_commands = self.unanswered().len();
            let result = self.read().await;
            if result.is_ok() {
                self.unanswered().drain(..earlier_commands);
            } else if earlier_commands > 0 {
                self.wanted.notify_one();
            }
            let has_failed = result.is_err();
            self.rounds.send_modify(|rounds| {
                if let Ok(point) = &result {
                    if self.first.set(point.auth.applied).is_ok() {
                        self.source.on_first_read_point();
                    }
                    rounds.needs_login = point.auth.enabled;
                }
                rounds.ended = rounds.begun;
                rounds.result = result;
                rounds.arrived = Some(Instant::now());
            });
            if has_failed {
                sleep_until(began + RETRY_INTERVAL).await;
            }
        }
    }

    fn unanswered(&self) -> MutexGuard<'_, Vec<Arc<Permit>>> {
        self.unanswered.lock().expect("no panic while the lock is held")
    }

    async fn read(&self) -> Result<ReadPoint, Status> {
        match self.source.read_anonymously(Op::Auth(AuthOp::Status)).await? {
            (Response::Auth(AuthResponse { revision, result: AuthResult::Status(auth) }), header) => {
                Ok(ReadPoint { auth, revision, header })
            }
            (other, _) => Err(mismatch(&other)),
        }
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::NodeId;
    use consensusctl_kv::Store;
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const READ_TIME: Duration = Duration::from_millis(1);

    /// Records when each read begins.
    #[derive(Default)]
    struct Cluster(Mutex<Vec<Instant>>);

    #[tonic::async_trait]
    impl ReadPointSource for Cluster {
        async fn read_anonymously(&self, _op: Op) -> ExecuteResult {
            self.0.lock().unwrap().push(Instant::now());
            sleep(READ_TIME).await;
            let result = AuthResult::Status(Store::new().auth_status());
            let header = Header { cluster_id: 1, member_id: NodeId(1), epoch: 1 };
            Ok((Response::Auth(AuthResponse { revision: 1, result }), header))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn callers_without_a_login_share_one_read_at_a_time_without_a_pause() {
        let cluster = Arc::<Cluster>::default();
        let points = ReadPoints::start(cluster.clone());
        let ask = async |_| {
            for _ in 0..10 {
                points.next().await.unwrap();
            }
        };
        join_all((0..1000).map(ask)).await;
        let starts = cluster.0.lock().unwrap();
        assert!((10..=21).contains(&starts.len()), "{} reads", starts.len());
        assert!(starts.windows(2).all(|pair| pair[1] - pair[0] == READ_TIME), "{starts:?}");
    }
}
