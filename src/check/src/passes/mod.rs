//! Checks that are separate from the search for an order.
//!
//! This folder and `search` import each other: the passes check the operations that `search::run` has classified, and
//! `leases` adds operations to those.

pub(crate) mod compaction;
pub(crate) mod leases;
pub(crate) mod order;
pub(crate) mod register;
pub(crate) mod watches;
