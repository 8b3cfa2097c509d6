//! [`Greeter`]: decides whether two nodes can work together.
//!
//! Nodes greet each other before they open streams, and again with each probe. Both ends judge the other's greeting by the
//! same rules:
//!
//! 1. **Versions.** The nodes must have a wire version in common.
//! 2. **Older copies.** Each node says how far it is, and its peers remember this on disk. A greeting returns what the sender
//!    remembers about the receiver. If this is more than the receiver found in its data directory, the directory is an older
//!    copy, and the receiver refuses all links. Where nodes may lie, it believes only what it has signed itself.
//! 3. **Two processes as one member**, for example after a data directory was copied. Each would make promises that the other
//!    does not know of. The one that was started earlier is refused for as long as the other one is heard. After that, it is an
//!    older copy.
//! 4. **Wrong clocks.** Incarnations and the ids of directories follow the clock, but must grow even if it is wrong. A node that is
//!    not above what a peer remembers of an earlier run refuses all links, and starts again above it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use super::identity::Introduction;
use crate::consensus::{DataId, Lsn, NodeId, SecretKey, Signature};
use crate::telemetry::WireVersions;
use crate::wal::{Anchor, PeerAnchors, Run, SignedAnchor};
use crate::wire::pb::link::{self as pb, Greeting};

/// A process that has not greeted for this long, a few probes, has probably ended.
const RECENT: Duration = Duration::from_secs(3);

/// Separates the signatures of anchors from all others.
const DOMAIN: &[u8] = b"consensusctl anchor 1";

/// Why a node with an older copy refuses links.
const OLD_COPY: &str = "a peer remembers more about this replica than its data directory does";

/// Why a node refuses links until it has a higher incarnation.
const SUPERSEDED: &str = "a peer remembers a higher incarnation of this replica";

/// The metadata key for the newest wire version of a caller.
const VERSION: &str = "wire-version";

/// Why a node that does not greet is refused.
pub(super) const UNVERSIONED: &str = "it runs a program from before wire versions, which cannot be mixed with this one: move \
                                      the data with `backup save` and `backup restore`";

/// Writes the metadata of a call.
pub(super) fn introduce(introduction: &Introduction, metadata: &mut MetadataMap) {
    introduction.write(metadata);
    metadata.insert(VERSION, AsciiMetadataValue::from(WireVersions::OURS.newest));
}

/// Whether a caller greets before it opens streams.
pub(super) fn greets(metadata: &MetadataMap) -> bool {
    metadata.contains_key(VERSION)
}

/// What a [`Greeter`] needs to know about its node.
pub struct GreeterSetup {
    /// The cluster's id.
    pub cluster_id: u64,
    /// The node's private key, if the protocol signs.
    pub key: Option<SecretKey>,
    /// Whether the node knows that it has forgotten what it signed with that key.
    pub key_is_spent: bool,
    /// What the node found when it started.
    pub run: Run,
    /// Returns the last durable record of its log.
    pub durable: Box<dyn Fn() -> Lsn + Send + Sync>,
    /// The node's address.
    pub address: String,
    /// Whether the protocol deals with an older copy of this directory by itself.
    pub survives_old_copy: bool,
    /// Called with the peer that has shown that the node must start again. [`Greeter::remembered`] says why.
    pub on_outdated: Box<dyn Fn(NodeId) + Send + Sync>,
}

/// Makes a node's greetings, and judges those of its peers.
pub struct Greeter {
    setup: GreeterSetup,
    instance: u64,
    known: Mutex<Known>,
}

struct Known {
    anchors: PeerAnchors,
    /// The process that last greeted as each peer.
    processes: BTreeMap<NodeId, Process>,
}

struct Process {
    instance: u64,
    incarnation: u64,
    /// Its pid and host, in words.
    name: String,
    heard: Instant,
}

impl Known {
    fn running(&self, peer: NodeId, now: Instant) -> Option<&Process> {
        self.processes.get(&peer).filter(|process| now < process.heard + RECENT)
    }
}

