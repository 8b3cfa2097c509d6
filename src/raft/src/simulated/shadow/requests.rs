//! The proposals and reads of a server's own clients.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Input, MembershipChange, ReadId, RequestId};

use super::{Shadow, Step};
use crate::message::Body;
use crate::storage::record::Entry;

/// The requests that a server has neither answered nor rejected.
#[derive(Debug, Default)]
pub(super) struct Requests {
    proposals: BTreeMap<RequestId, PendingProposal>,
    reads: BTreeSet<ReadId>,
}

#[derive(Debug)]
struct PendingProposal {
    is_membership_change: bool,
    /// How many times the server has forwarded the proposal or written the proposal to its log.
    copies: u32,
}

impl Requests {
    pub(super) fn has_proposal(&self, id: RequestId) -> bool {
        self.proposals.contains_key(&id)
    }

    /// The waiting proposals that a leader cannot refuse.
    pub(super) fn commands(&self) -> impl Iterator<Item = RequestId> {
        self.proposals.iter().filter(|(_, pending)| !pending.is_membership_change).map(|(id, _)| *id)
    }

    fn note_new(&mut self, step: &Step<'_>) {
        match step.input {
            Input::Propose(proposals) => {
                for proposal in proposals {
                    let is_membership_change = MembershipChange::in_command(&proposal.command).is_some();
                    self.proposals.insert(proposal.id, PendingProposal { is_membership_change, copies: 0 });
                }
            }
            Input::Read(ids) => self.reads.extend(ids),
            _ => {}
        }
    }

    fn note_copy(&mut self, id: RequestId) {
        if let Some(pending) = self.proposals.get_mut(&id) {
            pending.copies += 1;
        }
    }

    /// Checks that a rejection says "never executed" only if no copy of the proposal can still be committed.
    fn check_proposals(&mut self, step: &Step<'_>) -> CheckResult {
        for (_, body) in step.sent() {
            if let Body::Forward(forward) = body {
                forward.proposals.iter().for_each(|proposal| self.note_copy(proposal.id));
            }
        }
        step.written().filter_map(Entry::id).for_each(|id| self.note_copy(id));
        for (id, rejection) in &step.out.rejected {
            let is_refused = matches!(step.received(), Some((_, Body::ForwardRejected(refusal))) if refusal.ids.contains(id));
            let pending = self.proposals.remove(id);
            let is_true = |pending: &PendingProposal| {
                !rejection.never_executed || pending.copies == u32::from(is_refused)
            };
            require!(
                pending.as_ref().is_some_and(is_true),
                "rejections-are-true",
                "rejects {id} with {rejection:?}, which is not true of the proposal {pending:?}"
            );
        }
        for proposal in step.out.committed.iter().flat_map(|slot| &slot.proposals) {
            self.proposals.remove(&proposal.id);
        }
        Ok(())
    }
}

impl Shadow {
    pub(super) fn check_requests(&mut self, step: &Step<'_>) -> CheckResult {
        self.requests.note_new(step);
        self.requests.check_proposals(step)?;
        self.check_reads(step)
    }

    /// Checks that few reads wait, and that a follower asks a new leader about them.
    fn check_reads(&mut self, step: &Step<'_>) -> CheckResult {
        let reads = &mut self.requests.reads;
        for (id, _) in &step.out.reads {
            reads.remove(id);
        }
        require!(
            reads.len() <= step.options.max_pending_requests,
            "pending-is-bounded",
            "keeps {} reads waiting",
            reads.len()
        );
        let Some(leader) = self.election.leader.filter(|leader| *leader != self.id) else { return Ok(()) };
        let is_new = self.term != step.earlier.term || Some(leader) != step.earlier.leader;
        let must_ask = is_new && !reads.is_empty() && !step.has_slow_disk();
        require!(
            !must_ask || step.sends(leader, |body| matches!(body, Body::ReadIndex(_))),
            "reads-move-on",
            "does not ask its new leader about the waiting reads"
        );
        Ok(())
    }
}
