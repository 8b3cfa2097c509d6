//! Busy runs: runs with so many commands that the leaders of a BFT protocol take turns.
//!
//! The clients are too few for such a load, and more clients would make a run much more expensive. So the load comes in
//! bursts of empty commands. A burst needs only one slot, and adds nothing to the history.

use std::ops::RangeInclusive;

use bytes::Bytes;
use consensusctl_core::simulation::{Rng, Simulated};

use super::event::SimEvent;
use super::node::{ClientRequest, ReplyTo};
use super::participants::Participants;
use super::{RngStream, Workload, World};
use crate::run::RunOptions;

/// How many of a thousand suitable runs are busy.
const BUSY_PER_MILLE: u64 = 250;

/// The numbers of first members that suit a busy run. Smaller clusters have no turns, and larger ones have long turns.
const BUSY_SIZES: RangeInclusive<usize> = 4..=7;

/// How many times as long the clients of a busy run pause. The slots that the clients save pay for the bursts.
pub(super) const BUSY_PAUSE_FACTOR: u64 = 2;

/// The number of commands in a burst. So many commands fit into the smallest queue of a simulated node.
const BURST_COMMANDS: usize = 12;

/// The time between two bursts, in microseconds. The resulting rate counts as heavy load in PBFT.
const BURST_INTERVAL_US: u64 = 100_000;

impl<P: Simulated, W: Workload> World<P, W> {
    /// Draws whether a run is busy. A run without random faults has only the load that its options ask for.
    pub(super) fn draw_is_busy(options: &RunOptions, participants: &Participants) -> bool {
        let is_random = !W::IS_INTERACTIVE && options.script().is_none() && !options.faults.is_none();
        is_random
            && participants.is_bft
            && BUSY_SIZES.contains(&participants.bootstrap().len())
            && Rng::new(options.seed, RngStream::Bursts as u64).chance(BUSY_PER_MILLE)
    }

    /// Gives a burst to an honest member that has answered its previous burst, and schedules the next burst.
    ///
    /// The bursts end with the faults, because the bounds on progress and overhead assume only the clients' load.
    pub(super) fn on_burst(&mut self) {
        if self.progress.calm.is_some() {
            return;
        }
        self.queue.at(self.now + BURST_INTERVAL_US, SimEvent::Burst);
        let mut ready = self.endpoints();
        ready.retain(|&n| self.nodes[n].is_awake() && self.replica(n).core.waiting.len() < BURST_COMMANDS);
        if ready.is_empty() {
            return;
        }
        let n = *self.handover.pick(&ready);
        for _ in 0..BURST_COMMANDS {
            self.request(n, ReplyTo::Nobody, ClientRequest::Command(Bytes::new()));
        }
    }
}
