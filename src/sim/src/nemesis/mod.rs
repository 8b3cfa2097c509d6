//! Faults: their schedule, and how each fault starts and ends.

pub(crate) mod fault_log;
mod inject;
mod lies;
mod plots;
pub(crate) mod schedule;
pub(crate) mod script;
mod unauthenticated;
