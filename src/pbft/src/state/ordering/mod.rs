//! The slots, from the PRE-PREPARE to the store (TOCS §4.3).
//!
//! [`Ordering`] owns what this replica knows about each sequence number. Its methods need the
//! [`Position`](super::context::Position) of the replica, which other parts determine: the view, and the water marks.

mod fetch;
mod log;
mod phases;
mod pipeline;
mod resend;
mod slot;

pub(crate) use log::Ordering;
pub(crate) use phases::committed;
pub(crate) use slot::{Accepted, Slot};
