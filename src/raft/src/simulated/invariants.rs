//! [`RaftInvariants`] and the invariants that it checks (§5, Figure 3).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consensusctl_core::simulation::{CheckResult, Simulated as _, Violation};
use consensusctl_core::{Configuration, DataId, Index, NodeId, VecMap};

use super::disk::{DiskWrite, NodeView};
use super::overhead::Overhead;
use super::quorums::{Quorums, is_quorum, those};
use super::shadow::{Shadow, Stimulus};
use crate::message::{AppendOutcome, Body, Message};
use crate::server::Raft;
use crate::storage::record::{Entry, Term};

/// The first entry that was seen with a given index and term. Later copies must match that entry.
#[derive(Clone, Debug)]
pub(super) struct KnownEntry {
    entry: Entry,
    prev_term: Option<Term>,
    node: NodeId,
}

/// Checks Raft's invariants.
#[derive(Debug, Default)]
pub struct RaftInvariants {
    pub(super) views: Vec<NodeView>,
    pub(super) shadows: Vec<Shadow>,
    /// The configuration with which the cluster began.
    pub(super) founders: Arc<Configuration>,
    /// The input of the current step.
    pub(super) stimulus: Option<Stimulus>,
    /// The last known contents of the data directories that nodes have lost, by node id and directory id.
    pub(super) lost: BTreeMap<(NodeId, Option<DataId>), Vec<NodeView>>,
    pub(super) leaders: BTreeMap<Term, NodeId>,
    /// All votes that were ever durable, by term, voter, and the voter's data directory.
    pub(super) votes: BTreeMap<(Term, NodeId, DataId), NodeId>,
    /// The newest round of read confirmation that each leader has sent in each term.
    pub(super) rounds: VecMap<(Term, NodeId), u64>,
    /// The terms in which each server has asked for votes (`false`) or pre-votes (`true`).
    pub(super) campaigns: BTreeSet<(Term, NodeId, bool)>,
    pub(super) overhead: Overhead,
    pub(super) quorums: Quorums,
    /// The entries known at each index, one per term. Indices start at 1.
    pub(super) entries: Vec<Vec<KnownEntry>>,
    /// For each index, starting at 1: the term of the committed entry, and the highest term that had a leader when the
    /// entry was first seen as committed. The entry was committed in that term or an earlier one.
    pub(super) committed: Vec<(Term, Term)>,
    /// The newest committed configuration.
    pub(super) configuration: Option<Arc<Configuration>>,
}

impl RaftInvariants {
    pub(super) fn view(&mut self, node: NodeId) -> &mut NodeView {
        &mut self.views[node.prev().0 as usize]
    }

    /// The entry with this index and term, if any server has written such an entry.
    pub(super) fn known_entry(&self, index: Index, term: Term) -> Option<&Entry> {
        let known = self.entries.get(index.prev().0 as usize)?;
        known.iter().map(|known| &known.entry).find(|entry| entry.term == term)
    }

    /// Checks that a response belongs to a request from the same term.
    ///
    /// The response must not confirm a round of read confirmation that the leader of that term has not started (Diss.
    /// §6.4), and must not grant or refuse a vote that was not requested in that term (§5.2).
    pub(super) fn answers_its_request(&mut self, node: NodeId, to: NodeId, message: &Message) -> CheckResult {
        let term = message.term;
        let newest = match &message.body {
            Body::AppendEntries(append) => {
                let newest = self.rounds.entry((term, node)).or_default();
                *newest = append.round.max(*newest);
                return Ok(());
            }
            // The bytes of an incomplete message show no term, so their answer may reach a server that does not lead.
            Body::AppendEntriesResponse(response) if response.outcome == AppendOutcome::Receiving => {
                (Some(&0), response.round)
            }
            Body::AppendEntriesResponse(response) => (self.rounds.get(&(term, to)), response.round),
            Body::RequestVote(request) => {
                self.campaigns.insert((term, node, request.pre_vote));
                return Ok(());
            }
            Body::RequestVoteResponse(response) => {
                return if self.campaigns.contains(&(term, to, response.pre_vote)) {
                    Ok(())
                } else {
                    let detail = format!(
                        "node {node} answers a vote request of node {to} in term {term}, but there was none"
                    );
                    Err(Violation::new("answers-its-request", detail))
                };
            }
            _ => return Ok(()),
        };
        match newest {
            (Some(newest), round) if round <= *newest => Ok(()),
            (newest, round) => Err(Violation::new(
                "answers-its-request",
                format!(
                    "node {node} confirms round {round} of node {to} in term {term}, but the newest is {}",
                    newest.map_or("none".to_owned(), u64::to_string)
                ),
            )),
        }
    }

