//! The `consensusctl` binary.

use std::process::ExitCode;
use std::thread;
use std::time::Duration;

/// Nodes allocate and free small buffers all the time, and often on different threads. This takes much less time than with
/// the system's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How long the allocator keeps free memory, in case it is needed again.
const PURGE_DELAY: Duration = Duration::from_secs(1);

#[expect(unsafe_code, reason = "the allocator's crate does not wrap this function")]
unsafe extern "C" {
    /// Returns memory to the system that has been free for [`PURGE_DELAY`]; with `force`, all that is free.
    safe fn mi_collect(force: bool);
}

/// By itself, the allocator returns memory only while more is freed. A node that becomes idle after a restart or a burst of
/// writes would keep all that it needed then.
fn return_free_memory() {
    loop {
        #[expect(clippy::disallowed_methods, reason = "this thread has nothing else to do")]
        thread::sleep(PURGE_DELAY);
        mi_collect(false);
    }
}

fn main() -> ExitCode {
    // Without this thread, the program only takes more memory.
    let _ = thread::Builder::new().name("allocator".to_owned()).spawn(return_free_memory);
    let (protocols, commit) = (&consensusctl_protocols::BUILT_IN, option_env!("CONSENSUSCTL_COMMIT"));
    consensusctl_cli::run(consensusctl_cli::Program { protocols, commit })
}
