//! Raft's section of `cluster.toml`.

use std::time::Duration;

use consensusctl_core::{InvalidOption, MAX_PAYLOAD_BYTES};
use serde::{Deserialize, Serialize};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// The maximum number of entries, proposals or ids in one message, whatever the settings of its sender and its
/// receiver.
pub(crate) const MAX_MESSAGE_ITEMS: usize = 4096;

/// Raft's settings. Each limit bounds something that could otherwise grow without end. No setting limits what a server
/// accepts from its leader, so the servers of a cluster may have different settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    /// The shortest time without a leader before a follower tries to replace it. Also how long a server refuses its
    /// vote after it heard from the leader.
    pub election_timeout_min_ms: u64,
    /// The longest time without a leader before a follower campaigns. Each timeout is chosen at random between the
    /// minimum and this maximum, so that votes rarely split (§5.2). The first timeout after a message from the leader
    /// is in the lowest third of the range.
    pub election_timeout_max_ms: u64,
    /// The time between two heartbeats of the leader.
    pub heartbeat_interval_ms: u64,
    /// How long a candidate waits before it asks again the servers that did not respond.
    pub vote_retry_ms: u64,
    /// The maximum number of entries in one `AppendEntries`. Limits how long one message keeps a follower busy.
    pub max_append_entries: usize,
    /// The maximum size of the entries in one `AppendEntries` or `Forward`, unless a single entry is larger.
    pub max_append_bytes: usize,
    /// The maximum number of unanswered `AppendEntries` to one follower. Limits how much a slow follower fills the
    /// leader's link queues.
    pub max_inflight_messages: usize,
    /// The maximum size of the entries in all unanswered `AppendEntries` to one follower.
    pub max_inflight_bytes: usize,
    /// The maximum size of one command.
    pub max_request_bytes: usize,
    /// The maximum number of proposals from this node's clients that wait for an answer. The same limit applies
    /// separately to reads.
    pub max_pending_requests: usize,
    /// The maximum size of the waiting proposals.
    pub max_pending_bytes: usize,
    /// How many bytes of new log entries trigger a snapshot.
    ///
    /// The effective threshold is the larger of this value and two thirds of the last snapshot's size.
    pub snapshot_log_bytes: usize,
    /// How many bytes of committed entries are kept in memory for followers that are slightly behind.
    ///
    /// When the log on disk is truncated after a snapshot, it also keeps at least this many bytes of the entries that
    /// the snapshot covers.
    pub keep_log_bytes: usize,
    /// The maximum size of the entries in memory. Above this size, a leader refuses proposals until entries are
    /// committed.
    pub max_memory_log_bytes: usize,
    /// How many bytes of entries a leader keeps on disk at most for a follower that is catching up from a snapshot.
    ///
    /// The effective limit is at least four times the snapshot's size.
    pub catch_up_log_bytes: usize,
    /// The maximum number of snapshot pieces in flight to one follower.
    pub max_inflight_pieces: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            election_timeout_min_ms: 300,
            election_timeout_max_ms: 600,
            heartbeat_interval_ms: 50,
            vote_retry_ms: 100,
            max_append_entries: MAX_MESSAGE_ITEMS,
            max_append_bytes: MIB,
            max_inflight_messages: 64,
            max_inflight_bytes: 16 * MIB,
            // The key-value store's limit of 1.5 MiB for a request, plus the overhead of its encoding.
            max_request_bytes: 1536 * KIB + 64 * KIB,
            max_pending_requests: 65_536,
            max_pending_bytes: 64 * MIB,
            snapshot_log_bytes: 16 * MIB,
            keep_log_bytes: 8 * MIB,
            max_memory_log_bytes: 128 * MIB,
            catch_up_log_bytes: 1024 * MIB,
            max_inflight_pieces: 4,
        }
    }
}

