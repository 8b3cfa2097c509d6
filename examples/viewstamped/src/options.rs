//! The protocol's section of `cluster.toml`.

use std::time::Duration;

use consensusctl_core::InvalidOption;
use serde::{Deserialize, Serialize};

/// The settings, which should be the same on all replicas.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    /// How long a replica waits for its primary, or for a view change, before it votes for the next view.
    pub view_timeout_ms: u64,
    /// The maximum size of the requests in one operation, and so of a single request.
    pub max_op_bytes: usize,
    /// The bytes of new operations after which a checkpoint is taken. If two thirds of the last checkpoint's size are
    /// more, that amount applies instead.
    pub snapshot_log_bytes: usize,
    /// The size of the operations before a checkpoint that stay in memory, for replicas that are slightly behind.
    pub keep_log_bytes: usize,
    /// **The tutorial's deliberate bug.** A backup that needs the log of a new view first truncates its own log to the
    /// commit-number, as §5.2 says.
    pub truncate_before_transfer: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            view_timeout_ms: 500,
            // The store's limit of 1.5 MiB for a request, and room for its encoding.
            max_op_bytes: 1600 << 10,
            snapshot_log_bytes: 16 << 20,
            keep_log_bytes: 8 << 20,
            truncate_before_transfer: false,
        }
    }
}

impl Options {
    pub(crate) fn check(&self) -> Result<(), InvalidOption> {
        let limits = [
            ("view_timeout_ms", self.view_timeout_ms, 10, 3_600_000),
            // A message with twice as much must fit the links.
            ("max_op_bytes", self.max_op_bytes as u64, 1 << 10, 16 << 20),
            ("snapshot_log_bytes", self.snapshot_log_bytes as u64, 1, 1 << 30),
            ("keep_log_bytes", self.keep_log_bytes as u64, 0, 1 << 30),
        ];
        match limits.into_iter().find(|(_, value, least, most)| !(least..=most).contains(&value)) {
            Some((name, _, least, most)) => {
                Err(InvalidOption::new(name, format!("must be from {least} to {most}")))
            }
            None => Ok(()),
        }
    }

    pub(crate) fn view_timeout(&self) -> Duration {
        Duration::from_millis(self.view_timeout_ms)
    }

    /// The period of the only timer, and so of heartbeats: several may be lost without a view change.
    pub(crate) fn tick(&self) -> Duration {
        self.view_timeout() / 10
    }
}
