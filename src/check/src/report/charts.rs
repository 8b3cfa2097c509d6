//! Latency and throughput over time, with the faults shaded.

use std::fmt::Write as _;

use super::{Clock, Kind, WIDTH, escape, shortened};
use crate::{Fact, History};

/// The position of a plot's left edge, in pixels.
const LEFT: f64 = 70.0;
/// The position of a plot's right edge, in pixels.
const RIGHT: f64 = WIDTH - 32.0;
/// The height of a plot, in pixels.
const HEIGHT: f64 = 170.0;
/// The maximum number of rows for the labels of facts above a plot.
const MAX_ROWS: usize = 4;
/// The height of a row of labels, in pixels.
const ROW_HEIGHT: f64 = 17.0;
/// The width of a character in a label, in pixels.
const CHARACTER_WIDTH: f64 = 6.4;
/// The maximum number of intervals in a chart, each a few pixels wide.
const MAX_INTERVALS: u64 = 160;

/// The operations of one interval of time.
#[derive(Clone, Default)]
struct Interval {
    /// By [`Kind`]: the latencies of the operations that began in the interval. The latency is `u64::MAX` if an
    /// operation never returned.
    latencies: [Vec<u64>; 3],
    /// By [`Kind`]: how many operations ended in the interval. An operation that never returned counts where it began.
    ended: [u64; 3],
}