impl Options {
    /// Checks the settings. The error names the invalid setting.
    pub fn validate(&self) -> Result<(), InvalidOption> {
        let positive = [
            ("heartbeat_interval_ms", self.heartbeat_interval_ms),
            ("vote_retry_ms", self.vote_retry_ms),
            ("max_append_entries", self.max_append_entries as u64),
            ("max_append_bytes", self.max_append_bytes as u64),
            ("max_inflight_messages", self.max_inflight_messages as u64),
            ("max_inflight_bytes", self.max_inflight_bytes as u64),
            ("max_request_bytes", self.max_request_bytes as u64),
            ("max_pending_requests", self.max_pending_requests as u64),
            ("snapshot_log_bytes", self.snapshot_log_bytes as u64),
            ("max_inflight_pieces", self.max_inflight_pieces.into()),
        ];
        if let Some((name, _)) = positive.iter().find(|(_, value)| *value == 0) {
            return Err(InvalidOption::new(*name, "must be greater than 0"));
        }
        InvalidOption::check_message_limit("max_append_entries", self.max_append_entries, MAX_MESSAGE_ITEMS)?;
        InvalidOption::check_message_limit("max_append_bytes", self.max_append_bytes, MAX_PAYLOAD_BYTES)?;
        InvalidOption::check_message_limit("max_request_bytes", self.max_request_bytes, MAX_PAYLOAD_BYTES)?;
        if self.election_timeout_min_ms < 3 * self.heartbeat_interval_ms {
            let why = format!(
                "({}) must be at least three times heartbeat_interval_ms ({}): one \
                 or two lost heartbeats must not start an election",
                self.election_timeout_min_ms, self.heartbeat_interval_ms
            );
            return Err(InvalidOption::new("election_timeout_min_ms", why).beside("heartbeat_interval_ms"));
        }
        if self.election_timeout_max_ms <= self.election_timeout_min_ms {
            let why = format!(
                "({}) must be greater than election_timeout_min_ms ({}): without a \
                 random part, votes would keep splitting",
                self.election_timeout_max_ms, self.election_timeout_min_ms
            );
            return Err(InvalidOption::new("election_timeout_max_ms", why).beside("election_timeout_min_ms"));
        }
        if self.max_pending_bytes < self.max_request_bytes {
            let why = format!(
                "({}) must not be less than max_request_bytes ({})",
                self.max_pending_bytes, self.max_request_bytes
            );
            return Err(InvalidOption::new("max_pending_bytes", why).beside("max_request_bytes"));
        }
        if self.max_memory_log_bytes <= self.keep_log_bytes.saturating_mul(2) {
            let why = format!(
                "({}) must be greater than twice keep_log_bytes ({}): new entries need room in memory, too",
                self.max_memory_log_bytes, self.keep_log_bytes
            );
            return Err(InvalidOption::new("max_memory_log_bytes", why).beside("keep_log_bytes"));
        }
        Ok(())
    }

    pub(crate) fn election_timeout_min(&self) -> Duration {
        Duration::from_millis(self.election_timeout_min_ms)
    }

    pub(crate) fn election_timeout_max(&self) -> Duration {
        Duration::from_millis(self.election_timeout_max_ms)
    }

    pub(crate) fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(self.heartbeat_interval_ms)
    }

    pub(crate) fn vote_retry(&self) -> Duration {
        Duration::from_millis(self.vote_retry_ms)
    }

    /// How long to wait before an unanswered request is retried: long enough for an election to finish.
    pub(crate) fn retry_interval(&self) -> Duration {
        self.election_timeout_max() * 2
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::OptionRules as _;

    use super::*;
    use crate::Raft;

    #[test]
    fn defaults_are_valid() {
        assert_eq!(Options::default().validate(), Ok(()));
    }

    #[test]
    fn settings_at_their_limits_are_valid() {
        let options = Options {
            election_timeout_min_ms: 150,
            max_request_bytes: MIB,
            max_pending_bytes: MIB,
            ..Options::default()
        };
        assert_eq!(options.validate(), Ok(()));
    }

    #[test]
    fn the_largest_record_is_slightly_larger_than_the_largest_command() {
        let options = Options { max_request_bytes: 1_000_000, ..Options::default() };
        assert!((1_000_100..1_010_000).contains(&Raft::largest_record(&options, 3)));
    }

    #[test]
    fn each_error_names_its_setting() {
        type Edit = fn(&mut Options);
        let cases: [(&str, Edit); 9] = [
            ("max_append_entries", |o| o.max_append_entries = MAX_MESSAGE_ITEMS + 1),
            ("max_append_bytes", |o| o.max_append_bytes = MAX_PAYLOAD_BYTES + 1),
            ("max_request_bytes", |o| o.max_request_bytes = MAX_PAYLOAD_BYTES + 1),
            ("heartbeat_interval_ms", |o| o.heartbeat_interval_ms = 0),
            ("max_inflight_messages", |o| o.max_inflight_messages = 0),
            ("election_timeout_min_ms", |o| o.election_timeout_min_ms = 149),
            ("election_timeout_max_ms", |o| o.election_timeout_max_ms = 300),
            ("max_pending_bytes", |o| o.max_pending_bytes = 1),
            ("max_memory_log_bytes", |o| o.max_memory_log_bytes = 16 * MIB),
        ];
        for (name, change) in cases {
            let mut options = Options::default();
            change(&mut options);
            let error = Raft::check_options(&options).unwrap_err();
            assert_eq!(error.name, name, "{error}");
        }
    }

    #[test]
    fn unknown_keys_are_refused() {
        assert!(serde_json::from_str::<Options>(r#"{"election_timeout_ms": 300}"#).is_err());
        let some: Options = serde_json::from_str(r#"{"heartbeat_interval_ms": 20}"#).unwrap();
        assert_eq!((some.heartbeat_interval_ms, some.vote_retry_ms), (20, 100));
    }
}
