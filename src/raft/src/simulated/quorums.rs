//! The rules about members and quorums, checked at the step where they apply. Their violations rarely have a
//! consequence, so a run that waited for a consequence would find few violations.
//!
//! Quorums are counted here, from the messages that a server has really got, and not by [`Configuration`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::text::joined;
use consensusctl_core::{Configuration, DataId, NodeId, ReadId, Role, VecMap};

use crate::message::{AppendOutcome, Attempt, Body, Message};
use crate::server::Raft;
use crate::storage::record::Term;

/// A logical timestamp: the number of events that the checker has observed so far.
type Moment = u64;

/// Whether a majority of the outgoing voters agrees, and also a majority of the incoming voters (§6).
pub(super) fn is_quorum(configuration: &Configuration, agrees: impl Fn(NodeId) -> bool) -> bool {
    // For each of the two groups, the number of voters that agree minus the number of the other voters.
    let mut margins = [0_i32; 2];
    for (id, member) in configuration.members().filter(|(_, member)| member.votes()) {
        let vote = if agrees(id) { 1 } else { -1 };
        for (margin, is_in_group) in margins.iter_mut().zip(member.groups()) {
            *margin += vote * i32::from(is_in_group);
        }
    }
    margins.iter().all(|margin| *margin > 0)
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
    /// The servers, by the positions of their ids.
    servers: Vec<ObservedServer>,
    /// The `ReadIndex` requests that each server sent before its most recent restart.
    earlier_attempts: BTreeSet<(NodeId, Attempt)>,
    /// Whether the message that is being handled is a `TimeoutNow`.
    is_asked_to_campaign: bool,
}

/// What the simulator's quorum checks have observed of one Raft server since it started: its configurations, vote
/// requests and reads.
#[derive(Debug, Default)]
struct ObservedServer {
    /// The configurations that the server has used, each with the last moment of its use.
    used: Vec<(Arc<Configuration>, Moment)>,
    term: Term,
    /// Whether the server believes that it was removed.
    is_removed: bool,
    pre_votes: BTreeSet<(Term, NodeId)>,
    /// When each read of the server's clients arrived.
    reads: VecMap<ReadId, Moment>,
    /// The arrival time and the data directory of each `ReadIndex` request, keyed by term, sender and attempt.
    requests: BTreeMap<(Term, NodeId, Attempt), (Moment, DataId)>,
    /// When the server first sent each of its `ReadIndex` requests.
    attempts: VecMap<Attempt, Moment>,
    /// The send time of the server's newest read index request that has been answered.
    answered: Moment,
    /// When the server first sent each round of read confirmation.
    rounds: VecMap<(Term, u64), Moment>,
    /// For each follower, the start time of the newest heartbeat round that it has acknowledged.
    confirmed: VecMap<(NodeId, DataId), Moment>,
}

impl ObservedServer {
    /// Whether a quorum has confirmed the leadership of server `id` in a heartbeat round that began after `moment`
    /// (Diss. §6.4). For a follower's reads, the follower's request counts as a confirmation by `asker`.
    fn has_led_since(&self, id: NodeId, moment: Moment, asker: Option<(NodeId, DataId)>) -> bool {
        self.used.iter().rev().take_while(|(_, until)| *until >= moment).any(|(configuration, _)| {
            let voter = |peer| Some((peer, configuration.get(peer)?.data?));
            let has_confirmed = |voter| {
                asker == Some(voter) || self.confirmed.get(&voter).is_some_and(|round| *round > moment)
            };
            is_quorum(configuration, |peer| peer == id || voter(peer).is_some_and(has_confirmed))
        })
    }
}

impl Quorums {
    pub(super) fn new(nodes: &[NodeId]) -> Self {
        Self { servers: nodes.iter().map(|_| ObservedServer::default()).collect(), ..Self::default() }
    }

    fn tick(&mut self, node: NodeId) -> (Moment, &mut ObservedServer) {
        self.now += 1;
        (self.now, &mut self.servers[node.position()])
    }

    /// Resets what has been observed about the server `node`, which has just started or restarted.
    pub(super) fn started(&mut self, node: NodeId, replica: Option<&Raft>) {
        let before = std::mem::take(&mut self.servers[node.position()]);
        self.earlier_attempts.extend(before.attempts.keys().map(|attempt| (node, *attempt)));
        replica.inspect(|replica| self.note_state(node, replica));
    }

    pub(super) fn arrived(&mut self, node: NodeId, from: NodeId, message: &Message) {
        let (now, server) = self.tick(node);
        match &message.body {
            Body::TimeoutNow => self.is_asked_to_campaign = true,
            Body::RequestVoteResponse(response) if response.pre_vote && response.granted => {
                server.pre_votes.insert((message.term, from));
            }
            Body::AppendEntriesResponse(response) if response.outcome != AppendOutcome::Receiving => {
                let sent = server.rounds.get(&(message.term, response.round)).copied().unwrap_or_default();
                let confirmed = server.confirmed.entry((from, response.data)).or_default();
                *confirmed = sent.max(*confirmed);
            }
            Body::ReadIndex(request) => {
                server.requests.entry((message.term, from, request.attempt)).or_insert((now, request.data));
            }
            Body::ReadIndexResponse(response) => {
                let sent = server.attempts.get(&response.attempt).copied().unwrap_or_default();
                server.answered = sent.max(server.answered);
            }
            _ => {}
        }
    }

    pub(super) fn sent(&mut self, node: NodeId, to: NodeId, message: &Message) -> CheckResult {
        if let Body::ReadIndex(request) = message.body
            && self.earlier_attempts.contains(&(node, request.attempt))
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
            Body::ReadIndex(request) => _ = server.attempts.entry(request.attempt).or_insert(now),
            Body::ReadIndexResponse(response) => {
                let asked = server.requests.get(&(message.term, to, response.attempt));
                if asked.is_none_or(|(at, data)| !server.has_led_since(node, *at, Some((to, *data)))) {
                    let detail = format!(
                        "node {node} gives node {to} a read point, but no quorum has confirmed a round since the request"
                    );
                    return Err(Violation::new("reads-rest-on-a-quorum", detail));
                }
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
        if asked.is_some_and(|asked| server.answered > asked || server.has_led_since(node, asked, None)) {
            return Ok(());
        }
        let detail = format!(
            "node {node} serves a read, but neither a leader nor a quorum has answered since it arrived"
        );
        Err(Violation::new("reads-rest-on-a-quorum", detail))
    }

    /// Checks the quorum invariants after the server `node` has handled an input.
    pub(super) fn stepped(&mut self, node: NodeId, replica: &Raft) -> CheckResult {
        let is_asked_to = std::mem::take(&mut self.is_asked_to_campaign);
        let (_, server) = self.tick(node);
        let removed = replica.server.election.removed;
        let own = replica.server.configuration().index;
        if let (false, Some(index)) = (std::mem::replace(&mut server.is_removed, removed.is_some()), removed)
            && index <= own
        {
            let detail =
                format!("node {node} has configuration {own}, but stops campaigning because of {index}");
            return Err(Violation::new("newest-configuration-applies", detail));
        }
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
        let configuration = replica.server.configurations.latest();
        server.term = replica.term();
        if let Some((_, until)) = server.used.last_mut() {
            *until = now;
        }
        if server.used.last().is_none_or(|(last, _)| !Arc::ptr_eq(last, configuration)) {
            server.used.push((Arc::clone(configuration), now));
        }
    }
}
