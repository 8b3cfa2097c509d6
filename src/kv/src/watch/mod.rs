//! Watches: which events each one is sent next. No I/O, so nodes, gateways and the simulator run the same code.

pub(crate) mod access;
pub(crate) mod event_buffer;
pub(crate) mod feed;
pub(crate) mod response;
pub(crate) mod stream;
pub(crate) mod subscribers;
pub(crate) mod watch_loop;
