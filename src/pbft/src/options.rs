//! The PBFT section of `cluster.toml`.

use std::time::Duration;

use consensusctl_core::{InvalidOption, MAX_PAYLOAD_BYTES};
use serde::{Deserialize, Serialize};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// After how many batches of `max_batch_bytes` a checkpoint is due.
const FULL_BATCHES_PER_CHECKPOINT: usize = 8;

/// The settings of PBFT. Each limit bounds something that would otherwise grow without end. `checkpoint_interval`,
/// `window` and the limits of batches and requests must be the same on all replicas, because they determine which
/// messages are accepted. Replicas that differ in one of them refuse each other's links.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    /// K: a checkpoint is taken at every multiple of this sequence number (TOCS §4.4).
    pub checkpoint_interval: u64,
    /// L: how far sequence numbers may be above the last stable checkpoint. This bounds the log of messages.
    pub window: u64,
    /// How long a backup waits for a request to be ordered before it asks for another primary.
    pub request_timer_ms: u64,
    /// How long a replica initially waits for the NEW-VIEW. Doubles with each failed view change.
    pub view_change_timer_ms: u64,
    /// The upper limit of the request timer and of the view change timer.
    pub max_timer_ms: u64,
    /// How long a replica waits for replies to its own request before resending it to all replicas, in milliseconds.
    ///
    /// A replica sends requests because it acts as a PBFT client for the commands that are submitted at its node.
    pub client_retry_ms: u64,
    /// How often a replica sends its STATUS to the others.
    pub status_interval_ms: u64,
    /// The maximum number of commands in a batch, unless a single request has more.
    pub max_batch_requests: usize,
    /// The maximum size of the commands in a batch, in bytes, unless a single request is larger.
    pub max_batch_bytes: usize,
    /// The maximum number of batches that a primary has proposed but not yet executed. With 0, the number follows
    /// the round trip to the other replicas.
    pub max_inflight_batches: u64,
    /// The maximum size of one command, in bytes.
    pub max_request_bytes: usize,
    /// The maximum number of requests that may wait at a replica to be ordered.
    ///
    /// The same limit applies to the waiting commands that were submitted locally at the replica's node.
    pub max_pending_requests: usize,
    /// The maximum total size of the requests that wait at a replica, in bytes. The same limit applies to the waiting
    /// commands of the replica's own callers.
    pub max_pending_bytes: usize,
    /// The maximum number of requests of one client that wait at a replica, so that no client can crowd out the others.
    pub max_client_requests: usize,
    /// How many bytes the log may grow before a stable checkpoint is saved as a snapshot, so that older records can be
    /// deleted.
    ///
    /// The effective value is at least two thirds of the last snapshot's size.
    pub snapshot_log_bytes: usize,
    /// How many bytes of log records stay on disk although a saved snapshot covers them.
    ///
    /// They let replicas that are slightly behind catch up. The effective value is at least an eighth of the snapshot's
    /// size.
    pub keep_log_bytes: usize,
    /// The maximum size of the records that wait to become durable, in bytes. Above this, a replica does nothing that
    /// would need another record until its disk has caught up.
    pub max_undurable_bytes: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            checkpoint_interval: 128,
            window: 256,
            request_timer_ms: 500,
            view_change_timer_ms: 1000,
            max_timer_ms: 30_000,
            client_retry_ms: 300,
            status_interval_ms: 100,
            max_batch_requests: 1024,
            max_batch_bytes: MIB,
            max_inflight_batches: 0,
            // The store's limit for a request, 1.5 MiB, and some room for its encoding.
            max_request_bytes: 1536 * KIB + 64 * KIB,
            max_pending_requests: 16_384,
            max_pending_bytes: 64 * MIB,
            max_client_requests: 1024,
            snapshot_log_bytes: 16 * MIB,
            keep_log_bytes: 8 * MIB,
            // As much as the engine allows before it refuses clients.
            max_undurable_bytes: 32 * MIB,
        }
    }
}