/// What the charts of latency and throughput share.
struct Charts<'a> {
    intervals: Vec<Interval>,
    /// The length of an interval.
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
        let all = self.intervals.iter().flat_map(|it| &it.latencies).flatten().filter(|it| **it < u64::MAX);
        let low = all.clone().min().map_or(0, |least| least.ilog10());
        let high = all.max().map_or(0, |most| most.ilog10()).max(low) + 1;
        let y = |latency: u64| {
            HEIGHT * (1.0 - ((latency as f64).log10() - f64::from(low)) / f64::from(high - low)).max(0.0)
        };
        let ticks =
            (low..=high).map(|power| 10_u64.saturating_pow(power)).map(|it| (y(it), self.clock.span(it)));
        let legend = [
            ("median", "median"),
            ("p99", "p99"),
            ("error", "slowest error"),
            ("unknown", "slowest unknown outcome"),
        ];
        self.begin(out, "Latency", "by the time of the call, on a logarithmic scale", &legend, ticks);
        for (class, percent) in [("p99", 99), ("median", 50)] {
            let mut path = String::new();
            let mut is_connected = false;
            for (index, interval) in self.intervals.iter().enumerate() {
                let latencies = &interval.latencies[Kind::Ok as usize];
                if let Some(rank) = (latencies.len() * percent).div_ceil(100).checked_sub(1) {
                    let command = if is_connected { 'L' } else { 'M' };
                    // The segment without a length makes a single point visible.
                    let _ = write!(path, "{command}{:.1} {:.1}h0", self.middle(index), y(latencies[rank]));
                }
                is_connected = !latencies.is_empty();
            }
            let _ = writeln!(out, "<path class='curve {class}' d='{path}'/>");
        }
        for (index, interval) in self.intervals.iter().enumerate() {
            for (class, kind) in [("error", Kind::Error), ("unknown", Kind::Unknown)] {
                if let Some(&slowest) = interval.latencies[kind as usize].last() {
                    let x = self.middle(index);
                    let y = y(slowest);
                    let _ = writeln!(out, "<circle class='{class}' cx='{x:.1}' cy='{y:.1}' r='3'/>");
                }
            }
        }
        out.push_str("</svg></figure>\n");
    }

    fn throughput(&self, out: &mut String) {
        let (unit, per) = match self.clock {
            Clock::Microseconds => ("operations per second", 1e6),
            Clock::Lines => ("operations per 100 lines", 100.0),
        };
        let rate = |count: u64| count as f64 * per / self.step as f64;
        let most = rate(self.intervals.iter().map(|it| it.ended.iter().sum()).max().unwrap_or(1));
        let tick = round_up((most / 4.0).ceil() as u64) as f64;
        let count = (most / tick).ceil().max(1.0);
        let ticks = (0..=count as u32)
            .map(f64::from)
            .map(|it| (HEIGHT * (1.0 - it / count), (it * tick).to_string()));
        let note = format!("{unit}, in intervals of {}", self.clock.span(self.step));
        let legend = [("ok", "succeeded"), ("error", "error"), ("unknown", "unknown outcome")];
        self.begin(out, "Throughput", &note, &legend, ticks);
        let width = 0.84 * (RIGHT - LEFT) / self.intervals.len() as f64;
        for (index, interval) in self.intervals.iter().enumerate() {
            let x = self.middle(index) - width / 2.0;
            let mut y = HEIGHT;
            for ((class, _), ended) in legend.into_iter().zip(interval.ended).filter(|(_, ended)| *ended > 0)
            {
                // A single error among thousands of operations must still be visible.
                let height = (HEIGHT * rate(ended) / (count * tick)).max(2.0);
                y -= height;
                let _ = writeln!(
                    out,
                    "<rect class='{class}' x='{x:.1}' y='{y:.1}' width='{width:.1}' height='{height:.1}'/>"
                );
            }
        }
        out.push_str("</svg></figure>\n");
    }

    fn x(&self, time: u64) -> f64 {
        LEFT + (RIGHT - LEFT) * time as f64 / self.step as f64 / self.intervals.len() as f64
    }

    fn middle(&self, interval: usize) -> f64 {
        LEFT + (RIGHT - LEFT) * (interval as f64 + 0.5) / self.intervals.len() as f64
    }

    /// Opens a figure, and draws its facts and axes. The top of the plot is at 0.
    fn begin(
        &self,
        out: &mut String,
        title: &str,
        note: &str,
        legend: &[(&str, &str)],
        ticks: impl Iterator<Item = (f64, String)>,
    ) {
        let _ = write!(out, "<h2>{title} <small>{note}</small></h2>\n<p class='legend'>");
        let fault = self.facts.iter().any(|fact| fact.until.is_some()).then_some(&("fault", "fault"));
        for (class, name) in legend.iter().chain(fault) {
            let _ = write!(out, "<span><i class='{class}'></i>{name}</span> ");
        }
        let (facts, rows) = self.facts();
        let top = 10.0 + rows as f64 * ROW_HEIGHT;
        let _ = writeln!(
            out,
            "</p>\n<figure><svg role='img' aria-label='{title}' viewBox='0 -{top} {WIDTH} {}'>\n{facts}",
            top + HEIGHT + 26.0
        );
        for (y, label) in ticks {
            let _ = writeln!(
                out,
                "<path class='grid' d='M{LEFT} {y:.1}H{RIGHT}'/><text class='end' x='{}' y='{:.1}'>{label}</text>",
                LEFT - 8.0,
                y + 4.0
            );
        }
        let end = self.step.saturating_mul(self.intervals.len() as u64);
        let tick = round_up(end / 10);
        for time in (0..=end / tick).map(|number| number * tick) {
            let x = self.x(time);
            let label = self.clock.span(time);
            let _ = writeln!(
                out,
                "<path class='axis' d='M{x:.1} {HEIGHT}v5'/><text class='middle' x='{x:.1}' y='{}'>{label}</text>",
                HEIGHT + 19.0
            );
        }
        let _ = writeln!(out, "<path class='axis' d='M{LEFT} {HEIGHT}H{RIGHT}'/>");
    }

    /// Draws the facts. Each label takes the lowest row that has room, if any. Also returns the number of rows.
    fn facts(&self) -> (String, usize) {
        let mut out = String::new();
        let mut taken = Vec::<(usize, f64, f64)>::new();
        for fact in self.facts {
            let from = self.x(fact.at);
            let until = self.x(fact.until.unwrap_or(fact.at));
            let label = shortened(&fact.what, 40);
            let length = CHARACTER_WIDTH * label.chars().count() as f64 + 8.0;
            let left = from.min(WIDTH - length);
            let right = until.max(left + length);
            let is_free = |row: &usize| taken.iter().all(|it| it.0 != *row || it.2 <= left || right <= it.1);
            let row = (0..MAX_ROWS).find(is_free);
            let top = row.map_or(0.0, |row| -ROW_HEIGHT * (row + 1) as f64 - 4.0);
            let _ = write!(out, "<g><title>{}</title>", escape(&shortened(&fact.what, 200)));
            let _ = if fact.until.is_some() {
                let width = (until - from).max(1.5);
                let height = HEIGHT - top;
                write!(
                    out,
                    "<rect class='fault' x='{from:.1}' y='{top}' width='{width:.1}' height='{height}'/>"
                )
            } else {
                write!(out, "<path class='moment' d='M{from:.1} {top}V{HEIGHT}'/>")
            };
            if let Some(row) = row {
                taken.push((row, left, right));
                let x = left + 4.0;
                let y = top + 13.0;
                let _ = write!(out, "<text class='fact' x='{x:.1}' y='{y}'>{}</text>", escape(&label));
            }
            out.push_str("</g>\n");
        }
        (out, taken.iter().map(|(row, ..)| row + 1).max().unwrap_or(0))
    }
}

/// Rounds a number up to the next of 1, 2, 5, 10, 20, and so on.
fn round_up(number: u64) -> u64 {
    let power = 10_u64.pow(number.max(1).ilog10());
    let mut round = [1, 2, 5, 10].into_iter().map(|factor| power.saturating_mul(factor));
    round.find(|round| *round >= number).unwrap_or(number)
}
