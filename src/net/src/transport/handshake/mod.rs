//! [`Handshake`]: decides whether two nodes can work together.
//!
//! Nodes exchange handshake messages before they open streams, and again with each probe. Both ends check:
//!
//! 1. **Versions.** The nodes must have a wire version in common.
//! 2. **Older copies.** Each node reports its durable position, and its peers store this rollback marker on disk. A
//!    handshake message returns the sender's marker for the receiver. If no incarnation of the receiver's data
//!    directory got that far, the directory is an older copy, and the receiver refuses all links. Under BFT, it
//!    believes only what it has signed itself. A peer records an incarnation only after it has passed this check, so a
//!    lost answer never makes the peer forget the evidence.
//! 3. **Two processes as one member**, for example after a data directory was copied. Each would make promises that the
//!    other does not know of. The one that was started earlier is refused for as long as the other one is heard. After
//!    that, it is an older copy.
//! 4. **Wrong clocks.** Incarnations and the ids of directories follow the clock, but must grow even if it is wrong. A
//!    node that is not above what a peer remembers of an earlier incarnation refuses all links, and starts again above
//!    it.
//! 5. **One initial state.** Bootstrap members must all have started empty, or all with the same backup.

pub(crate) mod metadata;
mod pb;
pub(crate) mod probe;
pub(crate) mod refusals;

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use consensusctl_core::transport::Introduction;
use consensusctl_core::{DataId, Lsn, NodeId, SecretKey, Signature};
use consensusctl_engine::telemetry::WireVersions;
use consensusctl_wal::{PeerMarkers, RollbackMarker, Run, SignedMarker};
use metadata::write_introduction;
use pb::Greeting;
use tokio::time::Instant;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

/// A process that has sent no handshake for this long, a few probes, has probably ended.
const RECENT: Duration = Duration::from_secs(3);

/// The domain separator for signatures of rollback markers.
const DOMAIN: &[u8] = b"consensusctl anchor 1";

/// Why a node with an older copy refuses links.
const OLD_COPY: &str = "a peer remembers more about this replica than its data directory does";

/// Why a node refuses links until it has a higher incarnation.
const SUPERSEDED: &str = "a peer remembers a higher incarnation of this replica";

/// The metadata key for the newest wire version of a caller.
const VERSION: &str = "wire-version";

/// Why a node that performs no handshake is refused.
pub(super) const UNVERSIONED: &str = "it runs a program from before wire versions, which cannot be mixed with this one: move \
                                      the data with `backup save` and `backup restore`";

/// Writes the metadata of a call.
pub(super) fn introduce(introduction: &Introduction, metadata: &mut MetadataMap) {
    write_introduction(introduction, metadata);
    metadata.insert(VERSION, AsciiMetadataValue::from(WireVersions::OURS.newest));
}

/// Whether a caller performs a handshake before it opens streams.
pub(super) fn is_versioned(metadata: &MetadataMap) -> bool {
    metadata.contains_key(VERSION)
}

/// What a [`Handshake`] needs to know about its node.
pub struct HandshakeSetup {
    /// The cluster id, which signatures of markers cover.
    pub cluster_id: u64,
    /// The node's private key, if the protocol signs.
    pub key: Option<SecretKey>,
    /// Whether the node knows that it has forgotten what it signed with that key.
    pub key_is_spent: bool,
    /// What the node found when it started.
    pub run: Run,
    /// For a bootstrap member: the digest of the backup that it started with, or an empty string.
    pub first_state: Option<String>,
    /// Returns the last durable record of its log.
    pub durable: Box<dyn Fn() -> Lsn + Send + Sync>,
    /// The address that the node advertises, as `host:port`.
    pub address: String,
    /// Whether the protocol deals with an older copy of this directory by itself.
    pub survives_old_copy: bool,
    /// Called with the peer that has shown that the node must start again. [`Handshake::remembered`] says why.
    pub on_outdated: Box<dyn Fn(NodeId) + Send + Sync>,
}

/// Creates a node's handshake messages, and verifies those of its peers.
pub struct Handshake {
    setup: HandshakeSetup,
    instance: u64,
    known: Mutex<HandshakeState>,
}