impl Options {
    /// Checks the settings. The error names the invalid one.
    pub fn validate(&self) -> Result<(), InvalidOption> {
        let positive = [
            ("checkpoint_interval", self.checkpoint_interval),
            ("request_timer_ms", self.request_timer_ms),
            ("view_change_timer_ms", self.view_change_timer_ms),
            ("client_retry_ms", self.client_retry_ms),
            ("status_interval_ms", self.status_interval_ms),
            ("max_batch_requests", self.max_batch_requests as u64),
            ("max_batch_bytes", self.max_batch_bytes as u64),
            ("max_request_bytes", self.max_request_bytes as u64),
            ("max_pending_requests", self.max_pending_requests as u64),
            ("max_client_requests", self.max_client_requests as u64),
            ("snapshot_log_bytes", self.snapshot_log_bytes as u64),
            ("max_undurable_bytes", self.max_undurable_bytes as u64),
        ];
        if let Some((name, _)) = positive.iter().find(|(_, value)| *value == 0) {
            return Err(InvalidOption::new(*name, "must be greater than 0"));
        }
        InvalidOption::check_message_limit(
            "max_batch_requests",
            self.max_batch_requests,
            MAX_BATCH_COMMANDS,
        )?;
        InvalidOption::check_message_limit("max_batch_bytes", self.max_batch_bytes, MAX_PAYLOAD_BYTES)?;
        InvalidOption::check_message_limit("max_request_bytes", self.max_request_bytes, MAX_PAYLOAD_BYTES)?;
        self.validate_window()?;
        self.validate_timers()?;
        self.validate_pending()
    }

    /// The names and values of the settings that must be equal on all replicas.
    ///
    /// They limit the memory that a Byzantine primary can make a replica use, so a replica cannot simply tolerate
    /// larger values from its peers.
    pub(crate) fn shared(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("checkpoint_interval", self.checkpoint_interval),
            ("window", self.window),
            ("max_batch_requests", self.max_batch_requests as u64),
            ("max_batch_bytes", self.max_batch_bytes as u64),
            ("max_request_bytes", self.max_request_bytes as u64),
        ]
    }

    fn validate_window(&self) -> Result<(), InvalidOption> {
        if self.window < self.checkpoint_interval.saturating_mul(2) {
            let why = format!(
                "({}) must be at least twice checkpoint_interval ({}): requests continue while a checkpoint \
                 becomes stable",
                self.window, self.checkpoint_interval
            );
            return Err(InvalidOption::new("window", why).beside("checkpoint_interval"));
        }
        if self.window > MAX_WINDOW {
            let why = format!(
                "({}) must be at most {MAX_WINDOW}: a view change contains proofs for the whole window",
                self.window
            );
            return Err(InvalidOption::new("window", why));
        }
        if self.max_inflight_batches > self.window {
            let why =
                format!("({}) must not be greater than window ({})", self.max_inflight_batches, self.window);
            return Err(InvalidOption::new("max_inflight_batches", why).beside("window"));
        }
        Ok(())
    }

    fn validate_timers(&self) -> Result<(), InvalidOption> {
        let longest = self.request_timer_ms.max(self.view_change_timer_ms);
        if self.max_timer_ms < longest {
            let is_request = longest == self.request_timer_ms;
            let other = if is_request { "request_timer_ms" } else { "view_change_timer_ms" };
            let why = format!(
                "({}) must not be less than request_timer_ms ({}) and view_change_timer_ms ({})",
                self.max_timer_ms, self.request_timer_ms, self.view_change_timer_ms
            );
            return Err(InvalidOption::new("max_timer_ms", why).beside(other));
        }
        Ok(())
    }

    fn validate_pending(&self) -> Result<(), InvalidOption> {
        if self.max_pending_bytes < self.max_request_bytes {
            let why = format!(
                "({}) must not be less than max_request_bytes ({})",
                self.max_pending_bytes, self.max_request_bytes
            );
            return Err(InvalidOption::new("max_pending_bytes", why).beside("max_request_bytes"));
        }
        if self.max_pending_requests < self.max_client_requests {
            let why = format!(
                "({}) must not be less than max_client_requests ({})",
                self.max_pending_requests, self.max_client_requests
            );
            return Err(InvalidOption::new("max_pending_requests", why).beside("max_client_requests"));
        }
        Ok(())
    }

    /// How many bytes of commands since the last checkpoint make another checkpoint due.
    ///
    /// A replica keeps the batches since the second-to-last stable checkpoint in memory. With large commands, K slots
    /// would take hundreds of MiB.
    pub(crate) fn checkpoint_bytes(&self) -> usize {
        FULL_BATCHES_PER_CHECKPOINT * self.max_batch_bytes
    }

    /// How many checkpoints the window may hold. Large commands make a checkpoint due early.
    pub(crate) fn checkpoints_in_window(&self) -> usize {
        let largest_batch = self.max_batch_bytes.max(self.max_request_bytes);
        let shortest_interval =
            self.checkpoint_interval.min(self.checkpoint_bytes().div_ceil(largest_batch) as u64);
        self.window.div_ceil(shortest_interval) as usize
    }

    pub(crate) fn request_timer(&self) -> Duration {
        Duration::from_millis(self.request_timer_ms)
    }

    pub(crate) fn view_change_timer(&self) -> Duration {
        Duration::from_millis(self.view_change_timer_ms)
    }

    pub(crate) fn max_timer(&self) -> Duration {
        Duration::from_millis(self.max_timer_ms)
    }

    pub(crate) fn client_retry(&self) -> Duration {
        Duration::from_millis(self.client_retry_ms)
    }

    pub(crate) fn status_interval(&self) -> Duration {
        Duration::from_millis(self.status_interval_ms)
    }
}

