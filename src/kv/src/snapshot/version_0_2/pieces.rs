//! Restores a state from the snapshot formats 7 to 12, and verifies it against their digests.
//!
//! These formats differ from the current one in the digests of the manifest and of leases, in the tags of sessions and
//! leases, and in fields that the earlier ones lack.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use consensusctl_core::machine::{ClientTable, ReplyCache, Restore as _, RestoreError};
use consensusctl_core::{Decode, DecodeError, Digest, Encode, Index, Reader, State};

use crate::codec::invalid;
use crate::hash::{Domain, Hasher};
use crate::maintenance::quota::Quota;
use crate::maintenance::votes::Votes;
use crate::session::Owner;
use crate::snapshot::layout::kind;
use crate::snapshot::restore::{self, DecodedPiece, HashedPart, Restore};
use crate::snapshot::{Manifest, alarms, bucket_digests, numbered, sweep};
use crate::store::StateSummary;
use crate::{Auth, Settings, Store, Validity};

const FORMATS: RangeInclusive<u32> = 7..=12;

const SESSIONS_WITHOUT_OWNERS: u8 = 2;
const LEASES_WITHOUT_OWNERS: u8 = 7;
const SESSIONS: u8 = 8;
const LEASES: u8 = 9;

/// The hash domains that only these formats have.
mod domain {
    pub(super) const SESSIONS: u8 = 8;
    pub(super) const REQUESTS: u8 = 13;
    pub(super) const LEASES: u8 = 17;
    pub(super) const ALARMS: u8 = 19;
    pub(super) const AUTH: u8 = 20;
    pub(super) const VOTES: u8 = 22;
}

/// Restores the state that version 0.2 has saved at `index`, with this `digest`, from all its pieces.
pub fn restore(
    empty: State<Store>,
    index: Index,
    digest: Digest,
    pieces: Vec<Bytes>,
) -> Result<State<Store>, RestoreError> {
    let mut pieces = pieces.into_iter();
    let first = pieces.next().ok_or(RestoreError::NoManifest { piece: 1 })?;
    let manifest = decode_manifest(first).map_err(|error| RestoreError::Malformed { piece: 0, error })?;
    let found = digest_of(&manifest);
    let found_index = manifest.summary.applied;
    if found != digest || found_index != index {
        return Err(RestoreError::WrongManifest {
            found,
            found_index,
            expected: digest,
            expected_index: index,
        });
    }
    let mut restore = Restore::new(empty, index, digest);
    restore.begin(manifest);
    for (number, piece) in (1..).zip(pieces) {
        restore.add_decoded(DecodedPiece::new(restore.empty(), number, piece, decode_part))?;
    }
    restore.into_state()
}

fn decode_manifest(piece: Bytes) -> Result<Manifest, DecodeError> {
    let mut piece = Reader::new(piece);
    let reader = &mut piece;
    let format = reader.u32()?;
    if !FORMATS.contains(&format) {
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
        validity: if format >= 8 { Validity::decode(reader)? } else { Validity::default() },
        votes: if format >= 8 { Votes::decode(reader)? } else { Votes::default() },
        quota: if format >= 9 { Quota::decode(reader)? } else { Quota::default() },
        settings: if format >= 10 { Settings::decode(reader)? } else { Settings::new() },
        is_space_alarm_manual: format >= 12 && reader.bool()?,
        requests: numbered(reader)?,
        sessions: numbered(reader)?,
        leases: numbered(reader)?,
    };
    let buckets = bucket_digests(reader)?;
    piece.finish()?;
    Ok(Manifest { summary, buckets })
}

