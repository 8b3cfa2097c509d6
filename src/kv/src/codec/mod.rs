//! The encoding of commands, which are logged and sent, and helpers for the encoding of replies.

mod reply;

use bytes::{BufMut, Bytes, BytesMut};
use consensusctl_core::{Decode, DecodeError, Encode, NodeId, Reader, put_bytes, put_list};

use crate::auth::request::AuthOp;
use crate::types::request::{
    Alarm, AlarmKind, AlarmOp, Command, CompactionRequest, Compare, CompareResult, CompareTarget,
    DeleteRangeRequest, Finding, LeaseOp, Op, PutRequest, RangeRequest, SessionTag, SortOrder, SortTarget,
    TxnOp, TxnRequest,
};

/// How deep transactions may nest. Each level uses two of the hundred levels that protobuf decoders accept, and a
/// gateway or proxy may wrap a transaction in further messages. With this limit, a transaction is accepted either by
/// all of them or by none. It is also small enough for recursion over transactions on any stack. etcd allows 128
/// levels.
pub const MAX_TXN_DEPTH: usize = 32;

pub(crate) fn invalid(what: &'static str, value: impl Into<u64>) -> DecodeError {
    DecodeError::Invalid { what, value: value.into() }
}

pub(crate) fn i64(reader: &mut Reader) -> Result<i64, DecodeError> {
    reader.u64().map(|value| value as i64)
}

/// Appends a text.
pub(crate) fn put_text(buf: &mut BytesMut, text: &str) {
    put_bytes(buf, text.as_bytes());
}

/// Takes a text.
pub(crate) fn text(reader: &mut Reader) -> Result<String, DecodeError> {
    let bytes = reader.bytes()?;
    String::from_utf8(bytes.to_vec())
        .map_err(|error| invalid("a text, which must be UTF-8", error.utf8_error().valid_up_to() as u64))
}

/// Implements the codec of an enum without fields, with the listed tags.
macro_rules! tagged {
    ($name:ident, $what:literal, $($tag:literal => $variant:ident),*) => {
        impl Encode for $name {
            fn encode(&self, buf: &mut BytesMut) {
                buf.put_u8(match self { $(Self::$variant => $tag),* });
            }
        }

        impl Decode for $name {
            fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
                match reader.u8()? {
                    $($tag => Ok(Self::$variant),)*
                    other => Err(invalid($what, other)),
                }
            }
        }
    };
}
pub(crate) use tagged;

tagged!(SortOrder, "a sort order", 0 => None, 1 => Ascend, 2 => Descend);
tagged!(SortTarget, "a sort target", 0 => Key, 1 => Version, 2 => Create, 3 => Mod, 4 => Value);
tagged!(AlarmKind, "the kind of an alarm", 0 => NoSpace, 1 => Corrupt);
tagged!(CompareResult, "a comparison's operator", 0 => Equal, 1 => Greater, 2 => Less, 3 => NotEqual);

impl Encode for Command {
    fn encode(&self, buf: &mut BytesMut) {
        match self.session {
            None => buf.put_u8(0),
            Some(tag) => {
                buf.put_u8(1);
                buf.put_u64_le(tag.session);
                buf.put_u64_le(tag.sequence);
            }
        }
        self.op.encode(buf);
    }
}

impl Decode for Command {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let has_session = reader.bool()?;
        command(reader, has_session)
    }
}

/// Decodes a command after its first byte.
pub(crate) fn command(reader: &mut Reader, has_session: bool) -> Result<Command, DecodeError> {
    let session =
        if has_session { Some(SessionTag { session: reader.u64()?, sequence: reader.u64()? }) } else { None };
    Ok(Command { session, op: Op::decode(reader)? })
}

impl Encode for Op {
    fn encode(&self, buf: &mut BytesMut) {
        match self {
            Self::Range(range) => put_tagged(buf, 0, range),
            Self::Put(put) => put_tagged(buf, 1, put),
            Self::DeleteRange(delete) => put_tagged(buf, 2, delete),
            Self::Txn(txn) => put_tagged(buf, 3, txn),
            Self::Compact(compaction) => {
                buf.put_u8(4);
                buf.put_i64_le(compaction.revision);
            }
            Self::OpenSession => buf.put_u8(5),
            Self::Lease(op) => put_tagged(buf, 6, op),
            Self::Alarm(op) => put_tagged(buf, 7, op),
            Self::ContinueCompaction => buf.put_u8(8),
            Self::Auth(op) => put_tagged(buf, 9, op),
            Self::Freeze => buf.put_u8(12),
        }
    }
}

