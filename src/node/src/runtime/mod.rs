//! The threads of a node, its clock, counters and quarantine, and the runtime that serves clients.

pub(crate) mod apply;
pub(crate) mod clock;
pub(crate) mod consistency;
pub(crate) mod counters;
mod long_commands;
pub(crate) mod quarantine;
pub(crate) mod spawn;
pub(crate) mod threads;
pub(crate) mod transfers;

use std::cell::Cell;
use std::sync::LazyLock;
use std::thread::available_parallelism;

use tokio::runtime::{self, Runtime};

thread_local! {
    static IS_CLIENT_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// The tokio runtime that serves clients.
///
/// The protocol and its links run on a different runtime: the one that started the node. On a shared runtime, each
/// protocol step could queue behind hundreds of thousands of client calls, for longer than an election timeout.
pub static CLIENT_THREADS: LazyLock<Runtime> = LazyLock::new(|| {
    let runtime = runtime::Builder::new_multi_thread()
        .worker_threads(worker_threads())
        .thread_name("clients")
        .on_thread_start(|| IS_CLIENT_THREAD.set(true))
        .enable_all()
        .build();
    runtime.expect("the system can start a few threads")
});

/// Whether this code runs on the [`CLIENT_THREADS`].
pub(crate) fn is_client_thread() -> bool {
    IS_CLIENT_THREAD.get()
}

/// The number of worker threads for each of a process's two runtimes: one for the protocol, and one for clients.
///
/// Together, the runtimes have one thread per core. More threads would spend much of their time waking each other.
pub fn worker_threads() -> usize {
    available_parallelism().map_or(1, |cores| cores.get().div_ceil(2))
}
