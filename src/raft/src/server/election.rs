//! Elections: §5.2, §5.4.1; pre-vote Diss. §9.6; leader stickiness Diss. §4.2.3.

use std::collections::BTreeSet;

use consensusctl_core::{Lsn, MessagePhase, NodeId, QuorumReached, Role, Time, TraceEvent, probe};

use super::{Out, Raft, RoleState, Server, ignore_kind};
use crate::message::lanes::REQUEST_VOTE;
use crate::message::{Body, RequestVote, RequestVoteResponse};
use crate::storage::record::Term;

/// The state that a server has only while it campaigns.
#[derive(Debug, Default)]
pub(crate) struct Campaign {
    /// Whether the server only asks if it could win an election, without changing its term (Diss. §9.6).
    pub(crate) pre_vote: bool,
    /// Whether the old leader requested the election.
    pub(crate) transfer: bool,
    /// The servers that granted their vote, including the candidate itself once its own vote is durable.
    pub(crate) granted: BTreeSet<NodeId>,
    /// The servers that have refused their vote in this term, and are not asked again.
    ///
    /// Refused pre-votes are not recorded, because they are not final. A server may refuse a pre-vote merely because it
    /// still hears from a leader, or its response may belong to an earlier campaign in the same term.
    pub(crate) refused: BTreeSet<NodeId>,
    /// When to ask again the servers that did not answer.
    pub(crate) retry_deadline: Time,
    /// Whether the first requests are overdue, so that further requests are copies.
    is_repeating: bool,
}

impl Campaign {
    pub(crate) fn role(&self) -> Role {
        if self.pre_vote { Role::PreCandidate } else { Role::Candidate }
    }
}

/// A borrowed handle to a server that is a candidate or pre-candidate. Votes can be counted only through this type.
#[derive(Debug)]
pub(crate) struct Campaigning<'a> {
    pub(crate) server: &'a mut Server,
    pub(crate) campaign: &'a mut Campaign,
}

/// What a campaigning server has won from a quorum: the pre-vote or the election.
#[derive(Debug)]
enum Won {
    PreVote,
    Election(Elected),
}

/// The proof that a quorum has elected this server. A server cannot become the leader without this proof.
#[derive(Debug)]
pub(crate) struct Elected {
    handed_over: bool,
}

impl Elected {
    /// Whether the old leader requested the election.
    pub(crate) fn is_handed_over(&self) -> bool {
        self.handed_over
    }
}

impl Campaigning<'_> {
    /// Returns whether the server has won the pre-vote or the election, or `None` if it has won neither yet.
    ///
    /// Both need a quorum. An election also needs the server's own vote to be durable.
    fn won(&self) -> Option<Won> {
        let Self { server, campaign } = self;
        if !server.configuration().has_quorum(|id| campaign.granted.contains(&id)) {
            return None;
        }
        if campaign.pre_vote {
            return Some(Won::PreVote);
        }
        // A server does not lead without its own durable vote, or it might vote for another server after a crash. If a
        // snapshot is saved in the meantime, term and vote are written again, and the election waits for that record,
        // too.
        let is_durable = campaign.granted.contains(&server.id) && server.disk.is_hard_state_durable();
        is_durable.then_some(Won::Election(Elected { handed_over: campaign.transfer }))
    }

    /// Counts another server's vote (§5.2). Returns `Some` if this server has now won the pre-vote or the election.
    ///
    /// A server that has lost its data could vote twice, so a vote counts only if the id of the voter's data directory
    /// matches the configuration (invariant 10). The candidate cannot leave this check to the voter, because the
    /// voter's configuration may come from a deposed leader.
    fn count_vote(&mut self, from: NodeId, response: &RequestVoteResponse) -> Option<Won> {
        let is_trusted = self.server.configuration().trusts(from, response.data);
        if response.granted && is_trusted {
            self.campaign.refused.remove(&from);
            self.campaign.granted.insert(from);
        } else if !response.pre_vote && !self.campaign.granted.contains(&from) {
            self.campaign.refused.insert(from);
        }
        self.won()
    }

    /// Counts this candidate's vote for itself, but only once that vote is durable (invariant 1). Returns `Some` if the
    /// election is now won.
    fn count_own_vote(&mut self) -> Option<Won> {
        if self.campaign.pre_vote || !self.server.disk.is_hard_state_durable() {
            return None;
        }
        self.campaign.granted.insert(self.server.id);
        self.won()
    }

    /// Repeats the request for a vote to the servers that did not answer.
    fn on_timeout(&mut self, out: &mut Out) {
        let Self { server, campaign } = self;
        if server.now >= campaign.retry_deadline {
            campaign.retry_deadline = server.now + server.options.vote_retry();
            campaign.is_repeating = true;
            if !server.messages_blocked() {
                server.broadcast_request_vote(campaign, out);
            }
        }
    }
}

