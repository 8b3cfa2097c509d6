//! What a [`Handle`] reports about its node: the status, measurements and events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use consensusctl_core::text::joined;
use consensusctl_core::{Digest, Index, NodeId, StateMachine};
use consensusctl_net::tls::is_due;
use consensusctl_telemetry::scene::NodeInspection;
use consensusctl_telemetry::{
    Advertised, DiskReport, Histogram, Measurements, NodeStatus, Position, Recorded,
};
use consensusctl_wal::{DiskFault, bytes_on_disk};
use tokio::sync::oneshot;

use super::{Handle, SharedNode};
use crate::config::version;
use crate::messages::{ApplyProgress, ControlRequest, ToApply};
use crate::reply::NodeError;
use crate::runtime::counters::{Timings, free_bytes, total_bytes};

/// How long a status request waits for the digest of the state machine. This is shorter than callers' timeouts, so that
/// they still get the rest of the status.
const DIGEST_TIMEOUT: Duration = Duration::from_millis(250);

impl<M: StateMachine> Handle<M> {
    /// The status of the node. `digest` requests the digest too, which requires hashing everything that has changed.
    pub async fn status(&self, digest: bool) -> Result<NodeStatus, NodeError> {
        let mut status = self.ask(ControlRequest::Status).await?;
        let digest = if digest { self.digest().await? } else { None };
        let SharedNode { config, parts, .. } = &*self.shared;
        let ApplyProgress { applied, configuration } = parts.state.progress.borrow().clone();
        status.replica.applied = digest.map_or(applied, |(at, _)| at).0;
        let why = &mut status.replica.why;
        if let Some(reason) = parts.handshake.with(|handshake, _| handshake.founding().wait_reason()) {
            why.insert(0, reason);
        }
        let blocked = parts.links.blocked();
        if !blocked.is_empty() {
            why.insert(0, format!("partitioned from {}", joined(&blocked)));
        }
        why.extend(parts.counters.slow_sync(parts.clock.now()));
        why.extend(parts.counters.missing_space());
        let (left, validity) = config.credentials.time_left();
        let (revoked, revoked_in_lists) = config.credentials.revoked();
        Ok(NodeStatus {
            id: config.id,
            cluster_id: config.cluster_id,
            cluster_name: config.cluster_name.clone(),
            protocol: parts.protocol.to_owned(),
            incarnation: parts.ids.incarnation,
            version: version::<M>(),
            certificate_days: Some(left.as_secs() / (24 * 60 * 60)),
            certificate_is_due: is_due((left, validity)),
            revoked,
            revoked_in_lists,
            advertised: config.advertised.get(&config.id).cloned().unwrap_or_default(),
            marker_fault: parts.marker_fault.borrow().clone(),
            pid: std::process::id(),
            laboratory: config.laboratory,
            digest: digest.map(|(_, digest)| digest.to_string()),
            digest_at: digest.map(|(at, _)| at.0),
            configuration: (&*configuration).into(),
            blocked,
            ..status
        })
    }

    /// The digest of the state, and its index; `None` if a long command keeps the apply thread busy.
    async fn digest(&self) -> Result<Option<(Index, Digest)>, NodeError> {
        let (reply, digest) = oneshot::channel();
        self.shared.parts.state.apply.send(ToApply::Digest(reply)).map_err(|_| NodeError::Stopped)?;
        tokio::time::timeout(DIGEST_TIMEOUT, digest).await.ok().transpose().map_err(|_| NodeError::Stopped)
    }