/// The maximum number of commands in any batch, and so in any message.
pub(crate) const MAX_BATCH_COMMANDS: usize = 1 << 16;

/// How much memory a piece of evidence or a chain of configurations from another process may take, in bytes.
pub(crate) const MAX_DECODED_BYTES: usize = 96 * MIB;

/// The maximum value of the `window` option.
///
/// The window is limited because it determines the size of a NEW-VIEW. For each sequence number in the window, that
/// message contains Q certificates of Q signatures each, where Q is the quorum size.
const MAX_WINDOW: u64 = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid() {
        assert_eq!(Options::default().validate(), Ok(()));
    }

    /// A replica with other values is refused, so a new default would end rolling upgrades.
    #[test]
    fn the_defaults_that_replicas_must_share_are_pinned() {
        let released = [
            ("checkpoint_interval", 128),
            ("window", 256),
            ("max_batch_requests", 1024),
            ("max_batch_bytes", 1_048_576),
            ("max_request_bytes", 1_638_400),
        ];
        assert_eq!(Options::default().shared(), released);
    }

    #[test]
    fn errors_name_the_setting() {
        type Corrupt = fn(&mut Options);
        let cases: [(&str, Corrupt); 11] = [
            ("max_batch_bytes", |o| o.max_batch_bytes = MAX_PAYLOAD_BYTES + 1),
            ("max_request_bytes", |o| o.max_request_bytes = MAX_PAYLOAD_BYTES + 1),
            ("checkpoint_interval", |o| o.checkpoint_interval = 0),
            ("max_batch_requests", |o| o.max_batch_requests = 65_537),
            ("snapshot_log_bytes", |o| o.snapshot_log_bytes = 0),
            ("window", |o| o.window = 255),
            ("window", |o| o.window = MAX_WINDOW + 1),
            ("max_inflight_batches", |o| o.max_inflight_batches = 257),
            ("max_timer_ms", |o| o.max_timer_ms = 999),
            ("max_pending_bytes", |o| o.max_pending_bytes = 1),
            ("max_pending_requests", |o| o.max_pending_requests = 1023),
        ];
        for (name, corrupt) in cases {
            let mut options = Options::default();
            corrupt(&mut options);
            let error = options.validate().unwrap_err();
            assert_eq!(error.name, name, "{error}");
        }
    }

    #[test]
    fn unknown_settings_are_refused() {
        assert!(serde_json::from_str::<Options>(r#"{"checkpoint": 128}"#).is_err());
        let some: Options = serde_json::from_str(r#"{"window": 512}"#).unwrap();
        assert_eq!((some.window, some.checkpoint_interval), (512, 128));
    }

    #[test]
    fn settings_may_reach_their_limits() {
        let defaults = Options::default();
        let options = Options {
            window: MAX_WINDOW,
            max_inflight_batches: MAX_WINDOW,
            max_timer_ms: defaults.view_change_timer_ms,
            max_pending_bytes: defaults.max_request_bytes,
            max_pending_requests: defaults.max_client_requests,
            ..defaults
        };
        assert_eq!(options.validate(), Ok(()));
    }

    #[test]
    fn a_timer_above_the_maximum_is_named() {
        let options = Options { request_timer_ms: 60_000, ..Options::default() };
        assert_eq!(options.validate().unwrap_err().other, Some("request_timer_ms"));
    }
}
