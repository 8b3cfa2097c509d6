//! [`Targets`]: the performance that a scenario expects, and the verdict on a [`Measurement`].

use std::time::Duration;

use consensusctl_core::text::counted;
use serde::Deserialize;

use crate::step::duration;
use crate::{Failure, Invalid, Result};

/// A number of acknowledged writes per second, above zero.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "toml::Value")]
pub(crate) struct Goodput(f64);

impl TryFrom<toml::Value> for Goodput {
    type Error = Invalid;

    fn try_from(value: toml::Value) -> Result<Self> {
        let number = value.as_float().or(value.as_integer().map(|number| number as f64));
        let valid = number.filter(|number| number.is_finite() && *number > 0.0);
        valid.map(Self).ok_or_else(|| Invalid::new("expected a number of writes per second, above 0"))
    }
}

/// Pairs of a percentile from 1 to 100, and the longest latency that is allowed at that percentile.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(try_from = "toml::Value")]
pub(crate) struct LatencyLimits(Vec<(usize, Duration)>);

impl TryFrom<toml::Value> for LatencyLimits {
    type Error = Invalid;

    fn try_from(value: toml::Value) -> Result<Self> {
        let usage =
            || Invalid::new(r#"expected percentiles with times, such as { p50 = "20ms", p99 = "1s" }"#);
        let table = value.as_table().filter(|table| !table.is_empty()).ok_or_else(usage)?;
        let mut limits = Vec::new();
        for (name, time) in table {
            let number = name.strip_prefix('p').and_then(|digits| digits.parse::<usize>().ok());
            let Some(percentile @ 1..=100) = number else {
                return Err(Invalid::new(format!("`{name}` is no percentile: use p1 to p100")));
            };
            let limit = duration(time.as_str().ok_or_else(usage)?)?;
            if limit.is_zero() {
                return Err(Invalid::new(format!("the time of `{name}` must be greater than 0")));
            }
            limits.push((percentile, limit));
        }
        limits.sort_unstable();
        Ok(Self(limits))
    }
}

/// What was observed in one measuring window.
#[derive(Debug, Default)]
pub(super) struct Measurement {
    /// The length of the window.
    pub(super) length: Duration,
    /// How many writes were acknowledged before the window closed.
    pub(super) acknowledged: u64,
    /// How many writes were in progress at any time in the window, whatever became of these writes.
    pub(super) attempted: usize,
    /// The latency of each attempted write that was acknowledged, even if the window had closed by then.
    pub(super) latencies: Vec<Duration>,
    /// The number of leader changes; `None` if the nodes have never reported a leader.
    pub(super) leader_changes: Option<u64>,
}

/// The performance that a scenario expects in each measuring window.
#[derive(Clone, Debug)]
pub(crate) struct Targets {
    pub(crate) min_goodput: Option<Goodput>,
    pub(crate) max_latency: LatencyLimits,
    pub(crate) max_leader_changes: Option<u64>,
}

impl Targets {
    /// The key in `[expect]` of a target that only a scenario with writes can meet, if there is such a target.
    pub(crate) fn key_that_needs_writes(&self) -> Option<&'static str> {
        self.min_goodput.map(|_| "min_goodput").or(self.longest_latency().map(|_| "max_latency"))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.key_that_needs_writes().is_none() && self.max_leader_changes.is_none()
    }

    /// The longest latency that any percentile allows.
    pub(super) fn longest_latency(&self) -> Option<Duration> {
        self.max_latency.0.iter().map(|(_, limit)| *limit).max()
    }

    /// Compares a measurement with the targets. The failure names every target that was missed.
    pub(super) fn judge(&self, mut measured: Measurement) -> Result<(), Failure> {
        measured.latencies.sort_unstable();
        let mut misses = Vec::new();
        misses.extend(self.max_leader_changes.and_then(|limit| measured.misses_leader_changes(limit)));
        misses.extend(self.min_goodput.and_then(|goodput| measured.misses_goodput(goodput)));
        for (percentile, limit) in &self.max_latency.0 {
            misses.extend(measured.misses_latency(*percentile, *limit));
        }
        let merge = |all: Failure, next: Failure| {
            Failure::new(
                format!("{}, and {}", all.expected, next.expected),
                format!("{}; {}", all.found, next.found),
            )
        };
        misses.into_iter().reduce(merge).map_or(Ok(()), Err)
    }
}

impl Measurement {
    fn misses_leader_changes(&self, limit: u64) -> Option<Failure> {
        let found = match self.leader_changes {
            Some(changes) if changes <= limit => return None,
            Some(changes) => format!("the leader changed {}", counted(changes, "time", "times")),
            None => "the nodes never reported a leader".to_owned(),
        };
        Some(Failure::new(format!("the leader changes at most {}", counted(limit, "time", "times")), found))
    }

    fn misses_goodput(&self, Goodput(minimum): Goodput) -> Option<Failure> {
        let goodput =
            if self.length.is_zero() { 0.0 } else { self.acknowledged as f64 / self.length.as_secs_f64() };
        (goodput < minimum).then(|| {
            let writes = counted(self.acknowledged, "write", "writes");
            let found = format!("the goodput was {goodput:.2} ({writes} in {:.1?})", self.length);
            Failure::new(format!("at least {minimum} writes are acknowledged per second"), found)
        })
    }

    /// Judges one percentile by the nearest rank. The latencies must be sorted.
    ///
    /// A write without an acknowledgement ranks behind all others, so a quick refusal never improves a percentile.
    fn misses_latency(&self, percentile: usize, limit: Duration) -> Option<Failure> {
        let attempted = self.attempted;
        let rank = (attempted * percentile).div_ceil(100);
        let found = match self.latencies.get(rank.saturating_sub(1)) {
            Some(latency) if *latency <= limit => return None,
            Some(latency) => format!("p{percentile} was {latency:.1?}"),
            None if attempted == 0 => "no write was attempted".to_owned(),
            None => {
                format!("{} of {attempted} writes failed or got no answer", attempted - self.latencies.len())
            }
        };
        Some(Failure::new(format!("{percentile} % of the writes are acknowledged within {limit:?}"), found))
    }
}
