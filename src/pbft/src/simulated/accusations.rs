//! Checks who is accused and who should be. It looks only at the messages that arrived, not at how the replicas detect
//! contradictions.

use std::collections::BTreeSet;

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{Digest, Lsn, NodeId, VecMap};

use crate::message::{Message, Sequence, Signed, View};
use crate::proof::ReachedQuorums;
use crate::replica::Replica;
use crate::state::record::Record;

/// How many views back a replica is required to remember the votes of others. A replica keeps the votes of four views,
/// which include its current view and possibly the next.
const VIEWS_BACK: u64 = 2;

/// How many pieces of evidence a replica keeps against another one: two of each of the eight kinds.
const MOST_PIECES: usize = 16;

/// The evidence that honest replicas hold, and the votes that they received.
#[derive(Debug, Default)]
pub(super) struct Accusations {
    adversaries: BTreeSet<NodeId>,
    nodes: VecMap<NodeId, ReplicaKnowledge>,
}

/// A PRE-PREPARE, PREPARE or COMMIT.
#[derive(Clone, Copy, Debug)]
struct SeenVote {
    sequence: Sequence,
    view: View,
    signer: NodeId,
    digest: Digest,
}

#[derive(Debug, Default)]
struct ReplicaKnowledge {
    /// The vote that the replica handles in this step.
    arriving: Option<SeenVote>,
    /// The digest of each vote that the replica has received, by sequence number, view and signer.
    ///
    /// Used to check that the replica detects contradictory votes.
    votes: VecMap<(Sequence, View, NodeId), Digest>,
    /// The replica's high water mark after its last step. It is not expected to remember votes with higher sequence
    /// numbers.
    high_water_mark: Sequence,
    view: View,
    reached_quorums: ReachedQuorums,
    /// Whether the replica wrote evidence of misbehaviour to its log during the current simulation step.
    accuses: bool,
    /// The evidence records that are written but not yet durable, as pairs of record number and accused replica.
    pending: Vec<(Lsn, NodeId)>,
    /// The replicas against which this replica has durably stored evidence.
    durable: BTreeSet<NodeId>,
}

impl Accusations {
    pub(super) fn new(adversaries: &[NodeId]) -> Self {
        Self { adversaries: adversaries.iter().copied().collect(), nodes: VecMap::new() }
    }

    pub(super) fn corrupted(&mut self, node: NodeId) {
        self.adversaries.insert(node);
    }

    pub(super) fn wrote(&mut self, node: NodeId, lsn: Lsn, record: &Record) {
        let Record::Evidence { statement, more: false } = record else { return };
        // A certificate has several signers. The other statement of the piece names the accused.
        if let Some(accused) = statement.signer() {
            let state = self.nodes.entry(node).or_default();
            state.pending.push((lsn, accused));
            state.accuses = true;
        }
    }

    pub(super) fn durable(&mut self, node: NodeId, up_to: Lsn) {
        let state = self.nodes.entry(node).or_default();
        let done = state.pending.extract_if(.., |(lsn, _)| *lsn <= up_to);
        state.durable.extend(done.map(|(_, accused)| accused));
    }

    pub(super) fn arrived(&mut self, node: NodeId, from: NodeId, message: &Message) {
        let (sequence, view, signer, digest) = match message {
            Message::PrePrepare { pre_prepare: Signed { body, .. }, .. } => {
                (body.sequence, body.view, body.replica, body.digest)
            }
            Message::Prepare(Signed { body, .. }) => (body.sequence, body.view, body.replica, body.digest),
            Message::Commit(Signed { body, .. }) => (body.sequence, body.view, body.replica, body.digest),
            _ => return,
        };
        let state = self.nodes.entry(node).or_default();
        // A surplus vote may be forged, so it proves nothing.
        if signer != node && !state.reached_quorums.is_surplus(from, message) {
            state.arriving = Some(SeenVote { sequence, view, signer, digest });
        }
    }

    /// Checks after a simulation step that the replica accuses no honest replica, and accuses every replica from which
    /// it has received contradictory votes.
    pub(super) fn stepped(&mut self, node: NodeId, replica: &Replica) -> CheckResult {
        if let Some(accused) = replica.accused().find(|accused| !self.adversaries.contains(accused)) {
            let detail = format!("node {node} holds evidence against node {accused}, which is honest");
            return Err(Violation::new("no-honest-accused", detail));
        }
        let state = self.nodes.entry(node).or_default();
        if std::mem::take(&mut state.accuses) {
            let pieces = replica.evidence().count();
            let most = MOST_PIECES * replica.accused().count();
            if pieces > most {
                let detail =
                    format!("node {node} keeps {pieces} pieces of evidence, but at most {most} are allowed");
                return Err(Violation::new("evidence-is-bounded", detail));
            }
        }
        // A replica that is more than two windows behind collects no evidence there.
        let floor = replica.horizon();
        if state.votes.first_key_value().is_some_and(|((first, ..), _)| *first <= floor) {
            state.votes = state.votes.split_off(&(floor.next(), View::ZERO, NodeId(0)));
        }
        let contradicted = state
            .arriving
            .take()
            .filter(|_| !replica.context().is_recovering())
            .and_then(|vote| state.add(vote, floor));
        state.high_water_mark = replica.high_water_mark();
        state.view = replica.view();
        state.reached_quorums = replica.context().reached_quorums.clone();
        let Some(vote) = contradicted.filter(|vote| replica.accused().all(|id| id != vote.signer)) else {
            return Ok(());
        };
        let SeenVote { sequence, view, signer, .. } = vote;
        let detail = format!(
            "node {node} received contradictory votes from node {signer} for {sequence} in view {view}, but holds \
                 no evidence against it"
        );
        Err(Violation::new("contradictions-convict", detail))
    }

    /// Forgets what `node` has received and stored, because its disk was replaced.
    pub(super) fn lost(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Checks that a restarted replica still has the evidence that was on its disk. It may have forgotten the votes it
    /// received.
    pub(super) fn restarted(&mut self, node: NodeId, replica: &Replica) -> CheckResult {
        let state = self.nodes.entry(node).or_default();
        *state =
            ReplicaKnowledge { durable: std::mem::take(&mut state.durable), ..ReplicaKnowledge::default() };
        let held: BTreeSet<NodeId> = replica.accused().collect();
        let Some(lost) = state.durable.difference(&held).next() else { return Ok(()) };
        let detail =
            format!("node {node} restarts without the evidence against node {lost}, which is on its disk");
        Err(Violation::new("contradictions-convict", detail))
    }
}

impl ReplicaKnowledge {
    /// Records a vote that the replica has seen, and returns it if its signer voted for a different digest in the same
    /// view and slot.
    ///
    /// Ignores votes outside the views and slots that the replica is required to remember.
    fn add(&mut self, vote: SeenVote, floor: Sequence) -> Option<SeenVote> {
        let in_window = floor < vote.sequence && vote.sequence <= self.high_water_mark;
        let in_view = self.view.0.saturating_sub(VIEWS_BACK) <= vote.view.0 && vote.view <= self.view.next();
        if !in_window || !in_view {
            return None;
        }
        let first = *self.votes.entry((vote.sequence, vote.view, vote.signer)).or_insert(vote.digest);
        (first != vote.digest).then_some(vote)
    }
}
