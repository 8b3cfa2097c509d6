//! The rules about members and quorums, checked at the step where they apply. Their violations rarely have a
//! consequence, so a run that waited for a consequence would find few violations.
//!
//! Quorums are counted here, from the messages that a server has really got, and not by [`Configuration`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::text::joined;
use consensusctl_core::{Configuration, DataId, Index, NodeId, ReadId, Role, Time};

use crate::message::{Attempt, Body, Message, RequestVote};
use crate::server::Raft;
use crate::storage::record::{Entry, Term};

/// A logical timestamp: the number of events that the checker has observed so far.
type Moment = u64;

/// Whether a majority of the outgoing voters agrees, and also a majority of the incoming voters (§6).
pub(super) fn is_quorum(configuration: &Configuration, agrees: impl Fn(NodeId) -> bool) -> bool {
    let has_majority =
        |voters: &BTreeSet<NodeId>| 2 * voters.iter().filter(|id| agrees(**id)).count() > voters.len();
    configuration.voters()[..2].iter().all(has_majority)
}

/// Formats the members for which `agrees` holds, together with all voters, for an error message.
pub(super) fn those(configuration: &Configuration, agrees: impl Fn(NodeId) -> bool) -> String {
    let voters = &configuration.voters()[..2];
    let groups =
        joined(voters.iter().collect::<BTreeSet<_>>().into_iter().map(|ids| format!("{{{}}}", joined(ids))));
    format!("{{{}}} of the voters {groups}", joined(configuration.ids().filter(|id| agrees(*id))))
}

#[derive(Debug, Default)]
pub(super) struct Quorums {
    now: Moment,
    /// All configurations that were ever written.
    configurations: BTreeMap<(Index, Term), Arc<Configuration>>,
    servers: BTreeMap<NodeId, ObservedServer>,
    /// The `ReadIndex` requests that each server sent before its most recent restart.
    earlier_attempts: BTreeSet<(NodeId, Attempt)>,
    /// The election message that is being handled, if any: its sender, its term, and the `RequestVote`, or `None` for a
    /// `TimeoutNow`.
    arrival: Option<(NodeId, Term, Option<RequestVote>)>,
}

/// What the simulator's quorum checks have observed of one Raft server since it started: its configurations, vote
/// requests and reads.
#[derive(Debug, Default)]
struct ObservedServer {
    /// The configurations that the server has used, each with the last moment of its use.
    used: Vec<(Arc<Configuration>, Moment)>,
    /// The term and the index of the server's last entry.
    last: (Term, Index),
    term: Term,
    /// Whether the server believes that it was removed.
    is_removed: bool,
    /// The time until which the server assumes that its leader is alive; `None` if it knows no leader.
    led_until: Option<Time>,
    /// The vote requests that the server may grant: the term, the candidate, and whether it is a pre-vote.
    may_grant: BTreeSet<(Term, NodeId, bool)>,
    pre_votes: BTreeSet<(Term, NodeId)>,
    /// When each read of the server's clients arrived.
    reads: BTreeMap<ReadId, Moment>,
    /// The arrival time of each `ReadIndex` request at this server, keyed by sender and attempt.
    requests: BTreeMap<(NodeId, Attempt), Moment>,
    /// When the server first sent each of its `ReadIndex` requests.
    attempts: BTreeMap<Attempt, Moment>,
    /// The send time of the server's newest read index request that has been answered.
    answered: Moment,
    /// When the server first sent each round of read confirmation.
    rounds: BTreeMap<(Term, u64), Moment>,
    /// For each follower, the start time of the newest heartbeat round that it has acknowledged.
    confirmed: BTreeMap<(NodeId, DataId), Moment>,
}

impl ObservedServer {
    /// Whether a quorum has confirmed the leadership of server `id` in a heartbeat round that began after `moment`
    /// (Diss. §6.4).
    fn has_led_since(&self, id: NodeId, moment: Moment) -> bool {
        self.used.iter().rev().take_while(|(_, until)| *until >= moment).any(|(configuration, _)| {
            let confirmed = |peer| self.confirmed.get(&(peer, configuration.get(peer)?.data?));
            is_quorum(configuration, |peer| {
                peer == id || confirmed(peer).is_some_and(|round| *round > moment)
            })
        })
    }
}

