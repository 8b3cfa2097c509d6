//! [`Restore`]: restores a store from the pieces of a snapshot.

use bytes::Bytes;
use consensusctl_core::machine::{self, ClientTable, RestoreError, TablePart, TablePlace};
use consensusctl_core::{Configuration, Decode, DecodeError, Digest, FaultModel, Index, Reader, State};

use super::layout::kind;
use super::{FORMAT, Manifest};
use crate::codec::invalid;
use crate::hash::EMPTY;
use crate::mvcc::bucket::{BucketSlot, HashPrefix, block_digest};
use crate::mvcc::history::History;
use crate::mvcc::lease::{self, Leases};
use crate::mvcc::version::{Content, Version};
use crate::session::{self, Sessions};
use crate::store::Store;
use crate::types::key::Key;

/// Builds a store from the pieces of a snapshot.
#[derive(Debug)]
pub struct Restore {
    index: Index,
    digest: Digest,
    state: State<Store>,
    /// A stack of the snapshot parts that are still expected, each with its digest. `None` until the snapshot's
    /// manifest has arrived.
    missing: Option<Vec<(MissingPart, Digest)>>,
    /// The groups of versions received so far for a key whose history is split across several parts, the newest group
    /// first.
    runs: Vec<Vec<Content<Bytes>>>,
}

/// A part of the snapshot that has yet to arrive, and whose expected digest is already known.
#[derive(Clone, Copy, Debug)]
enum MissingPart {
    Clients(TablePlace),
    Sessions,
    Leases,
    /// The remaining blocks of the bucket with this number. A bucket's blocks arrive last to first.
    Bucket(u32),
    /// The remaining versions of a key, which arrive newest first. `chain` is the hash of the key's whole history.
    History {
        bucket: u32,
        chain: Digest,
    },
}

/// A piece that was decoded and hashed, but not checked yet. Decoding and hashing are most of the work, and need none
/// of the other pieces.
#[derive(Debug)]
pub struct DecodedPiece(Decoded);

#[derive(Debug)]
enum Decoded {
    Manifest(Bytes),
    Parts(u32, Result<Vec<HashedPart>, DecodeError>),
}

/// A part with its digest.
pub(super) type HashedPart = (Part, Digest);

/// Decodes and hashes the part that has this tag.
pub(super) type PartDecoder = fn(&ClientTable, u8, &mut Reader) -> Result<HashedPart, DecodeError>;

impl DecodedPiece {
    pub(super) fn new(empty: &State<Store>, number: u32, piece: Bytes, decode_part: PartDecoder) -> Self {
        Self(match number {
            0 => Decoded::Manifest(piece),
            _ => Decoded::Parts(number, decode_piece(&empty.clients, piece, decode_part)),
        })
    }
}

/// A decoded part of a store snapshot, such as a section of the lease table or a block of keys.
#[derive(Debug)]
pub(super) enum Part {
    Clients(TablePart),
    Sessions(session::SessionSection),
    Leases(lease::LeaseSection),
    Block { before: Digest, slots: Vec<BucketSlot> },
    Outline { before: Digest, chains: Vec<Digest> },
    Run { key: Option<Key>, before: Digest, versions: Vec<Content<Bytes>> },
}

impl machine::Restore<Store> for Restore {
    type Piece = DecodedPiece;

    fn decode(empty: &State<Store>, number: u32, piece: Bytes) -> DecodedPiece {
        DecodedPiece::new(empty, number, piece, decode_part)
    }

    fn add_decoded(&mut self, piece: DecodedPiece) -> Result<(), RestoreError> {
        for (place, part) in self.verify(piece)? {
            self.install(place, part);
        }
        Ok(())
    }

    fn finish(self) -> Result<State<Store>, RestoreError> {
        let expected = self.digest;
        let mut state = self.into_state()?;
        let found = state.digest();
        if found == expected { Ok(state) } else { Err(RestoreError::Inconsistent { found, expected }) }
    }

    /// Returns the partly restored state, although the trait asks for an empty one.
    ///
    /// This is sufficient because decoding looks only at which kind of client table the state has, and restoring does
    /// not change that.
    fn empty(&self) -> &State<Store> {
        &self.state
    }
}

impl Restore {
    pub(crate) fn new(empty: State<Store>, index: Index, digest: Digest) -> Self {
        Self { index, digest, state: empty, missing: None, runs: Vec::new() }
    }

