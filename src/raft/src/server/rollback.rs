//! Strict protection against rollbacks: a server that restarts may have got an older copy of its data directory.
//!
//! Such a server has forgotten votes and acknowledgements, and cannot tell. With [`RollbackProtection::Strict`], it
//! therefore promises nothing at first, and asks the others (the recovery protocol of Liskov and Cowling, "Viewstamped
//! Replication Revisited", 2012, §4.3). It waits until every quorum to which it may have belonged includes one that has
//! answered. In a cluster of n servers with quorums of q, these are n - q + 1 others. Then it knows enough to keep any
//! promise that it may have forgotten:
//!
//! - **Votes.** If a quorum elected a leader with its vote, one of those who answered was in that leader's term. So the
//!   server votes only in later terms than those of the answers.
//! - **Entries.** If a quorum committed an entry that the server had acknowledged, one of those who answered has it. So
//!   the server votes only for logs that are at least as up to date as the best one in the answers.
//! - **Promises on their way.** A leader or candidate may have counted a promise of the server's earlier incarnation,
//!   and still wait for others to form a quorum. So all answers that count carry a [`CrashVector`]: whoever counts them
//!   drops what an earlier incarnation of a server has promised. The servers that answered have durably recorded its
//!   new incarnation.
//!
//! The quorums are those of the newest configuration in the most up-to-date log that the server has heard of, committed
//! or not. The answers then amount to an election of that log: they meet every quorum of its configuration and of the
//! neighbouring ones, so it has all committed entries (§5.4.3, Diss. §4.1). The indices of configurations in different
//! logs cannot be compared, because a log may end in entries that a later leader has replaced.
//!
//! This protects against one rollback at a time: until the server has caught up, the others must not be rolled back,
//! too. It does not protect a server that sees no reason to ask: one with a new directory, or with a copy in which no
//! other server votes. Nor does it protect what a server has decided as the only voter.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consensusctl_core::{Configuration, Index, Lsn, NodeId, Setup, Time};

use super::progress::Progress;
use super::{Out, Raft, RoleState, Server, ignore_kind};
use crate::message::{Body, CrashVector, Message, RecoveryResponse};
use crate::options::{Options, RollbackProtection};
use crate::storage::record::Term;

/// What a server knows about incarnations of servers, and about promises that it may have forgotten.
#[derive(Debug)]
pub(crate) struct RecoveryState {
    /// The newest incarnation of each server that this server has heard of.
    pub(crate) crash_vector: CrashVector,
    /// This server's current incarnation.
    incarnation: u64,
    /// When to ask the other servers again about forgotten promises. `None` if the server knows enough.
    asks_at: Option<Time>,
    answers: BTreeMap<NodeId, RecoveryReport>,
    /// The last term in which the server may have voted and forgotten the vote.
    last_forgotten: Term,
}

/// Another server's answer to this server's recovery request.
#[derive(Debug)]
struct RecoveryReport {
    term: Term,
    /// The term and the index of the last entry that a candidate must have. Later messages may lower this position.
    last: (Term, Index),
    response: RecoveryResponse,
}

impl RecoveryReport {
    /// Whether the answer is from the data directory that holds the promises of member `id`.
    fn counts(&self, id: NodeId, members: &Configuration) -> bool {
        self.response.data.is_none_or(|data| members.trusts(id, data))
    }
}

impl RecoveryState {
    /// The state at the start of an incarnation. `crash_vector` holds the incarnations that were found on disk.
    pub(crate) fn new(setup: &Setup<Options>, mut crash_vector: CrashVector) -> Self {
        let is_strict = setup.options.rollback_protection == RollbackProtection::Strict;
        if is_strict || !crash_vector.is_empty() {
            crash_vector.note(setup.id, setup.incarnation);
        }
        Self {
            crash_vector,
            incarnation: setup.incarnation,
            asks_at: (is_strict && setup.restarted).then_some(setup.now),
            answers: BTreeMap::new(),
            last_forgotten: Term::ZERO,
        }
    }

    /// Whether the server may have forgotten promises, and must not make new ones.
    pub(crate) const fn is_in_doubt(&self) -> bool {
        self.asks_at.is_some()
    }

    /// When to ask the other servers again about forgotten promises.
    pub(crate) const fn deadline(&self) -> Option<Time> {
        self.asks_at
    }

    /// Whether a log has all entries that this server may have acknowledged and forgotten.
    pub(crate) fn is_up_to_date(&self, last: (Term, Index)) -> bool {
        self.answers.values().all(|answer| answer.last <= last)
    }

    /// Whether the server may have voted in a term, and forgotten it.
    pub(crate) fn may_have_voted(&self, term: Term) -> bool {
        term <= self.last_forgotten
    }

