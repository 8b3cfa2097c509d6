//! The client that trusts whichever node answers, and uses etcd's API.

mod alarm;
pub(crate) mod any_node;
pub(crate) mod attempt;
mod batch;
pub(crate) mod endpoint;
mod lease;
pub(crate) mod node;
mod session;