    /// Checks the next piece, and returns its parts with their places. A piece that is refused changes nothing.
    fn verify(&mut self, piece: DecodedPiece) -> Result<Vec<(MissingPart, Part)>, RestoreError> {
        let (number, parts) = match piece.0 {
            Decoded::Manifest(piece) => return self.add_manifest(piece).map(|()| Vec::new()),
            Decoded::Parts(number, parts) => (number, parts),
        };
        let Some(missing) = &self.missing else { return Err(RestoreError::NoManifest { piece: number }) };
        if missing.is_empty() {
            return Err(RestoreError::AlreadyComplete { piece: number });
        }
        let parts = parts.map_err(|error| RestoreError::Malformed { piece: number, error })?;
        let mut missing = missing.clone();
        let mut found = Vec::with_capacity(parts.len());
        for (part, digest) in parts {
            let expected = missing.pop().filter(|(_, expected)| digest == *expected);
            let fits = expected.filter(|(missing, _)| part.is(*missing));
            let Some((place, _)) = fits else { return Err(RestoreError::WrongPiece { piece: number }) };
            part.add_missing(place, &mut missing);
            found.push((place, part));
        }
        self.missing = Some(missing);
        Ok(found)
    }

    fn add_manifest(&mut self, piece: Bytes) -> Result<(), RestoreError> {
        if let Some(found) = Reader::new(piece.clone()).u32().ok().filter(|found| *found != FORMAT) {
            return Err(RestoreError::OtherFormat { found, expected: FORMAT });
        }
        let manifest =
            Manifest::from_bytes(piece).map_err(|error| RestoreError::Malformed { piece: 0, error })?;
        let found = manifest.digest();
        let found_index = manifest.summary.applied;
        if found != self.digest || found_index != self.index {
            let expected = self.digest;
            let expected_index = self.index;
            return Err(RestoreError::WrongManifest { found, found_index, expected, expected_index });
        }
        if self.missing.is_none() {
            self.begin(manifest);
        }
        Ok(())
    }

    /// Takes over the content of a manifest that was verified, and expects the parts that it lists.
    pub(super) fn begin(&mut self, manifest: Manifest) {
        self.state.applied = manifest.summary.applied;
        let store = &mut self.state.machine;
        store.applied = manifest.summary.applied;
        store.mvcc.revision = manifest.summary.revision;
        store.mvcc.compacted = manifest.summary.compacted;
        store.mvcc.sweep = manifest.summary.sweep;
        store.alarms = manifest.summary.alarms;
        store.is_space_alarm_manual = manifest.summary.is_space_alarm_manual;
        store.auth = manifest.summary.auth;
        store.validity = manifest.summary.validity;
        store.votes = manifest.summary.votes;
        store.quota = manifest.summary.quota;
        store.settings = manifest.summary.settings;
        store.sessions.opened = manifest.summary.sessions_opened;
        store.sessions.uses = manifest.summary.session_uses;
        store.mvcc.leases.renewals = manifest.summary.lease_renewals;
        let requests = manifest
            .summary
            .requests
            .values()
            .map(|digest| (MissingPart::Clients(TablePlace::Origin), *digest));
        let sessions = manifest.summary.sessions.values().map(|digest| (MissingPart::Sessions, *digest));
        let leases = manifest.summary.leases.values().map(|digest| (MissingPart::Leases, *digest));
        let buckets = manifest.buckets.iter().map(|(number, digest)| (MissingPart::Bucket(*number), *digest));
        let mut missing: Vec<_> = requests.chain(sessions).chain(leases).chain(buckets).collect();
        missing.reverse();
        self.missing = Some(missing);
    }

    /// The state, if all parts have arrived.
    pub(super) fn into_state(mut self) -> Result<State<Store>, RestoreError> {
        let missing = self.missing.ok_or(RestoreError::NoManifest { piece: 1 })?;
        if !missing.is_empty() {
            return Err(RestoreError::Incomplete { parts: missing.len() });
        }
        self.state.mvcc.index_restored_tree();
        Ok(self.state)
    }

    /// Adds a part that was verified.
    fn install(&mut self, place: MissingPart, part: Part) {
        let Store { mvcc, sessions, .. } = &mut self.state.machine;
        match (part, place) {
            (Part::Clients(part), MissingPart::Clients(place)) => self.state.clients.restore(place, part),
            (Part::Sessions(section), ..) => sessions.restore_section(section),
            (Part::Leases(section), ..) => mvcc.leases.restore_section(section),
            (Part::Block { slots, .. }, MissingPart::Bucket(number)) => {
                mvcc.tree.restore(number as usize, slots);
            }
            (Part::Run { key, versions, .. }, MissingPart::History { bucket, chain }) => {
                self.runs.push(versions);
                let Some(key) = key else { return };
                let versions = self.runs.drain(..).rev().flatten();
                let versions = versions.map(|content| Version::new(key.clone(), &content));
                let history = History::of(versions).expect("runs are not empty");
                let slot = BucketSlot::with_chain(&HashPrefix::hash(&key), history, chain);
                mvcc.tree.restore(bucket as usize, vec![slot]);
            }
            _ => {} // An outline contains only digests.
        }
    }
}

/// Checks the pieces of a snapshot as a restore does, but keeps none of their keys. So its memory does not grow with the
/// store.
#[derive(Debug)]
pub struct SnapshotCheck(Restore);

