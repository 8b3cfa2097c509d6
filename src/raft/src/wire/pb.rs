//! The messages of `protos/raft.proto`.

#![allow(dead_code, unreachable_pub, clippy::pedantic, reason = "generated; documented in the proto file")]

include!(concat!(env!("OUT_DIR"), "/consensusctl.raft.v1.rs"));
