//! Tests the services on a real port of one node.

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
