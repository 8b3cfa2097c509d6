//! Connections between replicas: dialling, accepting and probing.

pub(crate) mod acceptor;
pub(crate) mod coalescing;
pub(crate) mod dial;
pub(crate) mod probe;
mod secure;
pub(crate) mod server;
