//! A node's state as a stream of bytes, for etcd's `Snapshot`. The stream is a [`Backup`], or under etcd's flags a
//! [`SnapshotFile`].

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read as _, Seek as _, Write as _};
use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::proto::pb::etcdserverpb::SnapshotResponse;
use consensusctl_client::{Client, Download};
use consensusctl_core::{Digest, FaultModel, Sha256};
use consensusctl_engine::{Backup, BackupOrigin, backup_parts, write_backup};
use consensusctl_kv::{Store, StoredPassword};
use consensusctl_net::tls::Revocations;
use tokio::runtime;
use tokio::sync::{OwnedMutexGuard, mpsc};
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::admission::budget::memory_budget;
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

/// How many bytes a downloaded snapshot may have besides its keys and values, for sessions, leases and deletions.
/// Without a limit, a replica could fill the gateway's disk.
const MAX_BESIDES_KEYS: u64 = 1 << 30;

/// A gateway loads a store only if the store takes at most this fraction of the gateway's memory.
const VERIFIED_STORE_DIVISOR: u64 = 3;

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
/// held until the file is complete. To verify a snapshot under BFT, the gateway has to load the store.
pub(super) async fn relay(
    client: &Client,
    cluster_id: u64,
    is_byzantine: bool,
    permit: Share,
    turn: OwnedMutexGuard<()>,
) -> Result<SnapshotResponses, Status> {
    let cluster = client.maintenance().await.map_err(client_error)?;
    let size = cluster.sizes().await.map(|[size, _]| size.unsigned_abs());
    let size = size.ok_or_else(|| Status::unavailable("too few nodes report the size of the store"))?;
    if is_byzantine && size > memory_budget() / VERIFIED_STORE_DIVISOR {
        return Err(Status::resource_exhausted(format!(
            "to verify a snapshot of this store, the gateway needs {} MiB of memory: give it more, or use `backup save`",
            (size * VERIFIED_STORE_DIVISOR).div_ceil(1 << 20)
        )));
    }
    let mut origin = BackupOrigin { cluster_id, ..BackupOrigin::default() };
    if is_byzantine {
        let agreed = cluster.revocations(&Revocations::default()).await;
        let agreed =
            agreed.ok_or_else(|| Status::unavailable("too few nodes report the revoked certificates"))?;
        origin.revocations = agreed.report().entries;
    }
    let mut sources = client.download().await.map_err(client_error)?;
    let runtime = runtime::Handle::current();
    Ok(respond(permit, move |sink| {
        let mut file = Err(Status::unavailable("no node has the state"));
        while file.is_err()
            && !sink.responses.is_closed()
            && let Some(source) = runtime.block_on(sources.next())
        {
            let max_bytes = size.saturating_mul(2).saturating_add(MAX_BESIDES_KEYS);
            file = source.map_err(client_error).and_then(|it| fetch(sink, it, &origin, max_bytes));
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
/// Under BFT, fails if the snapshot exceeds `max_bytes`, or does not have the digest on which the replicas agree.
/// The file then gets the `agreed` revocations.
fn fetch(
    SnapshotSink { runtime, responses, .. }: &SnapshotSink,
    mut download: Download,
    agreed: &BackupOrigin,
    max_bytes: u64,
) -> Result<File, Status> {
    let wrong = || Err(Status::unavailable("the state differs from the one on which the nodes agree"));
    let mut file = tempfile::tempfile()?;
    while let Some((bytes, _)) = runtime.block_on(download.next()).map_err(client_error)? {
        if responses.is_closed() {
            return Err(Status::cancelled("the caller is gone"));
        }
        file.write_all(&bytes)?;
        if download.expected.is_some() && file.stream_position()? > max_bytes {
            return wrong();
        }
    }
    let Some(expected) = download.expected else { return Ok(file) };
    file.rewind()?;
    // The digest covers neither the header nor an attestation.
    let fault_model = |protocol: &str| {
        Some(registry::find(protocol)?.fault_model).filter(|it| *it == FaultModel::Byzantine)
    };
    let Ok(Backup { digest, origin, attestation: None, mut state, .. }) =
        Backup::read(BufReader::new(&file), Store::new(), fault_model)
    else {
        return wrong();
    };
    if digest != expected || origin.cluster_id != agreed.cluster_id || origin.may_be_behind {
        return wrong();
    }
    if origin.revocations != agreed.revocations {
        file = tempfile::tempfile()?;
        let origin = BackupOrigin { revocations: agreed.revocations.clone(), ..origin };
        write_backup(&origin, &*state.snapshot(), &mut file)?;
    }
    Ok(file)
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
