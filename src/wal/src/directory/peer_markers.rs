//! [`PeerMarkers`]: the rollback markers that a node keeps for its peers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use consensusctl_core::{
    CommitHistory, CommitPoint, DataId, Epoch, EpochStart, Index, Lsn, NodeId, RequestId, Signature,
};

use super::PEERS;
use super::rollback_marker::{Lineage, RollbackMarker};
use super::small_file::{ChecksummedFile, replace_checksummed};
use crate::disk::Disk;
use crate::error::WalError;
use crate::identity::Identity;

/// A node's report to its peers of how far its log is durable, with the node's signature if the protocol signs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SignedMarker {
    /// How far the node's log was durable, according to the node's report.
    pub marker: RollbackMarker,
    /// The node's signature of the marker, if the protocol signs.
    pub signature: Option<Signature>,
}

/// The contents of the file `peers` in a data directory.
///
/// The file records how far the logs of this node and its peers have come. It serves to detect a data directory that
/// was replaced by an older copy, and to recover from that.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerMarkers {
    /// For each peer, its last report of how far its log is durable.
    pub of: BTreeMap<NodeId, SignedMarker>,
    /// The members that have founded the cluster together with this directory. Empty until the node has proof that the
    /// cluster is new, and in a directory that came later.
    pub founders: BTreeSet<NodeId>,
    /// How far this node's own log was durable.
    ///
    /// A log that ends before this position has lost durable records, which a crash alone cannot explain.
    pub reached: Option<RollbackMarker>,
    /// The history of this node's starts, each with the log position that the node found on disk.
    ///
    /// Used to detect a rollback. If a peer remembers a log position of this node that does not fit this history, the
    /// data directory was replaced by an older copy.
    pub runs: Lineage,
    /// Set to this directory's id once a peer has shown that the directory was replaced by an older copy.
    pub old_copy: Option<DataId>,
    /// An incarnation number of this node that the cluster has already seen. The node must use a higher number at its
    /// next start.
    pub floor: Option<u64>,
    /// What the node knew to be committed. It is saved here because the log itself does not record this.
    pub committed: CommitHistory,
    /// Whether the log must be moved aside at the next start. This is necessary if the node took part in consensus
    /// decisions while it ran on an outdated copy of its directory.
    pub set_aside: bool,
    /// The last command that the node committed for one of its own clients, as (the node's incarnation at the time, log
    /// index).
    pub answered: Option<(u64, Index)>,
    /// The index of a write that the cluster has probably lost, because this node ran on an outdated copy of its data
    /// directory.
    ///
    /// It is the last write that the node committed for its clients during that time. The index is kept until an alarm
    /// about the loss is committed.
    pub lost: Option<Index>,
}

impl PeerMarkers {
    /// Reads the file `peers` in the data directory `dir`. Returns an empty value if the file does not exist.
    pub fn read(disk: &dyn Disk, dir: &Path) -> Result<Self, WalError> {
        let path = dir.join(PEERS);
        let Some(file) = ChecksummedFile::read(disk, &path)? else { return Ok(Self::default()) };
        let latest = file.get("committed_epoch").ok().zip(file.get("committed_index").ok());
        let committed = CommitHistory {
            latest: latest.map(|(epoch, index)| CommitPoint { epoch: Epoch(epoch), index: Index(index) }),
            epoch_starts: file.all("epoch_start").filter_map(parse_epoch_start).collect(),
        };
        Ok(Self {
            of: file.all("peer").filter_map(parse).collect(),
            founders: file.all("founder").filter_map(|id| id.parse().ok().map(NodeId)).collect(),
            reached: file.all("reached").find_map(|line| parse_marker(&mut line.split(' '))),
            runs: Lineage(file.all("run").filter_map(parse_incarnation).collect()),
            old_copy: file.get("old_copy").ok().map(DataId),
            floor: file.get("floor").ok(),
            committed,
            set_aside: file.get::<u64>("set_aside").is_ok(),
            answered: file.get("answered_incarnation").ok().zip(file.get("answered_index").ok().map(Index)),
            lost: file.get("lost").ok().map(Index),
        })
    }

