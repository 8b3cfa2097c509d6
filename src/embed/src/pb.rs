//! The service and the messages of `protos/embed/embed.proto`.

#![expect(unreachable_pub, clippy::pedantic, reason = "generated; documented in the proto file")]

tonic::include_proto!("consensusctl.embed.v1");
