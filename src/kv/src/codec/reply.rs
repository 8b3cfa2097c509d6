//! The encoding of replies, which are kept for sessions, hashed, and compared between replicas.

use bytes::{BufMut, BytesMut};
use consensusctl_core::{Decode, DecodeError, Digest, Encode, Reader, Tagged, put_bytes, put_list};

use super::{MAX_TXN_DEPTH, i64, invalid, numbers, put_numbers, put_tagged, tagged};
use crate::auth::request::AuthResult;
use crate::types::error::KvError;
use crate::types::response::{
    AlarmResponse, AuthResponse, ChangeResponse, CompactionResponse, DeleteRangeResponse, FreezeResponse,
    KeyValue, LeaseInfo, LeaseResponse, LeaseResult, OpenSessionResponse, PutResponse, RangeResponse,
    Response, TxnOpResponse, TxnResponse,
};

tagged!(KvError, "an error code",
    0 => EmptyKey, 1 => KeyNotFound, 2 => ValueProvided, 3 => TooManyOps, 4 => DuplicateKey, 5 => Compacted,
    6 => FutureRevision, 7 => Malformed, 8 => SessionExpired, 9 => SessionReplyLost, 10 => SessionSequenceTooOld,
    11 => ResultTooLarge, 12 => LeaseProvided, 13 => LeaseNotFound, 14 => LeaseExists, 15 => LeaseTtlTooLarge,
    16 => TooManyLeases, 17 => NoSpace, 18 => Corrupt, 19 => MemberNotFound, 20 => RootUserMissing, 21 => RootRoleMissing, 22 => UserExists,
    23 => UserEmpty, 24 => UserNotFound, 25 => RoleExists, 26 => RoleEmpty, 27 => RoleNotFound, 28 => AuthFailed,
    29 => PermissionDenied, 30 => RoleNotGranted, 31 => PermissionNotGranted, 32 => AuthNotEnabled,
    33 => InvalidAuthToken, 34 => InvalidAuthMgmt, 35 => TooManyUsers, 36 => SlotResultsTooLarge);

impl Tagged for Response {}

impl Encode for Response {
    fn encode(&self, buf: &mut BytesMut) {
        match self {
            Self::Range(range) => put_tagged(buf, 0, range),
            Self::Put(put) => put_tagged(buf, 1, put),
            Self::DeleteRange(delete) => put_tagged(buf, 2, delete),
            Self::Txn(txn) => put_tagged(buf, 3, txn),
            Self::Compact(compaction) => {
                buf.put_u8(4);
                buf.put_i64_le(compaction.revision);
                buf.put_u8(compaction.pending.into());
            }
            Self::OpenSession(opened) => {
                buf.put_u8(5);
                buf.put_i64_le(opened.revision);
                buf.put_u64_le(opened.session);
            }
            Self::Lease(lease) => {
                buf.put_u8(6);
                buf.put_i64_le(lease.revision);
                lease.result.encode(buf);
            }
            Self::Alarm(alarm) => {
                buf.put_u8(7);
                buf.put_i64_le(alarm.revision);
                put_list(buf, &alarm.alarms);
            }
            Self::Auth(auth) => {
                buf.put_u8(8);
                buf.put_i64_le(auth.revision);
                auth.result.encode(buf);
            }
            Self::Change(change) => {
                buf.put_u8(9);
                buf.put_i64_le(change.revision);
            }
            Self::Freeze(freeze) => {
                buf.put_u8(10);
                buf.put_i64_le(freeze.revision);
                freeze.digest.encode(buf);
            }
        }
    }
}

impl Decode for Response {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Response::Range(RangeResponse::decode(reader)?),
            1 => Response::Put(PutResponse::decode(reader)?),
            2 => Response::DeleteRange(DeleteRangeResponse::decode(reader)?),
            3 => Response::Txn(txn(reader, MAX_TXN_DEPTH)?),
            4 => Response::Compact(CompactionResponse { revision: i64(reader)?, pending: reader.bool()? }),
            5 => {
                Response::OpenSession(OpenSessionResponse { revision: i64(reader)?, session: reader.u64()? })
            }
            6 => Response::Lease(LeaseResponse {
                revision: i64(reader)?,
                result: LeaseResult::decode(reader)?,
            }),
            7 => Response::Alarm(AlarmResponse { revision: i64(reader)?, alarms: reader.list()? }),
            8 => Response::Auth(AuthResponse { revision: i64(reader)?, result: AuthResult::decode(reader)? }),
            9 => Response::Change(ChangeResponse { revision: i64(reader)? }),
            10 => {
                Response::Freeze(FreezeResponse { revision: i64(reader)?, digest: Digest::decode(reader)? })
            }
            other => return Err(invalid("a reply's kind", other)),
        })
    }
}

impl Encode for KeyValue {
    fn encode(&self, buf: &mut BytesMut) {
        put_bytes(buf, &self.key);
        buf.put_i64_le(self.create_revision);
        buf.put_i64_le(self.mod_revision);
        buf.put_i64_le(self.version);
        put_bytes(buf, &self.value);
        buf.put_i64_le(self.lease);
    }
}

