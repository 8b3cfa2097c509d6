//! Disputes: a client shows the replicas a REPLY that f + 1 others contradict.
//!
//! Only the client sees the answers of all replicas. So it sends a rejected answer, with its signature, to the other
//! replicas. Each replica compares the answer with what its own store remembers about the command. They do not have to
//! trust the client, because the accused replica signed the answer.
//!
//! The result is a suspicion, not evidence: a replica with faulty memory can compute wrong results without lying.

use bytes::Bytes;
use consensusctl_core::{Digest, NodeId, RequestId, Sha256};

use crate::message::Reply;

/// The maximum number of disputed results that may wait to be checked.
///
/// A result is disputed if a client has reported it as wrong. It waits only briefly, until this replica's store
/// provides its own result for comparison.
const MAX_CLAIMS: usize = 1024;

/// The results of other replicas that clients have reported as wrong, until they are compared with this replica's
/// store.
#[derive(Debug, Default)]
pub(crate) struct Disputes(Vec<DisputedResult>);

/// The digest of a result that a client disputes, with the request's id and the replica that reported the result.
#[derive(Debug)]
struct DisputedResult {
    replica: NodeId,
    id: RequestId,
    result: Digest,
}

impl Disputes {
    /// Adds the results of a REPLY, as far as there is room for them, and returns their ids.
    pub(crate) fn insert(&mut self, reply: &Reply) -> Vec<RequestId> {
        let Reply { client: origin, incarnation, results, replica, .. } = reply;
        let room = MAX_CLAIMS - self.0.len();
        let claims = results.iter().filter_map(|(counter, result)| {
            let id = RequestId { origin: *origin, incarnation: *incarnation, counter: *counter };
            Some(DisputedResult { replica: *replica, id, result: result_digest(result.answer()?) })
        });
        let before = self.0.len();
        self.0.extend(claims.take(room));
        self.0[before..].iter().map(|claim| claim.id).collect()
    }

    /// Resolves the disputes about the result of command `id`, and returns the replicas that reported a wrong result.
    ///
    /// `executed` is the correct result according to the local store. If it is `None` because the store does not
    /// remember the command, no replica is blamed.
    pub(crate) fn settle(&mut self, id: RequestId, executed: Option<&Bytes>) -> Vec<NodeId> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let settled: Vec<DisputedResult> = self.0.extract_if(.., |claim| claim.id == id).collect();
        let Some(correct) = executed.map(result_digest) else { return Vec::new() };
        settled.iter().filter(|claim| claim.result != correct).map(|claim| claim.replica).collect()
    }
}

/// The digest that identifies a result.
pub(crate) fn result_digest(result: &Bytes) -> Digest {
    Sha256::digest(result)
}
