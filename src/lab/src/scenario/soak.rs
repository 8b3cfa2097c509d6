//! What a run with a [duration](super::TestSetup::duration) checks in addition: no call hangs, and nothing leaks.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::time::Duration;

use consensusctl_chart::{Axis, Chart, Drawing, Tick};
use consensusctl_check::History;
use consensusctl_cluster::{ClusterDir, SupervisedCluster};
use consensusctl_scenario::{CALL_TIMEOUT, Failure};
use serde::Serialize;
use tokio::time::{Instant, sleep};

/// How many samples a run takes, unless the samples would be less than a second apart.
const SAMPLES: u32 = 1000;

/// By how much a resource may grow over the second half of a run.
const MAX_GROWTH: f64 = 0.05;

/// The shortest run whose growth is judged. A shorter run is still filling the nodes' logs and caches at its midpoint.
const MIN_JUDGED_DURATION: Duration = Duration::from_mins(30);

/// After how long a call counts as hanging. Every client gives up after half of this time.
const HANGING_CALL: Duration = CALL_TIMEOUT.saturating_mul(2);

const CHART_WIDTH: f64 = 960.0;
const CHART_HEIGHT: f64 = 120.0;
const MIB: f64 = (1 << 20) as f64;

/// What the nodes use at one moment. Each figure is the highest of any node.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    at: Duration,
    memory_mib: f64,
    descriptors: f64,
    disk_mib: f64,
}

/// A resource that could leak.
struct Resource {
    name: &'static str,
    unit: &'static str,
    of: fn(&Sample) -> f64,
    /// Whether the peaks are compared, and not the typical values.
    compares_peaks: bool,
}

const RESOURCES: [Resource; 3] = [
    Resource { name: "memory", unit: "MiB", of: |sample| sample.memory_mib, compares_peaks: false },
    Resource {
        name: "descriptors",
        unit: "open files",
        of: |sample| sample.descriptors,
        compares_peaks: false,
    },
    Resource { name: "disk", unit: "MiB", of: |sample| sample.disk_mib, compares_peaks: true },
];

/// How a resource has changed over the second half of a run.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Growth {
    /// `memory`, `descriptors` or `disk`.
    pub resource: &'static str,
    /// The unit of the two figures.
    pub unit: &'static str,
    /// The median during the run's second quarter. For the disk, the peak during the first half.
    pub before: f64,
    /// The median during the last quarter. For the disk, the peak during the second half.
    pub after: f64,
    /// Whether the run was long enough for the growth to fail it.
    pub is_judged: bool,
}

impl Growth {
    /// The growth as a fraction of the earlier figure.
    pub fn fraction(&self) -> f64 {
        self.after / self.before - 1.0
    }
}

impl std::fmt::Display for Growth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { resource, unit, before, after, is_judged } = self;
        let percent = 100.0 * self.fraction();
        let remark = if *is_judged { "" } else { ", not judged in so short a run" };
        write!(f, "{resource} from {before:.1} to {after:.1} {unit} ({percent:+.1} %{remark})")
    }
}

/// The nodes' use of resources over a run.
#[derive(Debug, Default)]
pub(super) struct Usage {
    samples: Vec<Sample>,
}

impl Usage {
    /// Takes samples of a cluster until the future is dropped. Memory and descriptors need Linux.
    pub(super) async fn record(&mut self, dir: &ClusterDir, duration: Duration) -> ! {
        let began = Instant::now();
        loop {
            sleep((duration / SAMPLES).max(Duration::from_secs(1))).await;
            let Ok(cluster) = SupervisedCluster::open(dir.clone()).await else { continue };
            let Ok(info) = cluster.info().await else { continue };
            let mut sample = Sample { at: began.elapsed(), ..Sample::default() };
            for node in &info.nodes {
                let process = format!("/proc/{}", node.pid.unwrap_or(info.pid));
                let process = Path::new(&process);
                sample.memory_mib = sample.memory_mib.max(resident_bytes(process).unwrap_or(0) as f64 / MIB);
                let descriptors = fs::read_dir(process.join("fd")).map_or(0, Iterator::count);
                sample.descriptors = sample.descriptors.max(descriptors as f64);
                sample.disk_mib = sample.disk_mib.max(bytes_below(&dir.node_dir(node.id)) as f64 / MIB);
            }
            self.samples.push(sample);
        }
    }

