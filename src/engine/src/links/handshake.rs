//! [`Handshake`]: decides whether two nodes can work together.
//!
//! Nodes exchange handshake messages before they open streams, and periodically after that. Both ends check:
//!
//! 1. **Versions.** The nodes must have a wire version in common.
//! 2. **Older copies.** Each node reports its durable position, and its peers store this rollback marker on disk. A
//!    handshake message returns the sender's marker for the receiver. If no incarnation of the receiver's data
//!    directory got that far, the directory is an older copy, and the receiver refuses all links. Under BFT, the
//!    receiver believes only what it has signed itself. A peer records an incarnation only after it has passed this
//!    check, so a lost answer never makes the peer forget the evidence.
//! 3. **Two processes as one member**, for example after a data directory was copied. Each would make promises that the
//!    other does not know of. The process that was started earlier is refused for as long as the other process is
//!    heard. After that, the earlier process is an older copy.
//! 4. **Wrong clocks.** Incarnations and the ids of directories follow the clock, but must grow even if it is wrong. A
//!    node that is not above what a peer remembers of an earlier incarnation refuses all links, and starts again above
//!    it.
//! 5. **One initial state.** Bootstrap members must all have started empty, or all with the same backup.
//! 6. **A node without proof.** An empty directory or an older copy may have forgotten promises, so the node opens no link
//!    until it has the proof that [`Founding`] demands. For the sake of that proof, a node opens no link to a peer
//!    before it has stored a marker of that peer. A peer that remembers a proven founder from before its proof belongs
//!    to another cluster with the same id, and is refused.
//! 7. **Shared options.** The nodes must agree on the options that decide which messages are valid. A Byzantine replica
//!    that names other values loses only its own links.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use consensusctl_core::{Lsn, NodeId, SecretKey, Time, probe};
use consensusctl_telemetry::WireVersions;
use consensusctl_wal::{IncarnationStart, PeerMarkers, RollbackMarker, SignedMarker};

use super::address_book::AddressBook;
use super::founding::Founding;

/// How long a handshake counts as recent. Peers repeat the handshake several times within this period, so a process
/// that is silent for longer has probably ended.
pub(super) const PROCESS_SILENCE_TIMEOUT: Duration = Duration::from_secs(3);

/// The domain separator for signatures of rollback markers.
///
/// A rollback marker records how far a node's durable log had got, so that an older copy of its data can be detected.
const DOMAIN: &[u8] = b"consensusctl marker 1";

/// The error with which a node refuses links after learning that its data directory is an older copy.
pub(super) const OLD_COPY: &str = "a peer remembers more about this replica than its data directory does";

/// The error with which a node refuses links when it must restart with a higher incarnation number.
const SUPERSEDED: &str = "a peer remembers a higher incarnation of this replica";

/// A handshake message.
#[derive(Clone, Debug, Default)]
pub struct Greeting {
    /// The wire versions that the sender speaks.
    pub versions: WireVersions,
    /// Identifies the sender's process: see [`HandshakeSetup::instance`].
    pub instance: u64,
    /// The sender's pid.
    pub process_id: u32,
    /// How far the sender's log is durable. The receiver stores this position, to detect a later rollback of the
    /// sender's data.
    pub reached: Option<SignedMarker>,
    /// The last durable position that the receiver has reported to the sender. The receiver uses it to detect that its
    /// own data was rolled back.
    pub remembered: Option<SignedMarker>,
    /// Whether the sender learned the log position in the field `remembered` within the last few seconds.
    pub is_recent: bool,
    /// Whether the sender knows a leader, so that its cluster has a quorum.
    pub has_leader: bool,
    /// The sender's address: see [`HandshakeSetup::address`].
    pub address: String,
    /// The sender's initial state: see [`HandshakeSetup::first_state`].
    pub first_state: Option<String>,
    /// Whether this is the first greeting on a connection. A first greeting only asks what the receiver remembers about
    /// the sender, and does not update that record.
    pub is_first: bool,
    /// The options on which both nodes must agree: see [`HandshakeSetup::shared_options`].
    pub shared_options: BTreeMap<String, u64>,
    /// The founders of the cluster, if the sender is one of them.
    pub founders: BTreeSet<NodeId>,
}

