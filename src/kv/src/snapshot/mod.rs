//! [`StoreSnapshot`]: a state split into pieces, and the format of the pieces.
//!
//! The state consists of *sections*: the requests of each origin, sessions in groups of 64 ids, leases in 64 groups,
//! and each nonempty bucket of keys. Piece 0 is the manifest. It lists the digest of each section, and the state digest
//! follows from it. The other pieces contain the sections, in order. No piece is much larger than was asked for,
//! whatever the state: a larger section is split into parts, each of which contains the digests of the parts that
//! follow from it (see [`layout`](layout)). So every piece can be checked when it arrives, whatever its source,
//! given the pieces before it.
//!
//! ```text
//! piece 0    u32 format | u64 applied | i64 revision | i64 compacted
//!            | compaction: u32 next bucket | u32 buckets left
//!            | alarms: list of (u8 kind, u64 member) | users, roles and permissions | u64 newest session | u64 session uses
//!            | u64 lease renewals | u64 epoch of tokens | u64 clock
//!            | votes: list of (u64 member, i64 compact, u8 no space, u64 time)
//!            | sections of requests: list of (u32 number, digest)
//!            | sections of sessions: list of (u64 number, digest) | sections of leases: the same
//!            | buckets: list of (u32 number, digest)
//! piece n    u32 number of nodes | (u8 kind | content) for each
//!
//! kind 0     an origin, whole or with the digest of each of its lives
//!      1     the next life of that origin
//!      2     a section of sessions without owners, in format 7
//!      3     a block of a bucket: digest of the blocks before | list of histories
//!      4     the same, if it is split: digest of the blocks before | list of chains
//!      5     the oldest versions of a key in such a block: key | list of versions
//!      6     later versions of such a key: chain of the versions before | list of versions
//!      7     a section of leases
//!      8     a section of sessions
//! ```

mod bootstrap;
mod layout;
pub(crate) mod restore;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::{BufMut, Bytes, BytesMut};
use consensusctl_core::machine::Snapshot;
use consensusctl_core::{Decode, DecodeError, Digest, Encode, Index, Reader, State};
use layout::Layout;

use crate::auth::Auth;
use crate::auth::request::Validity;
use crate::codec::{i64, invalid};
use crate::maintenance::alarm::Alarms;
use crate::maintenance::votes::Votes;
use crate::mvcc::Sweep;
use crate::mvcc::hash::EMPTY;
use crate::mvcc::merkle::{BUCKETS, digest_from_buckets};
use crate::store::{Store, Summary};
use crate::types::request::Alarm;

/// The version of the piece format.
pub(crate) const FORMAT: u32 = 8;

/// The previous version, which is still read, because backups have it. It lacks the validity of tokens, the votes, and the
/// owners of sessions. A state without these has the same digest in both.
pub(crate) const PREVIOUS_FORMAT: u32 = 7;

/// A state that no longer changes.
#[derive(Debug)]
pub(crate) struct StoreSnapshot {
    store: State<Store>,
    digest: Digest,
    piece_bytes: usize,
    /// The content of each piece after the manifest. Computed on first use, so that it does not delay writes.
    layout: OnceLock<Layout>,
}

impl StoreSnapshot {
    /// Wraps a store whose digests are up to date.
    pub(crate) fn new(store: State<Store>, digest: Digest, piece_bytes: usize) -> Self {
        Self { store, digest, piece_bytes, layout: OnceLock::new() }
    }

    fn manifest(&self) -> Manifest {
        Manifest {
            summary: self.store.machine.clone().summary(&mut self.store.clients.clone()),
            buckets: self
                .store
                .mvcc
                .tree
                .filled_buckets()
                .map(|(number, bucket)| (number, *bucket.digest()))
                .collect(),
        }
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

    /// The same state has the same pieces on every replica.
    fn pieces(&self) -> u32 {
        self.layout().len() as u32 + 1
    }

    fn piece(&self, number: u32) -> Option<Bytes> {
        match (number as usize).checked_sub(1) {
            None => Some(self.manifest().to_bytes()),
            Some(number) => self.layout().encode(&self.store, number),
        }
    }
}

/// The content of piece 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Manifest {
    pub(crate) summary: Summary,
    /// The digest of each bucket that is not empty.
    pub(crate) buckets: BTreeMap<u32, Digest>,
}

