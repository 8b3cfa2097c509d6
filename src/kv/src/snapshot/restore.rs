//! [`Restore`]: restores a store from the pieces of a snapshot.

use bytes::Bytes;
use consensusctl_core::{Decode, DecodeError, Digest, Index, NodeId, Reader};

use super::layout::kind;
use super::{FORMAT, Manifest, PREVIOUS_FORMAT};
use crate::codec::invalid;
use crate::config::Rules;
use crate::dedup::client_table::{Life, OriginHeader};
use crate::dedup::ids::Ids;
use crate::dedup::session::Sessions;
use crate::dedup::{Requests, Retention, session};
use crate::mvcc::bucket::{Name, Slot, block_digest};
use crate::mvcc::hash::EMPTY;
use crate::mvcc::history::History;
use crate::mvcc::lease;
use crate::mvcc::lease::Leases;
use crate::mvcc::version::{Content, Version};
use crate::store::Store;
use crate::types::key::Key;

/// Builds a store from the pieces of a snapshot, which may come from any source, but must come in order. Each piece is
/// checked before it has any effect, against the digest that the caller trusts or a digest in an earlier piece. Each
/// piece must add something that was missing: otherwise, a peer could send correct pieces forever.
#[derive(Debug)]
pub struct Restore {
    index: Index,
    digest: Digest,
    store: Store,
    /// The missing parts with their digests, the next one last; `None` before the manifest.
    wanted: Option<Vec<(Wanted, Digest)>>,
    /// The runs of a key's versions received so far, while older ones are missing. The newest run comes first.
    runs: Vec<Vec<Content<Bytes>>>,
}

/// A missing part whose digest is known.
#[derive(Clone, Copy, Debug)]
enum Wanted {
    Origin,
    Life {
        origin: NodeId,
        incarnation: u64,
    },
    Sessions,
    Leases,
    /// The part of a bucket that precedes the parts received so far.
    Bucket(u32),
    /// The versions of a key that precede the ones received so far. The chain of the whole history is known.
    History {
        bucket: u32,
        chain: Digest,
    },
}

/// Why a piece is refused, or the snapshot cannot be completed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The first piece was not the manifest.
    #[error("piece {piece} came before the manifest (piece 0)")]
    NoManifest {
        /// The piece.
        piece: u32,
    },
    /// The manifest describes another state.
    #[error(
        "the manifest describes state {found} at index {found_index}, not {expected} at index {expected_index}"
    )]
    WrongManifest {
        /// The digest that the manifest describes.
        found: Digest,
        /// The index in the manifest.
        found_index: Index,
        /// The digest of the snapshot.
        expected: Digest,
        /// The index of the snapshot.
        expected_index: Index,
    },
    /// Another version of this program wrote the snapshot.
    #[error(
        "the snapshot has format {found}, but this version reads format {FORMAT}: run the version that wrote it, or \
         start a new cluster and copy the keys to it"
    )]
    OtherFormat {
        /// The format of the snapshot.
        found: u32,
    },
    /// A piece cannot be decoded.
    #[error("piece {piece} cannot be decoded: {error}")]
    Malformed {
        /// The piece.
        piece: u32,
        /// What is wrong with it.
        error: DecodeError,
    },
    /// A piece does not match the digests in the earlier pieces.
    #[error("piece {piece} does not match the manifest and the pieces before it")]
    WrongPiece {
        /// The piece.
        piece: u32,
    },
    /// The snapshot was already complete.
    #[error("unexpected piece {piece}: the snapshot is already complete")]
    AlreadyComplete {
        /// The piece.
        piece: u32,
    },
    /// Pieces are missing.
    #[error("the snapshot is incomplete (missing parts: {parts})")]
    Incomplete {
        /// The number of parts that are known to be missing.
        parts: usize,
    },
}

/// A piece that was decoded and hashed, but not checked yet. This is most of the work, and needs none of the other pieces.
#[derive(Debug)]
pub struct DecodedPiece(Decoded);

#[derive(Debug)]
enum Decoded {
    Manifest(Bytes),
    Parts(u32, Result<Vec<(Part, Digest)>, DecodeError>),
}

impl DecodedPiece {
    /// Decodes the piece with this number, for a store with these rules.
    pub fn new(rules: &Rules, number: u32, piece: Bytes) -> Self {
        Self(match number {
            0 => Decoded::Manifest(piece),
            _ => Decoded::Parts(number, decode_piece(rules.retention, piece)),
        })
    }
}

/// A decoded part.
#[derive(Debug)]
enum Part {
    Ids(Ids),
    Origin(OriginHeader),
    Life(Life),
    Sessions(session::Section),
    Leases(lease::Section),
    Block { before: Digest, slots: Vec<Slot> },
    Outline { before: Digest, chains: Vec<Digest> },
    Run { key: Option<Key>, before: Digest, versions: Vec<Content<Bytes>> },
}

impl Restore {
    /// Starts to restore the state at `index` with the given digest, for a store of a cluster with these rules.
    pub fn new(rules: impl Into<Rules>, index: Index, digest: Digest) -> Self {
        Self { index, digest, store: Store::under(rules), wanted: None, runs: Vec::new() }
    }