struct HandshakeState {
    markers: PeerMarkers,
    /// The process that sent the last handshake of each peer.
    processes: BTreeMap<NodeId, Process>,
}

struct Process {
    instance: u64,
    incarnation: u64,
    /// Its pid and host, for messages.
    name: String,
    heard: Instant,
}

impl HandshakeState {
    fn running(&self, peer: NodeId, now: Instant) -> Option<&Process> {
        self.processes.get(&peer).filter(|process| now < process.heard + RECENT)
    }
}

impl Handshake {
    /// Starts with the peers' stored rollback markers, and with the lineage that ends with this incarnation.
    pub fn new(setup: HandshakeSetup, PeerMarkers { of, runs, .. }: PeerMarkers) -> Self {
        let known = HandshakeState {
            markers: PeerMarkers { of, runs, ..PeerMarkers::default() },
            processes: BTreeMap::new(),
        };
        Self { setup, instance: rand::random(), known: Mutex::new(known) }
    }

    fn lock(&self) -> MutexGuard<'_, HandshakeState> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The node's durable position. With a spent key it promises nothing, and leaves no trace: its newest data may yet
    /// be put back.
    pub fn marker(&self) -> Option<RollbackMarker> {
        (!self.setup.key_is_spent).then(|| self.setup.run.marker((self.setup.durable)()))
    }

    /// What the node should keep on disk.
    pub fn remembered(&self) -> PeerMarkers {
        self.lock().markers.clone()
    }

    /// The handshake message for a peer.
    pub(super) fn message(&self, peer: NodeId, now: Instant) -> Greeting {
        let sign = |marker| SignedMarker {
            marker,
            signature: self.setup.key.as_ref().map(|key| key.sign(&self.signed(&marker))),
        };
        let reached = self.marker().map(sign);
        let known = self.lock();
        Greeting {
            oldest_version: WireVersions::OURS.oldest,
            newest_version: WireVersions::OURS.newest,
            instance: self.instance,
            process_id: std::process::id(),
            reached: reached.as_ref().map(pack),
            remembered: known.markers.of.get(&peer).map(pack),
            is_recent: known.running(peer, now).is_some(),
            address: self.setup.address.clone(),
            first_state: self.setup.first_state.clone(),
            is_first: false,
        }
    }

    /// The handshake message that asks what a peer remembers, and does not replace it.
    pub(super) fn first_message(&self, peer: NodeId, now: Instant) -> Greeting {
        Greeting { is_first: true, ..self.message(peer, now) }
    }

    /// Verifies the handshake message of a peer on `host`, and remembers the peer's rollback marker.
    pub(super) fn verify(
        &self,
        peer: NodeId,
        host: &str,
        message: &Greeting,
        now: Instant,
    ) -> Result<(), String> {
        let (ours, theirs) = (
            WireVersions::OURS,
            WireVersions { oldest: message.oldest_version, newest: message.newest_version },
        );
        if ours.agree(theirs).is_none() {
            return Err(format!(
                "node {peer} speaks {theirs}, but this replica speaks {ours}: upgrade one release at a time"
            ));
        }
        if let Some((ours, theirs)) = self.setup.first_state.as_ref().zip(message.first_state.as_ref())
            && ours != theirs
        {
            return Err(format!(
                "node {peer} started {}, but this replica {}: empty the data directory that is wrong, and start that node as \
                 the others were started",
                first_state(theirs),
                first_state(ours)
            ));
        }
        if !self.setup.key_is_spent {
            self.verify_own_data(peer, message)?;
        }
        let Some(reached) = message.reached.as_ref().map(unpack) else { return Ok(()) };
        let incarnation = reached.marker.incarnation;
        let name = format!("pid {} on {host}", message.process_id);
        let mut known = self.lock();
        if let Some(other) = known.running(peer, now)
            && other.instance != message.instance
            && other.incarnation >= incarnation
        {
            return Err(format!(
                "two processes are running as node {peer}: {} is younger and stays; stop {name}",
                other.name
            ));
        }
        if !message.is_first {
            known.markers.of.insert(peer, reached);
            known
                .processes
                .insert(peer, Process { instance: message.instance, incarnation, name, heard: now });
        }
        Ok(())
    }

