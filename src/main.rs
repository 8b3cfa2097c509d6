//! The `consensusctl` binary.

use std::ffi::{c_int, c_long};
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

/// With a memory budget below this size, the process saves memory at the cost of speed. Free memory and unused parts of
/// huge pages would take a quarter of a budget of 128 MiB.
const TIGHT_BUDGET_BYTES: usize = 512 << 20;

/// The size of the part of the heap that gets no huge pages, unless the budget is tight.
///
/// A busy node with little data fits into it. Such a node uses about 60 MiB, but spreads them over more than 128 MiB of
/// addresses.
const SMALL_HEAP_BYTES: usize = 256 << 20;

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

/// Asks the system not to use huge pages for the first `bytes` of the heap.
///
/// The allocator asks for huge pages of 2 MiB, which make a large store faster. But a small process touches only parts
/// of its pages, so huge pages would nearly double the size of its heap.
#[cfg(target_os = "linux")]
fn keep_in_small_pages(bytes: usize) {
    const HUGE_PAGE_BYTES: usize = 2 << 20;
    const MADV_NOHUGEPAGE: c_int = 15;

    #[expect(unsafe_code, reason = "the standard library does not wrap this function")]
    unsafe extern "C" {
        fn madvise(address: usize, bytes: usize, advice: c_int) -> c_int;
    }

    let early_allocation = Box::new(0_u8);
    let start = std::ptr::from_ref(&*early_allocation).addr() / HUGE_PAGE_BYTES * HUGE_PAGE_BYTES;
    #[expect(unsafe_code, reason = "other kinds of advice can discard memory")]
    // SAFETY: this advice changes no content, whatever the range. If the call fails, the process only takes more memory.
    unsafe {
        madvise(start, bytes, MADV_NOHUGEPAGE);
    }
}

/// Only Linux gives huge pages to the allocator.
#[cfg(not(target_os = "linux"))]
fn keep_in_small_pages(_bytes: usize) {}

fn configure_allocator() {
    keep_in_small_pages(SMALL_HEAP_BYTES);
    // A thread that reclaimed a page by freeing a block in it would keep the page while it is idle, even after the
    // snapshot thread has freed all its other blocks. The allocator reads `page_reclaim_on_free` before `main` runs.
    option_set(sys::mi_option_page_max_reclaim, 0);
    // By default, free pages wait for a multiple of the delay.
    option_set(sys::mi_option_arena_purge_mult, 1);
    option_set(sys::mi_option_arena_purge_min_size, MIN_PURGE_KIB);
    if consensusctl_cli::memory_budget() < TIGHT_BUDGET_BYTES as u64 {
        // The whole heap is smaller than that.
        keep_in_small_pages(TIGHT_BUDGET_BYTES);
        option_set(sys::mi_option_purge_delay, 0);
    } else {
        option_set(sys::mi_option_purge_delay, PURGE_DELAY.as_millis() as c_long);
    }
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
        ) -> c_int;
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