impl Manifest {
    /// The digest of the state that this manifest describes.
    pub(crate) fn digest(&self) -> Digest {
        let mut buckets = vec![EMPTY; BUCKETS];
        for (number, digest) in &self.buckets {
            buckets[*number as usize] = *digest;
        }
        self.summary.digest(&digest_from_buckets(&buckets))
    }
}

impl Encode for Manifest {
    fn encode(&self, buf: &mut BytesMut) {
        let summary = &self.summary;
        buf.put_u32_le(FORMAT);
        summary.applied.encode(buf);
        buf.put_i64_le(summary.revision);
        buf.put_i64_le(summary.compacted);
        buf.put_u32_le(summary.sweep.next);
        buf.put_u32_le(summary.sweep.left);
        buf.put_u32_le(summary.alarms.0.len() as u32);
        summary.alarms.0.iter().for_each(|alarm| alarm.encode(buf));
        summary.auth.encode(buf);
        buf.put_u64_le(summary.sessions_opened);
        buf.put_u64_le(summary.session_uses);
        buf.put_u64_le(summary.lease_renewals);
        summary.validity.encode(buf);
        summary.votes.encode(buf);
        buf.put_u32_le(summary.requests.len() as u32);
        for (number, digest) in &summary.requests {
            buf.put_u32_le(*number);
            digest.encode(buf);
        }
        for sections in [&summary.sessions, &summary.leases] {
            buf.put_u32_le(sections.len() as u32);
            for (number, digest) in sections {
                buf.put_u64_le(*number);
                digest.encode(buf);
            }
        }
        buf.put_u32_le(self.buckets.len() as u32);
        for (number, digest) in &self.buckets {
            buf.put_u32_le(*number);
            digest.encode(buf);
        }
    }
}

impl Decode for Manifest {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let format = reader.u32()?;
        if format != FORMAT && format != PREVIOUS_FORMAT {
            return Err(invalid("the format of a snapshot", format));
        }
        let summary = Summary {
            applied: Index::decode(reader)?,
            revision: i64(reader)?,
            compacted: i64(reader)?,
            sweep: sweep(reader)?,
            alarms: alarms(reader)?,
            auth: Arc::new(Auth::decode(reader)?),
            sessions_opened: reader.u64()?,
            session_uses: reader.u64()?,
            lease_renewals: reader.u64()?,
            validity: if format == FORMAT { Validity::decode(reader)? } else { Validity::default() },
            votes: if format == FORMAT { Votes::decode(reader)? } else { Votes::default() },
            requests: numbered(reader, |reader| Ok((reader.u32()?, Digest::decode(reader)?)))?,
            sessions: numbered(reader, |reader| Ok((reader.u64()?, Digest::decode(reader)?)))?,
            leases: numbered(reader, |reader| Ok((reader.u64()?, Digest::decode(reader)?)))?,
        };
        let buckets: BTreeMap<u32, _> =
            numbered(reader, |reader| Ok((reader.u32()?, Digest::decode(reader)?)))?;
        match buckets.last_key_value() {
            Some((&number, _)) if number as usize >= BUCKETS => {
                Err(invalid("the number of a bucket", number))
            }
            _ => Ok(Self { summary, buckets }),
        }
    }
}

fn sweep(reader: &mut Reader) -> Result<Sweep, DecodeError> {
    let sweep = Sweep { next: reader.u32()?, left: reader.u32()? };
    if sweep.next as usize >= BUCKETS || sweep.left as usize > BUCKETS {
        return Err(invalid("the progress of a compaction", sweep.next.max(sweep.left)));
    }
    Ok(sweep)
}

/// The alarms must ascend, so that each manifest has only one encoding.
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
fn numbered<N: Ord + Copy + Into<u64>>(
    reader: &mut Reader,
    item: impl Fn(&mut Reader) -> Result<(N, Digest), DecodeError>,
) -> Result<BTreeMap<N, Digest>, DecodeError> {
    let mut items = BTreeMap::new();
    for _ in 0..reader.u32()? {
        let (number, digest) = item(reader)?;
        if digest == EMPTY || items.last_key_value().is_some_and(|(last, _)| *last >= number) {
            return Err(invalid("the number of a section in a manifest", number));
        }
        items.insert(number, digest);
    }
    Ok(items)
}
