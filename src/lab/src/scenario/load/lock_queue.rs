//! [`QueueRecorder`]: adds the changes to the queue of a lock to the recorded history, in the form of watches.
//!
//! A client does not learn at which revisions its key enters and leaves the queue. The recorded changes save the
//! history checker from searching for these revisions.

use std::sync::Arc;
use std::time::Duration;

use consensusctl_check::{Notification, WatchRecord};
use consensusctl_client::{Client, Error, WatchEnd};
use consensusctl_kv::{KeyRange, WatchRequest};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Journal;
use crate::scenario::STEP_TIMEOUT;

/// How long the recorder waits before it replaces a watch that has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Follows the queue while the scenario runs, because compactions may discard the changes before the scenario ends.
#[derive(Debug)]
pub(super) struct QueueRecorder {
    client: Client,
    /// The last revision to record.
    end: watch::Sender<i64>,
    task: JoinSet<()>,
}

impl QueueRecorder {
    /// Starts to record all later changes to the queue of the lock `name`.
    pub(super) async fn start(client: Client, journal: &Arc<Journal>, name: &str) -> Result<Self, Error> {
        let (end, end_receiver) = watch::channel(i64::MAX);
        let follower = Follower {
            client: client.clone(),
            journal: Arc::clone(journal),
            keys: journal.keys(&format!("{name}/")),
            end: end_receiver,
        };
        let mut task = JoinSet::new();
        task.spawn(follower.run(client.revision().await?));
        Ok(Self { client, end, task })
    }

    /// Records the changes up to the store's current revision. A failure only costs the checker time.
    pub(super) async fn finish(mut self) {
        let Ok(revision) = self.client.revision().await else { return };
        self.end.send_replace(revision);
        let _ = timeout(STEP_TIMEOUT, self.task.join_next()).await;
    }
}

struct Follower {
    client: Client,
    journal: Arc<Journal>,
    keys: KeyRange,
    end: watch::Receiver<i64>,
}

impl Follower {
    /// Records the changes after `revision`. If a compaction overtakes the watch, goes on at the current revision.
    async fn run(mut self, mut revision: i64) {
        while self.record_after(revision).await.is_err() {
            revision = loop {
                sleep(RETRY_PAUSE).await;
                if let Ok(current) = self.client.revision().await {
                    break current;
                }
            };
        }
    }

    /// Records one watch, which lasts until it fails or reaches the last revision to record.
    async fn record_after(&mut self, created: i64) -> Result<(), WatchEnd> {
        let start_revision = created + 1;
        let mut watch = self.client.watch(&self.keys, start_revision);
        let mut responses = Vec::new();
        let mut through = created;
        let outcome = loop {
            let next = tokio::select! {
                next = watch.next() => next,
                _ = self.end.wait_for(|end| *end <= through) => break Ok(()),
            };
            let next = match next {
                Ok(next) => next,
                Err(end) => break Err(end),
            };
            through = next.through;
            if !next.changes.is_empty() {
                responses.push(Notification::Events(next.changes));
            }
        };
        let keys = self.keys.clone();
        let request = WatchRequest { keys, start_revision, prev_kv: true, ..WatchRequest::default() };
        self.journal.watch(WatchRecord { line: 0, node: None, request, created, responses });
        outcome
    }
}
