//! The decisions of the loops that drive the stages: which input comes next, and where each result goes.
//!
//! A loop has no channel, thread or clock. Its *driver* passes in the time and the stage, and delivers the loop's
//! outputs in order. A real node drives each loop from a task or a thread. The simulator drives the same loops from its
//! event queue.

pub(crate) mod apply;
pub(crate) mod calls;
pub(crate) mod core;
pub(crate) mod log;
pub(crate) mod snapshots;

use std::time::Duration;

/// How long to wait before trying a full disk again. Only background work waits for this, not clients' writes.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_millis(500);