    /// Notes where the log of a server that asks for a vote ends. If a later leader has replaced entries at the end of
    /// that log, the entries were not committed.
    pub(crate) fn on_log(&mut self, id: NodeId, term: Term, last: (Term, Index)) {
        if let Some(answer) = self.answers.get_mut(&id)
            && term > answer.term
        {
            answer.last = answer.last.min(last);
        }
    }
}

impl Server {
    /// The newest configuration in the most up-to-date log that this server has heard of. After a restart, the server
    /// may have to ask members that it does not know yet.
    pub(crate) fn newest_members(&self) -> &Arc<Configuration> {
        let own = (self.log.last_term(), self.log.last_index());
        let best = self.recovery.answers.values().max_by_key(|answer| answer.last);
        let better = best.filter(|answer| answer.last > own);
        better.map_or(self.configurations.latest(), |answer| &answer.response.configuration)
    }

    /// The term and the index of the last entry that is known to be committed, also after a restart.
    fn last_committed(&self) -> (Term, Index) {
        let index = self.commit_index.max(self.configurations.decided(self.commit_index).index);
        (self.log.term_at(index).unwrap_or_default(), index)
    }

    /// Whether every quorum to which this server may have belonged includes a server that has answered.
    fn knows_enough(&self) -> bool {
        let members = self.newest_members();
        let has_answered =
            |id| self.recovery.answers.get(&id).is_some_and(|answer| answer.counts(id, members));
        members.quorums_include(self.id, has_answered)
    }

    /// Reduces the answer of each server that does not vote, or does not know that it votes, to its committed entries.
    /// Requiring the other entries of a candidate would prevent every election, because such a server cannot lead. An
    /// entry that such a server unknowingly helped to commit was committed by joint consensus, so the outgoing voters
    /// have the entry, too.
    fn discount_answers_of_non_voters(&mut self) {
        let members = Arc::clone(self.newest_members());
        for (id, answer) in &mut self.recovery.answers {
            let votes = members.is_voter(*id) && answer.response.configuration.is_voter(*id);
            if !votes || !answer.counts(*id, &members) {
                answer.last = (answer.response.commit_term, answer.response.commit_index);
            }
        }
    }

    /// The servers to ask about forgotten promises. Servers that have answered are included: a later leader may give
    /// them a better log, which no longer names members that are gone.
    fn servers_to_ask(&self) -> BTreeSet<NodeId> {
        let members = self.configuration().ids().chain(self.newest_members().ids());
        members.chain(self.recovery.answers.keys().copied()).filter(|id| *id != self.id).collect()
    }

    fn ask_others(&mut self, out: &mut Out) {
        self.recovery.asks_at = Some(self.now + self.options.vote_retry());
        for to in self.servers_to_ask() {
            self.send(to, Body::Recovery(self.recovery.incarnation), Lsn::ZERO, out);
        }
    }

    /// Sends a recovery request to a server that is not a known member, because all known members may have been
    /// replaced.
    pub(crate) fn ask_unknown(&self, id: NodeId, out: &mut Out) {
        if !self.servers_to_ask().contains(&id) {
            self.send(id, Body::Recovery(self.recovery.incarnation), Lsn::ZERO, out);
        }
    }

    /// Whether this server promises nothing before another server has told it what it may have forgotten.
    pub(crate) fn asks_others(&self) -> bool {
        self.recovery.is_in_doubt() && !self.knows_enough()
    }

    /// Asks again the servers that had more entries than this server has. Those servers may have been rolled back
    /// themselves since. If the entries were never committed, nobody has them any longer, and nobody could be elected.
    pub(crate) fn ask_about_missing_entries(&self, out: &mut Out) {
        if self.recovery.is_in_doubt() || self.messages_blocked() {
            return;
        }
        let own = (self.log.last_term(), self.log.last_index());
        for (to, _) in self.recovery.answers.iter().filter(|(_, answer)| answer.last > own) {
            self.send(*to, Body::Recovery(self.recovery.incarnation), Lsn::ZERO, out);
        }
    }

    /// Why this server makes no promises, for `status`.
    pub(crate) fn why_in_doubt(&self) -> Option<String> {
        self.recovery.is_in_doubt().then(|| {
            let answers = self.recovery.answers.len();
            let needed = self.newest_members().others_to_ask(self.id);
            format!(
                "no vote since the restart: {answers} of the {needed} others needed have said what may be missing here \
                 (rollback_protection = \"strict\")"
            )
        })
    }
}

impl Raft {
    /// Repeats the recovery request to the other servers, if a repeat is due.
    pub(crate) fn on_doubt_timeout(&mut self, out: &mut Out) {
        if self.server.recovery.deadline().is_some_and(|deadline| self.server.now >= deadline) {
            self.server.ask_others(out);
            self.end_doubt(out); // Nobody else may be needed.
        }
    }