impl Server {
    /// Whether this server heard from a leader recently enough to refuse a candidate (Diss. §4.2.3). A leader counts as
    /// hearing from itself: it steps down on its own when a quorum does not respond.
    pub(crate) fn hears_from_leader(&self) -> bool {
        let heard = self.now.since(self.election.last_heard) < self.options.election_timeout_min();
        self.is_leader() || (self.election.leader.is_some() && heard) || self.receives_from_leader()
    }

    /// Returns the reason why this server cannot start an election now, or `None` if it can.
    ///
    /// The only reason is an unresponsive disk, with which the server could neither persist its own vote nor append
    /// entries as leader.
    fn cannot_campaign(&self) -> Option<&'static str> {
        let stalled = self.disk.lag(self.now) >= self.options.election_timeout_max();
        (stalled || !self.disk.is_hard_state_durable()).then_some("no campaign: the disk does not respond")
    }

    /// Whether this server may start an election: it is a voter, and no peer has told it that it was removed.
    pub(crate) fn may_campaign(&self) -> bool {
        self.may_lead() && self.election.removed.is_none()
    }

    fn new_campaign(&self) -> Campaign {
        Campaign { retry_deadline: self.now + self.options.vote_retry(), ..Campaign::default() }
    }

    fn forget_silent_leader(&mut self) {
        if self.election.leader.take().is_some() {
            self.clients.reads.forget_attempts();
        }
    }

    /// Sends vote requests only to learn from the responses whether this server was removed from the cluster. The
    /// leader sends nothing to a removed server, so it might never find out otherwise.
    fn ask_whether_removed(&self, out: &mut Out) {
        let believes = self.configuration().get(self.id).is_some() && self.election.removed.is_none();
        if believes && !self.messages_blocked() {
            self.broadcast_request_vote(&Campaign { pre_vote: true, ..self.new_campaign() }, out);
        }
    }

    /// Asks everyone who has not answered the campaign yet.
    fn broadcast_request_vote(&self, campaign: &Campaign, out: &mut Out) {
        let request = RequestVote {
            pre_vote: campaign.pre_vote,
            transfer: campaign.transfer,
            last_index: self.log.last_index(),
            last_term: self.log.last_term(),
        };
        let voters = self.configuration().members().filter(|(id, member)| *id != self.id && member.votes());
        for (peer, _) in voters {
            let is_queued = campaign.is_repeating && self.is_queued(peer, REQUEST_VOTE);
            if !is_queued && !campaign.granted.contains(&peer) && !campaign.refused.contains(&peer) {
                self.send(peer, Body::RequestVote(request.clone()), Lsn::ZERO, out);
            }
        }
    }
}

/// Changes of role.
impl Raft {
    /// Becomes a follower in `term`. Drops all state that only a leader or candidate has (§5.1).
    pub(crate) fn become_follower(&mut self, term: Term, why: &'static str, out: &mut Out) {
        let server = &mut self.server;
        assert!(term >= server.term, "invariant 2: the term never goes back");
        if term > server.term {
            server.term = term;
            server.election.voted_for = None;
            server.election.leader = None;
            server.write_hard_state(out);
        }
        match std::mem::replace(&mut self.state, RoleState::Follower) {
            RoleState::Follower => return,
            RoleState::Candidate(_) => {}
            RoleState::Leader(_) => {
                server.election.leader = None;
                server.clients.reads.forget_attempts();
                server.election.last_heard = server.now;
            }
        }
        server.reset_election_timer();
        server.trace_role(Role::Follower, why, out);
    }

    /// Notes that `leader` leads the current term and is alive.
    pub(crate) fn follow(&mut self, leader: NodeId, out: &mut Out) {
        if !matches!(self.state, RoleState::Follower) {
            self.become_follower(self.server.term, "another server leads this term", out);
        }
        let server = &mut self.server;
        server.election.last_heard = server.now;
        server.election.removed = None;
        server.await_leader();
        if server.election.leader != Some(leader) {
            server.election.leader = Some(leader);
            out.trace.push(TraceEvent::Follows { leader, epoch: server.term });
            server.forward_all(out);
        }
    }

    /// Asks whether this server could win an election, before it disturbs others with a higher term (Diss. §9.6).
    fn become_pre_candidate(&mut self, out: &mut Out) {
        self.server.forget_silent_leader();
        // A pre-vote promises nothing, so the server's own one counts immediately.
        let granted = BTreeSet::from([self.server.id]);
        let campaign = Campaign { pre_vote: true, granted, ..self.server.new_campaign() };
        self.start_campaign(campaign, "no message from a leader for an election timeout", out);
        let won = self.campaigning().and_then(|campaigning| campaigning.won());
        self.follow_up(won, out);
    }

    /// Starts an election in a new term (§5.2). The server's own vote counts once it is durable.
    pub(crate) fn become_candidate(&mut self, transfer: bool, why: &'static str, out: &mut Out) {
        let server = &mut self.server;
        assert!(!server.is_leader(), "a leader does not start an election");
        server.term = server.term.next();
        server.election.voted_for = Some(server.id);
        server.election.leader = None;
        server.clients.reads.forget_attempts();
        server.write_hard_state(out);
        server.reset_election_timer();
        probe!(Trigger, "a server campaigns");
        let campaign = Campaign { transfer, ..server.new_campaign() };
        self.start_campaign(campaign, why, out);
    }