/// What a [`Handshake`] needs to know about its node.
#[derive(Clone, Debug, Default)]
pub struct HandshakeSetup {
    /// The cluster id, which is included in the signatures of the handshake.
    pub cluster_id: u64,
    /// The node's private key, if the protocol signs.
    pub key: Option<SecretKey>,
    /// Whether this node must no longer use its signing key, because it has lost the record of some messages that it
    /// signed.
    pub key_is_spent: bool,
    /// The node's incarnation number, and what it found in its data directory at startup.
    pub run: IncarnationStart,
    /// For a bootstrap member: the digest of the backup that it started with, or an empty string.
    pub first_state: Option<String>,
    /// A random number that distinguishes this process from all others that run, or ran, as the same node.
    pub instance: u64,
    /// The id of this node's OS process, which peers use to name the process in diagnostics.
    pub process_id: u32,
    /// The address that the node advertises, as `host:port`.
    pub address: String,
    /// What the node must prove before it takes part in the protocol.
    pub founding: Founding,
    /// The protocol options that must be equal on all nodes. See
    /// [`OptionRules::shared_options`](consensusctl_core::OptionRules::shared_options).
    pub shared_options: BTreeMap<String, u64>,
    /// The witnesses in the marker of a node that has joined its cluster. It may have to catch up before it knows them again.
    pub earlier_witnesses: BTreeMap<NodeId, String>,
}

/// Creates a node's handshake messages, and verifies those of its peers.
#[derive(Debug)]
pub struct Handshake {
    pub(super) setup: HandshakeSetup,
    durable: Lsn,
    has_leader: bool,
    markers: PeerMarkers,
    /// For each peer, the process from which its most recent handshake came.
    processes: BTreeMap<NodeId, PeerProcess>,
    witness: Option<NodeId>,
    /// The peers whose rollback marker this node has stored durably.
    ///
    /// A rollback marker records how far a node's durable log had got, so that an older copy of its data can be
    /// detected.
    stored: BTreeSet<NodeId>,
    /// The address of each peer.
    addresses: BTreeMap<NodeId, String>,
}

#[derive(Debug)]
struct PeerProcess {
    instance: u64,
    incarnation: u64,
    /// The pid and host of the process, for messages.
    name: String,
    heard: Time,
}

/// Why a handshake has not opened a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandshakeError {
    /// A node has yet to hear from all peers whose word it needs, or to store the marker of a new peer: see [`Founding`].
    /// The network is not to blame.
    Waiting,
    /// This node refuses the link. The text explains the refusal to an operator.
    Refused(String),
}

impl From<String> for HandshakeError {
    fn from(reason: String) -> Self {
        Self::Refused(reason)
    }
}

impl fmt::Display for HandshakeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Waiting => "a node that is new, or an older copy, waits for all its peers",
            Self::Refused(reason) => reason,
        })
    }
}

impl Handshake {
    /// Creates the handshake state from the stored [`PeerMarkers`]. Their list of incarnations, `runs`, must already
    /// end with the current incarnation.
    pub fn new(setup: HandshakeSetup, PeerMarkers { of, runs, .. }: PeerMarkers) -> Self {
        let stored = of.keys().copied().collect();
        let founders = setup.founding.proven_founders();
        let markers = PeerMarkers { of, runs, founders, ..PeerMarkers::default() };
        Self {
            setup,
            durable: Lsn::ZERO,
            has_leader: false,
            markers,
            processes: BTreeMap::new(),
            witness: None,
            stored,
            addresses: BTreeMap::new(),
        }
    }