impl Greeter {
    /// Starts with what earlier runs have remembered about the peers.
    pub fn new(setup: GreeterSetup, remembered: BTreeMap<NodeId, SignedAnchor>) -> Self {
        let known = Known {
            anchors: PeerAnchors { of: remembered, ..PeerAnchors::default() },
            processes: BTreeMap::new(),
        };
        Self { setup, instance: rand::random(), known: Mutex::new(known) }
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How far the node is. With a spent key it promises nothing, and leaves no trace: its newest data may yet be put back.
    pub fn anchor(&self) -> Option<Anchor> {
        (!self.setup.key_is_spent).then(|| self.setup.run.anchor((self.setup.durable)()))
    }

    /// What the node should keep on disk.
    pub fn remembered(&self) -> PeerAnchors {
        self.lock().anchors.clone()
    }

    /// The greeting for a peer.
    pub(super) fn greeting(&self, peer: NodeId, now: Instant) -> Greeting {
        let sign = |anchor| SignedAnchor {
            anchor,
            signature: self.setup.key.as_ref().map(|key| key.sign(&self.signed(&anchor))),
        };
        let reached = self.anchor().map(sign);
        let known = self.lock();
        Greeting {
            oldest_version: WireVersions::OURS.oldest,
            newest_version: WireVersions::OURS.newest,
            instance: self.instance,
            process_id: std::process::id(),
            found: Some(pack(&SignedAnchor { anchor: self.setup.run.found, signature: None })),
            reached: reached.as_ref().map(pack),
            remembered: known.anchors.of.get(&peer).map(pack),
            is_recent: known.running(peer, now).is_some(),
            survives_old_copy: self.setup.survives_old_copy,
            address: self.setup.address.clone(),
        }
    }

    /// Judges the greeting of a peer on `host`, and remembers how far the peer is.
    pub(super) fn judge(
        &self,
        peer: NodeId,
        host: &str,
        greeting: &Greeting,
        now: Instant,
    ) -> Result<(), String> {
        let (ours, theirs) = (
            WireVersions::OURS,
            WireVersions { oldest: greeting.oldest_version, newest: greeting.newest_version },
        );
        if ours.agree(theirs).is_none() {
            return Err(format!(
                "node {peer} speaks {theirs}, but this replica speaks {ours}: upgrade one release at a time"
            ));
        }
        if !self.setup.key_is_spent {
            self.judge_own_data(peer, greeting)?;
        }
        let (Some(found), Some(reached)) = (&greeting.found, &greeting.reached) else { return Ok(()) };
        let run = Run { incarnation: reached.incarnation, found: unpack(found).anchor };
        let name = format!("pid {} on {host}", greeting.process_id);
        let mut known = self.lock();
        if let Some(other) = known.running(peer, now)
            && other.instance != greeting.instance
            && other.incarnation >= run.incarnation
        {
            return Err(format!(
                "two processes are running as node {peer}: {} is younger and stays; stop {name}",
                other.name
            ));
        }
        // The peer must still find out that it is outdated if an answer is lost.
        let claim = Claim {
            run,
            durable: Lsn(reached.record),
            signs: !reached.signature.is_empty(),
            survives_old_copy: greeting.survives_old_copy,
        };
        if known.anchors.of.get(&peer).is_none_or(|last| claim.outdated_by(&last.anchor).is_none()) {
            known.anchors.of.insert(peer, unpack(reached));
            known.processes.insert(
                peer,
                Process { instance: greeting.instance, incarnation: run.incarnation, name, heard: now },
            );
        }
        Ok(())
    }

    /// Compares this node's data with what a peer remembers.
    fn judge_own_data(&self, peer: NodeId, greeting: &Greeting) -> Result<(), String> {
        let GreeterSetup { key, run, survives_old_copy, on_outdated, .. } = &self.setup;
        let is_credible = |SignedAnchor { anchor, signature }: &SignedAnchor| {
            key.as_ref().is_none_or(|key| {
                signature.is_some_and(|signature| key.public().verify(&self.signed(anchor), &signature))
            })
        };
        let claim = Claim {
            run: *run,
            durable: run.anchor((self.setup.durable)()).last_lsn,
            signs: key.is_some(),
            survives_old_copy: *survives_old_copy,
        };
        let of_other_run =
            greeting.remembered.as_ref().map(unpack).filter(|last| !claim.is_from(&last.anchor));
        if let Some(SignedAnchor { anchor, .. }) = of_other_run.filter(is_credible) {
            // A directory that was replaced must not displace its successor, for example when an old host is switched on.
            if greeting.is_recent
                && (anchor.incarnation > run.incarnation || anchor.data_id > run.found.data_id)
            {
                return Err("a younger process runs as this replica".to_owned());
            }
            // A key belongs to one directory, because only that knows what was signed with it.
            let reuses_key = key.is_some() && anchor.data_id != run.found.data_id;
            if let Some(why) = reuses_key.then_some(Outdated::OldCopy).or_else(|| claim.outdated_by(&anchor))
            {
                let anchors = &mut self.lock().anchors;
                anchors.floor = anchors.floor.max(Some(anchor.incarnation));
                if why == Outdated::OldCopy {
                    anchors.old_copy = Some(run.found.data_id);
                }
                on_outdated(peer);
            }
        }
        match self.lock().anchors {
            PeerAnchors { old_copy: Some(_), .. } => Err(OLD_COPY.to_owned()),
            PeerAnchors { floor: Some(_), .. } => Err(SUPERSEDED.to_owned()),
            _ => Ok(()),
        }
    }

    /// The bytes that a signature of an anchor covers.
    fn signed(&self, anchor: &Anchor) -> Vec<u8> {
        let numbers = [self.setup.cluster_id, anchor.data_id.0, anchor.incarnation, anchor.last_lsn.0];
        DOMAIN.iter().copied().chain(numbers.into_iter().flat_map(u64::to_le_bytes)).collect()
    }
}

/// What a run says about itself. The node and its peers judge it in the same way.
struct Claim {
    run: Run,
    /// The last durable record of its log.
    durable: Lsn,
    signs: bool,
    survives_old_copy: bool,
}

/// Why a run must not continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outdated {
    /// It lacks promises of another run, or its directory has a lower id than an earlier one. It needs a new id.
    OldCopy,
    /// It needs a higher incarnation.
    Superseded,
}

