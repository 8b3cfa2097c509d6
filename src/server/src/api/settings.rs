//! [`ApiSettings`]: the section `[api]` of the configuration.

use std::time::Duration;

use consensusctl_kv::{Limits, TOKEN_LIFETIME};
use serde::{Deserialize, Serialize};

/// How a node or a gateway serves etcd's API. The store depends on none of these settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ApiSettings {
    /// The size limit for a write in bytes, up to [`Self::LARGEST_REQUEST`].
    pub max_request_bytes: usize,
    /// The maximum number of operations in a transaction. See [`Limits::max_txn_ops`].
    pub max_txn_ops: usize,
    /// How often an idle watch gets a progress notification, in milliseconds, if the watch has asked for them.
    ///
    /// The notifications let a client resume from a recent revision, which is less likely to have been compacted.
    pub watch_progress_ms: u64,
    /// How long the tokens from `Authenticate` are valid.
    pub token_lifetime_seconds: u64,
    /// Whether the API is also served as JSON over HTTP, below `/v3`.
    // Left out by default, because nodes compare their settings, also during an upgrade.
    #[serde(skip_serializing_if = "Clone::clone")]
    pub json: bool,
}

impl Default for ApiSettings {
    /// The default settings, with etcd's limits.
    fn default() -> Self {
        Self {
            max_request_bytes: 3 << 19,
            max_txn_ops: Limits::default().max_txn_ops,
            watch_progress_ms: 5000,
            token_lifetime_seconds: TOKEN_LIFETIME,
            json: true,
        }
    }
}

impl ApiSettings {
    /// The highest allowed value of `max_request_bytes`, which is the maximum that etcd recommends.
    ///
    /// The size is limited because replicating a large request delays all other requests.
    pub const LARGEST_REQUEST: usize = 10 << 20;

    /// The highest allowed value of `token_lifetime_seconds`: a year.
    pub const LONGEST_TOKEN_LIFETIME: u64 = 365 * TOKEN_LIFETIME;

    /// Checks that all settings are within their ranges. The error names the first setting that is not.
    pub fn check(&self) -> Result<(), String> {
        let ranges = [
            ("max_request_bytes", self.max_request_bytes as u64, 1, Self::LARGEST_REQUEST as u64),
            ("max_txn_ops", self.max_txn_ops as u64, 1, 1_000_000),
            ("watch_progress_ms", self.watch_progress_ms, 100, 24 * 3_600_000),
            ("token_lifetime_seconds", self.token_lifetime_seconds, 1, Self::LONGEST_TOKEN_LIFETIME),
        ];
        match ranges.into_iter().find(|(_, value, min, max)| value < min || value > max) {
            Some((name, _, min, max)) => Err(format!("{name} must be between {min} and {max}")),
            None => Ok(()),
        }
    }

    /// Returns the size of the largest command that the protocol must accept, in bytes.
    ///
    /// This is `max_request_bytes` plus an allowance for encoding overhead.
    pub fn max_command_bytes(&self) -> usize {
        self.max_request_bytes + (64 << 10)
    }

    /// The size limit for decoding a gRPC message, in bytes. As in etcd, it is above the request limit, so that a
    /// slightly oversized request is decoded and gets a specific error.
    pub(crate) fn max_message_bytes(&self) -> usize {
        self.max_request_bytes + (512 << 10)
    }

    /// The limits for [`validate`](consensusctl_kv::validate).
    pub fn limits(&self) -> Limits {
        Limits { max_txn_ops: self.max_txn_ops }
    }

    pub(crate) fn watch_progress(&self) -> Duration {
        Duration::from_millis(self.watch_progress_ms)
    }
}