impl SnapshotCheck {
    /// Begins to check the snapshot with this index and digest, from a cluster with this `fault_model`.
    pub fn new(fault_model: FaultModel, index: Index, digest: Digest) -> Self {
        Self(Restore::new(State::new(Store::new(), &Configuration::default(), fault_model), index, digest))
    }

    /// Checks the next piece.
    pub fn add(&mut self, number: u32, piece: Bytes) -> Result<(), RestoreError> {
        let piece = DecodedPiece::new(&self.0.state, number, piece, decode_part);
        self.0.verify(piece).map(drop)
    }

    /// Checks that no piece is missing.
    pub fn finish(self) -> Result<(), RestoreError> {
        self.0.into_state().map(drop)
    }
}

impl Part {
    /// Returns whether this snapshot part is of the kind that `missing` describes.
    fn is(&self, missing: MissingPart) -> bool {
        if let (Self::Clients(part), MissingPart::Clients(place)) = (self, missing) {
            return part.fits(place);
        }
        matches!(
            (self, missing),
            (Self::Sessions(_), MissingPart::Sessions)
                | (Self::Leases(_), MissingPart::Leases)
                | (Self::Block { .. } | Self::Outline { .. }, MissingPart::Bucket(_))
                | (Self::Run { .. }, MissingPart::History { .. })
        )
    }

    /// Pushes the snapshot parts that `self` refers to onto `missing`, the stack of parts that are still expected.
    ///
    /// The part that must arrive next ends up on top. `place` is the position of `self` in the snapshot.
    fn add_missing(&self, place: MissingPart, missing: &mut Vec<(MissingPart, Digest)>) {
        let before = match self {
            Self::Block { before, .. } | Self::Outline { before, .. } => {
                Some(*before).filter(|before| *before != EMPTY)
            }
            Self::Run { key: None, before, .. } => Some(*before),
            _ => None,
        };
        missing.extend(before.map(|before| (place, before)));
        match (self, place) {
            (Self::Clients(part), _) => {
                missing.extend(
                    part.children().rev().map(|(place, digest)| (MissingPart::Clients(place), digest)),
                );
            }
            (Self::Outline { chains, .. }, MissingPart::Bucket(bucket)) => {
                missing.extend(
                    chains.iter().map(|chain| (MissingPart::History { bucket, chain: *chain }, *chain)),
                );
            }
            _ => {}
        }
    }
}

/// Decodes a piece and computes the digest of each of its parts.
fn decode_piece(
    clients: &ClientTable,
    piece: Bytes,
    decode_part: PartDecoder,
) -> Result<Vec<HashedPart>, DecodeError> {
    let mut reader = Reader::new(piece);
    let count = reader.u32()?;
    let parts =
        (0..count).map(|_| decode_part(clients, reader.u8()?, &mut reader)).collect::<Result<Vec<_>, _>>()?;
    if parts.is_empty() {
        return Err(invalid("the number of parts in a piece", 0_u32));
    }
    reader.finish()?;
    Ok(parts)
}

pub(super) fn decode_part(
    clients: &ClientTable,
    tag: u8,
    reader: &mut Reader,
) -> Result<HashedPart, DecodeError> {
    match tag {
        kind::SESSIONS => {
            let (section, digest) = Sessions::decode_section(reader)?;
            Ok((Part::Sessions(section), digest))
        }
        kind::LEASES => {
            let (section, digest) = Leases::decode_section(reader)?;
            Ok((Part::Leases(section), digest))
        }
        kind::BLOCK => {
            let before = Digest::decode(reader)?;
            let histories = reader.list::<History>()?;
            let slot = |history: History| BucketSlot::new(&HashPrefix::hash(history.key()), history);
            let slots: Vec<_> = histories.into_iter().map(slot).collect();
            let digest = block_digest(&before, slots.iter().map(BucketSlot::chain));
            Ok((Part::Block { before, slots }, digest))
        }
        kind::OUTLINE => {
            let before = Digest::decode(reader)?;
            let chains = reader.list::<Digest>()?;
            let digest = block_digest(&before, chains.iter());
            Ok((Part::Outline { before, chains }, digest))
        }
        kind::FIRST_RUN => {
            let key = Key::from(&reader.bytes()?[..]);
            let start = HashPrefix::hash(&key);
            decode_run(Some(key), start, reader)
        }
        kind::RUN => {
            let before = Digest::decode(reader)?;
            decode_run(None, before, reader)
        }
        other => clients.decode_part(other, reader).map(|(part, digest)| (Part::Clients(part), digest)),
    }
}

fn decode_run(key: Option<Key>, before: Digest, reader: &mut Reader) -> Result<HashedPart, DecodeError> {
    let versions = reader.list::<Content<Bytes>>()?;
    if versions.is_empty() {
        return Err(invalid("the number of versions in a part", 0_u32));
    }
    let chain = versions.iter().fold(before, |chain, version| version.link(&chain));
    Ok((Part::Run { key, before, versions }, chain))
}
