//! Draws the results as an SVG figure: commands per second on the left and latency on the right, both over the number
//! of callers, or for `growth` the rate and the disk's work over the size of the store. Bars reach from the worst to the best round. Results with a node down are pale.

use std::ops::Range;

use consensusctl_chart::{Axis, Chart, Drawing, Tick, escape};

use super::{BenchSummary, Load, Operation, Outage, Spread};

/// The width of each of the two panels, in pixels.
const PANEL_WIDTH: f64 = 480.0;
/// The length of a panel's vertical axis, in pixels.
const PLOT_HEIGHT: f64 = 270.0;
/// The room above the panels for the title and the headings, in pixels.
const HEADER_HEIGHT: f64 = 64.0;
/// The number of colours that `plot.css` has for protocols.
const COLOURS: usize = 4;
/// The minimum number of ticks on a vertical axis. Fewer ticks would not show that the scale is logarithmic.
const MIN_TICKS: usize = 3;

/// A function that extracts the quantity to plot from a benchmark summary.
type Values = fn(&BenchSummary) -> Spread;

/// The horizontal axis.
#[derive(Clone, Copy)]
enum Over {
    Callers,
    /// The axis shows the size of the store. The field is the size of each value, in bytes.
    Stored(usize),
}

impl Over {
    fn of(self, summary: &BenchSummary) -> f64 {
        match self {
            Self::Callers => summary.concurrency as f64,
            Self::Stored(value_size) => (summary.keys * value_size as u64) as f64 / f64::from(1 << 20),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Callers => "concurrent callers",
            Self::Stored(_) => "stored MiB",
        }
    }
}

/// Draws the summaries of a load under a title.
///
/// # Errors
/// If no command was answered.
pub fn svg(title: &str, load: &Load, summaries: &[BenchSummary]) -> Result<String, String> {
    let is_growth = load.operation == Operation::Growth;
    figure(title, if is_growth { Over::Stored(load.value_size) } else { Over::Callers }, summaries)
}

fn figure(title: &str, over: Over, summaries: &[BenchSummary]) -> Result<String, String> {
    let answered: Vec<&BenchSummary> = summaries.iter().filter(|summary| summary.commands > 0).collect();
    if answered.is_empty() {
        return Err("no command was answered, so there is nothing to draw".to_owned());
    }
    let left = panel("commands per second", over, &answered, |summary| summary.per_second);
    let has_footprints = summaries.iter().all(|summary| summary.footprint.is_some());
    let right = if matches!(over, Over::Stored(_)) && has_footprints {
        let disk: Values = |summary| without_spread(summary.footprint.unwrap_or_default().disk);
        panel("disk bytes per byte put", over, &answered, disk)
    } else {
        panel("median latency, ms", over, &answered, |summary| without_spread(summary.latency_ms.p50))
    };
    Ok(format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{width}' height='{height}' viewBox='0 0 {width} {height}'>\n\
         <style>\n{style}</style>\n\
         <rect width='100%' height='100%' fill='white'/>\n\
         <text class='title middle' x='{PANEL_WIDTH}' y='26'>{title}</text>\n\
         <g transform='translate(0 {HEADER_HEIGHT})'>\n{left}</g>\n\
         <g transform='translate({PANEL_WIDTH} {HEADER_HEIGHT})'>\n{right}</g>\n\
         </svg>\n",
        width = 2.0 * PANEL_WIDTH,
        height = HEADER_HEIGHT + left.height.max(right.height),
        style = include_str!("plot.css"),
        title = escape(title),
        left = left.markup,
        right = right.markup,
    ))
}

fn without_spread(value: f64) -> Spread {
    Spread { min: value, median: value, max: value }
}

/// Draws one panel, with its heading above the origin. Both axes are logarithmic.
fn panel(quantity: &str, over: Over, summaries: &[&BenchSummary], values: Values) -> Drawing {
    let horizontal = horizontal_axis(over, summaries);
    let mut chart = Chart::new(PANEL_WIDTH, PLOT_HEIGHT, horizontal, vertical_axis(summaries, values));
    for (name, fault) in lines(summaries) {
        let class = class_of(summaries, &name, fault);
        let label = if fault == Outage::None { name.clone() } else { format!("{name}, one node down") };
        chart.name_series(&class, &label);
        let series = summaries.iter().filter(|one| one.protocol == name && one.fault == fault);
        let points = series.map(|one| (over.of(one), values(one)));
        // A single point would be drawn twice, which would darken a pale dot.
        if points.clone().count() > 1 {
            chart.line(&class, points.clone().map(|(x, spread)| Some((x, spread.median))));
        }
        for (x, spread) in points {
            chart.dot(&class, x, spread.median);
            chart.line(&format!("{class} spread"), [Some((x, spread.min)), Some((x, spread.max))]);
        }
    }
    let Drawing { markup, height } = chart.finish();
    let middle = PANEL_WIDTH / 2.0;
    let heading = format!(
        "<text class='heading middle' x='{middle}' y='-6'>{quantity}, by {} (log scales)</text>\n",
        over.name()
    );
    Drawing { markup: heading + &markup, height }
}

/// An axis on which only the measured numbers of callers, or sizes of the store, have a label.
fn horizontal_axis(over: Over, summaries: &[&BenchSummary]) -> Axis {
    let mut measured: Vec<f64> = summaries.iter().map(|summary| over.of(summary)).collect();
    measured.sort_by(f64::total_cmp);
    measured.dedup();
    let ticks = measured.iter().map(|&value| Tick { value, label: format!("{value:.0}") });
    Axis::logarithmic(span(measured.iter().copied()), ticks.collect())
}