    /// Notes where the node calls its peers now, and which members were `removed`.
    ///
    /// A peer that is merely missing keeps its address, because a node that catches up passes through old configurations.
    pub fn follow(&mut self, book: &AddressBook, removed: &BTreeSet<NodeId>) {
        self.addresses.extend(book.peers().iter().filter_map(|(id, all)| Some((*id, all.first()?.clone()))));
        self.addresses.retain(|id, _| !removed.contains(id));
        self.setup.earlier_witnesses.retain(|id, _| !removed.contains(id));
    }

    /// The [witnesses](consensusctl_wal::OwnMarker::witnesses) for the node's own marker.
    pub fn witnesses(&self) -> BTreeMap<NodeId, String> {
        let met = self.addresses.iter().filter(|(id, _)| self.markers.of.contains_key(id));
        self.setup.earlier_witnesses.iter().chain(met).map(|(id, address)| (*id, address.clone())).collect()
    }

    /// Notes that the node's log is durable up to this record.
    pub fn on_durable(&mut self, durable: Lsn) {
        self.durable = durable;
    }

    /// Notes whether the node knows a leader.
    pub fn on_leader(&mut self, has_leader: bool) {
        self.has_leader = has_leader;
    }

    /// Notes the time. Must be called regularly while the node is a [founder without proof](Founding::is_asking).
    pub fn on_time(&mut self, now: Time) {
        if self.setup.founding.is_asking() && self.witness.is_none() {
            self.setup.founding.on_time(now);
            self.markers.founders = self.setup.founding.proven_founders();
        }
    }

    /// How far the node has come with the proof that its cluster is new.
    pub fn founding(&self) -> &Founding {
        &self.setup.founding
    }

    /// Hears a `peer` from a cluster with another id. If the peer remembers an earlier node in this node's place, this node
    /// may have to end: see [`Founding::objection`].
    pub fn on_other_cluster(&mut self, peer: NodeId, message: &Greeting) {
        let Some(SignedMarker { marker, .. }) = message.remembered else { return };
        let is_earlier =
            self.setup.founding.is_asking() || self.markers.runs.begins_after(marker.incarnation);
        // A node with peers of its own is not the only one that would be lost.
        if is_earlier
            && self.markers.of.is_empty()
            && self.setup.founding.on_remembered_elsewhere(&message.address, message.has_leader)
        {
            self.witness = Some(peer);
        }
    }

    /// Records that `markers`, an earlier result of [`remembered`](Self::remembered), have been saved to disk.
    pub fn on_stored(&mut self, markers: &PeerMarkers) {
        self.stored = markers.of.keys().copied().collect();
        if self.witness.is_none() {
            self.setup.founding.on_saved(&markers.founders);
        }
    }

    /// Returns the durable log position to report to peers, if there is one to report.
    ///
    /// Returns `None` while the node [lacks its proof](Founding::lacks_proof). Also returns `None` if the node has lost
    /// records of what it signed. Its peers must then keep the position that they know, because the lost data may still
    /// be restored.
    pub fn marker(&self) -> Option<RollbackMarker> {
        let HandshakeSetup { key_is_spent, founding, run, .. } = &self.setup;
        (!key_is_spent && !founding.lacks_proof()).then(|| run.marker(self.durable))
    }

    /// What the node has learned from handshakes and must save to disk: its peers' durable positions, and whether its
    /// own data is outdated.
    pub fn remembered(&self) -> &PeerMarkers {
        &self.markers
    }

    /// The peer that has revealed that this node's data or incarnation number is outdated, if any. The node must then
    /// restart. [`remembered`](Self::remembered) has the details.
    pub fn witness(&self) -> Option<NodeId> {
        self.witness
    }

    fn running(&self, peer: NodeId, now: Time) -> Option<&PeerProcess> {
        self.processes.get(&peer).filter(|process| now < process.heard + PROCESS_SILENCE_TIMEOUT)
    }

