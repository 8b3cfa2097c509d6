//! [`Figures`]: the results of a measurement.

use std::time::Duration;

use consensusctl_client as client;
use hdrhistogram::Histogram;
use serde::Serialize;

use crate::{Costs, Footprint};

/// The longest latency that the histogram can distinguish, in microseconds. It is far above every timeout.
const LONGEST_US: u64 = 60_000_000;

/// What all callers saw during the measurement window.
#[derive(Debug)]
pub(crate) struct LatencyRecorder {
    latencies: Histogram<u64>,
    /// The longest wait of a call that had no answer when the measurement ended.
    abandoned: Duration,
    pub(crate) errors: Errors,
}

/// Failed calls, by what the caller knows about their effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Errors {
    /// Refused calls, which certainly had no effect.
    pub refused: u64,
    /// Calls that may or may not have been executed, for example after a timeout.
    pub unknown: u64,
    /// Calls that reached no node.
    pub unreachable: u64,
    /// The message of the first error.
    pub first: Option<String>,
}

impl Errors {
    /// The number of failed calls.
    pub fn total(&self) -> u64 {
        self.refused + self.unknown + self.unreachable
    }

    pub(crate) fn record(&mut self, error: &client::Error) {
        match error {
            client::Error::Refused { .. } => self.refused += 1,
            client::Error::Unknown { .. } => self.unknown += 1,
            client::Error::Unreachable { .. } => self.unreachable += 1,
        }
        self.first.get_or_insert_with(|| error.to_string());
    }

    /// Adds the errors of `other`.
    pub fn add(&mut self, other: &Self) {
        self.refused += other.refused;
        self.unknown += other.unknown;
        self.unreachable += other.unreachable;
        if self.first.is_none() {
            self.first.clone_from(&other.first);
        }
    }
}

impl LatencyRecorder {
    /// Whether no call has ended, with or without an answer.
    pub(crate) fn is_empty(&self) -> bool {
        self.commands() == 0 && self.errors.total() == 0
    }

    pub(crate) fn new() -> Self {
        let latencies = Histogram::new_with_bounds(1, LONGEST_US, 3).expect("bounds and precision are valid");
        Self { latencies, abandoned: Duration::ZERO, errors: Errors::default() }
    }

    /// Records how long a call had waited when it was abandoned without an answer.
    ///
    /// This affects only the maximum latency. Without it, a stall at the end of a measurement would go unnoticed.
    pub(crate) fn record_abandoned(&mut self, waited: Duration) {
        self.abandoned = self.abandoned.max(waited);
    }

    pub(crate) fn record_latency(&mut self, took: Duration) {
        self.latencies.saturating_record(took.as_micros() as u64);
    }

    pub(crate) fn commands(&self) -> u64 {
        self.latencies.len()
    }

    pub(crate) fn figures(&self, took: Duration, costs: Option<Costs>) -> Figures {
        let answered = Latency::of(&self.latencies);
        Figures {
            seconds: took.as_secs_f64(),
            commands: self.commands(),
            per_second: self.per_second(took),
            latency_ms: Latency { max: answered.max.max(self.abandoned.as_secs_f64() * 1e3), ..answered },
            errors: self.errors.clone(),
            per_command: costs,
            cpu_us: None,
            system_calls: None,
            changes: None,
            lists: None,
            footprint: None,
        }
    }

    /// Summarizes the recorded watch events or lists as latencies and a rate over the duration `took`.
    pub(crate) fn arrivals(&self, took: Duration) -> Arrivals {
        Arrivals { per_second: self.per_second(took), latency_ms: Latency::of(&self.latencies) }
    }

    fn per_second(&self, took: Duration) -> f64 {
        self.commands() as f64 / took.as_secs_f64().max(1e-9)
    }
}