    /// The growth of each resource that was measured, in a run that was asked to last for `duration`.
    pub(super) fn growth(&self, duration: Duration) -> Vec<Growth> {
        let is_judged = duration >= MIN_JUDGED_DURATION;
        let count = self.samples.len();
        let growth = |resource: &Resource| {
            let summarize = |samples: &[Sample]| {
                let mut values: Vec<f64> = samples.iter().map(resource.of).collect();
                values.sort_by(f64::total_cmp);
                if resource.compares_peaks {
                    values.last().copied()
                } else {
                    values.get(values.len() / 2).copied()
                }
            };
            let (first_half, second_half) = self.samples.split_at(count / 2);
            let skipped = if resource.compares_peaks { 0 } else { count / 4 };
            let before = summarize(&first_half[skipped..]).filter(|before| *before > 0.0)?;
            let after = summarize(&second_half[skipped..])?;
            Some(Growth { resource: resource.name, unit: resource.unit, before, after, is_judged })
        };
        RESOURCES.iter().filter_map(growth).collect()
    }

    /// The hanging call, or else the leaks, of a run that was asked to last for `duration`.
    pub(super) fn failure(&self, duration: Duration, history: &History) -> Option<Failure> {
        let latencies = history.operations.iter().filter_map(|call| Some(call.completed? - call.invoked));
        let longest = Duration::from_micros(latencies.max().unwrap_or(0));
        if longest > HANGING_CALL {
            let expected = format!("each call ends within {HANGING_CALL:?}");
            return Some(Failure::new(expected, format!("one took {longest:.1?}")));
        }
        let is_leak = |growth: &Growth| growth.is_judged && growth.fraction() >= MAX_GROWTH;
        let leaks = self.growth(duration).into_iter().filter(is_leak);
        let leaks: Vec<String> = leaks.map(|leak| leak.to_string()).collect();
        let expected = format!("nothing grows by {:.0} % over the second half", 100.0 * MAX_GROWTH);
        (!leaks.is_empty()).then(|| Failure::new(expected, leaks.join(", ")))
    }

    /// A chart of each resource, as HTML for the report.
    pub(super) fn figures(&self) -> String {
        let mut html = String::new();
        let minutes = |sample: &Sample| sample.at.as_secs_f64() / 60.0;
        let Some(end) = self.samples.last().map(minutes) else { return html };
        for Resource { name, unit, of, .. } in RESOURCES {
            let highest = self.samples.iter().map(of).fold(0.0, f64::max);
            let mut chart = Chart::new(CHART_WIDTH, CHART_HEIGHT, axis(end, " min"), axis(highest, ""));
            chart.line("median", self.samples.iter().map(|sample| Some((minutes(sample), of(sample)))));
            let Drawing { markup, height } = chart.finish();
            // Writing to a string cannot fail.
            let _ = writeln!(
                html,
                "<h2>Use of {name} <small>in {unit}, at the node that uses most</small></h2>\n\
                 <figure><svg role='img' aria-label='Use of {name}' viewBox='0 0 {CHART_WIDTH} {height}'>\n\
                 {markup}</svg></figure>"
            );
        }
        html
    }
}

/// An axis from zero to at least `highest`, with about four ticks at whole numbers.
fn axis(highest: f64, unit: &str) -> Axis {
    let distance = (highest / 4.0).ceil().max(1.0);
    let steps = (highest / distance).ceil().max(1.0);
    let values = (0..=steps as u32).map(|step| f64::from(step) * distance);
    Axis::linear(
        steps * distance,
        values.map(|value| Tick { value, label: format!("{value}{unit}") }).collect(),
    )
}

/// The resident memory of the process whose directory in `/proc` is given.
fn resident_bytes(process: &Path) -> Option<u64> {
    let status = fs::read_to_string(process.join("status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}

/// The size of all files below a directory. Files that vanish meanwhile count as empty.
fn bytes_below(dir: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_below(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.len()),
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(size).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A hundred samples in which only the resource at `position` differs from 100.
    fn usage(position: usize, value: fn(f64) -> f64) -> Usage {
        let sample = |second: u32| {
            let mut values = [100.0; 3];
            values[position] = value(f64::from(second));
            let [memory_mib, descriptors, disk_mib] = values;
            Sample { at: Duration::from_secs(second.into()), memory_mib, descriptors, disk_mib }
        };
        Usage { samples: (0..100).map(sample).collect() }
    }

    #[test]
    fn a_leak_of_each_resource_fails_a_long_run_but_warming_up_does_not() {
        let history = History::default();
        for (position, resource) in RESOURCES.iter().enumerate() {
            let leaking = usage(position, |second| 100.0 + second / 8.0);
            let failure = leaking.failure(MIN_JUDGED_DURATION, &history).unwrap();
            assert!(failure.found.starts_with(resource.name), "{failure}");
            assert!(leaking.failure(MIN_JUDGED_DURATION / 2, &history).is_none());
            let warming_up = usage(position, |second| (5.0 * second).min(100.0));
            assert!(warming_up.failure(MIN_JUDGED_DURATION, &history).is_none());
        }
    }
}
