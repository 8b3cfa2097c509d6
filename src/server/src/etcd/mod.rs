//! The services for clients: etcd's v3 API, over gRPC and as JSON, and our own [`session`] service.
//!
//! A service converts messages, and has the [shared service](crate::service) execute the requests.

pub(crate) mod auth;
pub(crate) mod election;
pub(crate) mod json_gateway;
mod key_turns;
pub(crate) mod kv;
pub(crate) mod large_reads;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod maintenance;
pub(crate) mod session;
mod stream_task;
pub(crate) mod unary;
mod wait_queue;
pub(crate) mod watch;
