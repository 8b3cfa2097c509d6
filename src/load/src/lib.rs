//! The load generator of the benchmarks. It is a crate of its own so that it is optimised for speed.
//!
//! ```
//! use consensusctl_load::{Api, Echo, Load, Operation, measure};
//!
//! let load = Load {
//!     operation: Operation::Put,
//!     api: Api::Etcd,
//!     serializable: false,
//!     concurrency: 4,
//!     rate: None,
//!     connections: 1,
//!     seconds: 0.1,
//!     warm_up_seconds: 0.0,
//!     value_size: 256,
//!     keys: 100,
//!     watchers: 0,
//!     batch: 1,
//!     system_calls: false,
//! };
//! let (_interrupt, interrupted) = tokio::sync::watch::channel(false);
//! let figures = tokio::runtime::Runtime::new()?.block_on(async {
//!     let server = Echo::start().unwrap();
//!     measure(&server.target(), &load, interrupted).await
//! })?;
//! assert_eq!(figures.errors.total(), 0);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # The idea
//!
//! A [`Load`] is a closed loop by default: each of N callers makes one call at a time, and the next one when it is
//! answered. So a slow cluster gets fewer calls, and if it stalls for a moment, the long latency is counted only once
//! for each caller. With a [rate](Load::rate), the callers follow a plan instead. If a call has to wait because the one
//! before it took long, its latency includes this time. [`measure()`] runs a load on a [`BenchTarget`] and returns the
//! [`Figures`]. The `Meter` reads the nodes' own counters before and after. The difference, divided by the number of
//! commands, is what one command costs all nodes together.
//!
//! While callers write, clients can watch the keys ([`Load::watchers`]). Each value then begins with the time at which
//! it was sent, which shows how long a change takes to arrive.
//!
//! # Invariants
//!
//! 1. A call counts if it is answered within the measurement window. The warm-up before the window does not count,
//!    except for the errors of [`Operation::Growth`]. A call that still waits at the end counts for the longest latency.
//! 2. A failed call counts as an error of its kind, never as throughput or latency.
//! 3. Counters are read right before the window opens and right before it closes, so that the time that reading takes
//!    shifts both readings alike. If a node stopped or started in between, no costs are reported.

mod caller;
mod echo;
mod figures;
mod growth;
mod kubernetes;
mod load;
mod measure;
mod meter;
mod recording;
mod system_calls;

pub use caller::{BenchTarget, Caller};
pub use echo::Echo;
pub use figures::{Arrivals, Errors, Figures, Latency, Spread};
pub use load::{
    Api, CALL_TIMEOUT, Load, MAX_CONCURRENCY, MAX_KEYS, MAX_VALUE_BYTES, MIN_WATCHED_BYTES, Operation,
};
pub use measure::{measure, record};
use meter::Meter;
pub use meter::{Costs, Footprint};
pub use recording::{MAX_HISTORY_BYTES, PrefixWatch, RecordedLoad};
pub use system_calls::SystemCalls;