    /// The measurements of the node's links and disk, which [`status`](Self::status) leaves out.
    pub async fn measurements(&self) -> Result<Measurements, NodeError> {
        let links = self.ask(ControlRequest::Links).await?;
        let SharedNode { config, parts, .. } = &*self.shared;
        let disk = parts.counters.disk(parts.clock.now());
        let free_bytes = if parts.disk.get() == DiskFault::Full { Some(0) } else { disk.free_bytes };
        let lacks_space = disk.lacks_space || free_bytes.is_some_and(|free| free < config.wal.segment_bytes);
        Ok(Measurements {
            uptime_ms: parts.clock.now().since_origin().as_millis() as u64,
            timeout_ms: parts.leader_timeout.as_millis() as u64,
            links,
            disk: DiskReport { free_bytes, lacks_space, ..disk },
            long_command: parts.counters.long_command(parts.clock.now()),
            recent_leader_changes: parts.counters.recent_leader_changes(parts.clock.now()),
        })
    }

    /// The latest incarnation of each peer that this node has ever met.
    pub fn peer_incarnations(&self) -> BTreeMap<NodeId, u64> {
        self.shared.parts.handshake.with(|handshake, _| {
            handshake.remembered().of.iter().map(|(peer, last)| (*peer, last.marker.incarnation)).collect()
        })
    }

    /// Returns each member's name and addresses for clients. Uses what the member has announced, and falls back to this
    /// node's configuration.
    pub async fn advertised(&self) -> Result<BTreeMap<NodeId, Advertised>, NodeError> {
        let heard = self
            .ask(ControlRequest::Links)
            .await?
            .into_iter()
            .filter(|link| link.advertised != Advertised::default());
        Ok(self
            .shared
            .config
            .advertised
            .clone()
            .into_iter()
            .chain(heard.map(|link| (link.peer, link.advertised)))
            .collect())
    }

    /// The node's latency histograms: for log syncs, commits, execution and whole requests.
    pub fn timings(&self) -> &Timings {
        &self.shared.parts.counters.timings
    }

    /// Whether this node and the peers whose heartbeats it receives form a quorum.
    pub async fn hears_quorum(&self) -> Result<bool, NodeError> {
        self.ask(ControlRequest::HearsQuorum).await
    }

    /// Whether this node knows a leader that has a quorum, as far as the node can tell.
    pub async fn has_leader(&self) -> Result<bool, NodeError> {
        self.ask(ControlRequest::HasLeader).await
    }

    /// A histogram of round-trip times for each peer.
    pub async fn round_trips(&self) -> Result<Vec<(NodeId, Arc<Histogram>)>, NodeError> {
        self.ask(ControlRequest::RoundTrips).await
    }

    /// How many bytes the node's data takes on disk.
    pub async fn bytes_on_disk(&self) -> u64 {
        let dir = self.shared.config.data_dir.clone();
        // This fails only if the runtime is shutting down.
        tokio::task::spawn_blocking(move || bytes_on_disk(&dir)).await.unwrap_or(0)
    }

    /// Returns the available space and the total size of the node's disk, in bytes. The space that an unfinished
    /// snapshot has taken counts as available.
    pub async fn disk_space(&self) -> Option<(u64, u64)> {
        let dir = self.shared.config.data_dir.clone();
        let counters = Arc::clone(&self.shared.parts.counters);
        let measure = move || {
            // The snapshot may grow or end in between.
            let saved_before = counters.saving_bytes.load(Ordering::Relaxed);
            let free = free_bytes(&dir)?;
            let saved = counters.saving_bytes.load(Ordering::Relaxed).max(saved_before);
            Some((free.saturating_add(saved), total_bytes(&dir)?))
        };
        tokio::task::spawn_blocking(measure).await.ok()?
    }

    /// What has happened at this node: the events from this position on, but only the last `limit` of them.
    pub fn events(&self, from: Position, limit: usize) -> Recorded {
        self.shared.parts.recorder.read(from, limit)
    }

    /// The end of the node's log, and the samples of its counters after `after_us`, in microseconds since the Unix
    /// epoch. The node takes a sample each second, and keeps the samples of the last ten minutes.
    pub async fn inspection(&self, after_us: u64) -> Result<NodeInspection, NodeError> {
        self.ask(|reply| ControlRequest::Inspect(after_us, reply)).await
    }
}
