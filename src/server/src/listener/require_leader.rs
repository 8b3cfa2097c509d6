//! [`LeaderCheck`]: etcd's metadata `hasleader`, with which a client prefers an error to a server that is cut off.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Status;

use crate::backend::Backend;
use crate::backend::upstream::Upstream;
use crate::etcd::errors::no_leader;

/// How often to look for the leader while it is there, and while it is not. At a gateway, this costs a read of the cluster.
const INTERVALS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_millis(50));

/// How long open streams outlast the leader. An election takes less time.
const GRACE: Duration = Duration::from_secs(3);

/// How long a new call or stream waits for a leader. Clients try again as soon as they are refused.
const PATIENCE: Duration = Duration::from_secs(1);

/// For how long after the start of a port new streams wait, because the other nodes may be starting, too.
const FIRST_ELECTION: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Leader {
    /// Nobody has asked recently.
    Unknown,
    Present,
    Missing,
    /// It has been missing for [`GRACE`].
    Lost,
}

/// Looks for the leader while calls require one, and until this is dropped.
pub(crate) struct LeaderCheck {
    shared: Arc<Shared>,
    started: Instant,
    _task: JoinSet<()>,
}

struct Shared {
    leader: watch::Sender<Leader>,
    wanted: Notify,
    backend: Backend,
}

impl LeaderCheck {
    pub(crate) fn start(backend: Backend) -> Self {
        let shared =
            Arc::new(Shared { leader: watch::Sender::new(Leader::Unknown), wanted: Notify::new(), backend });
        Self { _task: JoinSet::from_iter([Arc::clone(&shared).run()]), shared, started: Instant::now() }
    }

    /// Refuses a call if there is no leader. Returns what completes when a stream must end.
    pub(crate) async fn admit(&self, is_stream: bool) -> Result<BoxFuture<'static, ()>, Status> {
        let Shared { leader, wanted, backend } = &*self.shared;
        let mut leader = leader.subscribe();
        wanted.notify_one();
        drop(leader.wait_for(|it| *it != Leader::Unknown).await);
        let is_present = if is_stream {
            let first = self.started + FIRST_ELECTION;
            let deadline =
                (Instant::now() + PATIENCE).max(if backend.has_had_quorum() { self.started } else { first });
            timeout_at(deadline, leader.wait_for(|it| *it == Leader::Present)).await.is_ok()
        } else {
            // An election may be under way.
            drop(timeout(PATIENCE, leader.wait_for(|it| *it != Leader::Missing)).await);
            // It may have been elected since the last look.
            *leader.borrow() == Leader::Present
                || matches!(backend.upstream(), Upstream::Node(_)) && backend.has_leader().await
        };
        if !is_present {
            return Err(no_leader());
        }
        Ok(Box::pin(async move { drop(leader.wait_for(|it| *it == Leader::Lost).await) }))
    }
}

impl Shared {
    async fn run(self: Arc<Self>) {
        let mut seen = Instant::now();
        loop {
            // It takes a gateway seconds to find out that there is none, so it does not forget that.
            let is_missing = matches!(*self.leader.borrow(), Leader::Missing | Leader::Lost);
            if self.leader.receiver_count() == 0 && !is_missing {
                self.leader.send_replace(Leader::Unknown);
                self.wanted.notified().await;
                seen = Instant::now();
            }
            let (now, pause) = if self.backend.has_leader().await {
                seen = Instant::now();
                (Leader::Present, INTERVALS.0)
            } else {
                (if seen.elapsed() < GRACE { Leader::Missing } else { Leader::Lost }, INTERVALS.1)
            };
            self.leader.send_if_modified(|leader| std::mem::replace(leader, now) != now);
            sleep(pause).await;
        }
    }
}
