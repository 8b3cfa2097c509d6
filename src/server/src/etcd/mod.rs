//! etcd's v3 services.

pub(crate) mod auth;
pub(crate) mod election;
pub(crate) mod json_gateway;
pub(crate) mod kv;
pub(crate) mod large_reads;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod maintenance;
mod snapshot;
mod wait_queue;
pub(crate) mod watch;
