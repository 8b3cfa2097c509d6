//! How measurements are printed.

use consensusctl_core::text::counted;
use consensusctl_lab::bench::{
    Api, ArrivalsSummary, BenchSummary, Costs, Errors, Footprint, Latency, Load, Measurement, Operation,
    Ratio, Spread, count_runs, ratios, summarize,
};
use serde::Serialize;

use super::args::{BenchSettings, Clusters};
use crate::{CliError, CliResult, Output};

/// The results of all measurements.
#[derive(Debug, Serialize)]
pub(super) struct BenchResults<'a> {
    load: &'a Load,
    concurrency: &'a [usize],
    rounds: u32,
    machine: Machine,
    /// Whether the benchmark ended before all measurements were made.
    interrupted: bool,
    measurements: &'a [Measurement],
    pub(super) summary: Vec<BenchSummary>,
    ratios: Vec<Ratio>,
    #[serde(skip)]
    planned: usize,
}

/// The machine that the benchmark ran on. The kind of its disk is not known here.
#[derive(Debug, Serialize)]
pub(super) struct Machine {
    os: &'static str,
    arch: &'static str,
    cores: usize,
    build: &'static str,
}

impl Machine {
    /// The build and the machine, for the heading of a table.
    pub(super) fn describe(&self) -> String {
        let Self { os, arch, cores, build } = self;
        format!("{build} build on {os}/{arch} with {}", counted(*cores as u64, "core", "cores"))
    }

    pub(super) fn this() -> Self {
        Self {
            os: std::env::consts::OS,
            arch: std::env::consts::ARCH,
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            build: if cfg!(debug_assertions) { "debug" } else { "release" },
        }
    }
}

impl<'a> BenchResults<'a> {
    pub(super) fn of(
        settings: &'a BenchSettings,
        measurements: &'a [Measurement],
        interrupted: bool,
    ) -> Self {
        let clusters = match &settings.target {
            Clusters::Temporary(clusters) => count_runs(&clusters.systems, &clusters.faults),
            Clusters::Running => 1,
        };
        Self {
            load: &settings.load,
            concurrency: &settings.concurrency,
            rounds: settings.rounds,
            machine: Machine::this(),
            interrupted,
            measurements,
            summary: summarize(measurements),
            ratios: ratios(measurements),
            planned: clusters * settings.measurements(),
        }
    }

    /// What was measured, in one line.
    pub(super) fn title(&self) -> String {
        let Load { operation, api, serializable, value_size, rate, batch, .. } = self.load;
        let batch = if *batch > 1 { format!(", {batch} commands per call") } else { String::new() };
        let rate = rate.map_or_else(String::new, |rate| format!(", {rate} calls/s"));
        let kind = if *serializable { "serializable " } else { "" };
        let how = match api {
            Api::Etcd => "etcd API",
            Api::Client => "the protocol's client",
        };
        let smallest = if *operation == Operation::Kubernetes {
            format!("{}- to ", value_size / 8)
        } else {
            String::new()
        };
        format!("{kind}{}, {smallest}{value_size}-byte values, {how}{batch}{rate}", operation.name())
    }

    pub(super) fn print(&self, out: &mut Output) -> CliResult {
        if out.is_json() {
            return out.document(self);
        }
        let Load { connections, seconds, warm_up_seconds, keys, .. } = self.load;
        let is_growth = self.load.operation == Operation::Growth;
        let (size, window) = if is_growth {
            (counted(self.load.concurrency as u64, "caller", "callers"), "whole snapshot cycles".to_owned())
        } else {
            (counted(*keys, "key", "keys"), format!("{seconds} s after {warm_up_seconds} s"))
        };
        out.line(&format!(
            "{}; {size}, {}, {} x {window}; {}\n",
            self.title(),
            counted(*connections as u64, "connection", "connections"),
            self.rounds,
            self.machine.describe()
        ))?;
        if is_growth {
            return self.print_growth(out);
        }
        if self.rounds > 1 {
            out.line("medians of all rounds (latencies in ms; MAX is the longest of all rounds)")?;
        }
        out.table(SUMMARY, self.summary.iter().map(summary_row).collect())?;
        if self.load.watchers > 0 {
            let watches = counted(self.load.watchers as u64, "watch", "watches");
            let of = if self.load.operation == Operation::Kubernetes { "one kind each" } else { "all keys" };
            out.line(&format!(
                "\nchanges that {watches} of {of} returned, and how long after they were sent"
            ))?;
            out.table(
                CHANGES,
                self.summary
                    .iter()
                    .filter_map(|one| Some(arrivals_row(one, one.changes.as_ref()?)))
                    .collect(),
            )?;
        }
        if self.load.operation == Operation::Kubernetes {
            out.line("\nlists of one kind, with all their pages")?;
            out.table(
                LISTS,
                self.summary.iter().filter_map(|one| Some(arrivals_row(one, one.lists.as_ref()?))).collect(),
            )?;
        }
        out.line("\ncost per command, summed over all nodes")?;
        out.table(COSTS, self.summary.iter().map(costs_row).collect())?;
        if !self.ratios.is_empty() {
            out.line("\nratios within each round: median (lowest to highest)")?;
            out.table(RATIOS, self.ratios.iter().map(ratio_row).collect())?;
        }
        self.print_errors(out)
    }

