//! Checks that all replicas execute the same, and each request of a client once.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;
use consensusctl_core::simulation::{CheckResult, Fingerprint, Violation};
use consensusctl_core::{Committed, Index, NodeId, Outcome, Proposal, RequestId, VecMap};

/// Tracks client requests in a simulation, to check that replicas commit the same batches and execute no request twice.
#[derive(Debug, Default)]
pub(super) struct Execution {
    /// The fingerprints of all requests from clients of honest replicas.
    sent: BTreeMap<RequestId, u64>,
    /// For each index, the first replica that committed it, and the fingerprint of its batch.
    committed: VecMap<Index, (NodeId, u64)>,
    /// For each request, the first node that answered it, and that answer.
    ///
    /// This is used to detect a request that is executed twice, because the second execution would give a different
    /// answer.
    answered: BTreeMap<RequestId, (NodeId, Bytes)>,
}

impl Execution {
    pub(super) fn sent(&mut self, proposals: &[Proposal]) {
        self.sent.extend(proposals.iter().map(|proposal| (proposal.id, fingerprint(proposal))));
    }

    /// Checks that no two honest replicas commit different batches at a sequence number.
    pub(super) fn agreement(&mut self, node: NodeId, slot: &Committed) -> CheckResult {
        let mut found = Fingerprint::default();
        slot.proposals.iter().for_each(|proposal| found.mix(fingerprint(proposal)));
        let (first, known) = *self.committed.entry(slot.index).or_insert((node, found.value()));
        if known == found.value() {
            return Ok(());
        }
        let detail =
            format!("nodes {first} and {node} commit different batches at sequence number {}", slot.index);
        Err(Violation::new("agreement", detail).at(slot.index))
    }

    /// Checks that only requests that a client sent are executed. Requests from a Byzantine replica's own client are
    /// not checked.
    pub(super) fn validity(
        &self,
        node: NodeId,
        slot: &Committed,
        honest: impl Fn(NodeId) -> bool,
    ) -> CheckResult {
        let made_up = |proposal: &&Proposal| {
            honest(proposal.id.origin) && self.sent.get(&proposal.id) != Some(&fingerprint(proposal))
        };
        let Some(proposal) = slot.proposals.iter().find(made_up) else { return Ok(()) };
        let id = proposal.id;
        let detail =
            format!("node {node} executes {id} at {}, but its client did not send this request", slot.index);
        Err(Violation::new("validity", detail))
    }

    /// Checks that all answers to a request are the same, as they are if the request is executed once.
    pub(super) fn answered(&mut self, node: NodeId, outcomes: &[(RequestId, Outcome)]) -> CheckResult {
        for (id, outcome) in outcomes {
            let Outcome::Answered(answer) = outcome else { continue };
            match self.answered.entry(*id) {
                Entry::Vacant(entry) => {
                    entry.insert((node, answer.clone()));
                }
                Entry::Occupied(entry) if entry.get().1 == *answer => {}
                Entry::Occupied(entry) => {
                    let detail = format!(
                        "node {node} and node {} give different answers to {id}: it was executed twice",
                        entry.get().0
                    );
                    return Err(Violation::new("at-most-once", detail));
                }
            }
        }
        Ok(())
    }
}

fn fingerprint(proposal: &Proposal) -> u64 {
    let mut fingerprint = Fingerprint::default();
    // Leaves out the time, which changes if the client puts the command into another request.
    fingerprint.mix(proposal.id.origin.0);
    fingerprint.mix(proposal.id.incarnation);
    fingerprint.mix(proposal.id.counter);
    fingerprint.bytes(&proposal.command);
    fingerprint.value()
}
