//! A node's state as a stream of bytes, for etcd's `Snapshot`. [`Backup`](consensusctl_engine::Backup) reads it.

use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::proto::pb::etcdserverpb::SnapshotResponse;
use consensusctl_core::Digest;
use consensusctl_engine::{BackupOrigin, backup_parts};
use sha2::{Digest as _, Sha256};
use tokio::runtime;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::errors::node_error;
use crate::Handle;

/// How long a client may take to read a piece. The old state stays in memory until the client has read everything.
const PIECE_TIMEOUT: Duration = Duration::from_mins(1);

/// The responses for a client.
pub(crate) type Responses = ReceiverStream<Result<SnapshotResponse, Status>>;

/// Sends the current state of a node, or the one with this digest, which must have been pinned before. The permit is
/// released when the client has read it, or is gone.
pub(crate) async fn send(
    node: &Handle,
    permit: OwnedSemaphorePermit,
    wanted: Option<Digest>,
) -> Result<Responses, Status> {
    let mut store = node.store().await.map_err(node_error)?;
    let frozen = wanted.map(|digest| {
        let missing = || Status::not_found(format!("this node does not have the state {digest}"));
        store.pinned_snapshot(&digest).ok_or_else(missing)
    });
    let frozen = frozen.transpose()?;
    let origin = BackupOrigin { cluster_id: node.cluster_id(), protocol: node.protocol().to_owned() };
    let (responses, stream) = mpsc::channel(1);
    let runtime = runtime::Handle::current();
    spawn_blocking(move || {
        let _permit = permit;
        let frozen = frozen.unwrap_or_else(|| store.snapshot());
        // The responses say how much will follow, so all pieces are made twice: together, they may not fit in memory.
        let bytes: usize = backup_parts(&origin, &*frozen).map(|part| part.len()).sum();
        let mut remaining = bytes + <Sha256 as sha2::Digest>::output_size();
        let mut send = |blob: Bytes| {
            remaining -= blob.len();
            let response = SnapshotResponse { header: None, remaining_bytes: remaining as u64, blob };
            if let Ok(sent) = runtime.block_on(timeout(PIECE_TIMEOUT, responses.send(Ok(response)))) {
                return sent.is_ok();
            }
            // The state is released now. The client is told when it reads again, unless it is gone.
            let responses = responses.clone();
            runtime.spawn(async move { responses.send(Err(too_slow())).await });
            false
        };
        let mut checksum = Sha256::new();
        for part in backup_parts(&origin, &*frozen) {
            checksum.update(&part);
            if !send(part) {
                return;
            }
        }
        send(Bytes::copy_from_slice(&checksum.finalize()));
    });
    Ok(ReceiverStream::new(stream))
}

/// The error for a client that has not read anything for too long.
fn too_slow() -> Status {
    Status::deadline_exceeded(format!(
        "the client read nothing for {PIECE_TIMEOUT:?}: the snapshot is incomplete"
    ))
}
