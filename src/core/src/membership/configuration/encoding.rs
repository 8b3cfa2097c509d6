//! The encoding of configurations and changes, in logs, snapshots, messages and commands.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};

use super::{Configuration, MembershipChange};
use crate::{Decode, DecodeError, Encode, Index, KeyChanges, NodeId, Reader};

/// The prefix that separates the operator's signatures of membership changes from all other signatures.
const SIGNATURE_DOMAIN: &[u8] = b"consensusctl members 1";

/// The bytes with which the command for a [`MembershipChange`] begins.
pub(super) const CHANGE_COMMAND: [u8; 1] = [MembershipChange::COMMAND];

/// The flag that is set in the encoded number of members if keys follow the members.
const WITH_KEYS: u32 = 1 << 31;

/// A sentinel in place of the encoded member count, which says that the ids of removed members come first.
///
/// A configuration without removed members omits the sentinel, so that the signatures and backups of earlier versions
/// stay valid.
const REMOVED_FIRST: u32 = u32::MAX;

/// A sentinel in place of the encoded member count, which says that the index of the previous configuration comes
/// first. That index precedes the ids of removed members.
const PREVIOUS_FIRST: u32 = u32::MAX - 1;

impl MembershipChange {
    /// The first byte of a command that is a membership change.
    pub const COMMAND: u8 = 11;

    /// The command that requests this change.
    pub fn to_command(&self) -> Bytes {
        [&CHANGE_COMMAND[..], &self.to_bytes()].concat().into()
    }

    /// The membership change that a command requests, if any. Membership changes are the only commands that protocols
    /// interpret.
    pub fn in_command(command: &Bytes) -> Option<Self> {
        command
            .starts_with(&CHANGE_COMMAND)
            .then(|| Self::from_bytes(command.slice(CHANGE_COMMAND.len()..)).ok())?
    }

    /// The bytes that the operator signs.
    pub(super) fn signed_bytes(&self, cluster_id: u64) -> BytesMut {
        let mut buf = BytesMut::from(SIGNATURE_DOMAIN);
        buf.put_u64_le(cluster_id);
        self.encode_unsigned(&mut buf);
        buf
    }

    fn encode_unsigned(&self, buf: &mut BytesMut) {
        self.base.encode(buf);
        put_members(buf, self.members.iter(), &self.keys);
    }
}

impl Encode for MembershipChange {
    fn encode(&self, buf: &mut BytesMut) {
        self.encode_unsigned(buf);
        self.signature.encode(buf);
    }
}

impl Decode for MembershipChange {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let base = Index::decode(reader)?;
        let count = reader.u32()?;
        let (members, keys) = members(reader, count)?;
        Ok(Self { base, members, keys, signature: Option::decode(reader)? })
    }
}

impl Encode for Configuration {
    fn encode(&self, buf: &mut BytesMut) {
        self.index.encode(buf);
        if self.previous != Index::ZERO {
            buf.put_u32_le(PREVIOUS_FIRST);
            self.previous.encode(buf);
        }
        if !self.removed.is_empty() {
            buf.put_u32_le(REMOVED_FIRST);
            self.removed.encode(buf);
        }
        put_members(buf, self.members.iter(), &self.keys);
    }
}

impl Decode for Configuration {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let index = Index::decode(reader)?;
        let (previous, count) = match reader.u32()? {
            PREVIOUS_FIRST => match Index::decode(reader)? {
                Index::ZERO => return Err(DecodeError::Invalid { what: "the previous index", value: 0 }),
                previous => (previous, reader.u32()?),
            },
            count => (Index::ZERO, count),
        };
        let (removed, count) = match count {
            REMOVED_FIRST => (non_empty::<()>(reader)?, reader.u32()?),
            count => (BTreeMap::new(), count),
        };
        let (members, keys) = members(reader, count)?;
        let members = members.into_iter().collect();
        Ok(Self { index, previous, members, removed: removed.into_keys().collect(), keys })
    }
}

fn put_members<'a, T: Encode + 'a>(
    buf: &mut BytesMut,
    members: impl ExactSizeIterator<Item = (&'a NodeId, &'a T)>,
    keys: &KeyChanges,
) {
    buf.put_u32_le(members.len() as u32 | if keys.is_empty() { 0 } else { WITH_KEYS });
    for (id, member) in members {
        id.encode(buf);
        member.encode(buf);
    }
    if !keys.is_empty() {
        keys.encode(buf);
    }
}

/// Decodes a map of members, followed by the changes to their keys.
///
/// `count` is the encoded number of members, which the caller has already read. Key changes are present only if its
/// `WITH_KEYS` bit is set.
fn members<T: Decode>(
    reader: &mut Reader,
    count: u32,
) -> Result<(BTreeMap<NodeId, T>, KeyChanges), DecodeError> {
    let members = reader.entries(count & !WITH_KEYS)?;
    Ok((members, if count & WITH_KEYS == 0 { KeyChanges::new() } else { non_empty(reader)? }))
}

/// Reads a map, and fails if it is empty. The canonical encoding omits an empty map altogether.
fn non_empty<T: Decode>(reader: &mut Reader) -> Result<BTreeMap<NodeId, T>, DecodeError> {
    match reader.u32()? {
        // There must be only one encoding, because it is signed.
        0 => Err(DecodeError::Invalid { what: "the length of an optional list", value: 0 }),
        count => reader.entries(count),
    }
}
