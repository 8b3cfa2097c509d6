//! Faults: their kinds, their schedule, and how each starts and ends.

pub(crate) mod faults;
mod inject;
mod lies;
pub(crate) mod schedule;
pub(crate) mod script;
mod unauthenticated;