    fn print_growth(&self, out: &mut Output) -> CliResult {
        out.line("medians of all rounds; for each node, disk bytes per byte put and memory per stored byte")?;
        let row = |one: &BenchSummary| {
            let smallest = self.summary.iter().find(|first| first.protocol == one.protocol).unwrap_or(one);
            let mut row = vec![stored(self.load, one.keys), one.protocol.clone()];
            row.extend(rates(one.per_second));
            row.extend(
                [one.per_second.median / smallest.per_second.median, one.latency_ms.p99, one.latency_ms.max]
                    .map(two_decimals),
            );
            let footprint = one.footprint.map(|Footprint { disk, memory_filled, memory_loaded }| {
                [disk, memory_filled, memory_loaded].map(two_decimals)
            });
            row.extend(footprint.unwrap_or_else(|| ["-"; 3].map(str::to_owned)));
            row.push(one.errors.total().to_string());
            row
        };
        out.table(GROWTH, self.summary.iter().map(row).collect())?;
        if !self.ratios.is_empty() {
            out.line("\nratios within each round: median (lowest to highest)")?;
            let row = |one: &Ratio| {
                let protocols = format!("{} / {}", one.protocol, one.to);
                vec![stored(self.load, one.keys), protocols, spread(one.per_second), spread(one.p99)]
            };
            out.table(&["stored", "protocols", "puts/s", "p99"], self.ratios.iter().map(row).collect())?;
        }
        self.print_errors(out)
    }

    fn print_errors(&self, out: &mut Output) -> CliResult {
        for one in self.summary.iter().filter(|one| one.errors.total() > 0) {
            let Errors { refused, unknown, unreachable, first } = &one.errors;
            out.line(&format!(
                "\n{} with {}, fault {}: {refused} refused, {unknown} unknown, {unreachable} reached no node; \
                 the first error: {}",
                one.protocol,
                counted(one.concurrency as u64, "caller", "callers"),
                one.fault,
                first.as_deref().unwrap_or_default()
            ))?;
        }
        Ok(())
    }

    /// Returns an error if the benchmark ended early, or if no calls were answered, or too few.
    pub(super) fn verdict(&self) -> CliResult {
        if let Some(idle) = self.measurements.iter().find(|one| one.figures.commands == 0)
            && !self.interrupted
        {
            let Errors { unreachable, first, .. } = &idle.figures.errors;
            let why = first
                .as_deref()
                .unwrap_or("no call ended within the measurement window; make it longer with --seconds");
            let message = format!("{}: no command was answered: {why}", idle.protocol);
            let all_unreached = *unreachable > 0 && *unreachable == idle.figures.errors.total();
            return Err(if all_unreached {
                CliError::unreachable(message)
            } else {
                CliError::failed(message)
            });
        }
        if self.interrupted {
            let done = self.measurements.len();
            let planned = self.planned;
            let last = if self.load.operation == Operation::Growth { "" } else { ", the last one cut short" };
            return Err(CliError::failed(format!(
                "interrupted: {done} of {planned} measurements{last}; nothing is left running"
            )));
        }
        let failed = |one: &&Measurement| one.figures.errors.total() > one.figures.commands;
        if let Some(one) = self.measurements.iter().find(failed) {
            let protocol = &one.protocol;
            let errors = one.figures.errors.total();
            let answered = one.figures.commands;
            return Err(CliError::failed(format!(
                "{protocol}: more commands failed ({errors}) than were answered ({answered}), so the results mean little"
            )));
        }
        Ok(())
    }
}

