//! The events that the invariant checker receives, and the invariants that they are checked against.

use std::sync::Arc;

use consensusctl_core::simulation::{CheckResult, InvariantChecker, Simulated as _, Violation};
use consensusctl_core::{
    Committed, Configuration, DataId, Index, Input, Lsn, NodeId, ReadId, SnapshotMeta, Time,
};

use super::disk::{DiskWrite, NodeView};
use super::invariants::RaftInvariants;
use super::overhead::Overhead;
use super::quorums::Quorums;
use super::shadow::{Shadow, Stimulus};
use crate::message::{AppendOutcome, Body, InstallOutcome, Message};
use crate::options::Options;
use crate::server::{Out, Raft};
use crate::storage::record::Record;

impl InvariantChecker<Raft> for RaftInvariants {
    fn new(nodes: &[NodeId], bootstrap: usize, _adversaries: &[NodeId]) -> Self {
        let founders = Arc::new(Configuration::without_addresses(nodes.iter().copied().take(bootstrap)));
        let shadows = nodes.iter().map(|id| Shadow::new(*id, DataId::BOOTSTRAP, &founders)).collect();
        Self {
            views: nodes.iter().map(|_| NodeView::default()).collect(),
            shadows,
            founders,
            overhead: Overhead::new(nodes),
            quorums: Quorums::new(nodes),
            ..Self::default()
        }
    }

    fn handling(&mut self, _node: NodeId, now: Time, options: &Options, input: &Input<Message>) {
        self.stimulus = Some(Stimulus { now, options: options.clone(), input: input.clone() });
    }

    fn handled(&mut self, node: NodeId, replica: &Raft, out: &Out) -> CheckResult {
        let stimulus = self.stimulus.as_ref().expect("each step has an input");
        self.shadows[node.position()].step(stimulus, replica, out)
    }

    fn wrote(&mut self, node: NodeId, lsn: Lsn, record: Record) -> CheckResult {
        let write = match &record {
            Record::HardState { term, voted_for } => DiskWrite::HardState(*term, *voted_for),
            Record::Entry(entry) => DiskWrite::Entry(entry.index, entry.term),
            Record::Reset { index, term } => DiskWrite::Reset(*index, *term),
            Record::Commit(index) => return self.recorded_commit_is_true(node, *index),
        };
        self.leader_append_only(node, write)?;
        if let Record::Entry(entry) = &record {
            let prev_term = self.view(node).written.term_at(entry.index.prev());
            self.log_matching(node, entry, prev_term)?;
        }
        let view = self.view(node);
        view.written.apply(write);
        view.pending.push_back((lsn, write));
        Ok(())
    }

    fn durable(&mut self, node: NodeId, up_to: Lsn) -> CheckResult {
        let view = &mut self.views[node.prev().0 as usize];
        while let Some((_, write)) = view.pending.pop_front_if(|(lsn, _)| *lsn <= up_to) {
            let before = (view.durable.term, view.durable.voted_for);
            view.durable.apply(write);
            let DiskWrite::HardState(term, Some(vote)) = write else { continue };
            let first = *self.votes.entry((term, node, view.data)).or_insert(vote);
            // Writing again what an older copy of the disk says is not a new vote.
            if first != vote && before != (term, Some(vote)) {
                let detail = format!(
                    "node {node} votes for node {vote} in term {term}, after a durable vote for node {first}"
                );
                return Err(Violation::new("one-vote-a-term", detail));
            }
        }
        Ok(())
    }

    fn emptied(&mut self, node: NodeId, data: DataId) {
        // Nothing is expected of it any longer, but its old votes must not count.
        let before = std::mem::replace(self.view(node), NodeView { data, ..NodeView::default() });
        self.lost.entry((node, Some(before.data))).or_default().push(before);
        self.shadows[node.position()] = Shadow::new(node, data, &self.founders);
        self.overhead.forget(node);
        self.quorums.started(node, None);
    }

    fn replaced(&mut self, node: NodeId, data: DataId, replica: &Raft, snapshot: Option<&SnapshotMeta>) {
        self.emptied(node, data);
        let indices = (replica.first_index().0..=replica.last_index().0).map(Index);
        let entries =
            indices.filter_map(|index| self.known_entry(index, replica.term_at(index)?)).cloned().collect();
        self.shadows[node.position()].adopt(replica, snapshot, entries);
        self.view(node).start(replica, snapshot);
        self.quorums.started(node, Some(replica));
    }

    fn snapshot(&mut self, node: NodeId, meta: &SnapshotMeta) {
        let view = self.view(node);
        view.snapshot = view.snapshot.max((meta.index, meta.epoch));
    }

