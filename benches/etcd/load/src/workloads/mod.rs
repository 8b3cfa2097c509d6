//! The workloads, by the part of the API that they call.
//!
//! A workload is a function that prepares what its calls need, and then passes one call to `Load::measure`. The call
//! checks its answer, so that a server cannot be fast by doing less. `Command` describes each workload.

pub(crate) mod leases;
pub(crate) mod locks;
pub(crate) mod login;
pub(crate) mod maintenance;
pub(crate) mod reads;
mod watcher;
pub(crate) mod watches;
pub(crate) mod writes;
