//! The view that a replica is in, and its way to the next one (OSDI'99 §4.4, TOCS §4.5).
//!
//! A replica leaves its view when a request is not ordered in time, or when f + 1 others want to leave theirs. From
//! then on it does not vote until it has a NEW-VIEW. Its VIEW-CHANGE contains everything that has prepared there. So Q
//! of these messages show the next primary everything that may have been decided.
//!
//! [`Views`] owns the view and the messages of the view change. The replica passes in what a VIEW-CHANGE contains, and
//! carries out what a NEW-VIEW proposes.

mod current;
mod lone_view_changes;
mod new_view;
mod passes;
mod turn;
mod view_changes;

pub(crate) use current::Views;
pub(crate) use new_view::Plan;
pub(crate) use passes::Passes;
pub(crate) use turn::{Departure, Turn};
