//! Counts of what happened in a run.

use std::collections::BTreeMap;

use serde::Serialize;

/// The counts of one run, or the sums over several.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Stats {
    /// Simulated time, in microseconds.
    pub simulated_us: u64,
    /// Events that the simulator has dispatched.
    pub steps: u64,
    /// Leaders that were elected.
    pub elections: u64,
    /// Crashes of nodes, whatever the cause.
    pub crashes: u64,
    /// Crashes that hit a node after it had carried out only some effects of a step, such as sends and log writes.
    pub crashes_between_effects: u64,
    /// Successful starts after a crash.
    pub restarts: u64,
    /// Nodes that correctly refused to start because their disk was damaged.
    pub rot_detected: u64,
    /// Messages that were sent.
    pub messages: u64,
    /// Messages lost because of link faults, partitions or receivers that were down.
    pub messages_lost: u64,
    /// Messages that arrived twice.
    pub messages_duplicated: u64,
    /// Messages that were delayed.
    pub messages_delayed: u64,
    /// Messages that arrived out of order.
    pub messages_reordered: u64,
    /// Messages of Byzantine nodes that failed the checks.
    pub lies_refused: u64,
    /// Links that unauthenticated peers tried to open; all were refused.
    pub strangers_refused: u64,
    /// Nodes that noticed that their disk was replaced by an older copy.
    pub old_copies: u64,
    /// Crashes that left a torn batch at the end of a log.
    pub torn_writes: u64,
    /// Crashes that lost writes that were not synced.
    pub lost_writes: u64,
    /// Snapshots that nodes took of their own state.
    pub snapshots: u64,
    /// Snapshots that nodes received from others and installed.
    pub installs: u64,
    /// Calls that clients started.
    pub operations: u64,
    /// Calls that the state machine answered.
    pub answered: u64,
    /// Calls that were refused and certainly not executed.
    pub refused: u64,
    /// Calls with an unknown outcome.
    pub unknown: u64,
    /// Attempts after the first one of a call.
    pub retries: u64,
    /// Digests that were compared between nodes.
    pub digests_compared: u64,
    /// Changes that were sent to watches.
    pub changes_watched: u64,
    /// The number of times that a simulated client acquired a lock.
    pub locks_taken: u64,
    /// The calls of the history that went to a single node, by the node's id.
    pub calls: BTreeMap<u64, u64>,
    /// Injected faults by name, without those that stay until the end of a run.
    pub injected: BTreeMap<&'static str, u64>,
    /// How often each [probe](consensusctl_core::simulation::Probe) was reached, if at all.
    pub probes: BTreeMap<&'static str, u64>,
}

impl Stats {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        let pairs = [
            (&mut self.simulated_us, other.simulated_us),
            (&mut self.steps, other.steps),
            (&mut self.elections, other.elections),
            (&mut self.crashes, other.crashes),
            (&mut self.crashes_between_effects, other.crashes_between_effects),
            (&mut self.restarts, other.restarts),
            (&mut self.rot_detected, other.rot_detected),
            (&mut self.messages, other.messages),
            (&mut self.messages_lost, other.messages_lost),
            (&mut self.messages_duplicated, other.messages_duplicated),
            (&mut self.messages_delayed, other.messages_delayed),
            (&mut self.messages_reordered, other.messages_reordered),
            (&mut self.lies_refused, other.lies_refused),
            (&mut self.strangers_refused, other.strangers_refused),
            (&mut self.old_copies, other.old_copies),
            (&mut self.torn_writes, other.torn_writes),
            (&mut self.lost_writes, other.lost_writes),
            (&mut self.snapshots, other.snapshots),
            (&mut self.installs, other.installs),
            (&mut self.operations, other.operations),
            (&mut self.answered, other.answered),
            (&mut self.refused, other.refused),
            (&mut self.unknown, other.unknown),
            (&mut self.retries, other.retries),
            (&mut self.digests_compared, other.digests_compared),
            (&mut self.changes_watched, other.changes_watched),
            (&mut self.locks_taken, other.locks_taken),
        ];
        for (sum, count) in pairs {
            *sum += count;
        }
        for (node, count) in &other.calls {
            *self.calls.entry(*node).or_default() += count;
        }
        for (fault, count) in &other.injected {
            *self.injected.entry(fault).or_default() += count;
        }
        for (probe, count) in &other.probes {
            *self.probes.entry(probe).or_default() += count;
        }
    }
}

/// The number of messages of each kind. There are few kinds, and their names mostly differ in length, so a list is
/// faster than an ordered map.
#[derive(Clone, Debug, Default)]
pub(crate) struct KindCounts(Vec<(&'static str, u64)>);

impl KindCounts {
    /// Counts a message, and returns the new count of its `kind`.
    pub(crate) fn count(&mut self, kind: &'static str) -> u64 {
        if let Some((_, count)) = self.0.iter_mut().find(|(known, _)| *known == kind) {
            *count += 1;
            return *count;
        }
        self.0.push((kind, 1));
        1
    }

    /// Each kind that has occurred, with its count.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.0.iter().copied()
    }
}
