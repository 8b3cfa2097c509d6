//! Keeps the node's [`Anchor`] up to date.

use std::convert::Infallible;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use super::counters::Counters;
use crate::consensus::Lsn;
use crate::wal::{Anchor, RealDisk};

/// How often to write down how far the node is. An older copy is noticed if it lacks records from before the last time.
const INTERVAL: Duration = Duration::from_millis(500);

/// Writes the anchor until the sender of `running` is dropped. `anchor` is how far the node was when it started.
///
/// The node waits for this thread when it ends. Otherwise, a late write could replace the anchor of its next run.
pub(super) fn run_anchor(
    path: &Path,
    mut anchor: Anchor,
    counters: &Counters,
    running: &Receiver<Infallible>,
) {
    let mut written = None;
    loop {
        anchor.last_lsn = anchor.last_lsn.max(Lsn(counters.durable.load(Ordering::Relaxed)));
        if written != Some(anchor) {
            match anchor.write(&RealDisk, path) {
                Ok(()) => written = Some(anchor),
                Err(error) => tracing::warn!("cannot write down how far this node is: {error}"),
            }
        }
        if running.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Disconnected) {
            return;
        }
    }
}
