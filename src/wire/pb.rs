//! The code that the build generates from `protos/`.

#![expect(
    unreachable_pub,
    clippy::pedantic,
    clippy::enum_variant_names,
    reason = "generated code: the documentation is in the protos"
)]

/// The descriptors of all protos, as an encoded `FileDescriptorSet`.
pub(crate) const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// etcd's services and their messages.
pub(crate) mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

/// etcd's permissions.
pub(crate) mod authpb {
    tonic::include_proto!("authpb");
}

/// etcd's key-value pair.
pub(crate) mod mvccpb {
    tonic::include_proto!("mvccpb");
}

/// etcd's lock service.
pub(crate) mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}

/// etcd's election service.
pub(crate) mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}

/// `ControlService`.
pub(crate) mod control {
    tonic::include_proto!("consensusctl.control.v1");
}

/// `SessionService`.
pub(crate) mod session {
    tonic::include_proto!("consensusctl.session.v1");
}
