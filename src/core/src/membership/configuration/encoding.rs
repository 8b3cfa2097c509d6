//! The encoding of configurations and changes, in logs, snapshots, messages and commands.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};

use super::MembershipChange;
use crate::{Decode, DecodeError, Encode, Reader, VecMap};

/// The prefix that separates the operator's signatures of membership changes from all other signatures.
const SIGNATURE_DOMAIN: &[u8] = b"consensusctl members 1";

/// The bytes with which the command for a [`MembershipChange`] begins.
pub(super) const CHANGE_COMMAND: [u8; 1] = [MembershipChange::COMMAND];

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
        self.base.encode(&mut buf);
        self.members.encode(&mut buf);
        self.keys.encode(&mut buf);
        buf
    }
}

/// A map in a vector has the encoding of any other map.
impl<K: Encode + Ord + Copy, V: Encode> Encode for VecMap<K, V> {
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_u32_le(self.len() as u32);
        for (key, value) in self {
            key.encode(buf);
            value.encode(buf);
        }
    }
}

impl<K: Decode + Ord + Copy, V: Decode> Decode for VecMap<K, V> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(BTreeMap::decode(reader)?.into_iter().collect())
    }
}
