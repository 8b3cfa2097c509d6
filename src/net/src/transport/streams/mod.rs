//! The state of each peer and client, and the bounded queues in both directions.

mod arrival;
pub(crate) mod clients;
pub(crate) mod inbox;
pub(crate) mod outlet;
pub(crate) mod peer;
pub(crate) mod peers;
mod queue;
mod receiver;
