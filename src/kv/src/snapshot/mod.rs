//! [`StoreSnapshot`]: a state split into pieces, and the format of the pieces.
//!
//! The state consists of *sections*: the client table of each origin, sessions in groups of 64 ids, leases in 64
//! groups, and each nonempty bucket of keys. Piece 0 is the manifest. It lists the digest of each section, and the
//! state digest follows from it. The other pieces contain the sections, in order. No piece is much larger than was
//! asked for, whatever the state: a larger section is split into parts, each of which contains the digests of the parts
//! that follow from it (see [`layout`]). So every piece can be checked when it arrives, whatever its source, given the
//! pieces before it.
//!
//! ```text
//! piece 0    u32 format | u64 applied | i64 revision | i64 compacted
//!            | compaction: u32 next bucket | u32 buckets left
//!            | alarms: list of (u8 kind, u64 member) | users, roles and permissions | u64 newest session | u64 session uses
//!            | u64 lease renewals | u64 epoch of tokens | u64 clock
//!            | votes: list of (u64 member, i64 compact, u8 no space, u64 time)
//!            | optional u64 quota | optional u64 agreed quota | votes on it: list of (u64 member, u64 bytes)
//!            | settings: list of (u8 setting, u64 value) | u8 whether a client has raised NOSPACE
//!            | sections of requests: list of (u32 number, digest)
//!            | sections of sessions: list of (u64 number, digest) | sections of leases: the same
//!            | buckets: list of (u32 number, digest)
//! piece n    u32 number of nodes | (u8 kind | content) for each
//!
//! kind 0     an origin, whole or with the digest of each of its incarnations
//!      1     the next incarnation of that origin
//!      2     a section of sessions
//!      3     a block of a bucket: digest of the blocks before | list of histories
//!      4     the same, if it is split: digest of the blocks before | list of chains
//!      5     the oldest versions of a key in such a block: key | list of versions
//!      6     later versions of such a key: chain of the versions before | list of versions
//!      7     a section of leases
//! ```
//!
//! On its way to a replica that has some of the buckets, a piece may be *abridged*: `u32 0 | list of fragments`, each of
//! which is either bytes of the piece, or names a node of such a bucket. The receiver completes it before it checks it.
//!
//! This module and `store` import each other, because a command can pin a snapshot, which the store then holds.

mod bootstrap;
mod layout;
pub(crate) mod portable;
pub(crate) mod restoration;
pub(crate) mod restore;
pub mod version_0_2;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use consensusctl_core::machine::{ClientTable, MAX_SHARED_BYTES, Snapshot};
use consensusctl_core::{Decode, DecodeError, Digest, Encode, Index, Reader, State};
use layout::Layout;

use crate::auth::Auth;
use crate::codec::invalid;
use crate::hash::EMPTY;
use crate::maintenance::alarm::Alarms;
use crate::maintenance::quota::Quota;
use crate::maintenance::votes::Votes;
use crate::mvcc::Sweep;
use crate::mvcc::merkle::{BUCKETS, digest_from_buckets};
use crate::store::{StateSummary, Store};
use crate::{Alarm, Settings, Validity};

/// The version of the piece format.
pub(crate) const FORMAT: u32 = 13;

const _: () = assert!(BUCKETS / 8 <= MAX_SHARED_BYTES);

/// An immutable copy of the store and its client table, which can be read piece by piece.
#[derive(Debug)]
pub(crate) struct StoreSnapshot {
    store: State<Store>,
    digest: Digest,
    piece_bytes: usize,
    /// The content of each piece after the manifest. Computed on first use, so that it does not delay writes.
    layout: OnceLock<Layout>,
}

impl StoreSnapshot {
    /// Takes a snapshot that can be saved or sent while the store keeps changing. Costs one digest and one clone.
    pub(crate) fn of(store: &mut Store, clients: &mut ClientTable, piece_bytes: usize) -> Self {
        let digest = store.digest_with(clients);
        let store = State { applied: store.applied, clients: clients.clone(), machine: store.clone() };
        Self { store, digest, piece_bytes, layout: OnceLock::new() }
    }

    fn manifest(&self) -> Manifest {
        let summary = self.store.machine.clone().summary(&mut self.store.clients.clone());
        let buckets = self.store.mvcc.tree.filled_buckets();
        Manifest { summary, buckets: buckets.map(|(number, bucket)| (number, *bucket.digest())).collect() }
    }

    fn layout(&self) -> &Layout {
        self.layout.get_or_init(|| Layout::of(&self.store, self.piece_bytes))
    }
}

impl Snapshot for StoreSnapshot {
    fn index(&self) -> Index {
        self.store.applied
    }

    fn digest(&self) -> Digest {
        self.digest
    }

    /// The number of pieces. The same state has the same pieces on every replica.
    fn pieces(&self) -> u32 {
        self.layout().len() as u32 + 1
    }

    fn piece(&self, number: u32) -> Option<Bytes> {
        match (number as usize).checked_sub(1) {
            None => Some(self.manifest().to_bytes()),
            Some(number) => self.layout().encode(&self.store, number),
        }
    }

