//! [`Pace`]: decides which states a replica hashes.
//!
//! Replicas can compare only the digests of the same slot, but hashing every state would cost too much. They agree on
//! the slots without a message: each hashes the multiples of a power of two, the *stride*, which it fits to its own load.
//! Two replicas with different strides still share the multiples of the larger one. Idle replicas have all executed the
//! same slot, so they hash their current state.

use std::collections::VecDeque;
use std::time::Duration;

use consensusctl_core::Time;

use super::CHECK_INTERVAL;
use super::sampler::{SampleCurrent, SampleRequest};

/// The shortest average time between two digests.
const MIN_PERIOD: Duration = Duration::from_secs(1);

/// The cost of a digest is the least of this many measurements, because a busy machine inflates single ones.
const COST_SAMPLES: usize = 3;

/// How often the whole state is read, to find memory that has changed under its cached hashes.
const SCRUB_INTERVAL: Duration = Duration::from_hours(1);

#[derive(Debug)]
pub(super) struct Pace {
    /// The time between two digests, as a multiple of the time that one takes.
    period_per_cost: u32,
    /// How long the last digests took.
    costs: [Duration; COST_SAMPLES],
    last_digest: Time,
    last_scrub: Time,
    /// The rounds of the last period, oldest first, each with the number of its slots.
    rounds: VecDeque<(Time, u64)>,
}

impl Pace {
    pub(super) fn new(now: Time, period_per_cost: u32) -> Self {
        Self {
            period_per_cost,
            costs: Default::default(),
            last_digest: now,
            last_scrub: now,
            rounds: VecDeque::new(),
        }
    }

    fn period(&self) -> Duration {
        let cost = self.costs.into_iter().min().unwrap_or_default();
        MIN_PERIOD.max(cost * self.period_per_cost)
    }

    pub(super) fn on_round(&mut self, now: Time, slots: u64) {
        let period = self.period();
        self.rounds.retain(|(at, _)| now.since(*at) < period);
        self.rounds.push_back((now, slots));
    }

    pub(super) fn on_hashed(&mut self, began: Time, ended: Time) {
        self.costs.rotate_left(1);
        self.costs[0] = ended.since(began);
        self.last_digest = ended;
    }

    /// Whether a scrub is due. If so, the caller must do it.
    pub(super) fn take_scrub(&mut self, now: Time) -> bool {
        let is_due = self.is_scrub_due(now);
        if is_due {
            self.last_scrub = now;
        }
        is_due
    }

    fn is_scrub_due(&self, now: Time) -> bool {
        now.since(self.last_scrub) >= SCRUB_INTERVAL
    }

    pub(super) fn request(&self, now: Time) -> SampleRequest {
        let period = self.period();
        let in_period: u64 = self.rounds.iter().map(|(_, slots)| slots).sum();
        // At the beginning of a burst, the last round predicts the load better than the whole period does.
        let in_last_round = self.rounds.back().map_or(0, |(_, slots)| *slots);
        let rounds_per_period = (period.as_millis() / CHECK_INTERVAL.as_millis()) as u64;
        let stride = in_period.max(in_last_round * rounds_per_period).next_power_of_two();
        let current = if self.is_scrub_due(now) {
            SampleCurrent::Always
        } else if now.since(self.last_digest) >= period {
            SampleCurrent::IfNewAndIdle
        } else {
            SampleCurrent::Never
        };
        SampleRequest { stride: Some(stride), current }
    }
}
