//! The messages of `protos/pbft.proto`.

#![allow(dead_code, unreachable_pub, clippy::pedantic, reason = "generated; documented in the proto file")]

include!(concat!(env!("OUT_DIR"), "/consensusctl.pbft.v1.rs"));
