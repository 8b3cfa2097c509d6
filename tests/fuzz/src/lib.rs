//! Fuzz targets for everything that parses input from outside. `tests/fuzz/run` runs them under libFuzzer.
//!
//! A target is a plain function. It panics if the code under test does, or if a property of the result does not hold.
//! Its *seeds* are valid inputs, made by the code that writes such data, so they follow all changes of formats. `cargo
//! test` replays the seeds, and the files in `corpus/`, each of which has once been a finding.

mod disk;
mod forgery;
mod listener;
mod peers;
mod store;

use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use peak_alloc::PeakAlloc;

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

/// The processor time that an input of at most 16 KiB may take, in an instrumented build.
const MOST_TIME: Duration = Duration::from_secs(2);
/// The memory that an input of at most 16 KiB may take, in an instrumented build.
const MOST_BYTES: usize = 32 << 20;

/// Separates the parts of an input. Unlike a length, it stays valid when the fuzzer inserts or removes bytes.
const SEPARATOR: &[u8] = b"\xfe<>\xfe";

/// A fuzz target.
#[derive(Debug)]
pub struct Target {
    /// The target's name, as on the command line of `tests/fuzz/run`.
    pub name: &'static str,
    /// Generates the valid inputs from which the fuzzer starts.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Returns whether the input was accepted, so that a test can tell if the seeds are still valid.
    check: fn(&[u8]) -> bool,
}

/// All targets.
pub static TARGETS: [Target; 11] = [
    Target { name: "store", seeds: store::command_seeds, check: store::commands },
    Target {
        name: "raft",
        seeds: peers::seeds::<consensusctl_raft::Raft>,
        check: peers::messages::<consensusctl_raft::Raft>,
    },
    Target {
        name: "pbft",
        seeds: peers::seeds::<consensusctl_pbft::Pbft>,
        check: peers::messages::<consensusctl_pbft::Pbft>,
    },
    Target { name: "evidence", seeds: forgery::evidence_seeds, check: forgery::evidence },
    Target { name: "wal", seeds: disk::log_seeds, check: disk::log },
    Target { name: "snapshot", seeds: disk::snapshot_seeds, check: disk::snapshot },
    Target { name: "backup", seeds: disk::backup_seeds, check: disk::backup },
    Target { name: "etcd-snapshot", seeds: disk::etcd_snapshot_seeds, check: disk::etcd_snapshot },
    Target { name: "configuration", seeds: disk::configuration_seeds, check: disk::configuration },
    Target { name: "json", seeds: listener::json_seeds, check: listener::json },
    Target { name: "authority", seeds: listener::authority_seeds, check: listener::authority },
];

impl Target {
    /// Runs one input, and returns whether it was accepted. Panics if it takes too much time or memory. Both are
    /// measured for the whole process, so only one target may run at a time.
    pub fn run(&self, input: &[u8]) -> bool {
        ALLOCATOR.reset_peak_usage();
        let time = processor_time();
        let bytes = ALLOCATOR.current_usage();
        let is_accepted = (self.check)(input);
        let time = processor_time().saturating_sub(time);
        let bytes = ALLOCATOR.peak_usage().saturating_sub(bytes);
        assert!(
            time <= MOST_TIME && bytes <= MOST_BYTES,
            "{}: an input takes {time:?} and {bytes} bytes",
            self.name
        );
        is_accepted
    }
}

/// The time that this process has computed.
pub fn processor_time() -> Duration {
    Duration::from_micros(getrusage(UsageWho::RUSAGE_SELF).unwrap().user_time().num_microseconds() as u64)
}

fn split(mut input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    while let Some(end) = find(input, SEPARATOR) {
        parts.push(&input[..end]);
        input = &input[end + SEPARATOR.len()..];
    }
    parts.push(input);
    parts
}

fn join(parts: &[Vec<u8>]) -> Vec<u8> {
    parts.join(SEPARATOR)
}

fn find(bytes: &[u8], part: &[u8]) -> Option<usize> {
    bytes.windows(part.len()).position(|window| window == part)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;
    use std::process::Command;

    use super::*;

    #[test]
    fn the_script_knows_every_target() {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("run");
        let refusal = Command::new(script).arg("unknown").output().unwrap().stderr;
        let names: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
        let expected = format!("none of the targets: {}\n", names.join(" "));
        assert!(String::from_utf8(refusal).unwrap().contains(&expected));
    }

    /// The only test of this crate that computes, because it measures the whole process.
    #[test]
    fn seeds_are_accepted_and_former_findings_pass() {
        for target in &TARGETS {
            let seeds = (target.seeds)();
            assert!(!seeds.is_empty(), "{}", target.name);
            for (number, seed) in seeds.iter().enumerate() {
                assert!(target.run(seed), "{}: seed {number} is not accepted", target.name);
                target.run(&seed[..seed.len() / 2]);
            }
            let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target.name);
            for file in fs::read_dir(corpus).into_iter().flatten().map(|entry| entry.unwrap().path()) {
                println!("{}", file.display());
                target.run(&fs::read(file).unwrap());
            }
        }
    }
}
