//! [`Payload`]: what a proposal carries.
//!
//! A client can send only a [`Command`]. The server that receives it adds the [`Credential`], and the commands of the
//! cluster itself are other types. So no API for clients can carry an internal command, or a claim about who is
//! calling.
//!
//! ```text
//! 0 or 1   the command of an anonymous client, which begins with this byte
//! 2        delegation | command
//! 3        name in a certificate | command
//! 4        maintenance
//! 11       membership change
//! ```

use std::fmt;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use consensusctl_core::{Decode, DecodeError, Encode, MembershipChange, Reader};

use super::request::{Alarm, Command, ExpiryVote, Op, SessionTag};
use super::token::Delegation;
use crate::codec::invalid;

/// The first byte of an encoded [`Payload::Maintenance`].
const MAINTENANCE_TAG: u8 = 4;

/// The content of a proposal to the store: a client's command, a maintenance request, or a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// The command of a client, with its credential.
    Client(Credential, Command),
    /// A maintenance request from the member that has proposed this payload.
    Maintenance(Maintenance),
    /// A membership change. The protocol carries it out, and the store only answers.
    MembershipChange(MembershipChange),
}

/// The proof of who has sent a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Credential {
    /// Unauthenticated.
    #[default]
    Anonymous,
    /// A user who has logged in with a password.
    Delegation(Arc<Delegation>),
    /// The name in a client's TLS certificate, for which the proposing member vouches. Valid only if
    /// [nodes are trusted](crate::StoreConfig::trusts_nodes).
    Certificate(String),
}

impl Credential {
    /// The user that the credential claims to be from.
    pub fn user(&self) -> Option<&str> {
        match self {
            Self::Anonymous => None,
            Self::Delegation(delegation) => Some(delegation.user()),
            Self::Certificate(name) => Some(name),
        }
    }
}

/// A read that a node answers from its own state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    /// The proof of the reader's identity.
    pub credential: Credential,
    /// An operation that does not write.
    pub op: Op,
}

/// A housekeeping request that a cluster member sends to the store.
///
/// Most requests are votes, which take effect once [enough members](crate::StoreConfig::votes) agree. So the settings
/// or the clock of one faulty member cannot decide for the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Maintenance {
    /// Reports that leases have expired. If [enough members](crate::StoreConfig::expiry_votes) agree, the leases end as
    /// if they were revoked.
    ExpireLeases(Vec<ExpiryVote>),
    /// Votes that the history before this revision may be compacted.
    Compact(i64),
    /// Continues a compaction that has already taken effect.
    ContinueCompaction,
    /// Votes for the alarm `NOSPACE`, because the member's [disk](crate::DiskSpace) is nearly full.
    NoSpace,
    /// Raises an alarm immediately. This is allowed only if [nodes are trusted](crate::StoreConfig::trusts_nodes).
    Raise(Alarm),
    /// A member's vote that the current time is at least this many seconds since 1970.
    ///
    /// These votes advance the cluster's clock, which determines when auth tokens expire.
    Time(u64),
    /// Withdraws all of the member's votes, except the vote on the quota.
    Withdraw,
    /// Votes for a quota: the most [memory](crate::Store::memory) that the store may use, in bytes.
    Quota(u64),
    /// Ends the alarm `NOSPACE` if the store [has room again](crate::Store::has_room_again). The store checks that itself, so one
    /// member is enough.
    EndSpaceAlarm,
}

impl Maintenance {
    /// The maintenance request in an encoded [`Payload`], if any. Other kinds of payloads are not decoded.
    pub fn in_payload(payload: &Bytes) -> Option<Self> {
        if payload.first() != Some(&MAINTENANCE_TAG) {
            return None;
        }
        Self::from_bytes(payload.slice(1..)).ok()
    }
}

impl From<Command> for Payload {
    fn from(command: Command) -> Self {
        Self::Client(Credential::Anonymous, command)
    }
}

impl From<Op> for Read {
    fn from(op: Op) -> Self {
        Self { credential: Credential::Anonymous, op }
    }
}

/// Describes the payload in a line, without the credential.
impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client(_, command) => command.op.fmt(f),
            Self::Maintenance(maintenance) => maintenance.fmt(f),
            Self::MembershipChange(_) => f.write_str("membership change"),
        }
    }
}

impl Encode for Payload {
    fn encode(&self, buf: &mut BytesMut) {
        match self {
            Self::Client(credential, command) => {
                match credential {
                    Credential::Anonymous => {}
                    Credential::Delegation(delegation) => put_tagged(buf, 2, delegation),
                    Credential::Certificate(name) => put_tagged(buf, 3, name),
                }
                command.encode(buf);
            }
            Self::Maintenance(maintenance) => put_tagged(buf, MAINTENANCE_TAG, maintenance),
            Self::MembershipChange(change) => put_tagged(buf, MembershipChange::COMMAND, change),
        }
    }
}

fn put_tagged(buf: &mut BytesMut, tag: u8, value: &impl Encode) {
    buf.put_u8(tag);
    value.encode(buf);
}

impl Decode for Payload {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let credential = match reader.u8()? {
            has_session @ (0 | 1) => {
                let session = (has_session == 1).then(|| SessionTag::decode(reader)).transpose()?;
                return Ok(Command { session, op: Op::decode(reader)? }.into());
            }
            2 => Credential::Delegation(Arc::new(Delegation::decode(reader)?)),
            3 => Credential::Certificate(String::decode(reader)?),
            MAINTENANCE_TAG => return Maintenance::decode(reader).map(Self::Maintenance),
            MembershipChange::COMMAND => return MembershipChange::decode(reader).map(Self::MembershipChange),
            other => return Err(invalid("the kind of a payload", other)),
        };
        Ok(Self::Client(credential, Command::decode(reader)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AlarmKind, AuthOp, Op};

    /// The attack `usurp` encodes its commands without this module. If the encoding changed, the attack would silently
    /// stop testing anything.
    #[test]
    fn the_commands_of_the_adversary_usurp_keep_their_encoding() {
        let disable = Command { session: None, op: Op::Auth(AuthOp::Disable) };
        let corrupt = Alarm { kind: AlarmKind::Corrupt, member: consensusctl_core::NodeId::ZERO };
        let commands: [(Payload, &[u8]); 5] = [
            (
                Payload::Client(Credential::Certificate("root".to_owned()), disable),
                b"\x03\x04\0\0\0root\0\x09\x01",
            ),
            (
                Payload::Maintenance(Maintenance::Compact(i64::MAX)),
                b"\x04\x01\xff\xff\xff\xff\xff\xff\xff\x7f",
            ),
            (Payload::Maintenance(Maintenance::Quota(0)), b"\x04\x07\0\0\0\0\0\0\0\0"),
            (Payload::Maintenance(Maintenance::Raise(corrupt)), b"\x04\x04\x01\0\0\0\0\0\0\0\0"),
            (Payload::Maintenance(Maintenance::Time(u64::MAX)), b"\x04\x05\xff\xff\xff\xff\xff\xff\xff\xff"),
        ];
        for (payload, bytes) in commands {
            assert_eq!(payload.to_bytes(), bytes);
        }
    }
}
