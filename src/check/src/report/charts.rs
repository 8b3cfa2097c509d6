//! Latency and throughput over time, with the faults shaded.

use std::fmt::Write as _;

use consensusctl_chart::{Annotation, Axis, Chart, Drawing, Tick};

use super::{Clock, Kind, WIDTH, shortened};
use crate::{Fact, History};

/// The height of a plot, in pixels.
const HEIGHT: f64 = 170.0;
/// The width of a bar in a chart, as a fraction of the time interval that it represents.
const BAR_SHARE: f64 = 0.84;
/// The maximum number of intervals in a chart, each a few pixels wide.
const MAX_INTERVALS: u64 = 160;

/// The operations of one interval of time.
#[derive(Clone, Default)]
struct Interval {
    /// By [`Kind`]: the latencies of the operations that began in the interval. The latency is `u64::MAX` if an
    /// operation never returned.
    latencies: [Vec<u64>; 3],
    /// The number of operations that completed in this interval, indexed by the [`Kind`] of their outcome.
    ///
    /// An operation that never completed is counted in the interval in which it began.
    ended: [u64; 3],
}

/// The data from which a report's latency and throughput charts are drawn.
struct Charts<'a> {
    intervals: Vec<Interval>,
    /// The length of the time intervals into which the charts group operations.
    step: u64,
    facts: &'a [&'a Fact],
    clock: Clock,
}

pub(super) fn draw(out: &mut String, history: &History, facts: &[&Fact], clock: Clock) {
    let Some(last) = history.operations.iter().map(|it| it.invoked.max(it.completed.unwrap_or(0))).max()
    else {
        return;
    };
    let end = facts.iter().map(|fact| fact.until.unwrap_or(0).max(fact.at)).fold(last, u64::max);
    // With only a few operations in each interval, the charts would show noise.
    let step = round_up(end / (history.operations.len() as u64 / 4).clamp(10, MAX_INTERVALS) + 1);
    let mut intervals = vec![Interval::default(); (end / step) as usize + 1];
    for operation in &history.operations {
        let kind = Kind::of(&operation.outcome) as usize;
        let invoked = operation.invoked;
        let latency = operation.completed.map_or(u64::MAX, |completed| completed.saturating_sub(invoked));
        intervals[(invoked / step) as usize].latencies[kind].push(latency.max(1));
        intervals[(operation.completed.unwrap_or(invoked) / step) as usize].ended[kind] += 1;
    }
    intervals.iter_mut().flat_map(|it| &mut it.latencies).for_each(|latencies| latencies.sort_unstable());
    let charts = Charts { intervals, step, facts, clock };
    charts.latency(out);
    charts.throughput(out);
    if clock == Clock::Lines {
        out.push_str(
            "<p class='note'>This history has no times, so the charts count lines of its file.</p>\n",
        );
    }
}

