//! Terms, votes and campaigns (§5.1, §5.2, Diss. §4.2.3, §9.6).

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Configuration, FailureDetection as _, Input, NodeId, Role, Time};

use super::{Shadow, Step};
use crate::message::{Body, Message, RequestVote, RequestVoteResponse};

/// Whom a server follows.
#[derive(Debug, Default)]
pub(super) struct ShadowElection {
    /// The leader of the current term, until the server gives up on that leader.
    pub(super) leader: Option<NodeId>,
    /// When the election timer expires; `None` before the first step on an empty disk.
    pub(super) deadline: Option<Time>,
    /// Whether a leader has asked for the server's latest campaign.
    is_successor: bool,
    /// When a leader's last message arrived.
    heard: Time,
}

impl Shadow {
    /// Whether the server leads, or has heard from its leader within the shortest election timeout.
    fn hears_leader(&self, step: &Step<'_>) -> bool {
        let is_recent = step.now < self.election.heard + step.shortest_timeout();
        self.election.leader.is_some_and(|leader| leader == self.id || is_recent)
    }

    /// Whether `configuration` names the server's data directory.
    fn is_named_in(&self, configuration: &Configuration) -> bool {
        configuration.get(self.id).is_some_and(|member| member.data == Some(self.data))
    }

    /// Checks that the server adopts a later term, and reports its own term to a sender that is behind.
    pub(super) fn check_term(&mut self, step: &Step<'_>) -> CheckResult {
        let Input::Message { from, message } = step.input else { return Ok(()) };
        let Message { term, body } = message.get();
        if *term < self.term {
            let is_request =
                matches!(body, Body::RequestVote(_) | Body::AppendEntries(_) | Body::InstallSnapshot(_));
            let is_told = step.sends(*from, |answer| matches!(answer, Body::TermOver(_)));
            require!(
                is_told == is_request || step.has_slow_disk(),
                "terms-spread",
                "{} node {from} that term {term} is over",
                if is_told { "needlessly tells" } else { "does not tell" }
            );
        } else if *term > self.term {
            let disrupts = matches!(body, Body::RequestVote(request) if !request.transfer);
            if step.replica.term() == *term {
                require!(
                    !disrupts || !self.hears_leader(step),
                    "terms-spread",
                    "leaves its live leader for the term {term} of a candidate"
                );
                self.term = *term;
                self.voted_for = None;
                self.election.leader = None;
            } else {
                let is_blocked = step.has_slow_disk() && self.disk.hard_state > self.disk.durable;
                require!(
                    is_blocked || disrupts && step.replica.server.hears_from_leader(),
                    "terms-spread",
                    "is in term {} after a message of term {term}",
                    step.replica.term()
                );
            }
        }
        Ok(())
    }

    /// Checks the answer to a request for a vote. Returns whether the server has granted a binding vote.
    pub(super) fn check_vote(&self, step: &Step<'_>) -> CheckResult<bool> {
        let grants = step
            .sent()
            .any(|(_, body)| matches!(body, Body::RequestVoteResponse(response) if response.granted));
        let Some((from, Body::RequestVote(request))) = step.received() else {
            require!(
                !grants,
                "votes-go-to-who-can-win",
                "grants a vote without a request of term {}",
                self.term
            );
            return Ok(false);
        };
        let configurations = self.log.configurations_since(self.commit);
        // After the shortest election timeout, the server's own timers decide for how long its leader counts as live.
        let may_replace_leader = request.transfer
            || !self.hears_leader(step) && (grants || !step.replica.server.hears_from_leader());
        let is_up_to_date =
            (request.last_term, request.last_index) >= (self.log.last_term(), self.log.last_index());
        let has_vote_left = request.pre_vote || self.voted_for.is_none_or(|candidate| candidate == from);
        let is_member = configurations.iter().any(|configuration| self.is_named_in(configuration));
        let granted = may_replace_leader && is_up_to_date && has_vote_left && is_member;
        let committed = &configurations[0];
        let due = if !granted && committed.index.0 > 0 && committed.get(from).is_none() {
            Body::Removed(committed.index)
        } else {
            Body::RequestVoteResponse(RequestVoteResponse {
                pre_vote: request.pre_vote,
                granted,
                data: self.data,
            })
        };
        let given = step.sent().next();
        require!(
            step.is_due_answer(given, Some((from, &due))),
            "votes-go-to-who-can-win",
            "answers {request:?} of node {from} with {given:?} instead of {due:?}"
        );
        Ok(granted && !request.pre_vote)
    }

    /// Checks whom the server follows, and what it says in a campaign.
    pub(super) fn check_election(&mut self, step: &Step<'_>, has_voted: bool) -> CheckResult {
        let role = step.replica.role();
        let sender = match step.received() {
            Some((from, Body::AppendEntries(_) | Body::InstallSnapshot(_))) => Some(from),
            _ => None,
        };
        require!(
            role == Role::Follower || (sender.is_none() && !has_voted),
            "terms-spread",
            "stays a {role:?}, although it supports another server"
        );
        let leader = step.replica.server.election.leader;
        let is_right = if role == Role::Leader {
            leader == Some(self.id)
        } else if sender.is_some() {
            self.election.heard = step.now;
            leader == sender
        } else {
            leader.is_none_or(|id| id != self.id && role == Role::Follower && leader == self.election.leader)
        };
        let working = step.replica.working_leader();
        require!(
            is_right && (working.is_none() || working == leader),
            "state-follows-the-records",
            "has {leader:?} as its leader and {working:?} as its working leader, after {:?}",
            self.election.leader
        );
        self.election.leader = leader;
        if role == Role::Candidate && self.term > step.earlier.term {
            self.election.is_successor = matches!(step.received(), Some((_, Body::TimeoutNow)));
        }
        for (to, body) in step.sent() {
            if let Body::RequestVote(request) = body {
                require!(
                    self.is_truthful(request),
                    "campaigns-tell-the-truth",
                    "sends node {to} {request:?}"
                );
            }
        }
        self.check_election_timer(step, has_voted)
    }

    /// Whether `request` names the server's last entry, and says whether a leader has asked for the campaign.
    fn is_truthful(&self, request: &RequestVote) -> bool {
        (request.last_term, request.last_index) == (self.log.last_term(), self.log.last_index())
            && request.transfer == (self.election.is_successor && !request.pre_vote)
    }

    /// Checks that a vote restarts the election timer, and that a pre-vote does not.
    fn check_election_timer(&mut self, step: &Step<'_>, has_voted: bool) -> CheckResult {
        let deadline = step.replica.server.election.deadline;
        let has_moved = self.election.deadline.replace(deadline).is_some_and(|before| before != deadline);
        let is_pre_vote =
            matches!(step.received(), Some((_, Body::RequestVote(request))) if request.pre_vote);
        require!(
            !has_voted || deadline >= step.now + step.shortest_timeout(),
            "only-votes-restart-timers",
            "votes, but does not restart its election timer"
        );
        require!(
            !is_pre_vote || !has_moved || step.replica.role() != step.earlier.role,
            "only-votes-restart-timers",
            "moves its election timeout for a pre-vote"
        );
        Ok(())
    }
}