    /// Adds the next piece. An error changes nothing, and the piece may be fetched from another source.
    pub fn add(&mut self, number: u32, piece: Bytes) -> Result<(), RestoreError> {
        self.add_decoded(DecodedPiece::new(&self.store.rules, number, piece))
    }

    /// Like [`add`](Self::add), for a piece that another thread has decoded.
    pub fn add_decoded(&mut self, piece: DecodedPiece) -> Result<(), RestoreError> {
        let (number, parts) = match piece.0 {
            Decoded::Manifest(piece) => return self.add_manifest(piece),
            Decoded::Parts(number, parts) => (number, parts),
        };
        let Some(wanted) = &self.wanted else { return Err(RestoreError::NoManifest { piece: number }) };
        if wanted.is_empty() {
            return Err(RestoreError::AlreadyComplete { piece: number });
        }
        let parts = parts.map_err(|error| RestoreError::Malformed { piece: number, error })?;
        let mut wanted = wanted.clone();
        let mut found = Vec::with_capacity(parts.len());
        for (part, digest) in parts {
            let expected = wanted.pop().filter(|(_, expected)| *expected == digest);
            let fits = expected.filter(|(wanted, _)| part.is(*wanted));
            let Some((place, _)) = fits else { return Err(RestoreError::WrongPiece { piece: number }) };
            part.add_wanted(place, &mut wanted);
            found.push((place, part));
        }
        self.wanted = Some(wanted);
        for (place, part) in found {
            self.install(place, part);
        }
        Ok(())
    }

    fn add_manifest(&mut self, piece: Bytes) -> Result<(), RestoreError> {
        if let Some(found) =
            Reader::new(piece.clone()).u32().ok().filter(|found| ![PREVIOUS_FORMAT, FORMAT].contains(found))
        {
            return Err(RestoreError::OtherFormat { found });
        }
        let manifest =
            Manifest::from_bytes(piece).map_err(|error| RestoreError::Malformed { piece: 0, error })?;
        let (found, found_index) = (manifest.digest(), manifest.summary.applied);
        if found != self.digest || found_index != self.index {
            let (expected, expected_index) = (self.digest, self.index);
            return Err(RestoreError::WrongManifest { found, found_index, expected, expected_index });
        }
        if self.wanted.is_some() {
            return Ok(());
        }
        self.store.applied = manifest.summary.applied;
        self.store.mvcc.revision = manifest.summary.revision;
        self.store.mvcc.compacted = manifest.summary.compacted;
        self.store.mvcc.sweep = manifest.summary.sweep;
        self.store.alarms = manifest.summary.alarms;
        self.store.auth = manifest.summary.auth;
        self.store.validity = manifest.summary.validity;
        self.store.votes = manifest.summary.votes;
        self.store.sessions.opened = manifest.summary.sessions_opened;
        self.store.sessions.uses = manifest.summary.session_uses;
        self.store.mvcc.leases.renewals = manifest.summary.lease_renewals;
        let requests = manifest.summary.requests.values().map(|digest| (Wanted::Origin, *digest));
        let sessions = manifest.summary.sessions.values().map(|digest| (Wanted::Sessions, *digest));
        let leases = manifest.summary.leases.values().map(|digest| (Wanted::Leases, *digest));
        let buckets = manifest.buckets.iter().map(|(number, digest)| (Wanted::Bucket(*number), *digest));
        let mut wanted: Vec<_> = requests.chain(sessions).chain(leases).chain(buckets).collect();
        wanted.reverse();
        self.wanted = Some(wanted);
        Ok(())
    }

    /// Adds a part whose digest was verified.
    fn install(&mut self, place: Wanted, part: Part) {
        let Store { mvcc, sessions, requests, .. } = &mut self.store;
        match (part, place, requests) {
            (Part::Ids(of), _, Requests::Ids(ids)) => ids.restore_section(of),
            (Part::Origin(header), _, Requests::Replies(lives)) => lives.restore_origin(&header),
            (Part::Life(life), Wanted::Life { origin, incarnation }, Requests::Replies(lives)) => {
                lives.restore_life(origin, incarnation, life);
            }
            (Part::Sessions(section), ..) => sessions.restore_section(section),
            (Part::Leases(section), ..) => mvcc.leases.restore_section(section),
            (Part::Block { slots, .. }, Wanted::Bucket(number), _) => {
                mvcc.tree.restore(number as usize, slots);
            }
            (Part::Run { key, versions, .. }, Wanted::History { bucket, chain }, _) => {
                self.runs.push(versions);
                let Some(key) = key else { return };
                let versions = self.runs.drain(..).rev().flatten();
                let versions = versions.map(|content| Version::new(key.clone(), &content));
                let history = History::of(versions).expect("runs are not empty");
                mvcc.tree.restore(bucket as usize, vec![Slot::with_chain(history, chain)]);
            }
            _ => {} // An outline contains only digests.
        }
    }

