//! The encoding of configurations and changes, in logs, snapshots, messages and commands.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};

use super::{Change, Configuration, Goal, Member, Seat};
use crate::codec::{Decode, DecodeError, Encode, Reader, put_bytes};
use crate::keys::{KeyChanges, PublicKey, Signature};
use crate::types::{DataId, Index, NodeId};

/// Separates the operator's signatures of changes from all others.
const SIGNED: &[u8] = b"consensusctl members 1";

/// The bytes with which the store's encoding of a [`Change`] begins.
pub(super) const CHANGE_COMMAND: [u8; 1] = [Change::COMMAND];

/// Set in the number of members if keys follow them.
const WITH_KEYS: u32 = 1 << 31;

/// Stands in place of the number of members if the ids of removed members come first. Without any, a configuration is encoded as
/// in earlier versions, whose signatures and backups thus stay valid.
const REMOVED_FIRST: u32 = u32::MAX;

/// Likewise, and before that, for the index of the previous configuration.
const PREVIOUS_FIRST: u32 = u32::MAX - 1;

impl Change {
    /// The tag of this kind of command in the store's encoding.
    pub const COMMAND: u8 = 11;

    /// The change that a command requests, if it is one. These are the only commands that protocols interpret.
    pub fn in_command(command: &Bytes) -> Option<Self> {
        command
            .starts_with(&CHANGE_COMMAND)
            .then(|| Self::from_bytes(command.slice(CHANGE_COMMAND.len()..)).ok())?
    }

    /// The bytes that the operator signs.
    pub(super) fn signed_bytes(&self, cluster_id: u64) -> BytesMut {
        let mut buf = BytesMut::from(SIGNED);
        buf.put_u64_le(cluster_id);
        self.encode_unsigned(&mut buf);
        buf
    }

    fn encode_unsigned(&self, buf: &mut BytesMut) {
        self.base.encode(buf);
        put_members(buf, &self.members, &self.keys, |Seat { address, votes, key }, buf| {
            put_bytes(buf, address.as_bytes());
            buf.put_u8((*votes).into());
            put_optional(buf, key.as_ref());
        });
    }
}

impl Encode for Change {
    fn encode(&self, buf: &mut BytesMut) {
        self.encode_unsigned(buf);
        put_optional(buf, self.signature.as_ref());
    }
}

impl Decode for Change {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let base = Index::decode(reader)?;
        let seat = |reader: &mut Reader| {
            let (address, votes) = (address(reader)?, reader.bool()?);
            Ok(Seat { address, votes, key: optional::<PublicKey>(reader)? })
        };
        let count = reader.u32()?;
        let (members, keys) = members(reader, count, seat)?;
        Ok(Self { base, members, keys, signature: optional::<Signature>(reader)? })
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
            buf.put_u32_le(self.removed.len() as u32);
            self.removed.iter().for_each(|id| id.encode(buf));
        }
        put_members(buf, &self.members, &self.keys, Member::encode);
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
            REMOVED_FIRST => (some_by_id(reader, |_| Ok(()))?, reader.u32()?),
            count => (BTreeMap::new(), count),
        };
        let (members, keys) = members(reader, count, Member::decode)?;
        Ok(Self { index, previous, members, removed: removed.into_keys().collect(), keys })
    }
}

impl Encode for Member {
    fn encode(&self, buf: &mut BytesMut) {
        put_bytes(buf, self.address.as_bytes());
        put_optional(buf, self.data.as_ref());
        put_optional(buf, self.key.as_ref());
        buf.put_u8(match self.goal {
            Goal::Voter => 0,
            Goal::Learner => 1,
            Goal::Gone => 2,
        });
        buf.put_u8(self.outgoing.into());
        buf.put_u8(self.incoming.into());
    }
}

impl Decode for Member {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let address = address(reader)?;
        let (data, key) = (optional::<DataId>(reader)?, optional::<PublicKey>(reader)?);
        let goal = match reader.u8()? {
            0 => Goal::Voter,
            1 => Goal::Learner,
            2 => Goal::Gone,
            other => return Err(DecodeError::Invalid { what: "a member's goal", value: other.into() }),
        };
        Ok(Self { address, data, key, goal, outgoing: reader.bool()?, incoming: reader.bool()? })
    }
}

fn put_optional(buf: &mut BytesMut, value: Option<&impl Encode>) {
    buf.put_u8(value.is_some().into());
    if let Some(value) = value {
        value.encode(buf);
    }
}

fn optional<T: Decode>(reader: &mut Reader) -> Result<Option<T>, DecodeError> {
    reader.bool()?.then(|| T::decode(reader)).transpose()
}

fn put_members<T>(
    buf: &mut BytesMut,
    members: &BTreeMap<NodeId, T>,
    keys: &KeyChanges,
    put: impl Fn(&T, &mut BytesMut),
) {
    buf.put_u32_le(members.len() as u32 | if keys.is_empty() { 0 } else { WITH_KEYS });
    for (id, member) in members {
        id.encode(buf);
        put(member, buf);
    }
    if !keys.is_empty() {
        buf.put_u32_le(keys.len() as u32);
    }
    for (id, key) in keys {
        id.encode(buf);
        put_optional(buf, key.as_ref());
    }
}

/// Reads a list of members whose `count` was read already, and the keys that follow it.
fn members<T>(
    reader: &mut Reader,
    count: u32,
    member: impl Fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<(BTreeMap<NodeId, T>, KeyChanges), DecodeError> {
    let members = by_id(reader, count & !WITH_KEYS, member)?;
    if count & WITH_KEYS == 0 {
        return Ok((members, KeyChanges::new()));
    }
    Ok((members, some_by_id(reader, optional::<PublicKey>)?))
}

/// Reads a list that is left out if it is empty.
fn some_by_id<T>(
    reader: &mut Reader,
    item: impl Fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<BTreeMap<NodeId, T>, DecodeError> {
    match reader.u32()? {
        // There must be only one encoding, because it is signed.
        0 => Err(DecodeError::Invalid { what: "the length of an optional list", value: 0 }),
        count => by_id(reader, count, item),
    }
}

/// Reads items, which must be in ascending order of ids.
fn by_id<T>(
    reader: &mut Reader,
    count: u32,
    item: impl Fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<BTreeMap<NodeId, T>, DecodeError> {
    let mut items = BTreeMap::new();
    for _ in 0..count {
        let id = NodeId::decode(reader)?;
        if items.last_key_value().is_some_and(|(last, _)| *last >= id) {
            return Err(DecodeError::Invalid { what: "the id after a lower one", value: id.0 });
        }
        items.insert(id, item(reader)?);
    }
    Ok(items)
}

fn address(reader: &mut Reader) -> Result<String, DecodeError> {
    let bytes = reader.bytes()?;
    let invalid = |_| DecodeError::Invalid {
        what: "the length of an address that is not UTF-8",
        value: bytes.len() as u64,
    };
    std::str::from_utf8(&bytes).map(str::to_owned).map_err(invalid)
}