/// The results of a measurement.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Figures {
    /// The length of the measurement window.
    pub seconds: f64,
    /// How many commands were answered in the measurement window.
    pub commands: u64,
    /// How many commands were answered per second.
    pub per_second: f64,
    /// How long callers waited for an answer.
    pub latency_ms: Latency,
    /// The calls that failed.
    pub errors: Errors,
    /// What a command cost all nodes together. `None` if that is unknown: the nodes do not report counters, one of them
    /// stopped or started meanwhile, or no command was answered.
    pub per_command: Option<Costs>,
    /// The processor time that a command took in all nodes together, in microseconds. `None` if the nodes are not
    /// processes on this machine. If they all run in one process, its other work is included.
    pub cpu_us: Option<f64>,
    /// The system calls that a command took in all nodes together, if they were counted.
    pub system_calls: Option<f64>,
    /// The rate and latency of watch events. `None` if there were no watches.
    pub changes: Option<Arrivals>,
    /// The rate and latency of the list requests of [`Operation::Kubernetes`](crate::Operation::Kubernetes). All pages
    /// of a list count as one request.
    pub lists: Option<Arrivals>,
    /// The write and memory amplification: bytes written to disk, and bytes of memory used, per byte of stored values.
    ///
    /// Measured only for [`Operation::Growth`](crate::Operation::Growth), and only if the nodes are processes on this
    /// machine.
    pub footprint: Option<Footprint>,
}

/// The rate and latency of watch events, or of list requests.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Arrivals {
    /// The number of changes or lists per second. A change is counted once for each watch.
    pub per_second: f64,
    /// The time from sending a write until its change arrived.
    pub latency_ms: Latency,
}

/// Percentiles of the latency, in milliseconds. All are zero if no command was answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Latency {
    /// The median.
    pub p50: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The 99.9th percentile.
    pub p99_9: f64,
    /// The longest latency.
    pub max: f64,
}

impl Latency {
    fn of(latencies: &Histogram<u64>) -> Self {
        let at = |quantile: f64| latencies.value_at_quantile(quantile) as f64 / 1000.0;
        Self {
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p99_9: at(0.999),
            max: latencies.max() as f64 / 1000.0,
        }
    }
}

/// How much a figure varies between rounds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Spread {
    /// The lowest value of any round.
    pub min: f64,
    /// The median. For an even number of rounds, this is the mean of the two middle values.
    pub median: f64,
    /// The highest value of any round.
    pub max: f64,
}

impl Spread {
    /// The spread of these figures. `None` if there are none.
    pub fn of(figures: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut figures: Vec<f64> = figures.into_iter().collect();
        figures.sort_by(f64::total_cmp);
        let min = *figures.first()?;
        let max = *figures.last()?;
        let middle = figures.len() / 2;
        let median = if figures.len() % 2 == 1 {
            figures[middle]
        } else {
            f64::midpoint(figures[middle - 1], figures[middle])
        };
        Some(Self { min, median, max })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_the_middle_value_or_the_mean_of_the_two_middle_values() {
        assert_eq!(Spread::of([]), None);
        assert_eq!(Spread::of([3.0]), Some(Spread { min: 3.0, median: 3.0, max: 3.0 }));
        assert_eq!(Spread::of([9.0, 1.0, 2.0]), Some(Spread { min: 1.0, median: 2.0, max: 9.0 }));
        assert_eq!(Spread::of([4.0, 1.0, 2.0, 9.0]), Some(Spread { min: 1.0, median: 3.0, max: 9.0 }));
    }

    #[test]
    fn errors_do_not_count_as_throughput() {
        let mut tally = LatencyRecorder::new();
        for ms in [2, 4, 100] {
            tally.record_latency(Duration::from_millis(ms));
        }
        tally.errors.record(&client::Error::Unreachable { message: "gone".to_owned() });
        tally.errors.record(&client::Error::Unknown { message: "late".to_owned() });
        let figures = tally.figures(Duration::from_secs(2), None);
        assert_eq!((figures.commands, figures.errors.total()), (3, 2));
        assert!((figures.per_second - 1.5).abs() < 1e-9, "{figures:?}");
        assert!(figures.errors.first.as_ref().is_some_and(|message| message.contains("gone")), "{figures:?}");
        let Latency { p50, p99, max, .. } = figures.latency_ms;
        assert!((3.9..4.1).contains(&p50) && (99.0..101.0).contains(&p99) && (99.0..101.0).contains(&max));
    }

    #[test]
    fn figures_are_zero_if_no_command_was_answered() {
        let figures = LatencyRecorder::new().figures(Duration::ZERO, None);
        assert_eq!((figures.commands, figures.latency_ms), (0, Latency::default()));
        assert_eq!(figures.per_second.to_bits(), 0.0_f64.to_bits());
    }
}
