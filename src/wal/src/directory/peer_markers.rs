//! [`PeerMarkers`]: the rollback markers that a node keeps for its peers.

use std::collections::BTreeMap;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use consensusctl_core::{CommitPoint, DataId, Epoch, Index, Lsn, NodeId, Signature};

use super::PEERS;
use super::rollback_marker::{Lineage, RollbackMarker};
use super::small_file::{ChecksummedFile, replace_checksummed};
use crate::disk::Disk;
use crate::error::WalError;
use crate::identity::Identity;

/// A rollback marker that a node has reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SignedMarker {
    /// The durable position that the node reported.
    pub marker: RollbackMarker,
    /// The node's signature of the marker, if the protocol signs.
    pub signature: Option<Signature>,
}

/// The file `peers` in a data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerMarkers {
    /// The last rollback marker of each peer.
    pub of: BTreeMap<NodeId, SignedMarker>,
    /// The node's own durable position, if the node has no marker outside the directory. A log that ends before this
    /// position has lost records, and was not just torn by a crash.
    pub reached: Option<RollbackMarker>,
    /// The incarnations that have written this log. A peer's marker that fits none of them exposes an older copy.
    pub runs: Lineage,
    /// The id of this directory, if a peer has shown that it is an older copy.
    pub old_copy: Option<DataId>,
    /// An incarnation of this node that the cluster knows, and that the next incarnation must exceed.
    pub floor: Option<u64>,
    /// The commit point that the node knew. The log does not record the commit point.
    pub committed: Option<CommitPoint>,
    /// Whether the older copy has taken part in a decision, so that its log must be set aside.
    pub set_aside: bool,
    /// The last command of the node's own clients that the node has committed, as the node's incarnation at the time
    /// and the command's index.
    pub answered: Option<(u64, Index)>,
    /// The index of the last command that the node committed for its own clients while it ran on an older copy. The
    /// cluster probably lacks that command. The index is kept until the alarm is committed.
    pub lost: Option<Index>,
}

impl PeerMarkers {
    /// Reads the file `peers` in a data directory. Without the file, nothing is known.
    pub fn read(disk: &dyn Disk, dir: &Path) -> Result<Self, WalError> {
        let path = dir.join(PEERS);
        let Some(file) = ChecksummedFile::read(disk, &path)? else { return Ok(Self::default()) };
        let committed = file.get("committed_epoch").ok().zip(file.get("committed_index").ok());
        Ok(Self {
            of: file.all("peer").filter_map(parse).collect(),
            reached: file.all("reached").find_map(|line| parse_marker(&mut line.split(' '))),
            runs: Lineage(file.all("run").filter_map(parse_incarnation).collect()),
            old_copy: file.get("old_copy").ok().map(DataId),
            floor: file.get("floor").ok(),
            committed: committed
                .map(|(epoch, index)| CommitPoint { epoch: Epoch(epoch), index: Index(index) }),
            set_aside: file.get::<u64>("set_aside").is_ok(),
            answered: file.get("answered_incarnation").ok().zip(file.get("answered_index").ok().map(Index)),
            lost: file.get("lost").ok().map(Index),
        })
    }

    /// Durably replaces the file `peers` in a data directory.
    pub fn write(&self, disk: &dyn Disk, dir: &Path, owner: &Identity) -> Result<(), WalError> {
        let peers = self.of.iter().map(|(id, SignedMarker { marker, signature })| {
            let signature = signature.map_or("-".to_owned(), |signature| BASE64_STANDARD.encode(signature.0));
            ("peer", format!("{id} {} {signature}", format_marker(marker)))
        });
        let own = [
            ("old_copy", self.old_copy.map(|id| id.0)),
            ("floor", self.floor),
            ("committed_epoch", self.committed.map(|point| point.epoch.0)),
            ("committed_index", self.committed.map(|point| point.index.0)),
            ("set_aside", self.set_aside.then_some(1)),
            ("answered_incarnation", self.answered.map(|(incarnation, _)| incarnation)),
            ("answered_index", self.answered.map(|(_, index)| index.0)),
            ("lost", self.lost.map(|index| index.0)),
        ];
        let own = own.into_iter().filter_map(|(key, number)| Some((key, number?.to_string())));
        let runs = self.runs.0.iter().map(|(incarnation, found)| ("run", format!("{incarnation} {found}")));
        let reached = self.reached.map(|marker| ("reached", format_marker(&marker)));
        let lines: Vec<_> = peers.chain(reached).chain(runs).chain(own).collect();
        replace_checksummed(disk, &dir.join(PEERS), owner, &lines)
    }
}

fn parse_incarnation(line: &str) -> Option<(u64, Lsn)> {
    let (incarnation, found) = line.split_once(' ')?;
    Some((incarnation.parse().ok()?, Lsn(found.parse().ok()?)))
}

fn parse(line: &str) -> Option<(NodeId, SignedMarker)> {
    let mut words = line.split(' ');
    let id = NodeId(words.next()?.parse().ok()?);
    let marker = parse_marker(&mut words)?;
    let signature = BASE64_STANDARD.decode(words.next()?).ok().and_then(|bytes| bytes.try_into().ok());
    Some((id, SignedMarker { marker, signature: signature.map(Signature) }))
}

fn format_marker(RollbackMarker { data_id, incarnation, last_lsn }: &RollbackMarker) -> String {
    format!("{data_id} {incarnation} {last_lsn}")
}

fn parse_marker<'a>(words: &mut impl Iterator<Item = &'a str>) -> Option<RollbackMarker> {
    let mut number = || words.next()?.parse().ok();
    Some(RollbackMarker { data_id: DataId(number()?), incarnation: number()?, last_lsn: Lsn(number()?) })
}
