//! The services on the port of one node. These are not unit tests of `consensusctl-server`, where they would have Cargo
//! compile and optimise the whole server a second time.

mod access;
mod auth;
mod connections;
mod control;
mod info;
mod json;
mod kv;
mod lease;
mod maintenance;
mod rig;
mod sessions;
mod watch;
