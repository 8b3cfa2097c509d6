//! The store's answers, with the same fields as in etcd's `rpc.proto`. Of the headers, they contain only the revision,
//! the only field that honest replicas agree on.

use bytes::Bytes;
use consensusctl_core::{Decode, Digest, Encode};
use serde::{Deserialize, Serialize};

use super::auth::AuthResult;
use super::error::KvError;
use super::json::{is_default, text};
use super::request::Alarm;

/// The maximum size of a result in bytes. A result must fit into a message, including the fields around it, or no
/// client could ever receive it.
pub const MAX_RESULT_BYTES: usize = 60 << 20;

/// The answer to a command.
pub type Reply = Result<Response, KvError>;

/// The answer to an executed command. Its encoding is kept for sessions, hashed, and compared between replicas.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Response {
    /// The answer to [`Op::Range`](crate::Op::Range).
    Range(RangeResponse),
    /// The answer to [`Op::Put`](crate::Op::Put).
    Put(PutResponse),
    /// The answer to [`Op::DeleteRange`](crate::Op::DeleteRange).
    DeleteRange(DeleteRangeResponse),
    /// The answer to [`Op::Txn`](crate::Op::Txn).
    Txn(TxnResponse),
    /// The answer to [`Op::Compact`](crate::Op::Compact) and [`Op::ContinueCompaction`](crate::Op::ContinueCompaction).
    Compact(CompactionResponse),
    /// The answer to [`Op::OpenSession`](crate::Op::OpenSession).
    OpenSession(OpenSessionResponse),
    /// The answer to [`Op::Lease`](crate::Op::Lease).
    #[serde(skip)]
    Lease(LeaseResponse),
    /// The answer to [`Op::Alarm`](crate::Op::Alarm).
    #[serde(skip)]
    Alarm(AlarmResponse),
    /// The answer to [`Op::Auth`](crate::Op::Auth).
    #[serde(skip)]
    Auth(AuthResponse),
    /// The answer to [`Op::PinSnapshot`](crate::Op::PinSnapshot).
    #[codec(tag = 10)]
    #[serde(skip)]
    PinSnapshot(PinSnapshotResponse),
    /// The answer to [`Payload::MembershipChange`](crate::Payload::MembershipChange).
    #[codec(tag = 9)]
    #[serde(skip)]
    MembershipChange(MembershipResponse),
}

impl Response {
    /// The revision in the answer's header.
    pub fn revision(&self) -> i64 {
        match self {
            Self::Range(response) => response.revision,
            Self::Put(response) => response.revision,
            Self::DeleteRange(response) => response.revision,
            Self::Txn(response) => response.revision,
            Self::Compact(response) => response.revision,
            Self::OpenSession(response) => response.revision,
            Self::Lease(response) => response.revision,
            Self::Alarm(response) => response.revision,
            Self::Auth(response) => response.revision,
            Self::PinSnapshot(response) => response.revision,
            Self::MembershipChange(response) => response.revision,
        }
    }

    /// The maximum size of the answer in any encoding, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Range(range) => bytes_of(&range.kvs),
            Self::Put(put) => bytes_of(put.prev_kv.as_slice()),
            Self::DeleteRange(delete) => bytes_of(&delete.prev_kvs),
            Self::Txn(txn) => txn.bytes(),
            Self::Lease(lease) => lease.result.bytes(),
            Self::Alarm(alarm) => FIXED_BYTES + 16 * alarm.alarms.len(),
            Self::Auth(auth) => FIXED_BYTES + auth.result.bytes(),
            Self::Compact(_) | Self::OpenSession(_) | Self::PinSnapshot(_) | Self::MembershipChange(_) => {
                FIXED_BYTES
            }
        }
    }
}

impl TxnResponse {
    fn bytes(&self) -> usize {
        let responses = self.responses.iter().map(|response| match response {
            TxnOpResponse::Range(range) => bytes_of(&range.kvs),
            TxnOpResponse::Put(put) => bytes_of(put.prev_kv.as_slice()),
            TxnOpResponse::DeleteRange(delete) => bytes_of(&delete.prev_kvs),
            TxnOpResponse::Txn(nested) => nested.bytes(),
        });
        FIXED_BYTES + responses.sum::<usize>()
    }
}

/// An upper bound in bytes for the fields around keys and values: numbers, lengths, tags.
pub(crate) const FIXED_BYTES: usize = 64;

fn bytes_of(kvs: &[KeyValue]) -> usize {
    FIXED_BYTES + kvs.iter().map(KeyValue::bytes).sum::<usize>()
}

impl KeyValue {
    /// The bytes of memory that a pair takes if it shares its key and value with the store. The key and the value each
    /// need a small allocation for a reference count.
    pub const SHARING_BYTES: usize = size_of::<Self>() + 2 * 32;

    /// How many bytes the key-value pair counts towards the size of a result.
    pub fn bytes(&self) -> usize {
        FIXED_BYTES + self.key.len() + self.value.len()
    }
}

/// A key with its value, revisions and version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Encode, Decode, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KeyValue {
    /// The name under which the value is stored; never empty in a store.
    #[serde(with = "text")]
    pub key: Bytes,
    /// The revision that created the key.
    #[serde(rename = "create")]
    pub create_revision: i64,
    /// The revision of the last write.
    #[serde(rename = "mod")]
    pub mod_revision: i64,
    /// The number of writes since the key was created, including the first.
    pub version: i64,
    /// The key's value; empty if only keys were requested.
    #[serde(with = "text")]
    pub value: Bytes,
    /// The lease that the key is attached to; 0 if there is none.
    pub lease: i64,
}

