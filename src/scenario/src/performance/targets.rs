//! [`Targets`]: the performance that a scenario expects, and the verdict on a [`Measurement`].

use std::collections::BTreeMap;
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
        positive_number(&value)
            .map(Self)
            .ok_or_else(|| Invalid::new("expected a number of writes per second, above 0"))
    }
}

/// A figure of a measuring window, divided by the same figure of the control window. A ratio is above zero.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "toml::Value")]
pub(crate) struct Ratio(f64);

impl TryFrom<toml::Value> for Ratio {
    type Error = Invalid;

    fn try_from(value: toml::Value) -> Result<Self> {
        positive_number(&value).map(Self).ok_or_else(|| Invalid::new("expected a ratio above 0, such as 0.5"))
    }
}

fn positive_number(value: &toml::Value) -> Option<f64> {
    let number = value.as_float().or(value.as_integer().map(|number| number as f64));
    number.filter(|number| number.is_finite() && *number > 0.0)
}

/// The figures of a control window, with which later windows are compared.
#[derive(Clone, Copy, Debug)]
pub(super) struct Control {
    goodput: f64,
    median: Duration,
}

/// The median of `latencies`, by the nearest rank; `None` if there are none, or if most of the writes have failed.
fn median(mut latencies: Vec<Option<Duration>>) -> Option<Duration> {
    latencies.sort_unstable_by_key(|latency| latency.unwrap_or(Duration::MAX));
    latencies.get(latencies.len().saturating_sub(1) / 2).copied().flatten()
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
    /// The latencies of each client's attempted writes, with `None` for a write that was not acknowledged.
    pub(super) by_client: BTreeMap<u64, Vec<Option<Duration>>>,
    /// The number of leader changes; `None` if the nodes have never reported a leader.
    pub(super) leader_changes: Option<u64>,
}

/// The performance that a scenario expects in each measuring window.
#[derive(Clone, Debug)]
pub(crate) struct Targets {
    pub(crate) min_goodput: Option<Goodput>,
    pub(crate) max_latency: LatencyLimits,
    pub(crate) min_goodput_ratio: Option<Ratio>,
    pub(crate) max_median_ratio: Option<Ratio>,
    pub(crate) max_leader_changes: Option<u64>,
}

impl Targets {
    /// The key in `[expect]` of a target that only a scenario with writes can meet, if there is such a target.
    pub(crate) fn key_that_needs_writes(&self) -> Option<&'static str> {
        self.min_goodput
            .map(|_| "min_goodput")
            .or(self.longest_latency().map(|_| "max_latency"))
            .or(self.key_that_needs_control())
    }

    /// The key in `[expect]` of a target that compares with a control window, if there is such a target.
    pub(crate) fn key_that_needs_control(&self) -> Option<&'static str> {
        self.min_goodput_ratio
            .map(|_| "min_goodput_ratio")
            .or(self.max_median_ratio.map(|_| "max_median_ratio"))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.key_that_needs_writes().is_none() && self.max_leader_changes.is_none()
    }

    /// The longest latency that any percentile allows.
    pub(super) fn longest_latency(&self) -> Option<Duration> {
        self.max_latency.0.iter().map(|(_, limit)| *limit).max()
    }

    /// Compares a measurement with the targets. The failure names every target that was missed.
    pub(super) fn judge(&self, mut measured: Measurement, control: Option<Control>) -> Result<(), Failure> {
        measured.latencies.sort_unstable();
        let mut misses = Vec::new();
        misses.extend(self.max_leader_changes.and_then(|limit| measured.misses_leader_changes(limit)));
        misses.extend(self.min_goodput.and_then(|goodput| measured.misses_goodput(goodput)));
        for (percentile, limit) in &self.max_latency.0 {
            misses.extend(measured.misses_latency(*percentile, *limit));
        }
        if let Some(control) = control {
            misses.extend(
                self.min_goodput_ratio.and_then(|ratio| measured.misses_goodput_ratio(ratio, control)),
            );
            misses
                .extend(self.max_median_ratio.and_then(|ratio| measured.misses_median_ratio(ratio, control)));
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
    fn goodput(&self) -> f64 {
        if self.length.is_zero() { 0.0 } else { self.acknowledged as f64 / self.length.as_secs_f64() }
    }

    /// Summarises a control window. Fails if the cluster did not work in that window.
    pub(super) fn to_control(&self) -> Result<Control, Failure> {
        let latencies = self.by_client.values().flatten().copied().collect();
        let control = median(latencies).map(|median| Control { goodput: self.goodput(), median });
        control.ok_or_else(|| {
            let found = format!("{} of {} were", self.latencies.len(), self.attempted);
            Failure::new("most writes of the control are acknowledged", found)
        })
    }

    fn misses_goodput_ratio(&self, Ratio(minimum): Ratio, control: Control) -> Option<Failure> {
        let goodput = self.goodput();
        (goodput < minimum * control.goodput).then(|| {
            let found = format!("the goodput was {goodput:.2}, and the control's {:.2}", control.goodput);
            Failure::new(format!("the goodput is at least {minimum} times the control's"), found)
        })
    }

    fn misses_median_ratio(&self, Ratio(maximum): Ratio, control: Control) -> Option<Failure> {
        let usual = control.median;
        let found =
            self.by_client.iter().find_map(|(client, latencies)| match median(latencies.clone()) {
                Some(latency) if latency.as_secs_f64() <= maximum * usual.as_secs_f64() => None,
                Some(latency) => {
                    Some(format!("client {client} had {latency:.1?}, and the control {usual:.1?}"))
                }
                None => Some(format!("most writes of client {client} failed or got no answer")),
            })?;
        Some(Failure::new(format!("each client's median is at most {maximum} times the control's"), found))
    }

    fn misses_leader_changes(&self, limit: u64) -> Option<Failure> {
        let found = match self.leader_changes {
            Some(changes) if changes <= limit => return None,
            Some(changes) => format!("the leader changed {}", counted(changes, "time", "times")),
            None => "the nodes never reported a leader".to_owned(),
        };
        Some(Failure::new(format!("the leader changes at most {}", counted(limit, "time", "times")), found))
    }

    fn misses_goodput(&self, Goodput(minimum): Goodput) -> Option<Failure> {
        let goodput = self.goodput();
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