impl Quorums {
    fn tick(&mut self, node: NodeId) -> (Moment, &mut ObservedServer) {
        self.now += 1;
        (self.now, self.servers.entry(node).or_default())
    }

    pub(super) fn wrote(&mut self, entry: &Entry) {
        if let Some(configuration) = entry.configuration() {
            self.configurations.insert((entry.index, entry.term), Arc::clone(configuration));
        }
    }

    /// Resets what has been observed about the server `node`, which has just started or restarted.
    pub(super) fn started(&mut self, node: NodeId, replica: Option<&Raft>) {
        let before = self.servers.remove(&node).unwrap_or_default();
        self.earlier_attempts.extend(before.attempts.into_keys().map(|attempt| (node, attempt)));
        replica.inspect(|replica| self.note_state(node, replica));
    }

    pub(super) fn arrived(&mut self, node: NodeId, from: NodeId, message: &Message) {
        let (now, server) = self.tick(node);
        match &message.body {
            Body::RequestVote(request) => self.arrival = Some((from, message.term, Some(request.clone()))),
            Body::TimeoutNow => self.arrival = Some((from, message.term, None)),
            Body::RequestVoteResponse(response) if response.pre_vote && response.granted => {
                server.pre_votes.insert((message.term, from));
            }
            Body::AppendEntriesResponse(response) => {
                let sent = server.rounds.get(&(message.term, response.round)).copied().unwrap_or_default();
                let confirmed = server.confirmed.entry((from, response.data)).or_default();
                *confirmed = sent.max(*confirmed);
            }
            Body::ReadIndex(attempt) => _ = server.requests.entry((from, *attempt)).or_insert(now),
            Body::ReadIndexResponse(response) => {
                let sent = server.attempts.get(&response.attempt).copied().unwrap_or_default();
                server.answered = sent.max(server.answered);
            }
            _ => {}
        }
    }