    /// Builds this node's handshake message to `peer`.
    ///
    /// A node sends two greetings on a new connection. The first has `is_first` set, and only asks what the peer
    /// remembers about this node. The second also updates that record.
    pub fn greeting(&self, peer: NodeId, now: Time, is_first: bool) -> Greeting {
        let sign = |marker| SignedMarker {
            marker,
            signature: self.setup.key.as_ref().map(|key| key.sign(&self.signed(&marker))),
        };
        Greeting {
            versions: WireVersions::OURS,
            instance: self.setup.instance,
            process_id: self.setup.process_id,
            reached: self.marker().map(sign),
            remembered: self.markers.of.get(&peer).copied(),
            is_recent: self.running(peer, now).is_some(),
            has_leader: self.has_leader,
            address: self.setup.address.clone(),
            first_state: self.setup.first_state.clone(),
            is_first,
            shared_options: self.setup.shared_options.clone(),
            founders: self.setup.founding.founders().clone(),
        }
    }

    /// Verifies the greeting that `peer` has sent from `host`, and returns this node's greeting in reply.
    pub fn answer(
        &mut self,
        peer: NodeId,
        host: &str,
        message: &Greeting,
        now: Time,
    ) -> Result<Greeting, HandshakeError> {
        // With what this node remembered before the call.
        let answer = self.greeting(peer, now, false);
        self.verify(peer, host, message, now).map(|()| answer)
    }

    /// Verifies the message of a peer on `host`, and remembers the peer's rollback marker.
    ///
    /// A rollback marker records how far a node's durable log had got, so that an older copy of its data can be
    /// detected.
    pub fn verify(
        &mut self,
        peer: NodeId,
        host: &str,
        message: &Greeting,
        now: Time,
    ) -> Result<(), HandshakeError> {
        let ours = WireVersions::OURS;
        let theirs = message.versions;
        if ours.agree(theirs).is_none() {
            return Err(HandshakeError::Refused(format!(
                "node {peer} speaks {theirs}, but this replica speaks {ours}: upgrade one release at a time"
            )));
        }
        self.verify_options(peer, message)?;
        if self.setup.founding.is_asking() {
            // First, because a node that has lost its disk has also forgotten its initial state.
            self.verify_own_data(peer, message)?;
        }
        if let Some((ours, theirs)) = self.setup.first_state.as_ref().zip(message.first_state.as_ref())
            && ours != theirs
        {
            return Err(HandshakeError::Refused(format!(
                "node {peer} started {}, but this replica {}: empty the wrong one's data directory",
                first_state(theirs),
                first_state(ours)
            )));
        }
        if self.setup.founding.is_asking() {
            // Only now, because a founder that began with another state does not confirm that the cluster is new.
            self.setup.founding.on_unknown_to(peer, &message.founders, now)?;
            self.markers.founders = self.setup.founding.proven_founders();
        }
        if !self.setup.key_is_spent {
            self.verify_own_data(peer, message)?;
        }
        // A peer that has lost its disk is no witness of an older copy.
        if message.remembered.is_some() {
            self.setup.founding.on_remembered_as_found(peer);
        }
        if !message.is_first && self.setup.founding.lacks_proof() {
            return Err(HandshakeError::Waiting);
        }
        let Some(reached) = message.reached else { return Ok(()) };
        let incarnation = reached.marker.incarnation;
        let name = format!("pid {} on {host}", message.process_id);
        if let Some(other) = self.running(peer, now)
            && other.instance != message.instance
            && other.incarnation >= incarnation
        {
            return Err(HandshakeError::Refused(format!(
                "two processes are running as node {peer}: {} is younger and stays; stop {name}",
                other.name
            )));
        }
        if !message.is_first {
            self.markers.of.insert(peer, reached);
            self.processes
                .insert(peer, PeerProcess { instance: message.instance, incarnation, name, heard: now });
            if self.setup.founding.relies_on_peers() && !self.stored.contains(&peer) {
                return Err(HandshakeError::Waiting);
            }
        }
        Ok(())
    }

    fn verify_options(&self, peer: NodeId, message: &Greeting) -> Result<(), String> {
        for (name, ours) in &self.setup.shared_options {
            if let Some(theirs) = message.shared_options.get(name).filter(|theirs| *theirs != ours) {
                return Err(format!(
                    "node {peer} has {name} = {theirs}, but this replica has {ours}: all replicas need the same value"
                ));
            }
        }
        Ok(())
    }

