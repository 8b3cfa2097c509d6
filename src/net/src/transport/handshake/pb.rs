//! The service and the messages of `protos/link.proto`.

#![expect(unreachable_pub, clippy::pedantic, reason = "generated; documented in the proto file")]

tonic::include_proto!("consensusctl.link.v1");
