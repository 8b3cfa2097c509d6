//! The entry point for libFuzzer. `FUZZ_TARGET` names the target, and the folder `FUZZ_SEEDS` gets its seeds.
//! `FUZZ_SECONDS` limits the processor time; libFuzzer's own limit counts wall time.

#![no_main]

use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;
use std::{env, fs};

use consensusctl_fuzz::{TARGETS, Target, processor_time};
use nix::sys::signal::{Signal, raise};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = env::var("FUZZ_TARGET").expect("FUZZ_TARGET names a target");
    TARGETS.iter().find(|target| target.name == name).expect("there is such a target")
});

static LIMIT: LazyLock<Option<Duration>> =
    LazyLock::new(|| Some(Duration::from_secs(env::var("FUZZ_SECONDS").ok()?.parse().ok()?)));

fn write_seeds() {
    let Some(folder) = env::var_os("FUZZ_SEEDS").map(PathBuf::from) else { return };
    for (number, seed) in (TARGET.seeds)().iter().enumerate() {
        fs::write(folder.join(format!("seed-{number}")), seed).expect("the folder for the seeds is writable");
    }
}

libfuzzer_sys::fuzz_target!(init: write_seeds(), |input: &[u8]| {
    TARGET.run(input);
    if LIMIT.is_some_and(|limit| processor_time() >= limit) {
        raise(Signal::SIGUSR1).expect("libFuzzer takes this as a request to end");
    }
});
