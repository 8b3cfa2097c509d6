//! [`CommandTimer`]: finds out whose commands keep the state machine busy.

use std::time::Duration;

use consensusctl_core::machine::Observer;
use consensusctl_core::{Index, NodeId, Proposal, StateMachine, Time};

use super::clock::Clock;
use super::counters::NodeCounters;

/// The time from which the execution of a command counts as long.
const LONG_EXECUTION: Duration = Duration::from_millis(500);

/// Wraps the observer while slots are executed, and notes the long commands of clients with keys. Such clients pass no
/// port, where their calls would be timed.
pub(super) struct CommandTimer<'a, M> {
    pub(super) observer: &'a mut dyn Observer<M>,
    pub(super) counters: &'a NodeCounters,
    pub(super) clock: Clock,
    /// When the execution of the current command began.
    pub(super) began: Time,
}

impl<M: StateMachine> Observer<M> for CommandTimer<'_, M> {
    fn on_reply(&mut self, index: Index, proposal: &Proposal, reply: &M::Reply) {
        self.observer.on_reply(index, proposal, reply);
        let now = self.clock.now();
        let took = now.since(std::mem::replace(&mut self.began, now));
        let origin = proposal.id.origin;
        // A command that is cheap in any state has merely been interrupted.
        if took >= LONG_EXECUTION && origin >= NodeId::FIRST_CLIENT && M::work_of(None, &proposal.command) > 0
        {
            self.counters.command_took_long(now, origin, took);
        }
    }

    fn on_applied(&mut self, machine: &M) {
        self.observer.on_applied(machine);
    }
}
