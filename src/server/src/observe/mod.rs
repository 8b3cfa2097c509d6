//! What a server logs and counts: the requests of its clients, administrative changes, and metrics.
//!
//! Only the targets [`REQUESTS`] and [`AUDIT`] name keys or users, and none has values or secrets. Whatever a caller can cause
//! without changing anything is rate-limited.

pub(crate) mod activity;
pub(crate) mod audit;
pub(crate) mod backlog;
pub(crate) mod calls;
pub(crate) mod exposition;
pub(crate) mod sampler;

use consensusctl_core::text::one_line;
use consensusctl_kv::Op;

/// The log target for slow requests.
pub const REQUESTS: &str = "consensusctl::requests";
/// The log target for failed logins and administrative changes.
pub const AUDIT: &str = "consensusctl::audit";
/// The log target for messages that report the start or the end of a health problem.
pub(crate) const HEALTH: &str = "consensusctl::health";

/// Formats an untrusted key or name so that it is safe to put into a log line.
pub(crate) fn printable(text: &[u8]) -> String {
    one_line(&String::from_utf8_lossy(&text[..text.len().min(200)]))
}

/// The name of an operation in spans, logs and statistics.
pub(crate) fn operation_name(op: &Op) -> &'static str {
    match op {
        Op::Range(_) => "range",
        Op::Put(_) => "put",
        Op::DeleteRange(_) => "delete",
        Op::Txn(_) => "txn",
        Op::Compact(_) => "compact",
        Op::Lease(_) => "lease",
        Op::Alarm(_) => "alarm",
        Op::Auth(_) => "auth",
        _ => "command",
    }
}