    /// Durably replaces the file `peers` in a data directory.
    pub fn write(&self, disk: &dyn Disk, dir: &Path, owner: &Identity) -> Result<(), WalError> {
        let peers = self.of.iter().map(|(id, signed)| ("peer", Value::Peer(*id, signed)));
        let own = [
            ("old_copy", self.old_copy.map(|id| id.0)),
            ("floor", self.floor),
            ("committed_epoch", self.committed.latest.map(|point| point.epoch.0)),
            ("committed_index", self.committed.latest.map(|point| point.index.0)),
            ("set_aside", self.set_aside.then_some(1)),
            ("answered_incarnation", self.answered.map(|(incarnation, _)| incarnation)),
            ("answered_index", self.answered.map(|(_, index)| index.0)),
            ("lost", self.lost.map(|index| index.0)),
        ];
        let own = own.into_iter().filter_map(|(key, number)| Some((key, Value::Number(number?))));
        let runs = self.runs.0.iter().map(|(incarnation, found)| ("run", Value::Run(*incarnation, *found)));
        let starts =
            self.committed.epoch_starts.iter().map(|start| ("epoch_start", Value::EpochStart(start)));
        let reached = self.reached.map(|marker| ("reached", Value::Marker(marker)));
        let founders = self.founders.iter().map(|id| ("founder", Value::Number(id.0)));
        let lines: Vec<_> =
            peers.chain(founders).chain(reached).chain(runs).chain(starts).chain(own).collect();
        replace_checksummed(disk, &dir.join(PEERS), owner, &lines)
    }
}

/// The value of a line in the file `peers`.
enum Value<'a> {
    Number(u64),
    Marker(RollbackMarker),
    Peer(NodeId, &'a SignedMarker),
    /// An incarnation, and the last record that the incarnation has found.
    Run(u64, Lsn),
    EpochStart(&'a EpochStart),
}

impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => write!(f, "{number}"),
            Self::Marker(RollbackMarker { data_id, incarnation, last_lsn }) => {
                write!(f, "{data_id} {incarnation} {last_lsn}")
            }
            Self::Peer(id, signed) => {
                let marker = Self::Marker(signed.marker);
                let signature = signed.signature.map(|signature| BASE64_STANDARD.encode(signature.0));
                write!(f, "{id} {marker} {}", signature.as_deref().unwrap_or("-"))
            }
            Self::Run(incarnation, found) => write!(f, "{incarnation} {found}"),
            Self::EpochStart(EpochStart { epoch, index, previous, request }) => {
                write!(f, "{epoch} {index} {previous}")?;
                request
                    .iter()
                    .try_for_each(|id| write!(f, " {} {} {}", id.origin, id.incarnation, id.counter))
            }
        }
    }
}

fn parse_incarnation(line: &str) -> Option<(u64, Lsn)> {
    let (incarnation, found) = line.split_once(' ')?;
    Some((incarnation.parse().ok()?, Lsn(found.parse().ok()?)))
}

fn parse_epoch_start(line: &str) -> Option<EpochStart> {
    let numbers: Vec<u64> = line.split(' ').map(|word| word.parse().ok()).collect::<Option<_>>()?;
    let (&[epoch, index, previous], rest) = numbers.split_first_chunk()?;
    let request = rest.as_array().map(|&[origin, incarnation, counter]| RequestId {
        origin: NodeId(origin),
        incarnation,
        counter,
    });
    Some(EpochStart { epoch: Epoch(epoch), index: Index(index), previous: Epoch(previous), request })
}

fn parse(line: &str) -> Option<(NodeId, SignedMarker)> {
    let mut words = line.split(' ');
    let id = NodeId(words.next()?.parse().ok()?);
    let marker = parse_marker(&mut words)?;
    let signature = BASE64_STANDARD.decode(words.next()?).ok().and_then(|bytes| bytes.try_into().ok());
    Some((id, SignedMarker { marker, signature: signature.map(Signature) }))
}

fn parse_marker<'a>(words: &mut impl Iterator<Item = &'a str>) -> Option<RollbackMarker> {
    let mut number = || words.next()?.parse().ok();
    Some(RollbackMarker { data_id: DataId(number()?), incarnation: number()?, last_lsn: Lsn(number()?) })
}