    /// Log matching: if two logs have an entry with the same index and term, it is the same entry and has the same
    /// predecessor. By induction, all entries before it are the same, too.
    pub(super) fn log_matching(
        &mut self,
        node: NodeId,
        entry: &Entry,
        prev_term: Option<Term>,
    ) -> CheckResult {
        let position = entry.index.prev().0 as usize;
        if self.entries.len() <= position {
            self.entries.resize(position + 1, Vec::new());
        }
        let known = self.entries[position].iter_mut().find(|known| known.entry.term == entry.term);
        let Some(known) = known else {
            self.entries[position].push(KnownEntry { entry: entry.clone(), prev_term, node });
            return Ok(());
        };
        let same_before = known.prev_term.is_none() || prev_term.is_none() || known.prev_term == prev_term;
        known.prev_term = known.prev_term.or(prev_term);
        if known.entry == *entry && same_before {
            return Ok(());
        }
        let detail = format!(
            "entry {}@{} of node {node} follows term {prev_term:?} but that of node {} differs or follows \
                 term {:?}",
            entry.index, entry.term, known.node, known.prev_term
        );
        Err(Violation::new("log-matching", detail).at(entry.index))
    }

    /// Checks that the entries up to a commit index that is written to disk are really committed, because a restart
    /// will execute them.
    pub(super) fn recorded_commit_is_true(&mut self, node: NodeId, index: Index) -> CheckResult {
        let committed = self.committed.get(index.prev().0 as usize).map(|(term, _)| *term);
        let view = self.view(node);
        let written = view.written.term_at(index);
        // A leader may record an index in the step in which it commits it. The check of that step follows.
        if committed.map_or(view.leads, |term| written == Some(term)) {
            return Ok(());
        }
        let detail = format!(
            "node {node} records that its entry {index}@{written:?} is committed, but {committed:?} is"
        );
        Err(Violation::new("recorded-commits-are-true", detail).at(index))
    }

    /// Checks that a server's log stays within its memory limits.
    ///
    /// No server may keep more than `keep_log_bytes` of committed, durable entries in memory. A leader whose log has
    /// reached `max_memory_log_bytes` must not append further commands, although the append that reaches the limit may
    /// overshoot it.
    pub(super) fn full_log_stays(&mut self, node: NodeId, replica: &Raft, led: bool) -> CheckResult {
        let most = replica.server.options.max_memory_log_bytes;
        let tail = replica.server.options.keep_log_bytes;
        let log = &replica.server.log;
        let last = replica.last_index();
        let bytes = log.bytes();
        let kept = log.bytes_between(
            log.evicted_index().next().min(last),
            replica.commit_index().min(log.durable_index()),
        );
        if kept > tail {
            let detail = format!(
                "node {node} keeps {kept} bytes of committed entries in memory, but the limit is {tail}"
            );
            return Err(Violation::new("log-is-bounded", detail));
        }
        let is_full = replica.leads() && led && bytes >= most;
        let view = self.view(node);
        let adds_command = replica.entry(last).is_some_and(|entry| entry.proposal().is_some());
        if let Some(full_at) = view.full_at.filter(|full_at| is_full && *full_at < last && adds_command) {
            let detail = format!(
                "leader {node} adds entry {last} after {full_at}, but its log already exceeds {most} bytes"
            );
            return Err(Violation::new("log-is-bounded", detail).at(last));
        }
        view.full_at = is_full.then_some(last);
        Ok(())
    }

