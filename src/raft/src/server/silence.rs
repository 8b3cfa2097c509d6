//! Tells a slow peer from a silent peer. Nothing here affects safety.
//!
//! Heartbeats wait behind entries, and a large entry can take many election timeouts on a narrow link. So a follower
//! treats the bytes of an incomplete message like a heartbeat, and answers with [`AppendOutcome::Receiving`].
//!
//! The bytes show no term, and may come from the queue of a leader that has stepped down. Such a server soon asks for
//! pre-votes, on a lane that overtakes the queue. From then on, that server's bytes delay no election.
//!
//! A server whose own timer fires late has not been running, and its peers' messages may still be unread. The server
//! then waits a little longer, but only once, so that constant lateness disables no timer.

use std::time::Duration;

use consensusctl_core::transport::{Lane, LinkEvent, TRANSFER_PATIENCE};
use consensusctl_core::{Lsn, NodeId, Role, Time, VecMap};

use super::{Out, Raft, Server};
use crate::message::lanes::{APPEND_ENTRIES, FORWARD, INSTALL_SNAPSHOT};
use crate::message::{AppendEntriesResponse, AppendOutcome, Body, Message};
use crate::storage::record::Term;

/// What a server knows about incomplete messages from leaders.
#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    /// The sender and the time of the last bytes that have restarted the election timer.
    latest: Option<(NodeId, Time)>,
    /// When each sender's bytes may be answered again.
    next_answer: VecMap<NodeId, Time>,
    /// The highest term in which each peer has asked for a pre-vote. The peer can lead only later terms.
    pre_votes: VecMap<NodeId, Term>,
}

impl Arrivals {
    /// Notes whether a message shows that its sender does not lead.
    pub(crate) fn on_message(&mut self, from: NodeId, message: &Message) {
        if matches!(&message.body, Body::RequestVote(request) if request.pre_vote) {
            let term = self.pre_votes.entry(from).or_default();
            *term = message.term.max(*term);
            // The earlier bytes must not count again in the next term.
            self.latest.take_if(|(peer, _)| *peer == from);
        }
    }
}

impl Raft {
    /// Handles a report of the link to `peer`.
    pub(crate) fn on_link(&mut self, peer: NodeId, event: LinkEvent, out: &mut Out) {
        let server = &mut self.server;
        server.paths.on_event(server.now, peer, event);
        server.backlog.on_link(server.now, event);
        let LinkEvent::Arriving { lane: Lane::Request(rpc), .. } = event else { return };
        if server.is_leader() || !matches!(rpc, APPEND_ENTRIES | INSTALL_SNAPSHOT) {
            return;
        }
        if server.may_be_leader(peer) && self.role() != Role::Candidate {
            // Otherwise, followers whose connections stall at different times would add up to a quorum of pre-votes.
            self.become_follower(self.server.term, "a leader's message is arriving", out);
            self.server.arrivals.latest = Some((peer, self.server.now));
            self.server.await_leader();
        }
        let server = &mut self.server;
        if rpc == INSTALL_SNAPSHOT {
            server.await_piece(peer);
        }
        server.answer_bytes(peer, out);
    }
}

impl Server {
    /// Whether bytes from `peer` count as a leader's sign of life.
    ///
    /// After a restart or an election, the incomplete message may be the one that will name the leader. So any peer
    /// counts while no leader is known, but for a shorter time.
    fn may_be_leader(&self, peer: NodeId) -> bool {
        let patience = match self.election.leader {
            Some(leader) if leader == peer => TRANSFER_PATIENCE.limit,
            Some(_) => return false,
            None => TRANSFER_PATIENCE.first,
        };
        let has_given_up = self.arrivals.pre_votes.get(&peer).is_some_and(|term| *term >= self.term);
        !has_given_up && self.now.since(self.election.last_heard) < patience
    }

    /// Whether a leader has shown a sign of life within the minimum election timeout, plus any tolerated stall.
    pub(crate) fn receives_from_leader(&self) -> bool {
        let patience = self.options.election_timeout_min() + self.stalls.allowance(self.now, &self.options);
        let message = self.election.leader.map(|leader| (leader, self.election.last_heard));
        self.arrivals
            .latest
            .into_iter()
            .chain(message)
            .any(|(peer, at)| self.now.since(at) < patience && self.may_be_leader(peer))
    }

    /// Tells `peer` that its bytes arrive, at most once per heartbeat interval. Round 0 confirms no read.
    fn answer_bytes(&mut self, peer: NodeId, out: &mut Out) {
        let next_answer = self.arrivals.next_answer.entry(peer).or_default();
        if self.now < *next_answer {
            return;
        }
        *next_answer = self.now + self.options.heartbeat_interval();
        let response = AppendEntriesResponse { round: 0, data: self.data, outcome: AppendOutcome::Receiving };
        self.send(peer, Body::AppendEntriesResponse(response), Lsn::ZERO, out);
    }

    /// For how long `follower`, whose last response arrived at `responded`, has been silent.
    ///
    /// A response may wait behind the follower's forwarded proposals. Their bytes do not show that the follower still
    /// hears the leader, so the bytes count for at most the minimum election timeout.
    pub(crate) fn silence_of(&self, follower: NodeId, responded: Time) -> Duration {
        let forwarded = self.paths.to(follower).last_arriving(Lane::Request(FORWARD)).unwrap_or(responded);
        self.now.since(forwarded.clamp(responded, responded + self.options.election_timeout_min()))
    }

    /// Until when this server blames no peer, because the server has overslept `deadline`; `None` if it is punctual.
    pub(crate) fn grace_after(&self, deadline: Time) -> Option<Time> {
        let lateness = self.now.since(deadline);
        let grace = lateness.min(self.options.election_timeout_min());
        (lateness > self.options.heartbeat_interval()).then(|| self.now + grace)
    }

    /// Postpones an election timeout that this server has overslept, once after each sign of life of its leader.
    pub(crate) fn excuse_leader(&mut self) {
        if self.election.leader.is_some()
            && let Some(grace) = self.grace_after(self.election.deadline)
            && !std::mem::replace(&mut self.election.is_postponed, true)
        {
            self.election.deadline = grace;
        }
    }
}
