//! [`RecordedWatches`]: short watches with random options at single nodes, which the checker judges.

use std::sync::Arc;
use std::time::Duration;

use consensusctl_check::{Notification, WatchRecord};
use consensusctl_client::{Error, NodeClient};
use consensusctl_kv::{Changes, KeyRange, WatchRequest};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use rand_chacha::ChaCha8Rng;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Journal;
use super::clients::LoadClient;

/// How long each watch lasts.
const DURATION: Duration = Duration::from_millis(200);

/// Begins each watch near the revision at which the last one ended: in the past, now, or in the future.
pub(super) struct RecordedWatches {
    pub(super) nodes: Vec<(u64, NodeClient)>,
    pub(super) journal: Arc<Journal>,
    pub(super) revision: i64,
}

impl LoadClient for RecordedWatches {
    async fn step(&mut self, rng: &mut ChaCha8Rng) -> Result<(), Error> {
        let Some((id, node)) = self.nodes.choose(rng) else { return Ok(()) };
        let request = WatchRequest {
            keys: if rng.random() {
                KeyRange::ALL
            } else {
                KeyRange { key: "m".into(), range_end: "z".into() }
            },
            start_revision: if rng.random_ratio(1, 4) {
                0
            } else {
                (self.revision + rng.random_range(-40..40)).max(1)
            },
            prev_kv: rng.random(),
            no_put: rng.random_ratio(1, 5),
            no_delete: rng.random_ratio(1, 5),
            ..WatchRequest::default()
        };
        let (end, mut responses) = (Instant::now() + DURATION, Vec::new());
        if let Ok(mut watch) = node.watch(&request).await {
            self.revision = watch.created;
            watch.request_progress();
            while let Ok(Ok(Changes { through, changes })) = timeout_at(end, watch.next()).await {
                self.revision = through;
                responses.push(if changes.is_empty() {
                    Notification::Progress(through)
                } else {
                    Notification::Events(changes)
                });
                if rng.random_ratio(1, 4) {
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
