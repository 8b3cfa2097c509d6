//! Converts the pieces of a backup of version 0.2 to a store. No other code knows the formats before the first release.
//!
//! Version 0.2 wrote the snapshot formats 10 to 12, and also restored 7 to 9. They differ from the current format in
//! their digests, in the tags of sessions and leases, and in fields that the earlier ones lack.
//!
//! The digests are skipped, so the caller must have verified the file's checksum. The conversion keeps what a restore
//! keeps: keys with their history, leases, users and settings. Leases lose their owners, and count towards no user's
//! share.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use consensusctl_core::machine::{ClientTable, ReplyCache};
use consensusctl_core::{Decode, DecodeError, Digest, FaultModel, Index, Reader};

use super::layout::kind;
use crate::codec::invalid;
use crate::maintenance::quota::Quota;
use crate::maintenance::votes::Votes;
use crate::mvcc::Sweep;
use crate::mvcc::version::Content;
use crate::{Alarm, Auth, KeyValue, Settings, Store, StoreBuilder, StoredWrite, Validity};

const FORMATS: RangeInclusive<u32> = 7..=12;

const SESSIONS_WITHOUT_OWNERS: u8 = 2;
const LEASES_WITHOUT_OWNERS: u8 = 7;
const SESSIONS: u8 = 8;
const LEASES: u8 = 9;

/// What the manifest contributes to the converted store.
struct Manifest {
    revision: i64,
    compacted: i64,
    auth: Auth,
    settings: Settings,
}

/// What the pieces after the manifest contribute to the converted store.
#[derive(Default)]
struct Contents {
    /// The time to live of each lease, in seconds.
    leases: BTreeMap<i64, i64>,
    writes: Vec<StoredWrite>,
    /// The later versions of a key whose history is split. The key's name comes last, with its oldest versions.
    unnamed: Vec<Content<Bytes>>,
}

impl Store {
    /// Builds a store from all pieces of a backup that version 0.2 has saved from a cluster with this fault model.
    ///
    /// # Errors
    ///
    /// What is wrong with the pieces, as a sentence.
    pub fn from_version_0_2(pieces: Vec<Bytes>, fault_model: FaultModel) -> Result<Self, String> {
        let mut pieces = pieces.into_iter().map(Reader::new);
        let mut first = pieces.next().ok_or("it has no pieces")?;
        let manifest = Manifest::decode(&mut first).map_err(|error| format!("in piece 0, {error}"))?;
        let clients = ClientTable::new(fault_model);
        let mut contents = Contents::default();
        for (number, piece) in (1_u64..).zip(pieces) {
            contents.add_piece(piece, &clients).map_err(|error| format!("in piece {number}, {error}"))?;
        }
        contents.into_store(manifest).map_err(|error| error.to_string())
    }
}

/// Reads only the beginning of a manifest. The rest consists of digests.
impl Decode for Manifest {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let format = reader.u32()?;
        if !FORMATS.contains(&format) {
            return Err(invalid("the format of a snapshot", format));
        }
        let _applied = Index::decode(reader)?;
        let revision = i64::decode(reader)?;
        let compacted = i64::decode(reader)?;
        Sweep::decode(reader)?;
        reader.list::<Alarm>()?;
        let auth = Auth::decode(reader)?;
        let _counters_of_sessions_and_leases = reader.array::<24>()?;
        if format >= 8 {
            Validity::decode(reader)?;
            Votes::decode(reader)?;
        }
        if format >= 9 {
            Quota::decode(reader)?;
        }
        let settings = if format >= 10 { Settings::decode(reader)? } else { Settings::new() };
        Ok(Self { revision, compacted, auth, settings })
    }
}

impl Contents {
    fn add_piece(&mut self, mut piece: Reader, clients: &ClientTable) -> Result<(), DecodeError> {
        for _ in 0..piece.u32()? {
            self.add_part(&mut piece, clients)?;
        }
        piece.finish()
    }

    fn add_part(&mut self, reader: &mut Reader, clients: &ClientTable) -> Result<(), DecodeError> {
        match reader.u8()? {
            tag @ (SESSIONS | SESSIONS_WITHOUT_OWNERS) => skip_sessions(reader, tag == SESSIONS)?,
            tag @ (LEASES | LEASES_WITHOUT_OWNERS) => self.add_leases(reader, tag == LEASES)?,
            kind::BLOCK => {
                Digest::decode(reader)?;
                for _ in 0..reader.u32()? {
                    self.add_history(reader)?;
                }
            }
            kind::OUTLINE => {
                Digest::decode(reader)?;
                reader.list::<Digest>()?;
            }
            kind::RUN => {
                Digest::decode(reader)?;
                self.unnamed.extend(reader.list()?);
            }
            kind::FIRST_RUN => self.add_history(reader)?,
            other => drop(clients.decode_part(other, reader)?),
        }
        Ok(())
    }

    fn add_leases(&mut self, reader: &mut Reader, has_owners: bool) -> Result<(), DecodeError> {
        for _ in 0..reader.u32()? {
            let id = i64::decode(reader)?;
            let ttl = i64::decode(reader)?;
            let _renewal_and_voters = reader.array::<16>()?;
            if has_owners {
                Option::<u64>::decode(reader)?;
            }
            self.leases.insert(id, ttl);
        }
        Ok(())
    }

    /// Reads a key and its oldest versions, and adds them together with the key's later versions.
    fn add_history(&mut self, reader: &mut Reader) -> Result<(), DecodeError> {
        let key = reader.bytes()?;
        let oldest = reader.list::<Content<Bytes>>()?;
        for Content { at, create, count, value, lease } in oldest.into_iter().chain(self.unnamed.drain(..)) {
            let is_deletion = value.is_none();
            let kv = KeyValue {
                key: key.clone(),
                create_revision: create,
                mod_revision: at.revision,
                version: count,
                value: value.unwrap_or_default(),
                lease,
            };
            self.writes.push(StoredWrite { sub: at.sub, is_deletion, kv });
        }
        Ok(())
    }

    fn into_store(mut self, manifest: Manifest) -> Result<Store, crate::BuildError> {
        let mut builder = StoreBuilder::default();
        for (id, ttl) in self.leases {
            builder.grant(id, ttl)?;
        }
        self.writes.sort_unstable_by_key(|write| (write.kv.mod_revision, write.sub));
        for write in &self.writes {
            builder.push(write)?;
        }
        // A write without a key raises the revision, which a restore or a compaction may have left above all writes.
        let kv = KeyValue { mod_revision: manifest.revision, ..KeyValue::default() };
        builder.push(&StoredWrite { sub: u32::MAX, is_deletion: false, kv })?;
        let compacted = (manifest.compacted >= 0).then_some(manifest.compacted);
        builder.finish(compacted, manifest.auth, manifest.settings)
    }
}

fn skip_sessions(reader: &mut Reader, has_owners: bool) -> Result<(), DecodeError> {
    for _ in 0..reader.u32()? {
        let _id = reader.u64()?;
        if has_owners {
            Option::<Digest>::decode(reader)?;
        }
        let _last_use = reader.u64()?;
        ReplyCache::decode(reader)?;
    }
    Ok(())
}
