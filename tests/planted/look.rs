//! Looks for a planted bug: `look SECONDS PROTOCOL [OPTIONS]` sweeps until a run fails or the CPU time is used up. With
//! `--exhaustive DEVIATIONS`, it checks the small cases instead. Prints the invariant that caught the bug, the number of
//! runs or states and the CPU time, and exits with 3 if it was caught.
//! `tests/planted/run` and `tests/coverage/run` build and call it.

use std::process::ExitCode;

use consensusctl_pbft::Pbft;
use consensusctl_raft::Raft;
use consensusctl_sim::{Bounds, FaultMix, RunOptions, Simulator, Sweep, parse_adversary, sweep};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The CPU time of this process, in seconds.
fn cpu_seconds() -> f64 {
    let usage = getrusage(UsageWho::RUSAGE_SELF).expect("a process can read its own usage");
    (usage.user_time() + usage.system_time()).num_milliseconds() as f64 / 1000.0
}

fn main() -> ExitCode {
    let mut args = std::env::args().skip(1);
    let seconds: f64 = args.next().and_then(|seconds| seconds.parse().ok()).expect("a number of seconds");
    let simulator = match args.next().as_deref() {
        None | Some("raft") => Simulator::of::<Raft>(),
        Some("pbft") => Simulator::of::<Pbft>(),
        Some(other) => panic!("no protocol is called {other}"),
    };
    let mut options = RunOptions::default();
    let mut seeds = u64::MAX;
    let mut jobs = std::thread::available_parallelism().map_or(1, usize::from);
    while let Some(name) = args.next() {
        let value = args.next().expect("a value for each option");
        match name.as_str() {
            "--seeds" => seeds = value.parse().expect("a number of seeds"),
            "--jobs" => jobs = value.parse().expect("a number of jobs"),
            "--nodes" => options.nodes = Some(value.parse().expect("a number of nodes")),
            "--rate" => options.rate = value.parse().expect("a rate"),
            "--faults" => options.faults = FaultMix::parse(&value).expect("a list of faults"),
            "--malicious" if value == "none" => options.malicious = Some(Vec::new()),
            "--malicious" => options.malicious = Some(vec![parse_adversary(&value).expect("an adversary")]),
            "--exhaustive" => {
                return explore(simulator, value.parse().expect("a number of deviations"), seconds);
            }
            other => panic!("there is no option {other}"),
        }
    }
    let mut round = Sweep { options, seeds: 0, jobs, guided: false };
    let mut runs = 0;
    let mut failed = None;
    while failed.is_none() && cpu_seconds() < seconds && runs < seeds {
        round.seeds = (4 * jobs as u64).min(seeds - runs);
        let found = sweep(simulator, &round, &|_| {});
        runs += found.runs;
        failed = found.failure.and_then(|report| Some((report.seed, report.failure?)));
        round.options.seed += round.seeds;
    }
    report(
        runs,
        failed.map(|(seed, failure)| (failure.invariant, format!("seed {seed}: {}", failure.detail))),
    )
}

/// Checks the small cases exhaustively. The time limit is checked only after each case and number of deviations.
fn explore(simulator: Simulator, deviations: u8, seconds: f64) -> ExitCode {
    let cases =
        simulator.explore(Bounds { deviations, states: 25_000_000 }, &mut |_| cpu_seconds() < seconds);
    let states = cases.iter().map(|explored| explored.states as u64).sum();
    let found = cases.into_iter().find_map(|explored| explored.counterexample);
    report(
        states,
        found.map(|found| (found.invariant, format!("{}\n{}", found.steps.join("\n"), found.detail))),
    )
}

fn report(runs: u64, caught: Option<(&str, String)>) -> ExitCode {
    let caught_by = caught.as_ref().map_or("NOT CAUGHT", |(invariant, _)| invariant);
    println!("{caught_by:<30} {runs:>6} {:>8.1}", cpu_seconds());
    let Some((_, detail)) = caught else { return ExitCode::SUCCESS };
    eprintln!("{detail}");
    ExitCode::from(3)
}
