//! Connections between replicas: dialling, accepting, and their settings. `dial` and `server` use the sibling folders,
//! which in turn use `endpoint` and `run_state`. The handshake also needs the server's state, because it is a second
//! service on the same port that admits the same callers.

pub(crate) mod acceptor;
pub(crate) mod coalescing;
pub(crate) mod dial;
pub(crate) mod endpoint;
pub(crate) mod run_state;
mod secure;
pub(crate) mod server;
