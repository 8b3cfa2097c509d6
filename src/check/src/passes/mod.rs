//! Checks that are separate from the search for an order.

pub(crate) mod compaction;
pub(crate) mod order;
pub(crate) mod register;
pub(crate) mod watches;
