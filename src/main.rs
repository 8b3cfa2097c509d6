//! The `consensusctl` binary.

use std::ffi::{c_int, c_long};
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

/// The global allocator.
///
/// Nodes constantly allocate and free small buffers, often on different threads. mimalloc does that much faster than
/// the system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How long the allocator keeps free memory, in case it is needed again.
const PURGE_DELAY: Duration = Duration::from_secs(1);

/// The id of the allocator option `mi_option_page_reclaim_on_free` in `mimalloc.h`.
///
/// With this option, a thread reclaims a memory page when it frees a block in it. The program turns the option off
/// because an idle thread would keep such a page, even after the snapshot thread has freed all its other blocks.
const RECLAIM_ON_FREE: c_int = 35;

#[expect(unsafe_code, reason = "the allocator's crate does not wrap these functions")]
unsafe extern "C" {
    /// Returns memory to the system that has been free for [`PURGE_DELAY`]; with `force`, all that is free.
    safe fn mi_collect(force: bool);
    /// Sets the default value of a mimalloc option. An environment variable for the option takes precedence.
    safe fn mi_option_set_default(option: c_int, value: c_long);
    #[cfg(test)]
    safe fn mi_option_get(option: c_int) -> c_long;
}

/// Periodically makes the allocator return unused memory to the operating system. Never returns.
///
/// On its own, the allocator does this only during later deallocations. A node that goes idle after a restart or a
/// burst of writes would therefore stay at its peak memory use.
fn return_free_memory() {
    loop {
        #[expect(clippy::disallowed_methods, reason = "this thread has nothing else to do")]
        thread::sleep(PURGE_DELAY);
        mi_collect(false);
    }
}

fn main() -> ExitCode {
    mi_option_set_default(RECLAIM_ON_FREE, -1);
    // Without this thread, the program only takes more memory.
    let _ = thread::Builder::new().name("allocator".to_owned()).spawn(return_free_memory);
    let protocols = &consensusctl_protocols::BUILT_IN;
    let commit = option_env!("CONSENSUSCTL_COMMIT");
    consensusctl_cli::run(consensusctl_cli::Program { protocols, commit })
}

#[test]
fn the_option_is_between_its_neighbours_in_this_version_of_the_allocator() {
    assert_eq!([-1, 0, 1].map(|offset| mi_option_get(RECLAIM_ON_FREE + offset)), [10_000, 0, 2]);
}
