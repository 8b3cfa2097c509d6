//! [`RecordedWatches`]: short watches with random options at single nodes, which the checker judges.

use std::sync::Arc;
use std::time::Duration;

use consensusctl_check::{Notification, WatchRecord};
use consensusctl_client::{Error, NodeClient};
use consensusctl_core::NodeId;
use consensusctl_kv::{Changes, KeyRange, WatchRequest};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use rand_chacha::ChaCha8Rng;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Journal;
use super::clients::LoadClient;

/// How long each watch lasts.
const WATCH_DURATION: Duration = Duration::from_millis(200);

/// A test client that opens a series of short watches, and records what they receive.
///
/// A watch starts at the current revision, at the oldest uncompacted revision, or near the end of the previous watch.
/// In the last case, the start revision may not exist yet.
pub(super) struct RecordedWatches {
    pub(super) nodes: Vec<(NodeId, NodeClient)>,
    pub(super) journal: Arc<Journal>,
    pub(super) revision: i64,
}

impl LoadClient for RecordedWatches {
    async fn step(&mut self, rng: &mut ChaCha8Rng) -> Result<(), Error> {
        let Some((id, node)) = self.nodes.choose(rng) else { return Ok(()) };
        let some = KeyRange { key: self.journal.key("m"), range_end: self.journal.key("z") };
        let oldest = self.journal.observations().compacted;
        let request = WatchRequest {
            keys: if rng.random() { self.journal.keys("") } else { some },
            start_revision: match (rng.random_range(0..4), oldest) {
                (0, _) => 0,
                (1, Some(oldest)) => oldest,
                _ => (self.revision + rng.random_range(-40..40)).max(1),
            },
            prev_kv: rng.random(),
            no_put: rng.random_ratio(1, 5),
            no_delete: rng.random_ratio(1, 5),
            ..WatchRequest::default()
        };
        let end = Instant::now() + WATCH_DURATION;
        let mut responses = Vec::new();
        if let Ok(mut watch) = node.watch(&request).await {
            self.revision = watch.created;
            let asks_for_progress = rng.random_ratio(2, 3);
            if asks_for_progress {
                watch.request_progress();
            }
            while let Ok(Ok(Changes { through, changes })) = timeout_at(end, watch.next()).await {
                self.revision = through;
                responses.push(if changes.is_empty() {
                    Notification::Progress(through)
                } else {
                    Notification::Events(changes)
                });
                if asks_for_progress && rng.random_ratio(1, 4) {
                    watch.request_progress();
                }
            }
            self.journal.watch(WatchRecord {
                line: 0,
                node: Some(*id),
                request,
                created: watch.created,
                responses,
            });
        }
        sleep_until(end).await;
        Ok(())
    }
}