    /// Compares this snapshot with the one that `manifest` describes. Returns a bitmap of the buckets of keys that are
    /// equal in both.
    ///
    /// The rest of the snapshot is not compared, because it changes with almost every command.
    fn shared_with(&self, manifest: Bytes) -> Bytes {
        let Ok(Manifest { buckets, .. }) = Manifest::from_bytes(manifest) else { return Bytes::new() };
        let mut bits = [0_u8; BUCKETS / 8];
        for (number, bucket) in self.store.mvcc.tree.filled_buckets() {
            bits[number as usize / 8] |=
                u8::from(buckets.get(&number) == Some(bucket.digest())) << (number % 8);
        }
        Bytes::copy_from_slice(&bits)
    }

    fn piece_without(&self, number: u32, shared: &[u8]) -> Option<Bytes> {
        let has =
            |bucket: u32| shared.get(bucket as usize / 8).is_some_and(|bits| bits >> (bucket % 8) & 1 == 1);
        match (number as usize).checked_sub(1) {
            None => self.piece(number),
            Some(number) => self.layout().abridge(&self.store, number, has),
        }
    }

    fn complete(&self, piece: Bytes) -> Bytes {
        self.layout().complete(&self.store, piece.clone()).unwrap_or(piece)
    }
}

/// The first piece of a snapshot. It holds the small parts of the state, and the digests against which all other pieces
/// are verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Manifest {
    pub(crate) summary: StateSummary,
    /// The digest of each bucket that is not empty.
    pub(crate) buckets: BTreeMap<u32, Digest>,
}

impl Manifest {
    /// The digest of the state that this manifest describes.
    pub(crate) fn digest(&self) -> Digest {
        self.summary.digest(&self.digest_of_keys())
    }

    /// The root of the Merkle tree of the keys.
    fn digest_of_keys(&self) -> Digest {
        let mut buckets = vec![EMPTY; BUCKETS];
        for (number, digest) in &self.buckets {
            buckets[*number as usize] = *digest;
        }
        digest_from_buckets(&buckets)
    }
}

impl Encode for Manifest {
    fn encode(&self, buf: &mut BytesMut) {
        FORMAT.encode(buf);
        self.summary.encode(buf);
        self.buckets.encode(buf);
    }
}

impl Decode for Manifest {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let format = reader.u32()?;
        if format != FORMAT {
            return Err(invalid("the format of a snapshot", format));
        }
        let summary = StateSummary {
            applied: Index::decode(reader)?,
            revision: i64::decode(reader)?,
            compacted: i64::decode(reader)?,
            sweep: sweep(reader)?,
            alarms: alarms(reader)?,
            auth: Arc::new(Auth::decode(reader)?),
            sessions_opened: reader.u64()?,
            session_uses: reader.u64()?,
            lease_renewals: reader.u64()?,
            validity: Validity::decode(reader)?,
            votes: Votes::decode(reader)?,
            quota: Quota::decode(reader)?,
            settings: Settings::decode(reader)?,
            is_space_alarm_manual: bool::decode(reader)?,
            requests: numbered(reader)?,
            sessions: numbered(reader)?,
            leases: numbered(reader)?,
        };
        Ok(Self { summary, buckets: bucket_digests(reader)? })
    }
}

fn bucket_digests(reader: &mut Reader) -> Result<BTreeMap<u32, Digest>, DecodeError> {
    let buckets: BTreeMap<u32, _> = numbered(reader)?;
    match buckets.last_key_value() {
        Some((&number, _)) if number as usize >= BUCKETS => Err(invalid("the number of a bucket", number)),
        _ => Ok(buckets),
    }
}

fn sweep(reader: &mut Reader) -> Result<Sweep, DecodeError> {
    let sweep = Sweep::decode(reader)?;
    if sweep.next as usize >= BUCKETS || sweep.left as usize > BUCKETS {
        return Err(invalid("the progress of a compaction", sweep.next.max(sweep.left)));
    }
    Ok(sweep)
}

/// Decodes the alarms of a manifest. The alarms must ascend, so that each manifest has only one encoding.
fn alarms(reader: &mut Reader) -> Result<Alarms, DecodeError> {
    let mut alarms = Alarms::default();
    for alarm in reader.list::<Alarm>()? {
        if alarms.0.last().is_some_and(|last| *last >= alarm) {
            return Err(invalid("the order of alarms", alarm.member.0));
        }
        alarms.0.insert(alarm);
    }
    Ok(alarms)
}

/// Decodes a list of numbered digests. The numbers must ascend, so that each manifest has only one encoding.
fn numbered<N: Decode + Ord + Copy + Into<u64>>(
    reader: &mut Reader,
) -> Result<BTreeMap<N, Digest>, DecodeError> {
    let mut items = BTreeMap::new();
    for _ in 0..reader.u32()? {
        let number = N::decode(reader)?;
        let digest = Digest::decode(reader)?;
        if digest == EMPTY || items.last_key_value().is_some_and(|(last, _)| *last >= number) {
            return Err(invalid("the number of a section in a manifest", number));
        }
        items.insert(number, digest);
    }
    Ok(items)
}

#[cfg(test)]
mod tests;
