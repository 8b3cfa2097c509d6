//! Terms, votes, campaigns and the election timer (§5.1, §5.2, Diss. §4.2.3, §9.6).

use std::collections::BTreeSet;
use std::time::Duration;

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Configuration, FailureDetection as _, Input, NodeId, Role, Time};

use super::{Shadow, Step};
use crate::message::lanes::REQUEST_VOTE;
use crate::message::{Body, Message, RequestVoteResponse};

/// After a message of its leader, a server draws its election timeout from the lowest third of the configured range.
const FOLLOWER_SPREAD_DIVISOR: u32 = 3;

/// Whom a server follows, and when the server must campaign.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(super) struct ShadowElection {
    /// The leader of the current term, until the election timer expires.
    pub(super) leader: Option<NodeId>,
    /// When the election timer expires; `None` before the first step on an empty disk.
    pub(super) deadline: Option<Time>,
    /// Whether a leader has asked for the server's latest campaign.
    pub(super) is_successor: bool,
    /// When a leader's last message arrived, or when the server started or stopped leading.
    pub(super) heard: Time,
    /// The sender and the time of the last bytes that have counted as a leader's sign of life.
    bytes: Option<(NodeId, Time)>,
    /// Whether the server has overslept its election timeout since the leader's last sign of life.
    has_overslept: bool,
    /// Whether the server keeps its leader, or its office, only because it tolerates a stall.
    pub(super) is_stalled: bool,
    /// Whether a peer has reported the server's removal since the leader's last message.
    is_removed: bool,
    /// When the server must repeat its requests for votes; `None` outside a campaign.
    retry: Option<Time>,
    /// The servers that have given a final answer in the current campaign.
    answered: BTreeSet<NodeId>,
}

impl ShadowElection {
    pub(super) fn due(&self) -> Option<Time> {
        self.deadline.into_iter().chain(self.retry).min()
    }
}

impl Shadow {
    /// Whether the server leads, or has heard from its leader within the shortest election timeout and any stall.
    fn hears_leader(&self, step: &Step<'_>) -> bool {
        let is_recent = step.now < self.election.heard + step.shortest_timeout();
        let stall = self.links.stalls.allowance(step.now, step.options);
        let is_arriving = |(peer, at): (NodeId, Time)| {
            step.now < at + step.shortest_timeout() + stall && self.credits_bytes(step, peer)
        };
        self.election.leader.is_some_and(|leader| {
            leader == self.id || is_recent || is_arriving((leader, self.election.heard))
        }) || self.election.bytes.is_some_and(is_arriving)
    }

    /// Whether `configuration` names the server's data directory.
    fn is_named_in(&self, configuration: &Configuration) -> bool {
        configuration.get(self.id).is_some_and(|member| member.data == Some(self.data))
    }

    pub(super) fn votes_in(&self, configuration: &Configuration) -> bool {
        self.is_named_in(configuration) && configuration.is_voter(self.id)
    }

    /// Whether the server votes in the committed configuration or a later one (Diss. §4.2.2).
    fn may_lead(&self) -> bool {
        self.log.configurations_since(self.commit).iter().any(|configuration| self.votes_in(configuration))
    }

