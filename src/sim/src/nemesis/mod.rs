//! Faults: their kinds, their schedule, and how each starts and ends.

pub(crate) mod faults;
mod inject;
pub(crate) mod membership;
mod new_keys;
pub(crate) mod schedule;
mod unauthenticated;