impl Claim {
    /// Whether this run can have written an anchor. With a clock that is behind, a copy repeats the incarnations of the original.
    fn is_from(&self, anchor: &Anchor) -> bool {
        (anchor.data_id, anchor.incarnation) == (self.run.found.data_id, self.run.incarnation)
            && anchor.last_lsn <= self.durable
    }

    /// Compares the run with what a peer remembers about its node.
    fn outdated_by(&self, last: &Anchor) -> Option<Outdated> {
        let Self { run, signs, survives_old_copy, .. } = *self;
        // A node with a new key cannot check what was signed with the old one. The members know it by its key.
        let joins = run.is_first() && ![DataId::FOUNDING, last.data_id].contains(&run.found.data_id);
        if self.is_from(last) || (signs && joins) {
            return None;
        }
        if run.lacks(last) && !(survives_old_copy && last.data_id == run.found.data_id) {
            return Some(Outdated::OldCopy);
        }
        (!signs && last.incarnation >= run.incarnation).then_some(Outdated::Superseded)
    }
}

fn pack(SignedAnchor { anchor, signature }: &SignedAnchor) -> pb::Anchor {
    let signature = signature.map(|signature| signature.0.to_vec().into()).unwrap_or_default();
    pb::Anchor {
        data_id: anchor.data_id.0,
        incarnation: anchor.incarnation,
        record: anchor.last_lsn.0,
        signature,
    }
}

fn unpack(packed: &pb::Anchor) -> SignedAnchor {
    let anchor = Anchor {
        data_id: DataId(packed.data_id),
        incarnation: packed.incarnation,
        last_lsn: Lsn(packed.record),
    };
    SignedAnchor { anchor, signature: packed.signature[..].try_into().ok().map(Signature) }
}

#[cfg(test)]
#[path = "greeting_tests.rs"]
mod tests;
