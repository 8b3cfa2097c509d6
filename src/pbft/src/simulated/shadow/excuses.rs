//! Checks that a replica lengthens its timers only for slowness that its inputs show. The other checks then allow for
//! the longer timers.

use std::collections::VecDeque;
use std::time::Duration;

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::transport::LinkEvent;
use consensusctl_core::{Input, NodeId, Time, VecMap};

use super::facts::Facts;
use crate::message::Message;
use crate::state::context::Out;

/// The longest timeout that a delay justifies, as a multiple of the delay.
const STEPS_PER_TIMEOUT: u32 = 8;
/// For how long a delay may affect the timeouts.
const MEMORY: Duration = Duration::from_secs(18);
/// How much time transfers may excuse without progress, in request timeouts.
const TRANSFER_TIMEOUTS: u32 = 20;

/// The slowness that one replica has seen.
#[derive(Debug, Default)]
pub(super) struct Excuses {
    /// The recent delays that no later delay has exceeded, with their times. The first is the longest.
    delays: VecDeque<(Time, Duration)>,
    round_trips: VecMap<NodeId, Duration>,
    /// The round trip that f + 1 voters have reached.
    round_trip: Duration,
    /// Since when the disk has owed an answer.
    syncs_since: Option<Time>,
    /// How much time transfers have excused since the last executed slot; `None` if no transfer was reported since
    /// then.
    transferred: Option<Duration>,
    /// How much more time the transfers before the last executed slot may excuse.
    carried: Duration,
    /// The longest request timeout since the last executed slot.
    timeout: Duration,
}

impl Excuses {
    pub(super) fn before(&mut self, facts: &Facts, input: &Input<Message>) {
        self.note_delay(facts.now, facts.lateness.max(self.round_trip / 2));
        match input {
            Input::Link { peer, event: LinkEvent::RoundTrip(round_trip) } => {
                self.round_trips.insert(*peer, round_trip.longest);
                let of_voters = facts.other_voters().filter_map(|id| self.round_trips.get(&id).copied());
                let mut sorted: Vec<Duration> = of_voters.collect();
                sorted.sort_unstable();
                self.round_trip =
                    sorted.into_iter().nth_back(facts.members().thresholds().f).unwrap_or_default();
            }
            Input::Link { .. } => {
                self.transferred.get_or_insert_default();
            }
            Input::Durable(lsn) => {
                let since = self.syncs_since.unwrap_or(facts.now);
                self.note_delay(facts.now, facts.now.since(since));
                self.syncs_since = (*lsn < facts.log.last).then_some(facts.now);
            }
            _ => {}
        }
    }

    fn note_delay(&mut self, now: Time, delay: Duration) {
        while self.delays.pop_back_if(|(_, earlier)| *earlier <= delay).is_some() {}
        while self.delays.pop_front_if(|(at, _)| now.since(*at) > MEMORY).is_some() {}
        self.delays.push_back((now, delay));
    }

    /// Judges a step. `timeout` is the replica's request timeout after the step.
    pub(super) fn after(&mut self, facts: &Facts, out: &Out, timeout: Duration) -> CheckResult {
        if out.probe || !out.records.is_empty() {
            self.syncs_since.get_or_insert(facts.now);
        }
        let step = self.delays[0].1.min(Duration::from_millis(facts.options.request_timer_ms));
        ensure!(
            facts,
            facts.least_timeout <= step * STEPS_PER_TIMEOUT,
            "patience-is-bounded",
            "gives requests {:?}, although no recent delay has exceeded {step:?}",
            facts.least_timeout
        );
        self.timeout = self.timeout.max(timeout);
        let for_transfers = facts.excused.saturating_sub(facts.lateness);
        self.transferred = self.transferred.map(|so_far| so_far + for_transfers);
        let limit = (self.timeout * TRANSFER_TIMEOUTS).min(Duration::from_millis(facts.options.max_timer_ms));
        ensure!(
            facts,
            self.transferred.map_or(for_transfers <= self.carried, |so_far| so_far <= limit),
            "patience-is-bounded",
            "stops its timers for {for_transfers:?}, and transfers have excused {:?} without progress",
            self.transferred
        );
        self.carried = self.carried.saturating_sub(for_transfers);
        if facts.current.view != facts.earlier.view {
            self.carried = Duration::ZERO;
        } else if !out.committed.is_empty() && self.transferred.is_some() {
            self.carried = Duration::from_millis(facts.options.request_timer_ms);
        }
        if !out.committed.is_empty() || facts.current.view != facts.earlier.view {
            self.transferred = None;
            self.timeout = timeout;
        }
        Ok(())
    }
}