impl Decode for Op {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        match reader.u8()? {
            0 => RangeRequest::decode(reader).map(Self::Range),
            1 => PutRequest::decode(reader).map(Self::Put),
            2 => DeleteRangeRequest::decode(reader).map(Self::DeleteRange),
            3 => txn(reader, MAX_TXN_DEPTH).map(Self::Txn),
            4 => Ok(Self::Compact(CompactionRequest { revision: i64(reader)? })),
            5 => Ok(Self::OpenSession),
            6 => LeaseOp::decode(reader).map(Self::Lease),
            7 => AlarmOp::decode(reader).map(Self::Alarm),
            8 => Ok(Self::ContinueCompaction),
            9 => AuthOp::decode(reader).map(Self::Auth),
            12 => Ok(Self::Freeze),
            other => Err(invalid("a command's kind", other)),
        }
    }
}

pub(crate) fn put_tagged(buf: &mut BytesMut, tag: u8, value: &impl Encode) {
    buf.put_u8(tag);
    value.encode(buf);
}

impl Encode for RangeRequest {
    fn encode(&self, buf: &mut BytesMut) {
        put_bytes(buf, &self.key);
        put_bytes(buf, &self.range_end);
        buf.put_i64_le(self.limit);
        buf.put_i64_le(self.revision);
        self.sort_order.encode(buf);
        self.sort_target.encode(buf);
        buf.put_u8(self.keys_only.into());
        buf.put_u8(self.count_only.into());
        buf.put_i64_le(self.min_mod_revision);
        buf.put_i64_le(self.max_mod_revision);
        buf.put_i64_le(self.min_create_revision);
        buf.put_i64_le(self.max_create_revision);
    }
}

impl Decode for RangeRequest {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            key: reader.bytes()?,
            range_end: reader.bytes()?,
            limit: i64(reader)?,
            revision: i64(reader)?,
            sort_order: SortOrder::decode(reader)?,
            sort_target: SortTarget::decode(reader)?,
            keys_only: reader.bool()?,
            count_only: reader.bool()?,
            min_mod_revision: i64(reader)?,
            max_mod_revision: i64(reader)?,
            min_create_revision: i64(reader)?,
            max_create_revision: i64(reader)?,
        })
    }
}

impl Encode for PutRequest {
    fn encode(&self, buf: &mut BytesMut) {
        put_bytes(buf, &self.key);
        put_bytes(buf, &self.value);
        buf.put_i64_le(self.lease);
        buf.put_u8(self.prev_kv.into());
        buf.put_u8(self.ignore_value.into());
        buf.put_u8(self.ignore_lease.into());
    }
}

impl Decode for PutRequest {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            key: reader.bytes()?,
            value: reader.bytes()?,
            lease: i64(reader)?,
            prev_kv: reader.bool()?,
            ignore_value: reader.bool()?,
            ignore_lease: reader.bool()?,
        })
    }
}

impl Encode for DeleteRangeRequest {
    fn encode(&self, buf: &mut BytesMut) {
        put_bytes(buf, &self.key);
        put_bytes(buf, &self.range_end);
        buf.put_u8(self.prev_kv.into());
    }
}

impl Decode for DeleteRangeRequest {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { key: reader.bytes()?, range_end: reader.bytes()?, prev_kv: reader.bool()? })
    }
}

impl Encode for TxnRequest {
    fn encode(&self, buf: &mut BytesMut) {
        put_list(buf, &self.compare);
        put_list(buf, &self.success);
        put_list(buf, &self.failure);
    }
}

/// Decodes a transaction that may nest `depth` levels, including its own.
fn txn(reader: &mut Reader, depth: usize) -> Result<TxnRequest, DecodeError> {
    if depth == 0 {
        return Err(invalid("the depth of a transaction", MAX_TXN_DEPTH as u64 + 1));
    }
    let compare = reader.list()?;
    Ok(TxnRequest { compare, success: txn_ops(reader, depth)?, failure: txn_ops(reader, depth)? })
}

fn txn_ops(reader: &mut Reader, depth: usize) -> Result<Vec<TxnOp>, DecodeError> {
    let count = reader.u32()?;
    // No memory is reserved for `count` items, because the count may be wrong.
    (0..count).map(|_| txn_op(reader, depth)).collect()
}

fn txn_op(reader: &mut Reader, depth: usize) -> Result<TxnOp, DecodeError> {
    match reader.u8()? {
        0 => RangeRequest::decode(reader).map(TxnOp::Range),
        1 => PutRequest::decode(reader).map(TxnOp::Put),
        2 => DeleteRangeRequest::decode(reader).map(TxnOp::DeleteRange),
        3 => txn(reader, depth - 1).map(TxnOp::Txn),
        other => Err(invalid("the kind of a transaction's operation", other)),
    }
}

