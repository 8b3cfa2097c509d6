//! Causality analysis finds when a failure became inevitable. It repeats a failed run up to some moment, and continues
//! it with other randomness.
//!
//! From early moments, only a few of these continuations fail, because the failure needs some bad luck. From the moment
//! at which it is inevitable, all of them do. What happened in between is usually the cause.

use consensusctl_telemetry::Event;
use serde::Serialize;

use super::sweep::run_all;
use crate::Simulator;
use crate::run::{Failure, RunOptions, RunReport};
use crate::trace::Tracing;

/// How many differently seeded continuations of a failed run are tried from each point in time.
const CONTINUATIONS: u64 = 20;

/// The percentage of reruns that must fail for a failure to count as inevitable.
///
/// A rerun repeats the failed simulation up to some moment, and continues with different randomness. The value is below
/// 100 because some reruns avoid the failure by chance.
const INEVITABLE_PERCENT: u64 = 95;

/// The maximum number of bisection steps in the search for the moment at which a simulation's failure became
/// inevitable.
const HALVINGS: usize = 12;

/// The shortest interval that causality analysis still halves, in microseconds.
const MIN_GAP_US: u64 = 100;

/// How often a failed simulation fails in the same way when it is replayed up to time `at` and then continued with
/// different random choices.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Chance {
    /// The simulated time, in microseconds, from which the reruns diverge from the original failed run.
    #[serde(rename = "at_us")]
    pub at: u64,
    /// The number of reruns that diverged from the original run at time `at` and still violated the same invariant.
    pub failed: u64,
    /// The total number of reruns from this moment of the simulation, whether they failed or not.
    pub of: u64,
}

impl Chance {
    fn is_inevitable(&self) -> bool {
        self.failed * 100 >= self.of * INEVITABLE_PERCENT
    }
}

/// The result of causality analysis: how the probability of a run's failure grew over time.
#[derive(Clone, Debug)]
pub struct Chances {
    /// The failure rate of the run's continuations from each sampled point in time, earliest first.
    pub moments: Vec<Chance>,
    /// The trace events of the interval in which the simulation's failure became inevitable.
    pub events: Vec<Event>,
}

impl Chances {
    /// Returns the two moments of a failed simulation between which the failure became inevitable.
    ///
    /// Returns `None` if the failure was inevitable from the start, or was still avoidable at the last moment examined.
    pub fn turning_point(&self) -> Option<(u64, u64)> {
        let avoidable = self.moments.iter().rposition(|chance| !chance.is_inevitable())?;
        Some((self.moments[avoidable].at, self.moments.get(avoidable + 1)?.at))
    }
}

/// Finds out when the failure of a run became inevitable. `progress` is called after each run.
pub fn analyze_causality(
    simulator: Simulator,
    options: &RunOptions,
    failing: &RunReport,
    failure: &Failure,
    progress: &(dyn Fn() + Sync),
) -> Chances {
    let options = RunOptions { tracing: Tracing::Off, ..options.with(&failing.participants) };
    let chance = |at: u64| chance(simulator, &options, failure.invariant, at, progress);
    let before = |time: u64| failure.at.saturating_sub(time);
    let mut moments: Vec<u64> = (0..10).map(|tenth| failure.at / 10 * tenth).collect();
    moments.extend([1_000_000, 100_000, 10_000, 1000, 0].map(before));
    moments.sort_unstable();
    moments.dedup();
    let mut chances = Chances { moments: moments.into_iter().map(chance).collect(), events: Vec::new() };
    for _ in 0..HALVINGS {
        let Some((from, to)) = chances.turning_point().filter(|(from, to)| to - from > MIN_GAP_US) else {
            break;
        };
        let middle = chance(from.midpoint(to));
        let place = chances.moments.partition_point(|known| known.at < middle.at);
        chances.moments.insert(place, middle);
    }
    if let Some((from, to)) = chances.turning_point() {
        let traced = simulator.run(&RunOptions { tracing: Tracing::All, ..options.clone() });
        chances.events =
            traced.trace.into_iter().filter(|event| (from..=to).contains(&event.at_us)).collect();
    }
    chances
}

/// Estimates how likely a run is to violate `invariant`, given its state at the time `at`.
///
/// Forks the run `CONTINUATIONS` times at that time, and runs the forks in parallel.
fn chance(
    simulator: Simulator,
    options: &RunOptions,
    invariant: &str,
    at: u64,
    progress: &(dyn Fn() + Sync),
) -> Chance {
    let fork = |number| RunOptions { fork: Some((at, number)), ..options.clone() };
    let forks: Vec<RunOptions> = (1..=CONTINUATIONS).map(fork).collect();
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    let failures =
        run_all(simulator, &forks, jobs, &|_| progress()).into_iter().filter_map(|report| report.failure);
    let failed = failures.filter(|failure| failure.invariant == invariant).count() as u64;
    Chance { at, failed, of: CONTINUATIONS }
}

/// The number of runs that [`analyze_causality`] needs at most.
pub const MOST_RUNS: u64 = CONTINUATIONS * (15 + HALVINGS as u64);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_turn_is_between_the_last_chance_and_certainty() {
        let chances = |failed: &[u64]| Chances {
            moments: failed
                .iter()
                .zip(0..)
                .map(|(failed, at)| Chance { at, failed: *failed, of: 20 })
                .collect(),
            events: Vec::new(),
        };
        assert_eq!(chances(&[2, 0, 20, 9, 19, 20]).turning_point(), Some((3, 4)));
        assert_eq!(chances(&[20, 20]).turning_point(), None, "from the start");
        assert_eq!(chances(&[0, 3]).turning_point(), None, "never");
    }
}