    /// Leader append-only: a leader never replaces or removes an entry of its log.
    pub(super) fn leader_append_only(&self, node: NodeId, write: DiskWrite) -> CheckResult {
        let view = &self.views[node.prev().0 as usize];
        let broken = match write {
            DiskWrite::Entry(index, term) => {
                view.leads
                    && term == view.term
                    && view.written.term == term
                    && index <= view.written.last_index()
            }
            DiskWrite::HardState(..) | DiskWrite::Reset(..) => false,
        };
        if !broken {
            return Ok(());
        }
        let last = view.written.last_index();
        let detail = format!(
            "node {node} leads term {} and writes {write:?}, but its log already ends at {last}",
            view.term
        );
        Err(Violation::new("leader-append-only", detail))
    }

    /// Checks Raft's invariants when `node` becomes the leader.
    ///
    /// No other node may have led the same term (Election Safety). The node must have every entry that was committed in
    /// an earlier term (Leader Completeness, §5.4.3).
    pub(super) fn new_leader(&mut self, node: NodeId, replica: &Raft) -> CheckResult {
        let term = replica.term();
        let first = *self.leaders.entry(term).or_insert(node);
        if first != node {
            let detail = format!("nodes {first} and {node} both lead term {term}");
            return Err(Violation::new("election-safety", detail));
        }
        // A late leader of an earlier term need not have entries that were committed in a later term.
        let earlier = self.committed.iter().rposition(|(_, by)| *by < term);
        let Some(position) = earlier else { return self.elected(node, replica) };
        let last = Index(position as u64 + 1);
        let wanted = Some(self.committed[position].0);
        let found = replica.term_at(last);
        if last >= replica.first_index() && found != wanted {
            let detail = format!(
                "node {node} leads term {term} without the committed entry {last}@{wanted:?}: it has {found:?} \
                     there"
            );
            return Err(Violation::new("leader-completeness", detail).at(last));
        }
        self.elected(node, replica)
    }

    /// Checks that a new leader has durable votes from a quorum. A vote counts only if the id of the voter's data
    /// directory matches the configuration.
    fn elected(&self, node: NodeId, replica: &Raft) -> CheckResult {
        let term = replica.term();
        let configuration = replica.server.configuration();
        let has_voted = |id| {
            let data = configuration.get(id).and_then(|member| member.data);
            data.is_some_and(|data| self.votes.get(&(term, id, data)) == Some(&node))
        };
        let mut undecided = (replica.commit_index().0..=replica.last_index().0).map(Index);
        let may_lead = undecided.any(|index| replica.configuration_at(index).is_voter(node));
        if is_quorum(configuration, has_voted) && may_lead {
            return Ok(());
        }
        let detail = format!(
            "node {node} leads term {term} with the durable votes of {}",
            those(configuration, has_voted)
        );
        Err(Violation::new("durable-before-counted", detail))
    }

    /// Checks that a voter remains willing to campaign until its removal is committed (Diss. §4.2.2).
    ///
    /// It may be the only server with an up-to-date log. A violation very rarely stalls a simulated cluster, so the
    /// rule is checked directly.
    pub(super) fn voters_may_lead(node: NodeId, replica: &Raft) -> CheckResult {
        let server = &replica.server;
        let committed = replica.configuration_at(replica.commit_index());
        let votes = committed
            .get(node)
            .is_some_and(|member| member.groups().contains(&true) && member.data == Some(server.data));
        if !votes || server.election.removed.is_some() || server.may_campaign() {
            return Ok(());
        }
        let detail = format!("node {node} votes in the committed configuration, but would not campaign");
        Err(Violation::new("voters-may-lead", detail))
    }