impl Decode for KeyValue {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            key: reader.bytes()?,
            create_revision: i64(reader)?,
            mod_revision: i64(reader)?,
            version: i64(reader)?,
            value: reader.bytes()?,
            lease: i64(reader)?,
        })
    }
}

impl Encode for LeaseResult {
    fn encode(&self, buf: &mut BytesMut) {
        match self {
            Self::Granted { id, ttl } => {
                buf.put_u8(0);
                buf.put_i64_le(*id);
                buf.put_i64_le(*ttl);
            }
            Self::Revoked => buf.put_u8(1),
            Self::KeptAlive(ttls) => put_numbers(buf, 2, ttls),
            Self::Expired(ids) => put_numbers(buf, 3, ids),
            Self::Shown(None) => buf.put_u8(4),
            Self::Shown(Some(lease)) => {
                buf.put_u8(5);
                buf.put_i64_le(lease.ttl);
                buf.put_u64_le(lease.renewal);
                buf.put_u32_le(lease.keys.len() as u32);
                lease.keys.iter().for_each(|key| put_bytes(buf, key));
            }
            Self::Listed(ids) => put_numbers(buf, 6, ids),
        }
    }
}

impl Decode for LeaseResult {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::Granted { id: i64(reader)?, ttl: i64(reader)? },
            1 => Self::Revoked,
            2 => Self::KeptAlive(numbers(reader)?),
            3 => Self::Expired(numbers(reader)?),
            4 => Self::Shown(None),
            5 => {
                let (ttl, renewal, count) = (i64(reader)?, reader.u64()?, reader.u32()?);
                let keys = (0..count).map(|_| reader.bytes()).collect::<Result<_, _>>()?;
                Self::Shown(Some(LeaseInfo { ttl, renewal, keys }))
            }
            6 => Self::Listed(numbers(reader)?),
            other => return Err(invalid("the kind of an answer about leases", other)),
        })
    }
}

impl Encode for RangeResponse {
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_i64_le(self.revision);
        put_list(buf, &self.kvs);
        buf.put_u8(self.more.into());
        buf.put_i64_le(self.count);
    }
}

impl Decode for RangeResponse {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { revision: i64(reader)?, kvs: reader.list()?, more: reader.bool()?, count: i64(reader)? })
    }
}

impl Encode for PutResponse {
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_i64_le(self.revision);
        match &self.prev_kv {
            None => buf.put_u8(0),
            Some(kv) => put_tagged(buf, 1, kv),
        }
    }
}

impl Decode for PutResponse {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let revision = i64(reader)?;
        let prev_kv = if reader.bool()? { Some(KeyValue::decode(reader)?) } else { None };
        Ok(Self { revision, prev_kv })
    }
}

impl Encode for DeleteRangeResponse {
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_i64_le(self.revision);
        buf.put_i64_le(self.deleted);
        put_list(buf, &self.prev_kvs);
    }
}

impl Decode for DeleteRangeResponse {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { revision: i64(reader)?, deleted: i64(reader)?, prev_kvs: reader.list()? })
    }
}

impl Encode for TxnResponse {
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_i64_le(self.revision);
        buf.put_u8(self.succeeded.into());
        put_list(buf, &self.responses);
    }
}

impl Encode for TxnOpResponse {
    fn encode(&self, buf: &mut BytesMut) {
        match self {
            Self::Range(range) => put_tagged(buf, 0, range),
            Self::Put(put) => put_tagged(buf, 1, put),
            Self::DeleteRange(delete) => put_tagged(buf, 2, delete),
            Self::Txn(txn) => put_tagged(buf, 3, txn),
        }
    }
}

/// Decodes the answer to a transaction that may nest `depth` levels, including its own.
fn txn(reader: &mut Reader, depth: usize) -> Result<TxnResponse, DecodeError> {
    if depth == 0 {
        return Err(DecodeError::Invalid { what: "the depth of a reply", value: MAX_TXN_DEPTH as u64 + 1 });
    }
    let (revision, succeeded, count) = (i64(reader)?, reader.bool()?, reader.u32()?);
    let responses = (0..count).map(|_| txn_op(reader, depth)).collect::<Result<_, _>>()?;
    Ok(TxnResponse { revision, succeeded, responses })
}

fn txn_op(reader: &mut Reader, depth: usize) -> Result<TxnOpResponse, DecodeError> {
    match reader.u8()? {
        0 => RangeResponse::decode(reader).map(TxnOpResponse::Range),
        1 => PutResponse::decode(reader).map(TxnOpResponse::Put),
        2 => DeleteRangeResponse::decode(reader).map(TxnOpResponse::DeleteRange),
        3 => txn(reader, depth - 1).map(TxnOpResponse::Txn),
        other => Err(invalid("the kind of an answer in a transaction", other)),
    }
}
