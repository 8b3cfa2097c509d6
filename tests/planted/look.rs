//! Looks for a planted bug: runs a protocol on up to N seeds, or with `GUIDED` set, in a guided sweep. Prints the invariant that
//! caught the bug, the number of runs and the CPU time in seconds. `tests/planted/run` builds it for each bug.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "prints a row of the table")]

use consensusctl_pbft::Pbft;
use consensusctl_raft::Raft;
use consensusctl_sim::{FaultMix, RunOptions, Simulator, Sweep, parse_adversary, sweep};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The CPU time of this process, in seconds.
fn cpu_seconds() -> f64 {
    let usage = getrusage(UsageWho::RUSAGE_SELF).expect("a process can read its own usage");
    (usage.user_time() + usage.system_time()).num_milliseconds() as f64 / 1000.0
}

fn main() {
    let mut args = std::env::args().skip(1);
    let seeds = args.next().and_then(|seeds| seeds.parse().ok()).unwrap_or(500);
    let simulator = match args.next().as_deref() {
        None | Some("raft") => Simulator::of::<Raft>(),
        Some("pbft") => Simulator::of::<Pbft>(),
        Some(other) => panic!("no protocol is called {other}"),
    };
    let mut options = RunOptions { time_us: 40_000_000, ..RunOptions::default() };
    while let (Some(name), Some(value)) = (args.next(), args.next()) {
        match name.as_str() {
            "--nodes" => options.nodes = Some(value.parse().expect("a number of nodes")),
            "--rate" => options.rate = value.parse().expect("a rate"),
            "--faults" => options.faults = FaultMix::parse(&value).expect("a list of faults"),
            "--malicious" if value == "none" => options.malicious = Some(Vec::new()),
            "--malicious" => options.malicious = Some(vec![parse_adversary(&value).expect("an adversary")]),
            other => panic!("there is no option {other}"),
        }
    }
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    let found = sweep(
        simulator,
        &Sweep { options, seeds, jobs, guided: std::env::var_os("GUIDED").is_some() },
        &|_| {},
    );
    let failure = found.failure.and_then(|report| report.failure);
    if let Some(failure) = &failure {
        eprintln!("{}", failure.detail);
    }
    let caught_by = failure.map_or("NOT CAUGHT", |failure| failure.invariant);
    println!("{caught_by:<30} {:>6} {:>8.1}", found.runs, cpu_seconds());
}