/// The answer to a read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RangeResponse {
    /// The store's revision at the time of the read.
    #[serde(skip_serializing_if = "is_default")]
    pub revision: i64,
    /// The selected keys.
    #[serde(skip_serializing_if = "is_default")]
    pub kvs: Vec<KeyValue>,
    /// Whether the limit omitted any keys.
    #[serde(skip_serializing_if = "is_default")]
    pub more: bool,
    /// The number of keys in the range, ignoring the limit and the filters.
    #[serde(skip_serializing_if = "is_default")]
    pub count: i64,
}

/// The answer to a write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PutResponse {
    /// The revision of the write.
    #[serde(skip_serializing_if = "is_default")]
    pub revision: i64,
    /// The key's previous version, if it was requested and exists.
    #[serde(skip_serializing_if = "is_default")]
    pub prev_kv: Option<KeyValue>,
}

/// The answer to a deletion.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DeleteRangeResponse {
    /// The revision of the deletion, or the current one if nothing was deleted.
    #[serde(skip_serializing_if = "is_default")]
    pub revision: i64,
    /// The number of deleted keys.
    #[serde(skip_serializing_if = "is_default")]
    pub deleted: i64,
    /// The deleted keys, if they were requested.
    #[serde(skip_serializing_if = "is_default")]
    pub prev_kvs: Vec<KeyValue>,
}

/// The answer to a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Encode, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TxnResponse {
    /// The store's revision after the transaction; zero in a nested one, as in etcd.
    #[serde(skip_serializing_if = "is_default")]
    pub revision: i64,
    /// Whether the comparisons held.
    #[serde(skip_serializing_if = "is_default")]
    pub succeeded: bool,
    /// The answers to the operations of the executed branch.
    #[serde(skip_serializing_if = "is_default")]
    pub responses: Vec<TxnOpResponse>,
}

/// The answer to one operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TxnOpResponse {
    /// The answer to a read.
    Range(RangeResponse),
    /// The answer to a write.
    Put(PutResponse),
    /// The answer to a deletion.
    DeleteRange(DeleteRangeResponse),
    /// The answer to a nested transaction.
    Txn(TxnResponse),
}

/// The answer to a compaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CompactionResponse {
    /// The store's revision.
    #[serde(skip_serializing_if = "is_default")]
    pub revision: i64,
    /// Whether there are old versions that still have to be dropped. Nobody can read those versions any more.
    #[serde(skip)]
    pub pending: bool,
}

/// The answer to a request to pin a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct PinSnapshotResponse {
    /// The store's revision.
    pub revision: i64,
    /// The digest of the state in the pinned snapshot.
    pub digest: Digest,
}

/// The answer to a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct MembershipResponse {
    /// The store's revision.
    pub revision: i64,
}

/// The answer to the opening of a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OpenSessionResponse {
    /// The store's revision.
    #[serde(skip_serializing_if = "is_default")]
    pub revision: i64,
    /// The session's id, which is never used again.
    #[serde(skip_serializing_if = "is_default")]
    pub session: u64,
}

/// The answer to an operation on alarms.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct AlarmResponse {
    /// The store's revision.
    pub revision: i64,
    /// The alarms that were raised, disarmed or listed.
    pub alarms: Vec<Alarm>,
}

/// The answer to an operation on users, roles and permissions.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct AuthResponse {
    /// The store's revision.
    pub revision: i64,
    /// The result of the operation.
    pub result: AuthResult,
}

/// The answer to an operation on leases.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct LeaseResponse {
    /// The store's revision.
    pub revision: i64,
    /// The result of the operation.
    pub result: LeaseResult,
}

/// The result of an operation on leases.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum LeaseResult {
    /// The lease `id` exists now, with a time to live of `ttl` seconds.
    Granted { id: i64, ttl: i64 },
    /// The lease has ended, and its keys are deleted.
    Revoked,
    /// The time to live of each lease, in seconds; 0 for those that do not exist.
    KeptAlive(Vec<i64>),
    /// The leases that have ended.
    Expired(Vec<i64>),
    /// The details of the requested lease; `None` if it does not exist.
    #[codec(option_in_tag)]
    Shown(Option<LeaseInfo>),
    /// The ids of all leases, in ascending order.
    Listed(Vec<i64>),
}

/// What the store knows about a lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub struct LeaseInfo {
    /// The lease's time to live, in seconds.
    pub ttl: i64,
    /// The number of the lease's latest renewal.
    pub renewal: u64,
    /// The keys that are attached to the lease, in ascending order, if they were requested.
    pub keys: Vec<Bytes>,
}

impl LeaseResult {
    /// The maximum size of the result in any encoding, in bytes.
    fn bytes(&self) -> usize {
        FIXED_BYTES
            + match self {
                Self::Granted { .. } | Self::Revoked | Self::Shown(None) => 0,
                Self::KeptAlive(numbers) | Self::Expired(numbers) | Self::Listed(numbers) => {
                    16 * numbers.len()
                }
                Self::Shown(Some(lease)) => lease.keys.iter().map(|key| 8 + key.len()).sum(),
            }
    }
}