impl Charts<'_> {
    fn latency(&self, out: &mut String) {
        let mut chart = self.chart(self.latency_axis());
        for (class, percent) in [("p99", 99), ("median", 50)] {
            let points = self.intervals.iter().enumerate().map(|(index, interval)| {
                let latencies = &interval.latencies[Kind::Ok as usize];
                let rank = (latencies.len() * percent).div_ceil(100).checked_sub(1)?;
                Some((self.middle(index), latencies[rank] as f64))
            });
            chart.name_series(class, class);
            chart.line(class, points);
        }
        for (kind, class, name) in
            [(Kind::Error, "error", "slowest error"), (Kind::Unknown, "unknown", "slowest unknown outcome")]
        {
            chart.name_series(class, name);
            for (index, interval) in self.intervals.iter().enumerate() {
                if let Some(&slowest) = interval.latencies[kind as usize].last() {
                    chart.dot(class, self.middle(index), slowest as f64);
                }
            }
        }
        self.write_figure(out, "Latency", "by the time of the call, on a logarithmic scale", chart);
    }

    /// An axis of whole powers of ten that covers the latencies of all operations that returned.
    fn latency_axis(&self) -> Axis {
        let all = self.intervals.iter().flat_map(|it| &it.latencies).flatten().filter(|it| **it < u64::MAX);
        let low = all.clone().min().map_or(0, |least| least.ilog10());
        let high = all.max().map_or(0, |most| most.ilog10()) + 1;
        let ticks = (low..=high).map(|power| self.time_tick(10_u64.saturating_pow(power)));
        Axis::logarithmic(10_f64.powi(low as i32)..10_f64.powi(high as i32), ticks.collect())
    }

    fn throughput(&self, out: &mut String) {
        let (unit, per) = match self.clock {
            Clock::Microseconds => ("operations per second", 1e6),
            Clock::Lines => ("operations per 100 lines", 100.0),
        };
        let rate = |count: u64| count as f64 * per / self.step as f64;
        let highest = rate(self.intervals.iter().map(|it| it.ended.iter().sum()).max().unwrap_or(1));
        let mut chart = self.chart(rate_axis(highest));
        let series = [("ok", "succeeded"), ("error", "error"), ("unknown", "unknown outcome")];
        for (class, name) in series {
            chart.name_series(class, name);
        }
        let half_width = BAR_SHARE * self.step as f64 / 2.0;
        for (index, interval) in self.intervals.iter().enumerate() {
            let middle = self.middle(index);
            let parts =
                series.into_iter().zip(interval.ended).map(|((class, _), ended)| (class, rate(ended)));
            chart.bar(middle - half_width..middle + half_width, parts);
        }
        let note = format!("{unit}, in intervals of {}", self.clock.span(self.step));
        self.write_figure(out, "Throughput", &note, chart);
    }

    /// The time in the middle of an interval.
    fn middle(&self, interval: usize) -> f64 {
        (interval as f64 + 0.5) * self.step as f64
    }

    fn time_tick(&self, time: u64) -> Tick {
        Tick { value: time as f64, label: self.clock.span(time) }
    }

    /// An empty chart over the time of the history.
    fn chart(&self, vertical: Axis) -> Chart {
        let end = self.step.saturating_mul(self.intervals.len() as u64);
        let distance = round_up(end / 10);
        let ticks = (0..=end / distance).map(|number| self.time_tick(number * distance));
        Chart::new(WIDTH, HEIGHT, Axis::linear(end as f64, ticks.collect()), vertical)
    }

    /// Marks the cluster's events, such as faults, in a chart, and writes the chart under a heading.
    fn write_figure(&self, out: &mut String, title: &str, note: &str, mut chart: Chart) {
        for fact in self.facts {
            chart.annotate(&Annotation {
                from: fact.at as f64,
                until: fact.until.map(|until| until as f64),
                label: &shortened(&fact.what, 40),
                tooltip: &shortened(&fact.what, 200),
            });
        }
        if self.facts.iter().any(|fact| fact.until.is_some()) {
            chart.name_series("fault", "fault");
        }
        let Drawing { markup, height } = chart.finish();
        let _ = writeln!(
            out,
            "<h2>{title} <small>{note}</small></h2>\n\
             <figure><svg role='img' aria-label='{title}' viewBox='0 0 {WIDTH} {height}'>\n{markup}</svg></figure>"
        );
    }
}

/// An axis that reaches the highest rate in at most four round steps.
fn rate_axis(highest: f64) -> Axis {
    let distance = round_up((highest / 4.0).ceil() as u64) as f64;
    let steps = (highest / distance).ceil().max(1.0);
    let values = (0..=steps as u32).map(|step| f64::from(step) * distance);
    let ticks = values.map(|value| Tick { value, label: value.to_string() });
    Axis::linear(steps * distance, ticks.collect())
}

/// Rounds a number up to the next of 1, 2, 5, 10, 20, and so on.
fn round_up(number: u64) -> u64 {
    let power = 10_u64.pow(number.max(1).ilog10());
    let mut round = [1, 2, 5, 10].into_iter().map(|factor| power.saturating_mul(factor));
    round.find(|round| *round >= number).unwrap_or(number)
}