    /// Checks that the server adopts a later term, and reports its own term to a sender that is behind.
    pub(super) fn check_term(&mut self, step: &Step<'_>) -> CheckResult {
        let Input::Message { from, message } = step.input else { return Ok(()) };
        let Message { term, body } = message.get();
        if matches!(body, Body::RequestVote(request) if request.pre_vote) {
            self.election.bytes.take_if(|(peer, _)| peer == from);
        }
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
            let disrupts =
                matches!(body, Body::RequestVote(request) if !request.transfer) && self.hears_leader(step);
            let is_blocked = step.has_slow_disk() && self.disk.hard_state > self.disk.durable;
            if !disrupts && !is_blocked {
                self.term = *term;
                self.voted_for = None;
                self.election.leader = None;
            }
            require!(
                step.replica.term() == self.term,
                "terms-spread",
                "is in term {} instead of {} after a message of term {term}",
                step.replica.term(),
                self.term
            );
        }
        Ok(())
    }

    /// Checks the answer to a request for a vote. Returns whether the server has granted a binding vote.
    pub(super) fn check_vote(&self, step: &Step<'_>) -> CheckResult<bool> {
        let Some((from, Body::RequestVote(request))) = step.received() else {
            let grants = step
                .sent()
                .any(|(_, body)| matches!(body, Body::RequestVoteResponse(response) if response.granted));
            require!(
                !grants,
                "votes-go-to-who-can-win",
                "grants a vote without a request of term {}",
                self.term
            );
            return Ok(false);
        };
        let configurations = self.log.configurations_since(self.commit);
        let may_replace_leader = request.transfer || !self.hears_leader(step);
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

    /// Checks whom the server follows, and when the server campaigns.
    pub(super) fn check_election(&mut self, step: &Step<'_>, has_voted: bool) -> CheckResult {
        let role = step.replica.role();
        self.note_lateness(step);
        if step.earlier.role == Role::Leader && role != Role::Leader {
            self.election.heard = step.now;
        }
        // A server "stands" in the step in which it becomes the candidate of a new term.
        let stands = role == Role::Candidate && self.term > step.earlier.term;
        let campaigns = stands || role == Role::PreCandidate;
        let is_due = step.earlier.role != Role::Leader
            && self.election.deadline.map_or(campaigns, |deadline| step.fires(deadline));
        let tolerates_stall = is_due && step.earlier.role == Role::Follower && self.hears_leader(step);
        let has_expired = is_due && !tolerates_stall;
        if has_expired {
            let is_able = self.may_lead() && !self.election.is_removed && !step.has_stalled_disk();
            let awaits_disk = !stands && self.disk.hard_state > self.disk.durable;
            require!(
                campaigns == (is_able && !awaits_disk),
                "voters-may-lead",
                "must not be a {role:?} after its election timeout"
            );
        }
        require!(
            has_expired || role != Role::PreCandidate || role == step.earlier.role,
            "timers-are-punctual",
            "campaigns before its election timeout"
        );
        let is_asked = matches!(step.received(), Some((_, Body::TimeoutNow)));
        let follows = self.note_election_message(step, stands)? || self.note_bytes(step);
        self.election.has_overslept &= !follows;
        self.election.is_stalled |= tolerates_stall;
        self.election.is_stalled &= !follows && !stands;
        require!(
            role == Role::Follower || !(follows || has_voted),
            "terms-spread",
            "stays a {role:?}, although it supports another server"
        );
        if role == Role::Leader {
            self.election.leader = Some(self.id);
        } else if has_expired || stands || self.election.leader == Some(self.id) {
            self.election.leader = None;
        }
        let leader = step.replica.server.election.leader;
        require!(
            leader == self.election.leader,
            "state-follows-the-records",
            "has {leader:?} as its leader, instead of {:?}",
            self.election.leader
        );
        let begins = stands || (has_expired && campaigns);
        if begins {
            self.election.is_successor = is_asked;
            self.election.answered.clear();
        }
        if matches!(role, Role::Follower | Role::Leader) {
            self.election.retry = None;
        } else if begins || (!has_expired && self.election.retry.is_some_and(|retry| step.fires(retry))) {
            self.election.retry = Some(step.now + Duration::from_millis(step.options.vote_retry_ms));
            self.check_vote_requests(step, begins)?;
        }
        let steps_down = role == Role::Follower && step.earlier.role != role;
        self.check_election_timer(step, follows, has_voted || is_due || stands || steps_down)
    }

    /// Checks that the server counts on its leader exactly if no stall is being tolerated. Leases rest on that claim.
    pub(super) fn check_working_leader(&self, step: &Step<'_>) -> CheckResult {
        let expected = self.election.leader.filter(|_| !self.election.is_stalled);
        let leader = step.replica.working_leader();
        require!(
            leader == expected,
            "state-follows-the-records",
            "has {leader:?} as its working leader, instead of {expected:?}"
        );
        Ok(())
    }

    /// Postpones the election timeout of a follower that is late for the first time since it heard its leader.
    fn note_lateness(&mut self, step: &Step<'_>) {
        let election = &mut self.election;
        if election.leader.is_some_and(|leader| leader != self.id)
            && !election.has_overslept
            && let Some(grace) = election.deadline.and_then(|deadline| step.grace(deadline))
        {
            election.deadline = Some(grace);
            election.has_overslept = true;
        }
    }

    /// Notes the bytes of an incomplete message. Returns whether the bytes are a sign of life of the leader.
    fn note_bytes(&mut self, step: &Step<'_>) -> bool {
        let Some((peer, _)) = step.arriving() else { return false };
        let counts = step.earlier.role != Role::Candidate && self.credits_bytes(step, peer);
        if counts {
            self.election.bytes = Some((peer, step.now));
        }
        counts
    }

    /// Notes what a message means for elections. Returns whether the message is a sign of life of the leader.
    fn note_election_message(&mut self, step: &Step<'_>, stands: bool) -> CheckResult<bool> {
        let Some((from, body)) = step.received() else { return Ok(false) };
        match body {
            Body::AppendEntries(_) | Body::InstallSnapshot(_) => {
                self.election.leader = Some(from);
                self.election.heard = step.now;
                self.election.is_removed = false;
                return Ok(true);
            }
            Body::Removed(index) => self.election.is_removed |= *index > self.log.configuration().index,
            Body::RequestVoteResponse(response) if response.granted || !response.pre_vote => {
                self.election.answered.insert(from);
            }
            Body::TimeoutNow => {
                let must_stand =
                    self.election.leader == Some(from) && self.may_lead() && !step.has_slow_disk();
                let is_right = stands == must_stand && (!stands || self.term == step.earlier.term.next());
                require!(
                    is_right,
                    "handovers-take-one-term",
                    "must not be a {:?} in term {} after the handover of node {from}",
                    step.replica.role(),
                    self.term
                );
            }
            _ => {}
        }
        Ok(false)
    }

    /// Checks that the server asks each voter that has not answered, and tells the truth about its log.
    ///
    /// Unless the campaign `begins`, a request that is still queued needs no copy.
    fn check_vote_requests(&self, step: &Step<'_>, begins: bool) -> CheckResult {
        let is_truthful = |body: &Body| {
            let Body::RequestVote(request) = body else { return false };
            (request.last_term, request.last_index) == (self.log.last_term(), self.log.last_index())
                && request.transfer == self.election.is_successor
                && request.pre_vote == (step.replica.role() == Role::PreCandidate)
        };
        for (peer, member) in self.log.configuration().members() {
            let is_due = member.votes() && peer != self.id && !self.election.answered.contains(&peer);
            let is_queued = !begins && self.links.is_queued(step, peer, REQUEST_VOTE);
            require!(
                !is_due || is_queued || step.has_slow_disk() || step.sends(peer, is_truthful),
                "campaigns-ask-all-voters",
                "sends node {peer} no correct request for its vote in term {}",
                self.term
            );
        }
        Ok(())
    }

    /// Checks that the election timer starts again exactly if the server `follows` its leader or `restarts` the timer
    /// for another reason.
    fn check_election_timer(&mut self, step: &Step<'_>, follows: bool, restarts: bool) -> CheckResult {
        let deadline = step.replica.server.election.deadline;
        let before = self.election.deadline.replace(deadline);
        if follows || restarts {
            let shortest = step.shortest_timeout();
            let whole_spread = step.longest_timeout().saturating_sub(shortest);
            let spread = if follows { whole_spread / FOLLOWER_SPREAD_DIVISOR } else { whole_spread };
            let timeout = deadline.since(step.now);
            require!(
                (shortest..=shortest + spread).contains(&timeout),
                "timers-are-punctual",
                "must restart its election timer, but the timer expires in {timeout:?}"
            );
        } else {
            require!(
                before.is_none_or(|before| before == deadline),
                "timers-are-punctual",
                "moves its election timeout without a cause"
            );
        }
        Ok(())
    }
}
