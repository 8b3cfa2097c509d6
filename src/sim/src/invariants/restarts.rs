//! What a node must find at a restart, in random runs and in the exhaustive search alike.

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{Lsn, NodeId};

/// Checks that a restarted node has lost no durable record. Its log ends at `found`, and was durable up to `durable`.
///
/// The protocols' invariant checkers rely on this check, because they forget all records after `found`.
pub(crate) fn check_found_records(node: NodeId, found: Lsn, durable: Lsn) -> CheckResult {
    if found >= durable {
        return Ok(());
    }
    let detail = format!("node {node} restarts with records up to {found}, but record {durable} was durable");
    Err(Violation::new("promises-survive", detail))
}