    /// Checks that the quorums of consecutive committed configurations overlap, and that each index has only one
    /// configuration.
    pub(super) fn neighbours_overlap(&mut self, next: &Arc<Configuration>) -> CheckResult {
        if self.configuration.as_ref().is_some_and(|newest| newest.index >= next.index) {
            return Ok(());
        }
        let before = self.configuration.replace(Arc::clone(next));
        let shares_voters = |before: &Arc<Configuration>| {
            before.voters()[..2].iter().any(|group| next.voters()[..2].contains(group))
        };
        if before.as_ref().is_none_or(shares_voters) {
            return Ok(());
        }
        let detail =
            format!("{next:?} follows {before:?}, but their quorums need not have a member in common");
        Err(Violation::new("neighbouring-quorums-meet", detail))
    }

    /// Checks that a leader was allowed to advance its commit index.
    ///
    /// The entry at the commit index must be from the leader's own term (§5.4.2), and a quorum must have it on disk.
    pub(super) fn leader_commit(&self, node: NodeId, replica: &Raft) -> CheckResult {
        let commit = replica.commit_index();
        let Some(term) = replica.term_at(commit) else { return Ok(()) };
        if term != replica.term() {
            let detail = format!(
                "node {node} leads term {} and commits entry {commit}@{term} by counting",
                replica.term()
            );
            return Err(Violation::new("commit-own-term", detail).at(commit));
        }
        // The one that applied before this step: the leader may have appended the next one.
        let configuration = replica.configuration_at(self.views[node.prev().0 as usize].last);
        let holds = |id: NodeId| {
            let data = configuration.get(id).and_then(|member| member.data);
            let view = &self.views[id.prev().0 as usize];
            // An acknowledgement may arrive after its sender has lost its data.
            let lost = self.lost.get(&(id, data)).into_iter().flatten();
            let mut views = lost.chain((data == Some(view.data)).then_some(view));
            views.any(|view| view.holds(commit, term))
        };
        if is_quorum(configuration, holds) {
            return Ok(());
        }
        let detail = format!(
            "node {node} commits entry {commit}@{term}, but it is only on the disks of {}",
            those(configuration, holds)
        );
        Err(Violation::new("durable-before-counted", detail).at(commit))
    }

    /// Checks that each follower has the entries up to the leader's match index on disk, because the leader never
    /// resends them. Followers in a later term are exempt: they may have replaced the entries.
    pub(super) fn matched_is_held(&self, node: NodeId, replica: &Raft) -> CheckResult {
        for (peer, data, index, next) in replica.progress() {
            if data.is_some_and(|data| data != self.views[peer.prev().0 as usize].data) {
                continue; // The leader does not know yet that this server has lost its data.
            }
            if next <= index {
                let detail = format!(
                    "node {node} is about to send entry {next} to node {peer}, which has confirmed those up to {index}"
                );
                return Err(Violation::new("matched-is-not-sent-again", detail).at(next));
            }
            let confirmed = self.overhead.confirmed(node, peer, replica.term());
            if index > confirmed {
                let detail = format!(
                    "node {node} believes that node {peer} has entry {index}, but in term {} that node has only confirmed \
                     those up to {confirmed}",
                    replica.term()
                );
                return Err(Violation::new("matched-is-confirmed", detail).at(index));
            }
            let view = &self.views[peer.prev().0 as usize];
            let below_log = index < replica.first_index();
            let held = index == Index::ZERO
                || view.written.term > replica.term()
                || replica.term_at(index).map_or(below_log, |term| view.holds(index, term));
            if !held {
                let detail = format!(
                    "node {node} leads term {} and believes that node {peer} has entry {index}, but it is not on \
                         that node's disk",
                    replica.term()
                );
                return Err(Violation::new("matched-is-held", detail).at(index));
            }
        }
        Ok(())
    }

    pub(super) fn missing(node: NodeId, what: &str) -> Violation {
        Violation::new("durable-before-sent", format!("node {node} {what}, but that is not on its disk"))
    }
}