impl Encode for TxnOp {
    fn encode(&self, buf: &mut BytesMut) {
        match self {
            Self::Range(range) => put_tagged(buf, 0, range),
            Self::Put(put) => put_tagged(buf, 1, put),
            Self::DeleteRange(delete) => put_tagged(buf, 2, delete),
            Self::Txn(txn) => put_tagged(buf, 3, txn),
        }
    }
}

impl Encode for Compare {
    fn encode(&self, buf: &mut BytesMut) {
        self.result.encode(buf);
        let mut number = |tag, number| {
            buf.put_u8(tag);
            buf.put_i64_le(number);
        };
        match &self.target {
            CompareTarget::Version(version) => number(0, *version),
            CompareTarget::Create(revision) => number(1, *revision),
            CompareTarget::Mod(revision) => number(2, *revision),
            CompareTarget::Value(value) => {
                buf.put_u8(3);
                put_bytes(buf, value);
            }
            CompareTarget::Lease(lease) => number(4, *lease),
        }
        put_bytes(buf, &self.key);
        put_bytes(buf, &self.range_end);
    }
}

impl Decode for Compare {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let result = CompareResult::decode(reader)?;
        let target = match reader.u8()? {
            0 => CompareTarget::Version(i64(reader)?),
            1 => CompareTarget::Create(i64(reader)?),
            2 => CompareTarget::Mod(i64(reader)?),
            3 => CompareTarget::Value(reader.bytes()?),
            4 => CompareTarget::Lease(i64(reader)?),
            other => return Err(invalid("a comparison's target", other)),
        };
        Ok(Self { result, target, key: reader.bytes()?, range_end: reader.bytes()? })
    }
}

impl Encode for LeaseOp {
    fn encode(&self, buf: &mut BytesMut) {
        match self {
            Self::Grant { id, ttl } => {
                buf.put_u8(0);
                buf.put_i64_le(*id);
                buf.put_i64_le(*ttl);
            }
            Self::Revoke(id) => {
                buf.put_u8(1);
                buf.put_i64_le(*id);
            }
            Self::KeepAlive(ids) => put_numbers(buf, 2, ids),
            Self::Show { id, keys } => {
                buf.put_u8(4);
                buf.put_i64_le(*id);
                buf.put_u8((*keys).into());
            }
            Self::List => buf.put_u8(5),
        }
    }
}

impl Decode for LeaseOp {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::Grant { id: i64(reader)?, ttl: i64(reader)? },
            1 => Self::Revoke(i64(reader)?),
            2 => Self::KeepAlive(numbers(reader)?),
            4 => Self::Show { id: i64(reader)?, keys: reader.bool()? },
            5 => Self::List,
            other => return Err(invalid("the kind of an operation on leases", other)),
        })
    }
}

impl Encode for Alarm {
    fn encode(&self, buf: &mut BytesMut) {
        self.kind.encode(buf);
        self.member.encode(buf);
    }
}

impl Decode for Alarm {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { kind: AlarmKind::decode(reader)?, member: NodeId::decode(reader)? })
    }
}

impl Encode for AlarmOp {
    fn encode(&self, buf: &mut BytesMut) {
        match self {
            Self::Raise(alarm) => put_tagged(buf, 0, alarm),
            Self::Disarm(alarm) => put_tagged(buf, 1, alarm),
            Self::List => buf.put_u8(2),
        }
    }
}

impl Decode for AlarmOp {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::Raise(Alarm::decode(reader)?),
            1 => Self::Disarm(Alarm::decode(reader)?),
            2 => Self::List,
            other => return Err(invalid("the kind of an operation on alarms", other)),
        })
    }
}

impl Encode for Finding {
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_i64_le(self.lease);
        buf.put_u64_le(self.renewal);
    }
}

impl Decode for Finding {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { lease: i64(reader)?, renewal: reader.u64()? })
    }
}

/// Appends a tag and a list of numbers.
pub(crate) fn put_numbers(buf: &mut BytesMut, tag: u8, numbers: &[i64]) {
    buf.put_u8(tag);
    buf.put_u32_le(numbers.len() as u32);
    for number in numbers {
        buf.put_i64_le(*number);
    }
}

/// Takes a list of numbers. No memory is reserved for them, because the count may be wrong.
pub(crate) fn numbers(reader: &mut Reader) -> Result<Vec<i64>, DecodeError> {
    (0..reader.u32()?).map(|_| i64(reader)).collect()
}

/// Refuses values that are not in ascending order. Each value must have only one encoding: otherwise, the digest of a
/// decoded value could differ from the digest of its bytes.
pub(crate) fn ascending(what: &'static str, value: u64, last: Option<u64>) -> Result<(), DecodeError> {
    if last.is_some_and(|last| value <= last) { Err(invalid(what, value)) } else { Ok(()) }
}

/// Copies `bytes` to its own allocation. A slice would keep the whole message that contains it in memory.
pub(crate) fn own(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}