/// The digest of the state. Each field that came after format 7 counts only if it differs from its default.
fn digest_of(manifest: &Manifest) -> Digest {
    let summary = &manifest.summary;
    let mut alarms = Hasher::new(domain::ALARMS);
    for alarm in &summary.alarms.0 {
        alarms = alarms.u64(alarm.kind as u64).u64(alarm.member.0);
    }
    if summary.is_space_alarm_manual {
        alarms = alarms.u64(1);
    }
    let state = Hasher::new(Domain::State)
        .u64(summary.applied.0)
        .u64(summary.revision as u64)
        .u64(summary.compacted as u64)
        .u64(summary.sweep.next.into())
        .u64(summary.sweep.left.into())
        .digest(&alarms.finish())
        .digest(&Hasher::new(domain::AUTH).bytes(&summary.auth.to_bytes()).finish())
        .u64(summary.sessions_opened)
        .u64(summary.session_uses)
        .u64(summary.lease_renewals)
        .digest(&digest_of_sections(domain::REQUESTS, &summary.requests))
        .digest(&digest_of_sections(domain::SESSIONS, &summary.sessions))
        .digest(&digest_of_sections(domain::LEASES, &summary.leases))
        .digest(&manifest.digest_of_keys());
    let has_settings = !summary.settings.is_empty();
    let has_quota = has_settings || summary.quota != Quota::default();
    if !has_quota && summary.validity == Validity::default() && summary.votes.0.is_empty() {
        return state.finish();
    }
    let mut votes =
        Hasher::new(domain::VOTES).bytes(&summary.validity.to_bytes()).bytes(&summary.votes.to_bytes());
    if has_quota {
        votes = votes.bytes(&summary.quota.to_bytes());
    }
    if has_settings {
        votes = votes.bytes(&summary.settings.to_bytes());
    }
    state.digest(&votes.finish()).finish()
}

fn digest_of_sections<N: Copy + Into<u64>>(domain: u8, sections: &BTreeMap<N, Digest>) -> Digest {
    let add = |hasher: Hasher, (number, digest): (&N, &Digest)| hasher.u64((*number).into()).digest(digest);
    sections.iter().fold(Hasher::new(domain), add).finish()
}

fn decode_part(clients: &ClientTable, tag: u8, reader: &mut Reader) -> Result<HashedPart, DecodeError> {
    match tag {
        SESSIONS => restore::decode_part(clients, kind::SESSIONS, reader),
        SESSIONS_WITHOUT_OWNERS => {
            let mut section = Reader::new(convert_sessions(reader)?);
            restore::decode_part(clients, kind::SESSIONS, &mut section)
        }
        LEASES | LEASES_WITHOUT_OWNERS => {
            let (section, digest) = convert_leases(reader, tag == LEASES)?;
            let (part, _) = restore::decode_part(clients, kind::LEASES, &mut Reader::new(section))?;
            Ok((part, digest))
        }
        unchanged => restore::decode_part(clients, unchanged, reader),
    }
}

/// Reads a section of sessions that lack the field for an owner, and returns it in the current format.
fn convert_sessions(reader: &mut Reader) -> Result<Bytes, DecodeError> {
    let mut section = BytesMut::new();
    let count = reader.u32()?;
    count.encode(&mut section);
    for _ in 0..count {
        let id = reader.u64()?;
        let last_use = reader.u64()?;
        let replies = ReplyCache::decode(reader)?;
        (id, Owner::None).encode(&mut section);
        (last_use, replies).encode(&mut section);
    }
    Ok(section.freeze())
}

/// Reads a section of leases. Returns it in the current format, and with the digest that its manifest has for it.
fn convert_leases(reader: &mut Reader, has_owners: bool) -> Result<(Bytes, Digest), DecodeError> {
    let mut section = BytesMut::new();
    let mut hasher = Hasher::new(Domain::LeaseSection);
    let count = reader.u32()?;
    count.encode(&mut section);
    for _ in 0..count {
        let id = reader.u64()?;
        let ttl = reader.u64()?;
        let renewal = reader.u64()?;
        let voters = reader.u64()?;
        let owner: Option<u64> = if has_owners { Decode::decode(reader)? } else { None };
        if let Some(owner) = owner {
            hasher = hasher.u64(0).u64(owner);
        }
        for number in [id, ttl, renewal, voters] {
            hasher = hasher.u64(number);
            number.encode(&mut section);
        }
        owner.encode(&mut section);
    }
    Ok((section.freeze(), hasher.finish()))
}
