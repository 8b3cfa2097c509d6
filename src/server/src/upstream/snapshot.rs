//! A node's state as a stream of bytes, for etcd's `Snapshot`. The stream is a
//! [`Backup`](consensusctl_engine::Backup), or under etcd's flags a [`SnapshotFile`].

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek as _, Write as _};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use consensusctl_client::proto::pb::etcdserverpb::SnapshotResponse;
use consensusctl_client::{Client, Download};
use consensusctl_core::text::excerpt;
use consensusctl_core::{Digest, FaultModel, Sha256};
use consensusctl_engine::{BackupCopy, BackupError, BackupOrigin, backup_parts};
use consensusctl_kv::{SnapshotCheck, Store, StoredPassword};
use consensusctl_net::tls::Revocations;
use tokio::runtime;
use tokio::sync::{OwnedMutexGuard, mpsc};
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::admission::stream_limit::Share;
use crate::api::errors::{client_error, node_error};
use crate::api::version::CLUSTER_VERSION;
use crate::etcd_snapshot::SnapshotFile;
use crate::node::Handle;
use crate::registry;

/// How long a client may take to read one piece of a snapshot download.
///
/// The limit is needed because a download keeps an old state of the store in memory until it ends.
const PIECE_TIMEOUT: Duration = Duration::from_mins(1);

/// The size of the pieces in which a file is sent, in bytes.
const PIECE_BYTES: u64 = 1 << 20;

/// The stream of responses that carries a snapshot to a client.
pub(crate) type SnapshotResponses = ReceiverStream<Result<SnapshotResponse, Status>>;

/// Streams a snapshot of a node's current state. If a digest is given, streams the state that was retained (pinned)
/// under that digest instead.
///
/// The permit is released when the client has read the snapshot, or is gone.
pub(super) async fn send(
    node: &Handle,
    permit: Share,
    wanted: Option<Digest>,
) -> Result<SnapshotResponses, Status> {
    // A caller checks the state that it names. After a fault in the files, memory may hold the last copy.
    if let Some(divergence) = node.divergence().filter(|_| wanted.is_none() && !node.is_quarantined()) {
        return Err(Status::unavailable(format!("this node gives no snapshot: {divergence}")));
    }
    let mut store = node.store().await.map_err(node_error)?;
    let frozen = wanted.map(|digest| {
        let missing = || Status::not_found(format!("this node does not have the state {digest}"));
        store.pinned_snapshot(&digest).ok_or_else(missing)
    });
    let frozen = frozen.transpose()?;
    let origin = BackupOrigin {
        cluster_id: node.cluster_id(),
        protocol: node.protocol().to_owned(),
        may_be_behind: wanted.is_none() && node.is_quarantined(),
        // No digest covers them, so a caller that asks for an agreed state could not trust them.
        revocations: if wanted.is_none() {
            node.credentials().revocation_report().entries
        } else {
            Bytes::new()
        },
    };
    if node.etcd_mode().is_some() && frozen.is_none() {
        return Ok(respond(permit, move |sink| send_as_etcd(&store, &origin, sink)));
    }
    Ok(respond(permit, move |sink| {
        let frozen = frozen.unwrap_or_else(|| store.snapshot());
        // The responses say how much will follow, so all pieces are made twice: together, they may not fit in memory.
        let bytes: usize = backup_parts(&origin, &*frozen).map(|part| part.len()).sum();
        sink.remaining = (bytes + size_of::<Digest>()) as u64;
        let mut checksum = Sha256::new();
        for part in backup_parts(&origin, &*frozen) {
            checksum.update(&part);
            sink.send(part)?;
        }
        sink.send(Bytes::copy_from_slice(&checksum.finalize().0))
    }))
}

/// Sends a store in etcd's format.
fn send_as_etcd(store: &Store, origin: &BackupOrigin, sink: &mut SnapshotSink) -> Result<(), Status> {
    if store.auth().users.values().any(|user| user.password != StoredPassword::None) {
        tracing::warn!(
            "only consensusctl can check the passwords in this snapshot: etcd would refuse them all"
        );
    }
    let file = SnapshotFile::new(store, origin);
    sink.remaining = file.bytes();
    let mut output = BufWriter::with_capacity(PIECE_BYTES as usize, sink);
    let written = file.write(&mut output).and_then(|()| output.flush());
    // Dropping the writer would try to send the rest again.
    let _ = output.into_parts();
    written.map_err(|_| too_slow())
}

