//! Finds a small schedule of faults that still causes a failure.

use crate::Simulator;
use crate::run::{RunOptions, RunReport};
use crate::trace::Tracing;

/// The maximum number of runs for shrinking one failure. These runs take about a minute.
const MAX_RUNS: usize = 300;

/// How many lines to keep from the end of the trace when a failing run is shrunk.
const TRACE_LINES: usize = 80;

/// A failed run, reduced to few faults.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// The options that repeat the shrunk run.
    pub options: RunOptions,
    /// The report of the shrunk run, with the last steps as a trace.
    pub report: RunReport,
    /// The number of faults that the original run has injected from its schedule.
    pub faults_before: usize,
}

/// Removes as many faults as possible while the run still violates the same invariant. This is delta debugging (Zeller
/// and Hildebrandt, 2002) over the schedule.
pub fn shrink(simulator: Simulator, options: &RunOptions, failing: &RunReport) -> Shrunk {
    let options = &options.with(&failing.participants);
    let quiet = RunOptions { tracing: Tracing::Off, ..options.clone() };
    let wanted = failing.failure.as_ref().map(|failure| failure.invariant);
    let all: Vec<usize> = failing.schedule.iter().map(|injection| injection.number).collect();
    let faults_before = failing.stats.injected.values().sum::<u64>() as usize;
    let mut runs = 0;
    let mut fails = |keep: &[usize]| {
        runs += 1;
        let options = RunOptions { keep: Some(keep.to_vec()), ..quiet.clone() };
        runs <= MAX_RUNS && simulator.run(&options).failure.map(|failure| failure.invariant) == wanted
    };
    let keep = minimize(all, &mut fails);
    let options = RunOptions { keep: Some(keep), tracing: Tracing::Last(TRACE_LINES), ..options.clone() };
    let report = simulator.run(&options);
    Shrunk { options: RunOptions { tracing: Tracing::Off, ..options }, report, faults_before }
}

/// Shrinks the list of faults `keep` to a subset for which `fails` still returns `true`.
///
/// Tries removing ever smaller chunks, from half of the list down to single faults.
fn minimize(mut keep: Vec<usize>, fails: &mut impl FnMut(&[usize]) -> bool) -> Vec<usize> {
    let mut chunk = keep.len().div_ceil(2);
    while chunk > 0 {
        let mut start = 0;
        while start < keep.len() {
            let end = (start + chunk).min(keep.len());
            let rest: Vec<usize> = keep[..start].iter().chain(&keep[end..]).copied().collect();
            if fails(&rest) {
                keep = rest;
            } else {
                start = end;
            }
        }
        chunk /= 2;
    }
    keep
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_necessary_faults_are_left() {
        let mut tried = 0;
        let kept = minimize((0..40).collect(), &mut |keep| {
            tried += 1;
            keep.contains(&7) && keep.contains(&31)
        });
        assert_eq!(kept, [7, 31]);
        assert!(tried < 60, "{tried} runs");
    }
}
