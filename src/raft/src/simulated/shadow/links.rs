//! What the links have reported to a server, and how the server must answer the bytes of an incomplete message.

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::transport::{Lane, LinkEvent, Paths, ResendTimer, TRANSFER_PATIENCE};
use consensusctl_core::{Input, NodeId, Time, VecMap};

use super::{Shadow, Step};
use crate::message::lanes::{APPEND_ENTRIES, FORWARD};
use crate::message::{AppendEntriesResponse, AppendOutcome, Body, Message};
use crate::server::resend::Resent;
use crate::server::stalls::Stalls;
use crate::storage::record::Term;

/// What a server must know about its links since its start.
#[derive(Debug, Default)]
pub(super) struct ShadowLinks {
    pub(super) paths: Paths,
    pub(super) stalls: Stalls,
    /// When a link last reported a slow transfer of proposals or entries.
    pub(super) congested: Option<Time>,
    /// When an answer to each peer's bytes was last due.
    answered: VecMap<NodeId, Time>,
    /// The highest term in which each peer has asked for a pre-vote.
    pre_votes: VecMap<NodeId, Term>,
}

impl ShadowLinks {
    pub(super) fn note(&mut self, now: Time, input: &Input<Message>) {
        match input {
            Input::Link { peer, event } => {
                self.paths.on_event(now, *peer, *event);
                if let LinkEvent::Queued { lane } | LinkEvent::Arriving { lane, .. } = event
                    && matches!(lane, Lane::Request(APPEND_ENTRIES | FORWARD))
                {
                    self.congested = Some(now);
                }
            }
            Input::Message { from, message } => {
                let Message { term, body } = message.get();
                if matches!(body, Body::RequestVote(request) if request.pre_vote) {
                    let highest = self.pre_votes.entry(*from).or_default();
                    *highest = (*highest).max(*term);
                }
            }
            _ => {}
        }
    }

    /// When a call with the usual `deadline` must time out, given the transfers so far.
    pub(super) fn call_deadline(&self, step: &Step<'_>, deadline: Time) -> Time {
        let quiet = self.congested.map_or(deadline, |at| at + step.request_timeout / 2);
        quiet.max(deadline).min(deadline + step.request_timeout)
    }

    /// Whether the timer of a request to `peer` fires in this step.
    pub(super) fn is_lost(&self, step: &Step<'_>, kind: Resent, peer: NodeId, timer: ResendTimer) -> bool {
        step.fires(timer.deadline(&kind.rule(step.options), self.paths.to(peer)))
    }

    /// Whether a request for `peer` on the lane with the number `rpc` was queued within the last heartbeat interval.
    pub(super) fn is_queued(&self, step: &Step<'_>, peer: NodeId, rpc: usize) -> bool {
        let queued = self.paths.to(peer).last_queued(Lane::Request(rpc));
        queued.is_some_and(|at| step.now < at + step.heartbeat_interval())
    }
}

impl Shadow {
    /// Whether bytes from `peer` count as a leader's sign of life.
    pub(super) fn credits_bytes(&self, step: &Step<'_>, peer: NodeId) -> bool {
        let leader = self.election.leader;
        let patience = if leader.is_some() { TRANSFER_PATIENCE.limit } else { TRANSFER_PATIENCE.first };
        leader.is_none_or(|leader| leader == peer)
            && self.links.pre_votes.get(&peer).is_none_or(|term| *term < self.term)
            && step.now < self.election.heard + patience
    }

    /// Checks that the server answers a leader's bytes once per heartbeat interval, and confirms nothing by doing so.
    pub(super) fn check_link_answer(&mut self, step: &Step<'_>) -> CheckResult {
        if !matches!(step.input, Input::Link { .. }) {
            return Ok(());
        }
        let is_due = |peer: &NodeId| {
            self.links.answered.get(peer).is_none_or(|at| step.now >= *at + step.heartbeat_interval())
        };
        let peer = step.arriving().map(|(peer, _)| peer).filter(is_due);
        if let Some(peer) = peer {
            self.links.answered.insert(peer, step.now);
        }
        let response = AppendEntriesResponse { round: 0, data: self.data, outcome: AppendOutcome::Receiving };
        let body = Body::AppendEntriesResponse(response);
        let due = peer.map(|peer| (peer, &body));
        let given = step.sent().next();
        require!(
            step.is_due_answer(given, due) && step.out.messages.len() <= 1,
            "followers-obey",
            "answers a report of its link with {given:?} instead of {due:?}"
        );
        Ok(())
    }
}
