//! Limits on overhead in the calm phase. A cluster that does far more than necessary can still give the right answers.
//!
//! The limits are about twice the highest values that correct runs reach. They are listed in
//! `tests/cli/rules/invariants.md`.

use consensusctl_core::simulation::{CheckResult, InvariantChecker as _, Simulated, Violation};

use super::{Workload, World};
use crate::stats::KindCounts;

/// The allowance per link that the simulator adds to its limit on the number of messages, so that lagging nodes can
/// catch up.
const MESSAGES_TO_CATCH_UP: u64 = 350;

/// The number of extra bytes that each link may carry, for the states and logs of nodes that catch up.
const BYTES_TO_CATCH_UP: u64 = 500_000;

/// How often a link may carry each value of a scenario's writers: on the way to the leader, in the log, in a snapshot,
/// and in one repetition. Values from before the calm phase count too, because a node may have missed all of them.
const COPIES_OF_WRITER_VALUES: u64 = 4;

/// The traffic allowance for heartbeats and status messages on each link, in bytes per second.
const IDLE_BYTES: u64 = 5_000;

/// How many disk syncs each node is allowed on top of the budget for executed slots.
///
/// The allowance covers catching up, and the disk check that a leader makes about once per second.
const SYNCS_TO_CATCH_UP: u64 = 100;

/// The work that the honest nodes have done so far in a run, such as messages sent and logs synced.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Overhead {
    at: u64,
    elections: u64,
    calls: u64,
    slots: u64,
    executed: u64,
    messages: u64,
    bytes: u64,
    syncs: u64,
}

impl<P: Simulated, W: Workload> World<P, W> {
    /// Records the totals at the end of the faults. The limits apply to all later work.
    pub(super) fn begin_to_count_overhead(&mut self) {
        self.progress.overhead_until_calm = Some(self.overhead());
        for replica in self.nodes.iter_mut().filter_map(|node| node.replica.as_mut()) {
            replica.planned_until_calm = replica.sequencer.status().planned_epochs;
        }
    }

    /// The most epochs that an honest node has spent on planned turns of the leaders since the faults ended.
    fn planned_epochs(&self) -> u64 {
        let honest =
            self.nodes.iter().filter(|node| !node.byzantine).filter_map(|node| node.replica.as_ref());
        let counts = honest.map(|replica| {
            replica.sequencer.status().planned_epochs.saturating_sub(replica.planned_until_calm)
        });
        counts.max().unwrap_or(0)
    }

    /// Returns the simulation's running totals of messages, bytes, syncs and other work by honest nodes.
    pub(crate) fn overhead(&self) -> Overhead {
        let honest = self.observed.traffic.iter().zip(&self.nodes).filter(|(_, sender)| !sender.byzantine);
        let links = honest.flat_map(|(links, _)| links);
        Overhead {
            at: self.now,
            elections: self.observed.invariants.elections(),
            calls: self.observed.stats.operations + self.observed.stats.retries,
            slots: self.observed.agreement.last().0,
            executed: self.observed.executed,
            messages: links.flat_map(KindCounts::iter).map(|(_, count)| count).sum(),
            bytes: self.observed.bytes,
            syncs: self.observed.syncs,
        }
    }

    /// Checks at the end of a simulation that the cluster has worked efficiently since the faults ended.
    ///
    /// Counts such as those of elections, messages and bytes sent must stay within the protocol's bounds for the client
    /// calls made in that time.
    pub(crate) fn overhead_is_bounded(&self) -> CheckResult {
        let Some(before) =
            self.progress.overhead_until_calm.filter(|_| !self.plan.participants.outside_the_fault_model)
        else {
            return Ok(());
        };
        let now = self.overhead();
        let nodes = self.plan.participants.nodes as u64;
        let calls = now.calls - before.calls;
        let slots = now.slots - before.slots;
        let election_bytes = P::election_bytes(&self.plan.settings, self.plan.participants.nodes);
        let bounds = [
            (
                "elections-end",
                "leaders were elected",
                now.elections - before.elections,
                P::MOST_ELECTIONS.map(|most| most + self.planned_epochs()),
            ),
            (
                "messages-are-needed",
                "messages were sent",
                now.messages - before.messages,
                P::most_messages(nodes, calls.max(slots), now.at - before.at)
                    .map(|most| most + MESSAGES_TO_CATCH_UP * nodes * (nodes - 1)),
            ),
            (
                "bytes-are-needed",
                "bytes were sent",
                now.bytes - before.bytes,
                P::MOST_BYTES.map(|per_call| {
                    P::most_links(nodes)
                        * (per_call * calls.max(slots)
                            + IDLE_BYTES * (now.at - before.at) / 1_000_000
                            + (now.elections - before.elections) * election_bytes
                            + COPIES_OF_WRITER_VALUES * self.workload.writer_bytes()
                            + BYTES_TO_CATCH_UP)
                }),
            ),
            (
                "syncs-are-needed",
                "syncs were made",
                now.syncs - before.syncs,
                P::SYNCS_PER_TEN_SLOTS
                    .map(|syncs| syncs * (now.executed - before.executed) / 10 + nodes * SYNCS_TO_CATCH_UP),
            ),
        ];
        for (invariant, what, count, most) in bounds {
            if let Some(most) = most.filter(|most| count > *most) {
                let detail = format!(
                    "{count} {what} for {calls} calls and retries in {slots} slots since the faults ended, but at most {most} are \
                     expected; {}",
                    self.busiest_link()
                );
                return Err(Violation::new(invariant, detail));
            }
        }
        Ok(())
    }
}
