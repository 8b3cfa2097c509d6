//! The code that the build generates from `protos/`.

#![expect(missing_docs, clippy::pedantic, reason = "generated code: the documentation is in the protos")]

/// The descriptors of all protos, as an encoded `FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// etcd's services and their messages.
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

/// etcd's permissions.
pub mod authpb {
    tonic::include_proto!("authpb");
}

/// etcd's key-value pair.
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}

/// etcd's lock service.
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}

/// etcd's election service.
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}

/// The generated types of `ControlService`, consensusctl's own gRPC service.
pub mod control {
    tonic::include_proto!("consensusctl.control.v1");
}

/// The generated protobuf and gRPC code for `SessionService`.
pub mod session {
    tonic::include_proto!("consensusctl.session.v1");
}
