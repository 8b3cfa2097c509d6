//! The replies of a node to its callers, and the check that the engine's loops lose none of them.

use consensusctl_core::simulation::{CheckResult, Simulated, Violation};
use consensusctl_core::{FaultModel, Ticket};
use consensusctl_engine::Effects;

use crate::world::event::AttemptResult;
use crate::world::{ReplyOf, Workload, World};

impl<P: Simulated, W: Workload> World<P, W> {
    pub(super) fn reply_to_all(&mut self, n: usize, answers: Vec<(Ticket, ReplyOf<W>)>) {
        for (ticket, reply) in answers {
            self.reply(n, ticket, AttemptResult::Reply(reply));
        }
    }

    /// Answers the caller that waits for this ticket, if there still is one.
    pub(super) fn reply(&mut self, n: usize, ticket: Ticket, answer: AttemptResult<ReplyOf<W>>) {
        if let Some(caller) = self.replica(n).core.waiting.remove(&ticket) {
            if !self.nodes[n].byzantine {
                self.workload.on_reply(n, ticket, &answer);
            }
            self.answer(n, caller, answer);
        }
    }

    /// Notes the calls that a step of the protocol of node `n` has answered or rejected.
    ///
    /// Under crash faults, the rejection of a committed command does not count, because the apply thread answers it.
    pub(super) fn expect_replies_of_core(&mut self, n: usize, effects: &Effects<P, W::Machine>) {
        let core = &mut self.replica(n).core;
        let is_with_core = |ticket: &Ticket| match ticket {
            Ticket::Command(id) => P::FAULT_MODEL == FaultModel::Byzantine || core.pending.contains(id),
            Ticket::Read(_) => true,
        };
        core.decided.extend(effects.answered.iter().map(|(ticket, _)| *ticket));
        core.decided.extend(effects.rejected.iter().map(|(ticket, _)| *ticket).filter(is_with_core));
    }

    /// Notes the calls that the executor of node `n` has finished in its current round.
    pub(super) fn expect_replies_of_executor(&mut self, n: usize) {
        let replica = self.replica(n);
        let done = &replica.apply.done;
        replica.core.decided.extend(done.answers.iter().map(|(ticket, _)| ticket).chain(&done.unanswered));
    }

    /// Checks at the end of a batch or a round that no caller still waits for a call that node `n` has decided.
    pub(super) fn callers_are_answered(&mut self, n: usize) -> CheckResult {
        let node = &mut self.nodes[n];
        let Some(core) = node.replica.as_mut().map(|replica| &mut replica.core) else { return Ok(()) };
        let lost = core.decided.drain(..).find(|ticket| core.waiting.contains_key(ticket));
        let Some(ticket) = lost.filter(|_| !node.byzantine) else { return Ok(()) };
        let detail = format!("node {} has the result of {ticket:?}, but does not tell the caller", node.id);
        Err(Violation::new("callers-are-answered", detail))
    }
}