    /// Compares this node's data with what a peer remembers.
    fn verify_own_data(&self, peer: NodeId, message: &Greeting) -> Result<(), String> {
        let HandshakeSetup { key, run, on_outdated, .. } = &self.setup;
        let is_credible = |SignedMarker { marker, signature }: &SignedMarker| {
            key.as_ref().is_none_or(|key| {
                signature.is_some_and(|signature| key.public().verify(&self.signed(marker), &signature))
            })
        };
        // With a clock that is behind, a copy repeats the incarnations of the original.
        let own = run.marker((self.setup.durable)());
        let is_of_this_incarnation = |last: &RollbackMarker| {
            (last.data_id, last.incarnation) == (own.data_id, own.incarnation)
                && last.last_lsn <= own.last_lsn
        };
        let of_other_incarnation =
            message.remembered.as_ref().map(unpack).filter(|last| !is_of_this_incarnation(&last.marker));
        if let Some(SignedMarker { marker, .. }) = of_other_incarnation.filter(is_credible) {
            // A replaced directory must not displace its successor, for example when an old host is switched on.
            if message.is_recent
                && (marker.incarnation > run.incarnation || marker.data_id > run.found.data_id)
            {
                return Err("a younger process runs as this replica".to_owned());
            }
            if let Some(why) = self.outdated_by(&marker) {
                let markers = &mut self.lock().markers;
                markers.floor = markers.floor.max(Some(marker.incarnation));
                if why == Outdated::OldCopy {
                    markers.old_copy = Some(run.found.data_id);
                }
                on_outdated(peer);
            }
        }
        match self.lock().markers {
            PeerMarkers { old_copy: Some(_), .. } => Err(OLD_COPY.to_owned()),
            PeerMarkers { floor: Some(_), .. } => Err(SUPERSEDED.to_owned()),
            _ => Ok(()),
        }
    }

    /// Compares this incarnation with a rollback marker of another incarnation of the node.
    fn outdated_by(&self, last: &RollbackMarker) -> Option<Outdated> {
        let HandshakeSetup { key, run, survives_old_copy, .. } = &self.setup;
        let is_old_copy = if last.data_id == run.found.data_id {
            !survives_old_copy && (run.lacks(last) || !self.lock().markers.runs.includes(last))
        } else {
            // A key belongs to one directory, because only that knows what was signed with it.
            key.is_some() || run.lacks(last)
        };
        if is_old_copy {
            return Some(Outdated::OldCopy);
        }
        (last.incarnation >= run.incarnation).then_some(Outdated::Superseded)
    }

    /// The bytes that a signature of a rollback marker covers.
    fn signed(&self, marker: &RollbackMarker) -> Vec<u8> {
        let numbers = [self.setup.cluster_id, marker.data_id.0, marker.incarnation, marker.last_lsn.0];
        DOMAIN.iter().copied().chain(numbers.into_iter().flat_map(u64::to_le_bytes)).collect()
    }
}

/// Why an incarnation must not continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outdated {
    /// It needs a new data id: it lacks promises of another incarnation, or an earlier directory had a higher id.
    OldCopy,
    /// It needs a higher incarnation.
    Superseded,
}

/// Describes the initial state of a bootstrap member. The digest may come from a Byzantine replica.
fn first_state(digest: &str) -> String {
    match digest.chars().filter(char::is_ascii_hexdigit).take(16).collect::<String>() {
        short if short.is_empty() => "without a backup".to_owned(),
        short => format!("with the backup of state {short}"),
    }
}

fn pack(SignedMarker { marker, signature }: &SignedMarker) -> pb::RollbackMarker {
    let signature = signature.map(|signature| signature.0.to_vec().into()).unwrap_or_default();
    pb::RollbackMarker {
        data_id: marker.data_id.0,
        incarnation: marker.incarnation,
        record: marker.last_lsn.0,
        signature,
    }
}

fn unpack(packed: &pb::RollbackMarker) -> SignedMarker {
    let marker = RollbackMarker {
        data_id: DataId(packed.data_id),
        incarnation: packed.incarnation,
        last_lsn: Lsn(packed.record),
    };
    SignedMarker { marker, signature: packed.signature[..].try_into().ok().map(Signature) }
}

#[cfg(test)]
mod tests;