    /// Checks a message that `node` sends. In particular, its term, and any vote or acknowledgement in it, must already
    /// be durable.
    fn sent(&mut self, node: NodeId, to: NodeId, message: &Message) -> CheckResult {
        let view = &self.views[node.prev().0 as usize];
        let term = message.term;
        if view.durable.term.max(view.snapshot.1) < term {
            return Err(Self::missing(node, &format!("announces term {term}")));
        }
        self.answers_its_request(node, to, message)?;
        self.overhead.sent(node, to, message)?;
        self.quorums.sent(node, to, message)?;
        let view = &self.views[node.prev().0 as usize];
        let held = view.durable.last_index().max(view.snapshot.0);
        let violation = match &message.body {
            Body::RequestVoteResponse(response) if response.granted && !response.pre_vote => {
                let voted = self.votes.get(&(term, node, view.data)) == Some(&to);
                (!voted).then(|| Self::missing(node, &format!("grants its vote in term {term} to node {to}")))
            }
            // Entries acknowledged in an earlier term may have been replaced since.
            Body::AppendEntriesResponse(response) => match response.outcome {
                AppendOutcome::Matched(index) if view.durable.term == term && index > held => {
                    Some(Self::missing(node, &format!("acknowledges entries up to {index}")).at(index))
                }
                _ => None,
            },
            Body::InstallSnapshotResponse(response)
                if response.outcome == InstallOutcome::Done && response.index > held =>
            {
                let what = format!("acknowledges the snapshot at index {}", response.index);
                Some(Self::missing(node, &what).at(response.index))
            }
            _ => None,
        };
        violation.map_or(Ok(()), Err)
    }

    fn arrived(&mut self, node: NodeId, from: NodeId, message: &Message) {
        self.overhead.arrived(node, from, message);
        self.quorums.arrived(node, from, message);
    }

    fn read_arrived(&mut self, node: NodeId, read: ReadId) {
        self.quorums.read_arrived(node, read);
    }

    fn read_granted(&mut self, node: NodeId, read: ReadId) -> CheckResult {
        self.quorums.read_granted(node, read)
    }

    /// State machine safety, in Raft's terms: all entries committed at an index have the same term.
    fn committed(&mut self, node: NodeId, slot: &Committed) -> CheckResult {
        if let Some(configuration) = &slot.configuration {
            self.neighbours_overlap(configuration)?;
        }
        let position = slot.index.prev().0 as usize;
        match self.committed.get(position) {
            None => {
                let by = self.leaders.keys().next_back().copied().unwrap_or_default();
                self.committed.push((slot.epoch, by));
            }
            Some((term, _)) if *term == slot.epoch => {}
            Some((term, _)) => {
                let detail = format!(
                    "node {node} commits {}@{}, but an entry of term {term} was committed there",
                    slot.index, slot.epoch
                );
                return Err(Violation::new("state-machine-safety", detail));
            }
        }
        Ok(())
    }

    /// Checks Raft's invariants after `node` has taken a step.
    ///
    /// Its term and commit index must never decrease. Further checks apply to a leader, in particular when it has just
    /// been elected or has advanced its commit index.
    fn stepped(&mut self, node: NodeId, replica: &Raft) -> CheckResult {
        self.quorums.stepped(node, replica)?;
        Self::voters_may_lead(node, replica)?;
        let view = &self.views[node.prev().0 as usize];
        let term = replica.term();
        let commit = replica.commit_index();
        let leads = replica.leads();
        if term < view.term || commit < view.commit {
            let detail = format!(
                "node {node} goes back from term {} to {term}, or from commit index {} to {commit}",
                view.term, view.commit
            );
            return Err(Violation::new("monotonic", detail).at(view.commit));
        }
        let led = view.leads && view.term == term;
        let before = view.commit;
        self.full_log_stays(node, replica, led)?;
        if leads && !led {
            self.new_leader(node, replica)?;
        }
        if leads {
            self.overhead.windows(node, &replica.server.options)?;
            self.matched_is_held(node, replica)?;
        }
        if leads && commit > before {
            self.leader_commit(node, replica)?;
        }
        if let Some(lost) = replica.server.lost {
            let detail =
                format!("node {node} reports that the leader lacks the committed entry {}", lost.index);
            return Err(Violation::new("leader-completeness", detail).at(Index(lost.index)));
        }
        let view = self.view(node);
        view.term = term;
        view.commit = commit;
        view.leads = leads;
        view.last = replica.last_index();
        Ok(())
    }

    /// Notes that the records which a restart finds are durable, including votes.
    fn found(&mut self, node: NodeId, up_to: Lsn) -> CheckResult {
        self.shadows[node.position()].found(up_to);
        self.durable(node, up_to)
    }

    /// Checks that a restarted server has recovered its newest snapshot, and all records that were found.
    fn restarted(&mut self, node: NodeId, replica: &Raft, snapshot: Option<&SnapshotMeta>) -> CheckResult {
        let found = snapshot.map_or(Index::ZERO, |meta| meta.index);
        let (durable, _) = self.view(node).snapshot;
        if found < durable {
            let detail =
                format!("node {node} restarts with snapshot {found}, but snapshot {durable} was durable");
            return Err(Violation::new("promises-survive", detail));
        }
        self.shadows[node.position()].restarted(replica, snapshot)?;
        let view = self.view(node);
        view.start(replica, snapshot);
        // A vote from an older copy of the disk is now also a vote of the new data directory.
        let vote = view.durable.voted_for.map(|vote| ((view.durable.term, node, view.data), vote));
        self.votes.extend(vote);
        self.quorums.started(node, Some(replica));
        Ok(())
    }

    fn elections(&self) -> u64 {
        self.leaders.len() as u64
    }
}