/// Creates a logarithmic y-axis that covers the smallest and the largest of `values` across `summaries`.
fn vertical_axis(summaries: &[&BenchSummary], values: Values) -> Axis {
    let spreads = summaries.iter().copied().map(values);
    let mut range = span(spreads.flat_map(|spread| [spread.min, spread.max]));
    if ticks(range.start, range.end).len() < MIN_TICKS {
        range = span([range.start, range.end].into_iter());
    }
    let ticks = ticks(range.start, range.end).into_iter().map(|value| Tick { value, label: plain(value) });
    Axis::logarithmic(range, ticks.collect())
}

/// The lines to draw: one for each protocol and fault, in the order of the summaries.
fn lines(summaries: &[&BenchSummary]) -> Vec<(String, Outage)> {
    let mut lines = Vec::new();
    for one in summaries {
        let line = (one.protocol.clone(), one.fault);
        if !lines.contains(&line) {
            lines.push(line);
        }
    }
    lines
}

/// The CSS classes of a line: its protocol's colour, which is pale under a fault.
fn class_of(summaries: &[&BenchSummary], name: &str, fault: Outage) -> String {
    let mut names: Vec<&str> = summaries.iter().map(|one| one.protocol.as_str()).collect();
    names.sort_unstable();
    names.dedup();
    let place = names.iter().position(|known| *known == name).unwrap_or_default();
    let colour = place % COLOURS;
    match fault {
        Outage::None => format!("colour-{colour}"),
        Outage::One => format!("colour-{colour} degraded"),
    }
}

/// The range of an axis. It starts below the smallest value and ends above the largest, so that no point lies on the
/// frame.
fn span(values: impl Iterator<Item = f64> + Clone) -> Range<f64> {
    let least = values.clone().fold(f64::INFINITY, f64::min).max(1e-3);
    let greatest = values.fold(0.0, f64::max).max(least);
    least / 1.5..greatest * 1.5
}

/// Round values for a logarithmic axis: 1, 2, 5, 10 and so on. If the range has only a few of these, all values with
/// one significant digit.
fn ticks(least: f64, greatest: f64) -> Vec<f64> {
    let decades = least.log10().floor() as i32..=greatest.log10().ceil() as i32;
    let among = |digits: &[f64]| -> Vec<f64> {
        let all =
            decades.clone().flat_map(|decade| digits.iter().map(move |digit| digit * 10_f64.powi(decade)));
        all.filter(|tick| (least..=greatest).contains(tick)).collect()
    };
    let round = among(&[1.0, 2.0, 5.0]);
    if round.len() >= MIN_TICKS { round } else { among(&[1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0, 8.0, 9.0]) }
}

/// Formats a tick with as many decimals as it needs.
fn plain(tick: f64) -> String {
    let decimals = (-tick.log10().floor()).max(0.0) as usize;
    format!("{tick:.decimals$}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::summarize;
    use crate::bench::summary::tests::measurement;

    #[test]
    fn a_figure_has_a_line_for_each_protocol() {
        let mut down = measurement("b", 1, 40.0, 5.0);
        down.fault = Outage::One;
        let rounds = [measurement("a", 1, 100.0, 1.0), measurement("b", 1, 50.0, 4.0), down];
        let svg = figure("put, 256 bytes", Over::Callers, &summarize(&rounds)).unwrap();
        assert!(svg.trim_start().starts_with("<svg") && svg.trim_end().ends_with("</svg>"), "{svg}");
        for text in ["put, 256 bytes", "commands per second", "median latency", "b, one node down"] {
            assert!(svg.contains(text), "{text} is missing");
        }
    }

    #[test]
    fn axes_are_labelled_with_round_values_and_the_measured_numbers_of_callers() {
        let words =
            |least, greatest| ticks(least, greatest).into_iter().map(plain).collect::<Vec<_>>().join(" ");
        assert_eq!(words(0.4, 30.0), "0.5 1 2 5 10 20");
        assert_eq!(words(800.0, 60_000.0), "1000 2000 5000 10000 20000 50000");
        assert_eq!(words(0.02, 0.05), "0.02 0.03 0.04 0.05");
        let of = |callers| {
            let mut one = measurement("a", 1, 100.0, 1.0);
            one.concurrency = callers;
            one
        };
        let svg = figure("put", Over::Callers, &summarize(&[of(3), of(48), of(48)])).unwrap();
        let labels: Vec<&str> = svg.split(['<', '>']).collect();
        for callers in ["3", "48"] {
            assert_eq!(labels.iter().filter(|label| **label == callers).count(), 2, "{callers} in {svg}");
        }
        assert!(!labels.contains(&"10"), "{svg}");
    }

    #[test]
    fn a_single_measurement_has_a_readable_scale() {
        let svg = figure("put", Over::Callers, &summarize(&[measurement("a", 1, 1800.0, 1.0)])).unwrap();
        for text in [">1000<", ">2000<", ">3000<", "log scales"] {
            assert!(svg.contains(text), "{text} is missing");
        }
    }

    #[test]
    fn a_figure_without_any_answered_command_is_an_error() {
        figure("put", Over::Callers, &[]).unwrap_err();
        figure("put", Over::Callers, &summarize(&[measurement("a", 1, 0.0, 0.0)])).unwrap_err();
    }
}
