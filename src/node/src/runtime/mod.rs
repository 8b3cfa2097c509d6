//! The threads of a node, its clock, counters and quarantine, and the runtime that serves clients.

pub(crate) mod clock;
pub(crate) mod counters;
pub(crate) mod quarantine;
pub(crate) mod spawn;
pub(crate) mod threads;

use std::sync::LazyLock;
use std::thread::available_parallelism;

use tokio::runtime::{self, Runtime};

/// The threads that serve clients. The protocol and its links run on the caller's runtime instead. On shared threads,
/// each step of the protocol would wait until every call of a client had had a turn. There can be hundreds of thousands
/// of calls, which take longer than an election timeout.
pub static CLIENT_THREADS: LazyLock<Runtime> = LazyLock::new(|| {
    let runtime = runtime::Builder::new_multi_thread()
        .worker_threads(worker_threads())
        .thread_name("clients")
        .enable_all()
        .build();
    runtime.expect("the system can start a few threads")
});

/// How many threads a process should have for the protocol and its links, and again as many for clients. Together, both
/// groups have as many threads as the machine has cores. More threads would spend much of their time waking each other.
pub fn worker_threads() -> usize {
    available_parallelism().map_or(1, |cores| cores.get().div_ceil(2))
}