/// Downloads a snapshot from the cluster, and streams it to a gateway's caller.
///
/// The snapshot is buffered in a temporary file, so that it can be verified before any of it is sent. `turn` is
/// held until the file is complete.
pub(super) async fn relay(
    client: &Client,
    cluster_id: u64,
    is_byzantine: bool,
    permit: Share,
    turn: OwnedMutexGuard<()>,
) -> Result<SnapshotResponses, Status> {
    let mut origin = BackupOrigin { cluster_id, ..BackupOrigin::default() };
    if is_byzantine {
        let cluster = client.maintenance().await.map_err(client_error)?;
        let agreed = cluster.revocations(&Revocations::default()).await;
        let agreed =
            agreed.ok_or_else(|| Status::unavailable("too few nodes report the revoked certificates"))?;
        origin.revocations = agreed.report().entries;
    }
    let mut sources = client.download().await.map_err(client_error)?;
    Ok(respond(permit, move |sink| {
        let mut file = Err(Status::unavailable("no node has the state"));
        while file.is_err()
            && !sink.responses.is_closed()
            && let Some(source) = sink.runtime.block_on(sources.next())
        {
            file = source.map_err(client_error).and_then(|it| fetch(sink, it, &origin));
        }
        drop(turn);
        let mut file = file?;
        sink.remaining = file.metadata()?.len();
        file.rewind()?;
        while sink.remaining > 0 {
            let mut piece = vec![0; sink.remaining.min(PIECE_BYTES) as usize];
            file.read_exact(&mut piece)?;
            sink.send(piece.into())?;
        }
        Ok(())
    }))
}

/// Downloads a snapshot of the store to an anonymous temporary file.
///
/// Under BFT, fails at the first piece that does not belong to the state on which the replicas agree. The file then gets
/// the `agreed` revocations.
fn fetch(sink: &SnapshotSink, download: Download, agreed: &BackupOrigin) -> Result<File, Status> {
    let mut file = tempfile::tempfile()?;
    let expected = download.expected;
    let mut input = DownloadReader { sink, download, unread: Bytes::new() };
    let fetched = match expected {
        Some(digest) => copy_verified(input, digest, agreed, &mut file),
        None => io::copy(&mut input, &mut file).map(drop).map_err(BackupError::from),
    };
    fetched.map_err(|why| Status::unavailable(format!("the node's snapshot cannot be used: {why}")))?;
    Ok(file)
}

fn copy_verified(
    input: impl Read,
    digest: Digest,
    agreed: &BackupOrigin,
    output: &mut File,
) -> Result<(), BackupError> {
    let mut copy = BackupCopy::begin(input)?;
    let header = &mut copy.header;
    // The digest covers only the pieces.
    let protocol = std::mem::take(&mut header.origin.protocol);
    if registry::find(&protocol).is_none_or(|entry| entry.fault_model != FaultModel::Byzantine) {
        return Err(BackupError::UnknownProtocol(excerpt(&protocol)));
    }
    header.origin = BackupOrigin { protocol, ..agreed.clone() };
    header.digest = digest;
    let mut check = SnapshotCheck::new(FaultModel::Byzantine, header.index, digest);
    copy.write_to(output, |number, piece| check.add(number, piece))?;
    Ok(check.finish()?)
}

/// Reads a download on a thread that may block, for as long as the caller of `sink` waits for it.
struct DownloadReader<'a> {
    sink: &'a SnapshotSink,
    download: Download,
    unread: Bytes,
}

impl Read for DownloadReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            if self.sink.responses.is_closed() {
                return Err(io::Error::other("the caller is gone"));
            }
            let next = self.sink.runtime.block_on(self.download.next()).map_err(io::Error::other)?;
            let Some((bytes, _)) = next else { break };
            self.unread = bytes;
        }
        (&mut self.unread).reader().read(buffer)
    }
}

/// Sends the pieces of a snapshot to a client, from a thread that may block.
struct SnapshotSink {
    responses: mpsc::Sender<Result<SnapshotResponse, Status>>,
    runtime: runtime::Handle,
    remaining: u64,
}

impl SnapshotSink {
    fn send(&mut self, blob: Bytes) -> Result<(), Status> {
        self.remaining -= blob.len() as u64;
        let response = SnapshotResponse {
            header: None,
            remaining_bytes: self.remaining,
            blob,
            version: CLUSTER_VERSION.to_owned(),
        };
        self.runtime
            .block_on(self.responses.send_timeout(Ok(response), PIECE_TIMEOUT))
            .map_err(|_| too_slow())
    }
}

impl io::Write for SnapshotSink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES as usize)];
        self.send(Bytes::copy_from_slice(piece)).map(|()| piece.len()).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn respond(
    permit: Share,
    produce: impl FnOnce(&mut SnapshotSink) -> Result<(), Status> + Send + 'static,
) -> SnapshotResponses {
    let (responses, stream) = mpsc::channel(1);
    let mut sink = SnapshotSink { responses, runtime: runtime::Handle::current(), remaining: 0 };
    spawn_blocking(move || {
        let _permit = permit;
        if let Err(error) = produce(&mut sink) {
            // The state is released now. The client is told when it reads again, unless it is gone.
            sink.runtime.spawn(async move { sink.responses.send(Err(error)).await });
        }
    });
    ReceiverStream::new(stream)
}

/// The error for a client that has not read anything for too long.
fn too_slow() -> Status {
    Status::deadline_exceeded(format!(
        "the client read nothing for {PIECE_TIMEOUT:?}: the snapshot is incomplete"
    ))
}
