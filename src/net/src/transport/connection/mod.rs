//! Connections between replicas: dialling, accepting, and their settings.

pub(crate) mod acceptor;
pub(crate) mod coalescing;
pub(crate) mod dial;
pub(crate) mod endpoint;
pub(crate) mod run_state;
pub(crate) mod server;