    /// Handles the recovery request of another server that has restarted.
    pub(crate) fn on_recovery(&mut self, from: NodeId, incarnation: u64, out: &mut Out) {
        const KIND: &str = "Recovery";
        if incarnation < self.server.recovery.crash_vector.incarnation_of(from) {
            return ignore_kind(out, from, KIND, "it is from an earlier incarnation");
        }
        if !self.server.is_trusted() {
            return ignore_kind(out, from, KIND, "this server has lost its data");
        }
        self.note_incarnations(&CrashVector::from_iter([(from, incarnation)]), out);
        let server = &self.server;
        let log = &self.server.log;
        let (commit_term, commit_index) = server.last_committed();
        let response = RecoveryResponse {
            incarnation,
            last_index: log.last_index(),
            last_term: log.last_term(),
            configuration: Arc::clone(server.configurations.latest()),
            commit_index,
            commit_term,
            data: Some(server.data),
        };
        // Entries that are lost in a crash must not be missed later.
        server.send(from, Body::RecoveryResponse(response), log.lsn_at(log.last_index()), out);
    }

    /// Handles another server's answer to this server's recovery request.
    pub(crate) fn on_recovery_response(
        &mut self,
        from: NodeId,
        term: Term,
        response: RecoveryResponse,
        out: &mut Out,
    ) {
        let recovery = &mut self.server.recovery;
        if response.incarnation != recovery.incarnation {
            return ignore_kind(out, from, "RecoveryResponse", "nothing was asked");
        }
        let last = (response.last_term, response.last_index);
        if !recovery.is_in_doubt() {
            // Each answer to this incarnation would have been enough, so the one that demands the least counts.
            if let Some(answer) = recovery.answers.get_mut(&from) {
                answer.last = answer.last.min(last);
            }
            return;
        }
        recovery.answers.insert(from, RecoveryReport { term, last, response });
        self.end_doubt(out);
    }

    /// The server makes promises again once it knows enough.
    fn end_doubt(&mut self, out: &mut Out) {
        if !self.server.knows_enough() {
            return;
        }
        let terms = self.server.recovery.answers.values().map(|answer| answer.term);
        let term = terms.chain([self.server.term]).max().unwrap_or_default();
        self.become_follower(term, "the others are in a later term", out);
        let server = &mut self.server;
        server.discount_answers_of_non_voters();
        server.recovery.asks_at = None;
        server.recovery.last_forgotten = term;
        server.election.last_heard = server.now;
        server.reset_election_timer();
        server.note("knows again what it may have promised", out);
    }

    /// Notes the incarnations in a message that could count towards a quorum, and returns whether the message counts. A
    /// message does not count if it is from an earlier incarnation of its sender, or is a vote for an earlier
    /// incarnation of this server. A sender without strict protection may have heard of no incarnations at all.
    pub(crate) fn is_of_newest_incarnation(
        &mut self,
        from: NodeId,
        message: &Message,
        out: &mut Out,
    ) -> bool {
        let known = &self.server.recovery.crash_vector;
        if message.crash_vector == *known || message.crash_vector.is_empty() {
            return true;
        }
        let id = self.server.id;
        let is_vote = matches!(message.body, Body::RequestVoteResponse(_));
        if message.crash_vector.incarnation_of(from) < known.incarnation_of(from)
            || is_vote && message.crash_vector.incarnation_of(id) < known.incarnation_of(id)
        {
            return false;
        }
        self.note_incarnations(&message.crash_vector, out);
        true
    }

    /// Notes incarnations of other servers. What their earlier incarnations have promised to this server no longer
    /// counts.
    fn note_incarnations(&mut self, crash_vector: &CrashVector, out: &mut Out) {
        let server = &mut self.server;
        let known = &mut server.recovery.crash_vector;
        let others = crash_vector.iter().filter(|(id, _)| *id != server.id);
        let newer: Vec<NodeId> =
            others.filter(|(id, incarnation)| known.note(*id, *incarnation)).map(|(id, _)| id).collect();
        if newer.is_empty() {
            return;
        }
        known.note(server.id, server.recovery.incarnation);
        server.write_hard_state(out);
        match &mut self.state {
            RoleState::Follower => {}
            RoleState::Candidate(campaign) => {
                campaign.granted.retain(|id| !newer.contains(id));
                campaign.refused.retain(|id| !newer.contains(id));
            }
            RoleState::Leader(leader) => {
                for (_, peer) in leader.peers.iter_mut().filter(|(id, _)| newer.contains(id)) {
                    *peer = Progress::new(server.log.last_index(), server.now);
                }
            }
        }
    }
}