const SUMMARY: &[&str] = &[
    "protocol",
    "nodes",
    "down",
    "callers",
    "commands/s",
    "least",
    "most",
    "errors",
    "p50 ms",
    "p90",
    "p99",
    "p99.9",
    "max",
];
const CHANGES: &[&str] =
    &["protocol", "down", "callers", "changes/s", "least", "most", "p50 ms", "p90", "p99", "p99.9", "max"];
const LISTS: &[&str] =
    &["protocol", "down", "callers", "lists/s", "least", "most", "p50 ms", "p90", "p99", "p99.9", "max"];
const GROWTH: &[&str] = &[
    "stored",
    "protocol",
    "puts/s",
    "least",
    "most",
    "over smallest",
    "p99 ms",
    "max",
    "disk",
    "memory filled",
    "loaded",
    "errors",
];
const COSTS: &[&str] = &[
    "protocol",
    "down",
    "callers",
    "cpu us",
    "syscalls",
    "messages",
    "message bytes",
    "signatures",
    "verifications",
    "fsyncs",
    "log bytes",
];
const RATIOS: &[&str] = &["protocols", "down", "callers", "commands/s", "p50", "p99"];

/// Formats a finished measurement as a one-line progress message with its throughput, latency and error count.
pub(super) fn line(load: &Load, one: &Measurement) -> String {
    let Measurement { protocol, fault, concurrency, round, figures, .. } = one;
    let Latency { p50, p99, .. } = figures.latency_ms;
    let size = if load.operation == Operation::Growth {
        format!(", {}", stored(load, one.keys))
    } else {
        String::new()
    };
    format!(
        "round {round}: {protocol}, down: {fault}, callers: {concurrency}{size}: {:.0} commands/s, p50 {p50:.2} ms, p99 \
         {p99:.2} ms, {}",
        figures.per_second,
        counted(figures.errors.total(), "error", "errors")
    )
}

fn latencies(latency: &Latency) -> Vec<String> {
    let Latency { p50, p90, p99, p99_9, max } = *latency;
    [p50, p90, p99, p99_9, max].map(two_decimals).to_vec()
}

fn two_decimals(figure: f64) -> String {
    format!("{figure:.2}")
}

/// Formats the total size of `keys` values of this load, rounded up to whole MiB.
fn stored(load: &Load, keys: u64) -> String {
    format!("{} MiB", (keys * load.value_size as u64).div_ceil(1 << 20))
}

fn summary_row(one: &BenchSummary) -> Vec<String> {
    let mut row =
        vec![one.protocol.clone(), one.nodes.to_string(), one.fault.to_string(), one.concurrency.to_string()];
    row.extend(rates(one.per_second));
    row.push(one.errors.total().to_string());
    row.extend(latencies(&one.latency_ms));
    row
}

fn arrivals_row(one: &BenchSummary, arrivals: &ArrivalsSummary) -> Vec<String> {
    let mut row = vec![one.protocol.clone(), one.fault.to_string(), one.concurrency.to_string()];
    row.extend(rates(arrivals.per_second));
    row.extend(latencies(&arrivals.latency_ms));
    row
}

fn rates(per_second: Spread) -> [String; 3] {
    let Spread { min, median, max } = per_second;
    [median, min, max].map(|rate| format!("{rate:.0}"))
}

fn costs_row(one: &BenchSummary) -> Vec<String> {
    let mut row = vec![one.protocol.clone(), one.fault.to_string(), one.concurrency.to_string()];
    row.push(one.cpu_us.map_or_else(|| "-".to_owned(), |cpu| format!("{cpu:.1}")));
    row.push(one.system_calls.map_or_else(|| "-".to_owned(), small));
    let Some(costs) = one.per_command else {
        row.extend(["-"; 6].map(str::to_owned));
        return row;
    };
    let Costs { messages, message_bytes, signatures, verifications, fsyncs, wal_bytes } = costs;
    row.push(small(messages));
    row.push(format!("{message_bytes:.0}"));
    row.extend([signatures, verifications, fsyncs].map(small));
    row.push(format!("{wal_bytes:.0}"));
    row
}

/// Formats a number that is often below one, with three decimals.
fn small(figure: f64) -> String {
    format!("{figure:.3}")
}

fn spread(spread: Spread) -> String {
    format!("{:.2} ({:.2} to {:.2})", spread.median, spread.min, spread.max)
}

fn ratio_row(one: &Ratio) -> Vec<String> {
    vec![
        format!("{} / {}", one.protocol, one.to),
        one.fault.to_string(),
        one.concurrency.to_string(),
        spread(one.per_second),
        spread(one.p50),
        spread(one.p99),
    ]
}
