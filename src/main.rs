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

/// Asks the system not to use huge pages for the start of the heap.
///
/// The allocator asks for huge pages of 2 MiB, which make a large store faster. But a small process touches only parts
/// of its pages, so huge pages would nearly double the size of its heap.
#[cfg(target_os = "linux")]
fn keep_small_heap_in_small_pages() {
    /// The size of the part of the heap that gets no huge pages. An idle node fits into it.
    const SMALL_HEAP_BYTES: usize = 32 << 20;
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
        madvise(start, SMALL_HEAP_BYTES, MADV_NOHUGEPAGE);
    }
}

fn main() -> ExitCode {
    #[cfg(target_os = "linux")]
    keep_small_heap_in_small_pages();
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