    /// Returns the store after all pieces were added.
    pub fn finish(mut self) -> Result<Store, RestoreError> {
        let wanted = self.wanted.ok_or(RestoreError::NoManifest { piece: 1 })?;
        if !wanted.is_empty() {
            return Err(RestoreError::Incomplete { parts: wanted.len() });
        }
        self.store.mvcc.index_restored_tree();
        let digest = self.store.digest();
        assert_eq!(digest, self.digest, "invariant 6: parts that match a manifest form its state");
        Ok(self.store)
    }
}

impl Part {
    /// Whether the part is of the expected kind.
    fn is(&self, wanted: Wanted) -> bool {
        matches!(
            (self, wanted),
            (Self::Ids(_) | Self::Origin(_), Wanted::Origin)
                | (Self::Life(_), Wanted::Life { .. })
                | (Self::Sessions(_), Wanted::Sessions)
                | (Self::Leases(_), Wanted::Leases)
                | (Self::Block { .. } | Self::Outline { .. }, Wanted::Bucket(_))
                | (Self::Run { .. }, Wanted::History { .. })
        )
    }

    /// Adds the parts whose digests this part contains, the next one last.
    fn add_wanted(&self, place: Wanted, wanted: &mut Vec<(Wanted, Digest)>) {
        let before = match self {
            Self::Block { before, .. } | Self::Outline { before, .. } => {
                Some(*before).filter(|before| *before != EMPTY)
            }
            Self::Run { key: None, before, .. } => Some(*before),
            _ => None,
        };
        wanted.extend(before.map(|before| (place, before)));
        match (self, place) {
            (Self::Origin(OriginHeader { id, lives, .. }), _) => {
                let life = |(incarnation, digest): &(u64, Digest)| {
                    (Wanted::Life { origin: *id, incarnation: *incarnation }, *digest)
                };
                wanted.extend(lives.iter().rev().map(life));
            }
            (Self::Outline { chains, .. }, Wanted::Bucket(bucket)) => {
                wanted.extend(chains.iter().map(|chain| (Wanted::History { bucket, chain: *chain }, *chain)));
            }
            _ => {}
        }
    }
}

/// Decodes a piece and computes the digest of each of its parts.
fn decode_piece(retention: Retention, piece: Bytes) -> Result<Vec<(Part, Digest)>, DecodeError> {
    let mut reader = Reader::new(piece);
    let count = reader.u32()?;
    let parts = (0..count).map(|_| decode_part(retention, &mut reader)).collect::<Result<Vec<_>, _>>()?;
    if parts.is_empty() {
        return Err(invalid("the number of parts in a piece", 0_u32));
    }
    reader.finish()?;
    Ok(parts)
}

fn decode_part(retention: Retention, reader: &mut Reader) -> Result<(Part, Digest), DecodeError> {
    match (reader.u8()?, retention) {
        (kind::ORIGIN, Retention::Ids) => {
            let (ids, digest) = Ids::decode_section(reader)?;
            Ok((Part::Ids(ids), digest))
        }
        (kind::ORIGIN, Retention::Replies) => {
            let header = OriginHeader::decode(reader)?;
            let digest = header.digest();
            Ok((Part::Origin(header), digest))
        }
        (kind::LIFE, _) => {
            let (life, digest) = Life::decode_with_digest(reader)?;
            Ok((Part::Life(life), digest))
        }
        (kind @ (kind::SESSIONS | kind::SESSIONS_WITHOUT_OWNERS), _) => {
            let (section, digest) = Sessions::decode_section(reader, kind == kind::SESSIONS)?;
            Ok((Part::Sessions(section), digest))
        }
        (kind::LEASES, _) => {
            let (section, digest) = Leases::decode_section(reader)?;
            Ok((Part::Leases(section), digest))
        }
        (kind::BLOCK, _) => {
            let (before, histories) = (Digest::decode(reader)?, reader.list::<History>()?);
            let slots: Vec<_> = histories.into_iter().map(Slot::new).collect();
            let digest = block_digest(&before, slots.iter().map(|slot| &slot.chain));
            Ok((Part::Block { before, slots }, digest))
        }
        (kind::OUTLINE, _) => {
            let (before, chains) = (Digest::decode(reader)?, reader.list::<Digest>()?);
            let digest = block_digest(&before, chains.iter());
            Ok((Part::Outline { before, chains }, digest))
        }
        (kind::FIRST_RUN, _) => {
            let key = Key::from(&reader.bytes()?[..]);
            let start = Name::hash(&key);
            decode_run(Some(key), start, reader)
        }
        (kind::RUN, _) => {
            let before = Digest::decode(reader)?;
            decode_run(None, before, reader)
        }
        (other, _) => Err(invalid("the kind of a part", other)),
    }
}

fn decode_run(key: Option<Key>, before: Digest, reader: &mut Reader) -> Result<(Part, Digest), DecodeError> {
    let versions = reader.list::<Content<Bytes>>()?;
    if versions.is_empty() {
        return Err(invalid("the number of versions in a part", 0_u32));
    }
    let chain = versions.iter().fold(before, |chain, version| version.link(&chain));
    Ok((Part::Run { key, before, versions }, chain))
}
