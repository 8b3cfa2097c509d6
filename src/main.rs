//! The `consensusctl` binary.

use std::ffi::c_long;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use mimalloc::{option_set, sys};

/// The global allocator.
///
/// Nodes constantly allocate and free small buffers, often on different threads. mimalloc does that much faster than
/// the system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How long the allocator keeps free memory, in case it is needed again.
const PURGE_DELAY: Duration = Duration::from_secs(1);

/// The smallest stretch of free memory that the allocator returns. By default, it returns only whole huge pages, of
/// which a heap with scattered live blocks has few.
const MIN_PURGE_KIB: c_long = 64;

/// With a memory budget below this size, the process saves memory at the cost of speed. Free memory would otherwise take a
/// large part of the budget.
const TIGHT_BUDGET_BYTES: u64 = 512 << 20;

/// Makes the allocator return unused memory to the operating system: periodically, and when the load of calls changes.
/// Never returns.
///
/// On its own, the allocator does this only during later deallocations. A node that goes idle after a restart or a
/// burst of writes would therefore stay at its peak memory use.
fn return_free_memory() {
    loop {
        let is_urgent = consensusctl_cli::wait_for_call_memory_swing(PURGE_DELAY);
        mimalloc::collect(is_urgent);
    }
}

fn configure_allocator() {
    // A thread that reclaimed a page by freeing a block in it would keep the page while it is idle, even after the
    // snapshot thread has freed all its other blocks. The allocator reads `page_reclaim_on_free` before `main` runs.
    option_set(sys::mi_option_page_max_reclaim, 0);
    // By default, free pages wait for a multiple of the delay.
    option_set(sys::mi_option_arena_purge_mult, 1);
    option_set(sys::mi_option_arena_purge_min_size, MIN_PURGE_KIB);
    let is_tight = consensusctl_cli::memory_budget() < TIGHT_BUDGET_BYTES;
    let delay = if is_tight { Duration::ZERO } else { PURGE_DELAY };
    option_set(sys::mi_option_purge_delay, delay.as_millis() as c_long);
    // Without this thread, the program only takes more memory.
    let _ = thread::Builder::new().name("allocator".to_owned()).spawn(return_free_memory);
}

/// Makes a statically linked program look up names only in ways that its C library has built in. For any other way in
/// `/etc/nsswitch.conf`, the library would load a module of the host, which was built for another version of the library.
#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
#[expect(unsafe_code, reason = "no crate wraps this function of glibc")]
fn use_built_in_name_services() {
    unsafe extern "C" {
        fn __nss_configure_lookup(
            database: *const std::ffi::c_char,
            services: *const std::ffi::c_char,
        ) -> std::ffi::c_int;
    }
    for (database, services) in [(c"hosts", c"files dns"), (c"passwd", c"files"), (c"group", c"files")] {
        // SAFETY: both arguments are C strings that live forever, and no other thread runs yet.
        unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
    }
}

fn main() -> ExitCode {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    use_built_in_name_services();
    configure_allocator();
    let protocols = &consensusctl_protocols::BUILT_IN;
    let commit = option_env!("CONSENSUSCTL_COMMIT");
    consensusctl_cli::run(consensusctl_cli::Program { protocols, commit })
}