    fn start_campaign(&mut self, campaign: Campaign, why: &'static str, out: &mut Out) {
        self.server.trace_role(campaign.role(), why, out);
        self.server.broadcast_request_vote(&campaign, out);
        self.state = RoleState::Candidate(campaign);
    }
}

/// Handling of election timeouts and votes.
impl Raft {
    /// The election timer, or a candidate's retry timer, may have expired (§5.2).
    pub(crate) fn on_election_timeout(&mut self, out: &mut Out) {
        let server = &mut self.server;
        server.excuse_leader();
        if server.now >= server.election.deadline {
            server.reset_election_timer();
            if matches!(self.state, RoleState::Follower) && server.receives_from_leader() {
                server.election.is_stalled = true;
            } else if !server.may_campaign() {
                server.forget_silent_leader();
                server.ask_whether_removed(out);
                if !matches!(self.state, RoleState::Follower) {
                    self.become_follower(self.server.term, "it no longer votes", out);
                }
            } else if let Some(why) = server.cannot_campaign() {
                server.note(why, out);
                server.forget_silent_leader();
                if self.role() == Role::PreCandidate {
                    self.become_follower(self.server.term, why, out);
                }
            } else {
                self.become_pre_candidate(out);
            }
        } else if let Some(mut campaigning) = self.campaigning() {
            campaigning.on_timeout(out);
        }
    }

    /// Grants or refuses a vote (§5.2, §5.4.1): at most one vote per term, and only for a candidate whose log is at
    /// least as up to date.
    pub(crate) fn on_request_vote(&mut self, from: NodeId, request: &RequestVote, out: &mut Out) {
        let server = &mut self.server;
        let has_live_leader = server.hears_from_leader() && !request.transfer;
        let up_to_date = server.log.is_up_to_date(request.last_index, request.last_term);
        let may_vote = request.pre_vote || server.election.voted_for.is_none_or(|node| node == from);
        let granted = !has_live_leader && up_to_date && may_vote && server.is_trusted();
        probe!("a server that has lost its data is asked to vote", if !server.is_trusted());
        if granted && !request.pre_vote {
            // The vote is granted here.
            assert!(!server.is_leader(), "a leader has voted for itself");
            if server.election.voted_for.is_none() {
                probe!(Trigger, "a server votes");
                server.election.voted_for = Some(from);
                server.write_hard_state(out);
            }
            self.become_follower(self.server.term, "voted for another server", out);
            self.server.reset_election_timer();
        }
        // The candidate may have been removed without knowing it.
        if !granted && let Some(index) = self.server.has_removed(from) {
            return self.server.send(from, Body::Removed(index), Lsn::ZERO, out);
        }
        let response = RequestVoteResponse { pre_vote: request.pre_vote, granted, data: self.server.data };
        // The vote is in the newest record of term and vote, which every message waits for.
        let vote = self.server.disk.hard_state();
        self.server.send(from, Body::RequestVoteResponse(response), vote, out);
    }

    /// Handles a vote of the current term.
    pub(crate) fn on_request_vote_response(
        &mut self,
        from: NodeId,
        response: &RequestVoteResponse,
        out: &mut Out,
    ) {
        let campaigning = self.campaigning().filter(|one| one.campaign.pre_vote == response.pre_vote);
        let Some(mut campaigning) = campaigning else {
            return ignore_kind(out, from, "RequestVoteResponse", "no such election is in progress");
        };
        let won = campaigning.count_vote(from, response);
        self.follow_up(won, out);
    }

    /// Counts a candidate's vote for itself, if that vote has become durable.
    pub(crate) fn on_own_vote(&mut self, out: &mut Out) {
        let won = self.campaigning().and_then(|mut campaigning| campaigning.count_own_vote());
        self.follow_up(won, out);
    }

    /// Advances a candidate that has `won` a round of voting: it starts an election after a pre-vote, and becomes
    /// leader after an election.
    fn follow_up(&mut self, won: Option<Won>, out: &mut Out) {
        let (Some(won), RoleState::Candidate(campaign)) = (won, &self.state) else { return };
        let (voters, of) = self.server.voters_that(|id| campaign.granted.contains(&id));
        let (what, effect, epoch) = match won {
            Won::PreVote => ("pre-votes", "starts an election for", self.server.term.next()),
            Won::Election(_) => ("votes", "becomes leader of", self.server.term),
        };
        let phase = MessagePhase::Election;
        out.trace.push(TraceEvent::Quorum(QuorumReached {
            phase,
            votes: what,
            voters,
            of,
            effect,
            elects: matches!(won, Won::Election(_)),
            epoch,
            index: None,
        }));
        match won {
            Won::PreVote => self.become_candidate(false, "a quorum would vote for it", out),
            Won::Election(elected) => self.become_leader(&elected, out),
        }
    }
}