    pub(super) fn sent(&mut self, node: NodeId, to: NodeId, message: &Message) -> CheckResult {
        if let Body::ReadIndex(attempt) = message.body
            && self.earlier_attempts.contains(&(node, attempt))
        {
            let detail =
                format!("node {node} numbers a request for a read point like one from before its restart");
            return Err(Violation::new("answers-its-request", detail));
        }
        let (now, server) = self.tick(node);
        match &message.body {
            Body::AppendEntries(append) => {
                _ = server.rounds.entry((message.term, append.round)).or_insert(now);
            }
            Body::ReadIndex(attempt) => _ = server.attempts.entry(*attempt).or_insert(now),
            Body::ReadIndexResponse(response) => {
                let asked = server.requests.get(&(to, response.attempt));
                if asked.is_none_or(|asked| !server.has_led_since(node, *asked)) {
                    let detail = format!(
                        "node {node} gives node {to} a read point, but no quorum has confirmed a round since the request"
                    );
                    return Err(Violation::new("reads-rest-on-a-quorum", detail));
                }
            }
            Body::RequestVoteResponse(response)
                if response.granted && !server.may_grant.contains(&(message.term, to, response.pre_vote)) =>
            {
                let vote = if response.pre_vote { "pre-vote" } else { "vote" };
                let detail = format!(
                    "node {node} gives node {to} its {vote} in term {}, although it has a newer log or a live leader",
                    message.term
                );
                return Err(Violation::new("votes-go-to-who-can-win", detail));
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn read_arrived(&mut self, node: NodeId, read: ReadId) {
        let (now, server) = self.tick(node);
        server.reads.insert(read, now);
    }

    /// Checks that a linearizable read may be served. After the read arrived, the server must have asked the leader and
    /// got an answer, or have had its own leadership confirmed by a quorum.
    pub(super) fn read_granted(&mut self, node: NodeId, read: ReadId) -> CheckResult {
        let (_, server) = self.tick(node);
        let asked = server.reads.remove(&read);
        if asked.is_some_and(|asked| server.answered > asked || server.has_led_since(node, asked)) {
            return Ok(());
        }
        let detail = format!(
            "node {node} serves a read, but neither a leader nor a quorum has answered since it arrived"
        );
        Err(Violation::new("reads-rest-on-a-quorum", detail))
    }

    /// Checks the quorum invariants after the server `node` has handled an input.
    ///
    /// `committed` has one pair for each committed entry, starting at index 1. The first element of a pair is the
    /// entry's term.
    pub(super) fn stepped(
        &mut self,
        node: NodeId,
        replica: &Raft,
        committed: &[(Term, Term)],
    ) -> CheckResult {
        self.uses_newest_configuration(node, replica, committed)?;
        let arrival = self.arrival.take();
        let (_, server) = self.tick(node);
        if let Some((from, term, Some(request))) = &arrival {
            let has_leader = server.led_until.is_some_and(|until| replica.server.now < until);
            if (request.last_term, request.last_index) >= server.last && (request.transfer || !has_leader) {
                server.may_grant.insert((*term, *from, request.pre_vote));
            }
        }
        let removed = replica.server.election.removed;
        let own = replica.server.configuration().index;
        if let (false, Some(index)) = (std::mem::replace(&mut server.is_removed, removed.is_some()), removed)
            && index <= own
        {
            let detail =
                format!("node {node} has configuration {own}, but stops campaigning because of {index}");
            return Err(Violation::new("newest-configuration-applies", detail));
        }
        let is_asked_to = matches!(arrival, Some((_, _, None)));
        if replica.role() == Role::Candidate && replica.term() > server.term && !is_asked_to {
            let configuration = replica.server.configuration();
            let agrees = |id| id == node || server.pre_votes.contains(&(replica.term().prev(), id));
            if !is_quorum(configuration, agrees) {
                let term = replica.term();
                let those = those(configuration, agrees);
                let detail = format!("node {node} campaigns in term {term} with the pre-votes of {those}");
                return Err(Violation::new("campaigns-follow-pre-votes", detail));
            }
        }
        self.note_state(node, replica);
        Ok(())
    }

    fn note_state(&mut self, node: NodeId, replica: &Raft) {
        let (now, server) = self.tick(node);
        let raft = &replica.server;
        let configuration = replica.server.configurations.latest();
        server.term = replica.term();
        server.last = (raft.log.last_term(), raft.log.last_index());
        let heard = if replica.role() == Role::Leader { raft.now } else { raft.election.last_heard };
        server.led_until = raft.election.leader.map(|_| heard + raft.options.election_timeout_min());
        if let Some((_, until)) = server.used.last_mut() {
            *until = now;
        }
        if server.used.last().is_none_or(|(last, _)| !Arc::ptr_eq(last, configuration)) {
            server.used.push((Arc::clone(configuration), now));
        }
    }

    /// Checks that `replica` uses the newest configuration in its log or snapshot, whether or not that configuration is
    /// committed (§6).
    fn uses_newest_configuration(
        &self,
        node: NodeId,
        replica: &Raft,
        committed: &[(Term, Term)],
    ) -> CheckResult {
        let term_at =
            |index: Index| replica.term_at(index).or(committed.get(index.prev().0 as usize).map(|at| at.0));
        let mut written = self.configurations.range(..(replica.last_index().next(), Term::ZERO)).rev();
        let newest =
            written.find(|((index, term), _)| term_at(*index) == Some(*term)).map(|(_, newest)| newest);
        let used = replica.server.configuration();
        if newest.map_or(used.index == Index::ZERO, |newest| **newest == *used) {
            return Ok(());
        }
        let newest = newest.map_or(Index::ZERO, |newest| newest.index);
        let detail =
            format!("node {node} uses configuration {}, but the newest that it has is {newest}", used.index);
        Err(Violation::new("newest-configuration-applies", detail))
    }
}
