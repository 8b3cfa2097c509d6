//! gRPC's reflection service: tools such as grpcurl use it to find out which methods and messages a port knows.

use consensusctl_client::proto::pb::DESCRIPTORS;
use consensusctl_client::proto::pb::etcdserverpb::{
    cluster_server, kv_server, lease_server, maintenance_server, watch_server,
};
use consensusctl_client::proto::pb::v3electionpb::election_server;
use consensusctl_client::proto::pb::v3lockpb::lock_server;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;
use tonic_reflection::server::{Builder, Error};

/// The maximum size of a gRPC reflection or health request, in bytes.
///
/// The limit is small because such a request contains only a name, and because the response may echo it.
pub(crate) const MAX_QUERY_BYTES: usize = 1024;

/// The names of the gRPC services for clients.
const SERVICES: [&str; 8] = [
    kv_server::SERVICE_NAME,
    watch_server::SERVICE_NAME,
    lease_server::SERVICE_NAME,
    lock_server::SERVICE_NAME,
    election_server::SERVICE_NAME,
    maintenance_server::SERVICE_NAME,
    cluster_server::SERVICE_NAME,
    tonic_health::pb::health_server::SERVICE_NAME,
];

/// Adds the reflection service in both of its versions, because many tools know only the older one.
pub(crate) fn with_reflection(routes: Routes) -> Routes {
    let add = || -> Result<Routes, Error> {
        let gzip = CompressionEncoding::Gzip;
        let new = builder().build_v1()?.max_decoding_message_size(MAX_QUERY_BYTES);
        let old = builder().build_v1alpha()?.max_decoding_message_size(MAX_QUERY_BYTES);
        Ok(routes.add_service(new.accept_compressed(gzip)).add_service(old.accept_compressed(gzip)))
    };
    add().expect("the build encodes valid descriptors")
}

fn builder() -> Builder<'static> {
    let descriptors = [DESCRIPTORS, tonic_health::pb::FILE_DESCRIPTOR_SET];
    let builder =
        descriptors.into_iter().fold(Builder::configure(), Builder::register_encoded_file_descriptor_set);
    SERVICES.into_iter().fold(builder, Builder::with_service_name)
}
