//! The metadata with which a stream is opened, and the statuses with which it is refused.

use std::fmt::Display;
use std::str::FromStr;

use consensusctl_core::transport::Introduction;
use consensusctl_core::{NodeId, Signature};
use tonic::Status;
use tonic::metadata::{AsciiMetadataValue, BinaryMetadataValue, MetadataMap};

/// The metadata key for the cluster's id.
const CLUSTER_ID: &str = "cluster-id";
const NODE_ID: &str = "node-id";
const PEER_ID: &str = "peer-id";
const PROTOCOL: &str = "protocol";
const INSTANCE: &str = "instance";
const PROCESS_ID: &str = "process-id";
const SIGNATURE: &str = "signature-bin";
const STREAM: &str = "stream";
const REMOVED: &str = "removed";
const FOUNDING: &str = "founding";

/// Writes the fields of `introduction` into the gRPC metadata of a stream.
pub(crate) fn write_introduction(introduction: &Introduction, metadata: &mut MetadataMap) {
    metadata.insert(CLUSTER_ID, AsciiMetadataValue::from(introduction.cluster_id));
    metadata.insert(NODE_ID, AsciiMetadataValue::from(introduction.caller.0));
    metadata.insert(PEER_ID, AsciiMetadataValue::from(introduction.callee.0));
    metadata.insert(INSTANCE, AsciiMetadataValue::from(introduction.instance));
    metadata.insert(PROCESS_ID, AsciiMetadataValue::from(introduction.process));
    let protocol = AsciiMetadataValue::try_from(&*introduction.protocol);
    metadata.insert(PROTOCOL, protocol.expect("a protocol's name is ASCII"));
    if let Some(signature) = &introduction.signature {
        metadata.insert_bin(SIGNATURE, BinaryMetadataValue::from_bytes(&signature.0));
    }
}

/// Reads a stream's metadata.
pub(crate) fn read_introduction(metadata: &MetadataMap) -> Result<Introduction, Status> {
    let signature = metadata.get_bin(SIGNATURE).and_then(|value| value.to_bytes().ok());
    Ok(Introduction {
        cluster_id: read(metadata, CLUSTER_ID)?,
        protocol: read(metadata, PROTOCOL)?,
        caller: NodeId(read(metadata, NODE_ID)?),
        callee: NodeId(read(metadata, PEER_ID)?),
        instance: read(metadata, INSTANCE)?,
        process: read(metadata, PROCESS_ID)?,
        signature: signature.and_then(|bytes| bytes[..].try_into().map(Signature).ok()),
    })
}

/// Writes a stream's number into its metadata.
///
/// The number is used only for tracing: both ends identify a message by the stream's number and the message's position
/// in the stream.
pub(crate) fn write_stream_number(number: u32, metadata: &mut MetadataMap) {
    metadata.insert(STREAM, AsciiMetadataValue::from(number));
}

/// The number of the stream; 0 if the caller did not name one.
pub(crate) fn read_stream_number(metadata: &MetadataMap) -> u32 {
    read(metadata, STREAM).unwrap_or_default()
}

/// Refuses a caller that reached the wrong node. Retrying does not help until a configuration has changed.
pub(crate) fn refusal(why: impl Display) -> Status {
    Status::failed_precondition(why.to_string())
}

/// Refuses a former member, and tells it so.
pub(crate) fn removal(id: NodeId) -> Status {
    let mut status = refusal(format!("node {id} was removed from the cluster"));
    status.metadata_mut().insert(REMOVED, AsciiMetadataValue::from(id.0));
    status
}

/// Whether a refusal says that the caller was removed.
pub(crate) fn is_removal(status: &Status) -> bool {
    status.metadata().contains_key(REMOVED)
}

/// Puts a caller off until the founders of a new cluster have met.
pub(crate) fn founding(why: impl Display) -> Status {
    let mut status = Status::unavailable(why.to_string());
    status.metadata_mut().insert(FOUNDING, AsciiMetadataValue::from(1));
    status
}

/// Whether a link only waits for the founders of a new cluster.
pub(crate) fn is_founding(status: &Status) -> bool {
    status.metadata().contains_key(FOUNDING)
}

fn read<T: FromStr>(metadata: &MetadataMap, key: &'static str) -> Result<T, Status> {
    metadata.get(key).and_then(|value| value.to_str().ok()).and_then(|value| value.parse().ok()).ok_or_else(
        || {
            Status::invalid_argument(format!(
                "metadata {key:?} is missing or malformed; this service is for replicas: clients should use \
                 etcdserverpb.KV"
            ))
        },
    )
}
