//! Many runs, on several threads.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use super::guided::Guide;
use crate::Simulator;
use crate::run::{RunOptions, RunReport};
use crate::stats::Stats;

/// The number of runs between two evaluations of coverage in a guided sweep. It is a constant so that results do not
/// depend on the number of threads.
const RUNS_PER_ROUND: u64 = 16;

/// The parameters of a sweep, which runs the simulator with many seeds in search of a failure.
#[derive(Clone, Debug)]
pub struct Sweep {
    /// The options that all runs share. The sweep begins with the seed in these options.
    pub options: RunOptions,
    /// The number of seeds.
    pub seeds: u64,
    /// The number of threads. It does not affect the results.
    pub jobs: usize,
    /// Whether the sweep is guided by coverage. If so, half of the runs repeat seeds that have added coverage, with
    /// different timing and requests.
    pub guided: bool,
}

/// The combined results of simulating many seeds.
#[derive(Clone, Debug, Default)]
pub struct SweepReport {
    /// The number of runs.
    pub runs: u64,
    /// The sums of all counts.
    pub stats: Stats,
    /// The failed run with the lowest seed. All lower seeds were run.
    pub failure: Option<RunReport>,
    /// The number of violations of each invariant.
    pub violations: BTreeMap<&'static str, u64>,
    /// The seeds whose client history could not be judged correct or incorrect, each with the reason.
    pub unknown: Vec<(u64, String)>,
}

/// Runs the seeds in ascending order until one fails. With more adversaries than the protocol tolerates, failures are
/// expected: then it runs all seeds and counts them. `progress` is called after each run.
pub fn sweep(simulator: Simulator, sweep: &Sweep, progress: &(dyn Fn(u64) + Sync)) -> SweepReport {
    if sweep.guided {
        return guided_sweep(simulator, sweep, progress);
    }
    let next = AtomicU64::new(0);
    let failed = AtomicBool::new(false);
    let outcome = Mutex::new(SweepReport::default());
    std::thread::scope(|scope| {
        for _ in 0..sweep.jobs.max(1) {
            scope.spawn(|| {
                while !failed.load(Ordering::Acquire) {
                    let number = next.fetch_add(1, Ordering::AcqRel);
                    if number >= sweep.seeds {
                        return;
                    }
                    let seed = sweep.options.seed + number;
                    let report = simulator.run(&RunOptions { seed, ..sweep.options.clone() });
                    if report.failure.is_some() && !report.participants.outside_the_fault_model {
                        failed.store(true, Ordering::Release);
                    }
                    outcome.lock().unwrap_or_else(PoisonError::into_inner).add(report);
                    progress(seed);
                }
            });
        }
    });
    let mut outcome = outcome.into_inner().unwrap_or_else(PoisonError::into_inner);
    outcome.unknown.sort();
    outcome
}

/// Runs simulations until one fails or `sweep.seeds` have run. The coverage of earlier runs guides the choice of later
/// ones.
fn guided_sweep(simulator: Simulator, sweep: &Sweep, progress: &(dyn Fn(u64) + Sync)) -> SweepReport {
    let mut outcome = SweepReport::default();
    let mut guide = Guide::default();
    while outcome.runs < sweep.seeds && !outcome.has_failed() {
        let round = guide.next_runs(&sweep.options, RUNS_PER_ROUND.min(sweep.seeds - outcome.runs));
        for report in run_all(simulator, &round, sweep.jobs, progress) {
            guide.learn(&report);
            outcome.add(report);
        }
    }
    outcome
}

/// Runs one simulation for each element of `options`, on `jobs` threads. Returns the reports in the order of `options`.
pub(super) fn run_all(
    simulator: Simulator,
    options: &[RunOptions],
    jobs: usize,
    progress: &(dyn Fn(u64) + Sync),
) -> Vec<RunReport> {
    let next = AtomicUsize::new(0);
    let reports = Mutex::new(BTreeMap::new());
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::AcqRel);
                    let Some(options) = options.get(number) else { return };
                    let report = simulator.run(options);
                    reports.lock().unwrap_or_else(PoisonError::into_inner).insert(number, report);
                    progress(options.seed);
                }
            });
        }
    });
    reports.into_inner().unwrap_or_else(PoisonError::into_inner).into_values().collect()
}

impl SweepReport {
    /// Whether a run failed that should have passed.
    fn has_failed(&self) -> bool {
        self.failure.as_ref().is_some_and(|report| !report.participants.outside_the_fault_model)
    }

    fn add(&mut self, report: RunReport) {
        self.runs += 1;
        self.stats.add(&report.stats);
        if let Some(why) = &report.unknown {
            self.unknown.push((report.seed, why.clone()));
        }
        if let Some(failure) = &report.failure {
            *self.violations.entry(failure.invariant).or_default() += 1;
        }
        if report.failure.is_some() && self.failure.as_ref().is_none_or(|lowest| lowest.seed > report.seed) {
            self.failure = Some(report);
        }
    }
}
