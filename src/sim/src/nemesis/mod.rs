//! Faults: their schedule, and how each fault starts and ends.

mod inject;
mod lies;
mod plots;
pub(crate) mod schedule;
pub(crate) mod script;
mod unauthenticated;
