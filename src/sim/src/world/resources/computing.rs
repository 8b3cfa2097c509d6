//! Charges the work of a node's core to its processor, and holds events back while the node does not run.
//!
//! The protocol and its links share one thread. That thread decodes and verifies messages, steps the protocol, signs,
//! and encodes messages. The simulator does a piece of this work at once, and the thread is then busy for the work's time.

use consensusctl_core::KeyUses;
use consensusctl_core::simulation::Simulated;

use crate::world::event::SimEvent;
use crate::world::{Workload, World};

/// A core that is free within this many microseconds takes more work at once, which saves an event. The times of the work
/// still add up.
const LOOKAHEAD_US: u64 = 300;

impl<P: Simulated, W: Workload> World<P, W> {
    /// Adds `work` microseconds to what the core of node `n` does, and returns when the core is done.
    pub(crate) fn occupy_core(&mut self, n: usize, work: u64) -> u64 {
        let node = &mut self.nodes[n];
        let core = &mut node.replica.as_mut().expect("only running nodes work").core;
        core.busy_until = node.host.processor.finish(core.busy_until.max(self.now), work);
        core.busy_until
    }

    /// How many signatures node `n` has made and verified so far.
    pub(crate) fn key_uses(&self, n: usize) -> KeyUses {
        self.nodes[n].replica.as_ref().expect("only running nodes work").keys.uses()
    }

    /// How long the signatures take that node `n` has made and verified since its counts were `before`.
    pub(crate) fn signature_work(&self, n: usize, before: KeyUses) -> u64 {
        let after = self.key_uses(n);
        let made = after.signatures.saturating_sub(before.signatures);
        let verified = after.verifications.saturating_sub(before.verifications);
        self.costs.of_signatures(made, verified)
    }

    /// How long new inputs, and the results of earlier inputs, must wait for the core of node `n`, in microseconds.
    pub(crate) fn wait_for_core(&mut self, n: usize) -> u64 {
        let now = self.now;
        let wait = self.replica(n).core.busy_until.saturating_sub(now);
        if wait > LOOKAHEAD_US { wait } else { 0 }
    }

    /// Whether node `n` has to wait for its next time slice.
    pub(crate) fn is_preempted(&self, n: usize) -> bool {
        let host = &self.nodes[n].host;
        host.awaits_slice || host.processor.finish(self.now, 0) > self.now
    }

    /// Keeps an event until the next time slice of node `n`.
    pub(crate) fn hold_until_slice(&mut self, n: usize, event: SimEvent<P, W>) {
        let node = &mut self.nodes[n];
        node.pause.events.push(event);
        if !std::mem::replace(&mut node.host.awaits_slice, true) {
            self.queue.at(node.host.processor.finish(self.now, 0), SimEvent::TimeSlice(n));
        }
    }

    /// Lets node `n` handle the events that have waited for its time slice.
    pub(crate) fn on_time_slice(&mut self, n: usize) {
        self.nodes[n].host.awaits_slice = false;
        self.release_events(n);
    }
}