    /// Checks whether this node's data directory is outdated, by comparing it with the log position that `peer`
    /// remembers for this node.
    fn verify_own_data(&mut self, peer: NodeId, message: &Greeting) -> Result<(), String> {
        let HandshakeSetup { key, run, .. } = &self.setup;
        let is_credible = |SignedMarker { marker, signature }: &SignedMarker| {
            key.as_ref().is_none_or(|key| {
                signature.is_some_and(|signature| key.public().verify(&self.signed(marker), &signature))
            })
        };
        // With a clock that is behind, a copy repeats the incarnations of the original.
        let own = run.marker(self.durable);
        let is_of_this_incarnation = |last: &RollbackMarker| {
            (last.data_id, last.incarnation) == (own.data_id, own.incarnation)
                && last.last_lsn <= own.last_lsn
        };
        let of_other_incarnation = message.remembered.filter(|last| !is_of_this_incarnation(&last.marker));
        if let Some(SignedMarker { marker, .. }) = of_other_incarnation.filter(is_credible) {
            // A replaced directory must not displace its successor, for example when an old host is switched on.
            if message.is_recent
                && (marker.incarnation > run.incarnation || marker.data_id > run.found.data_id)
            {
                return Err("a younger process runs as this replica".to_owned());
            }
            if self.was_founded_after(&marker) {
                return Err(format!(
                    "node {peer} belongs to an earlier cluster with the same id, whose founders have lost their data and have \
                     founded another: find out which of the two has your data before you empty any directory"
                ));
            }
            if let Some(why) = self.outdated_by(&marker) {
                let markers = &mut self.markers;
                markers.floor = markers.floor.max(Some(marker.incarnation));
                probe!(Cft, "a peer remembers a higher incarnation", if why == Outdated::Superseded);
                if why == Outdated::OldCopy {
                    probe!("a peer exposes an older copy");
                    markers.old_copy = Some(run.found.data_id);
                }
                self.witness = Some(peer);
            }
        }
        match self.markers {
            PeerMarkers { old_copy: Some(_), .. } => Err(OLD_COPY.to_owned()),
            PeerMarkers { floor: Some(_), .. } => Err(SUPERSEDED.to_owned()),
            _ => Ok(()),
        }
    }

    /// Whether this node has founded its cluster, with the consent of the other founders, after it had reached `last`.
    fn was_founded_after(&self, last: &RollbackMarker) -> bool {
        self.setup.founding.has_consent() && self.markers.runs.begins_after(last.incarnation)
    }

    /// Checks this node against `last`, a durable position that a peer remembers from another start of the node.
    /// Returns why the node must restart, or `None` if it can continue.
    fn outdated_by(&self, last: &RollbackMarker) -> Option<Outdated> {
        let HandshakeSetup { key, run, founding, .. } = &self.setup;
        let runs = &self.markers.runs;
        let is_before_founding = founding.is_asking() && !runs.has(last.incarnation);
        // A key belongs to one directory, because only that knows what was signed with it.
        let shares_key = key.is_some() && last.data_id != run.found.data_id;
        if is_before_founding || shares_key || runs.misses(run, last) {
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

/// Why a node must restart after a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outdated {
    /// The node's data directory was replaced by an older copy, so it must be given a new id.
    ///
    /// This is detected when the directory lacks records that the node once had, or when the node has previously used a
    /// directory with a higher id.
    OldCopy,
    /// The node's incarnation number is not above the number that a peer remembers from an earlier start.
    Superseded,
}

/// Returns a phrase that says which backup, if any, a member was bootstrapped from.
///
/// Only the first 16 hex digits of `digest` are used, because the text may come from a Byzantine replica.
fn first_state(digest: &str) -> String {
    match digest.chars().filter(char::is_ascii_hexdigit).take(16).collect::<String>() {
        short if short.is_empty() => "without a backup".to_owned(),
        short => format!("with the backup of state {short}"),
    }
}
