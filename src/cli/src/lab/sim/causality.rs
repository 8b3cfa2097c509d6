//! `sim --when`: when a failure became inevitable.

use consensusctl_core::text::counted;
use consensusctl_sim::{Chance, MOST_RUNS, RunOptions, Simulator};
use consensusctl_telemetry::Event;
use serde::Serialize;

use crate::{CliError, CliResult, Output};

/// How wide the longest bar is.
const BAR_COLUMNS: u64 = 40;

/// The maximum number of trace events that `sim --when` prints as text.
const MOST_EVENTS: usize = 40;

/// What is printed with `--output json`.
#[derive(Serialize)]
struct Document<'a> {
    invariant: &'a str,
    at_us: u64,
    /// For each examined moment of the simulation, how many reruns from that moment failed.
    moments: &'a [Chance],
    /// The interval in which the simulation's failure became inevitable, in microseconds.
    ///
    /// The failure was still avoidable at the first time, but no longer at the second.
    turn_us: Option<(u64, u64)>,
    events: &'a [Event],
}

/// Runs `sim --when`, which finds out when the failure of a simulated run became inevitable.
///
/// Replays the run up to various times, continues it with different delays, and prints how often it still fails.
pub(super) fn run(options: &RunOptions, simulator: Simulator, out: &mut Output) -> CliResult {
    let report = simulator.run(options);
    let Some(failure) = &report.failure else {
        return Err(CliError::usage(format!("the run of seed {} does not fail", report.seed))
            .hint("`sim` prints the command that repeats a failed run: add --when to that"));
    };
    let progress = out.progress(MOST_RUNS, "repeating the run");
    let chances =
        consensusctl_sim::analyze_causality(simulator, options, &report, failure, &|| progress.inc(1));
    progress.finish_and_clear();
    if out.is_json() {
        return out.document(&Document {
            invariant: failure.invariant,
            at_us: failure.at,
            moments: &chances.moments,
            turn_us: chances.turning_point(),
            events: &chances.events,
        });
    }
    out.line(&format!("at {}: {}: {}\n", seconds(failure.at), failure.invariant, failure.detail))?;
    out.line("the run was repeated up to a moment, and then continued with other delays; this is how often it failed:\n")?;
    let row = |chance: &Chance| {
        let bar = "█".repeat((chance.failed * BAR_COLUMNS / chance.of) as usize);
        vec![seconds(chance.at), format!("{} of {}", chance.failed, chance.of), bar]
    };
    out.table(&["from", "failed", ""], chances.moments.iter().map(row).collect())?;
    let Some((from, to)) = chances.turning_point() else {
        let is_certain = chances.moments.iter().all(|chance| chance.failed * 2 > chance.of);
        return out.line(if is_certain {
            "\nit was inevitable from the start: it does not depend on delays"
        } else {
            "\nit never became inevitable: it needed bad luck until the end"
        });
    };
    out.line(&format!("\nit became inevitable between {} and {}:\n", seconds(from), seconds(to)))?;
    for event in chances.events.iter().take(MOST_EVENTS) {
        out.line(&event.to_string())?;
    }
    if chances.events.len() > MOST_EVENTS {
        let more = counted((chances.events.len() - MOST_EVENTS) as u64, "more event", "more events");
        out.line(&format!("and {more}: see --trace"))?;
    }
    Ok(())
}

fn seconds(us: u64) -> String {
    format!("{:.6} s", us as f64 / 1e6)
}
