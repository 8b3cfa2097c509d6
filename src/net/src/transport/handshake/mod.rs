//! The [`Handshake`] on real links: its messages and metadata, and the heartbeats that follow it.

pub(crate) mod heartbeats;
pub(crate) mod metadata;
mod monitor;
pub(crate) mod pb;
pub(crate) mod refusals;

use std::sync::{Mutex, PoisonError};

use consensusctl_core::{DataId, Lsn, NodeId, Signature, Time};
use consensusctl_engine::{Greeting, Handshake};
use consensusctl_telemetry::WireVersions;
use consensusctl_wal::{RollbackMarker, SignedMarker};
use tokio::time::Instant;

/// A node's [`Handshake`] state behind a lock, shared by the links to all peers.
pub struct SharedHandshake {
    handshake: Mutex<Handshake>,
    started: Instant,
    progress: Box<dyn Fn() -> (Lsn, bool) + Send + Sync>,
    on_outdated: Box<dyn Fn(NodeId) + Send + Sync>,
}

impl std::fmt::Debug for SharedHandshake {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedHandshake").finish_non_exhaustive()
    }
}

impl SharedHandshake {
    /// Wraps `handshake` so that it can be shared.
    ///
    /// `progress` must return the number of the last durable record in this node's log, and whether the node knows a
    /// leader. `on_outdated` is called when a peer reveals that this node's data is outdated, so that the node must
    /// restart. Its argument is [that peer's id](Handshake::witness).
    pub fn new(
        handshake: Handshake,
        progress: impl Fn() -> (Lsn, bool) + Send + Sync + 'static,
        on_outdated: impl Fn(NodeId) + Send + Sync + 'static,
    ) -> Self {
        let progress = Box::new(progress);
        let on_outdated = Box::new(on_outdated);
        Self { handshake: Mutex::new(handshake), started: Instant::now(), progress, on_outdated }
    }

    /// Locks the handshake state, and calls `work` with it and the current time.
    pub fn with<T>(&self, work: impl FnOnce(&mut Handshake, Time) -> T) -> T {
        let mut handshake = self.handshake.lock().unwrap_or_else(PoisonError::into_inner);
        let (durable, has_leader) = (self.progress)();
        handshake.on_durable(durable);
        handshake.on_leader(has_leader);
        let before = handshake.witness();
        let now = Time::from_origin(self.started.elapsed());
        handshake.on_time(now);
        let result = work(&mut handshake, now);
        if let (None, Some(witness)) = (before, handshake.witness()) {
            (self.on_outdated)(witness);
        }
        result
    }
}

pub(super) fn pack(greeting: Greeting) -> pb::Greeting {
    pb::Greeting {
        oldest_version: greeting.versions.oldest,
        newest_version: greeting.versions.newest,
        instance: greeting.instance,
        process_id: greeting.process_id,
        reached: greeting.reached.as_ref().map(pack_marker),
        remembered: greeting.remembered.as_ref().map(pack_marker),
        is_recent: greeting.is_recent,
        has_leader: greeting.has_leader,
        address: greeting.address,
        first_state: greeting.first_state,
        is_first: greeting.is_first,
        founders: greeting.founders.into_iter().map(|id| id.0).collect(),
        shared_options: greeting
            .shared_options
            .into_iter()
            .map(|(name, value)| pb::SharedOption { name, value })
            .collect(),
    }
}

pub(super) fn unpack(packed: pb::Greeting) -> Greeting {
    Greeting {
        versions: WireVersions { oldest: packed.oldest_version, newest: packed.newest_version },
        instance: packed.instance,
        process_id: packed.process_id,
        reached: packed.reached.as_ref().map(unpack_marker),
        remembered: packed.remembered.as_ref().map(unpack_marker),
        is_recent: packed.is_recent,
        has_leader: packed.has_leader,
        address: packed.address,
        first_state: packed.first_state,
        is_first: packed.is_first,
        founders: packed.founders.into_iter().map(NodeId).collect(),
        shared_options: packed.shared_options.into_iter().map(|option| (option.name, option.value)).collect(),
    }
}

fn pack_marker(SignedMarker { marker, signature }: &SignedMarker) -> pb::RollbackMarker {
    let signature = signature.map_or_default(|signature| signature.0.to_vec().into());
    pb::RollbackMarker {
        data_id: marker.data_id.0,
        incarnation: marker.incarnation,
        record: marker.last_lsn.0,
        signature,
    }
}

fn unpack_marker(packed: &pb::RollbackMarker) -> SignedMarker {
    let marker = RollbackMarker {
        data_id: DataId(packed.data_id),
        incarnation: packed.incarnation,
        last_lsn: Lsn(packed.record),
    };
    SignedMarker { marker, signature: packed.signature[..].try_into().ok().map(Signature) }
}
