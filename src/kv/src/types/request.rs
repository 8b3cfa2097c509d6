//! The store's requests, with the same fields as in etcd's `rpc.proto`.
//!
//! Revisions, versions and limits are `i64`, as in etcd. Negative numbers are valid there and have a defined answer, so
//! they must reach the store unchanged.

use bytes::Bytes;
use consensusctl_core::{Decode, Encode, NodeId};
use serde::{Deserialize, Serialize};

use super::auth::{Action, AuthOp};
use super::interval::KeyRange;
use super::json::{is_default, text};
use crate::SettingChange;

/// The command of a client. It is ordered as part of a [`Payload`](crate::Payload).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct Command {
    /// Makes the command safe to retry; see [the crate](crate).
    pub session: Option<SessionTag>,
    /// What to do.
    pub op: Op,
}

/// Identifies a command of a session. All retries of a command carry the same tag.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize, Deserialize,
)]
#[serde(deny_unknown_fields)]
pub struct SessionTag {
    /// The session's id, as returned by [`Op::OpenSession`].
    pub session: u64,
    /// The command's number in the session, starting at 1. Commands may overtake each other within
    /// [`SESSION_WINDOW`](crate::SESSION_WINDOW).
    pub sequence: u64,
}

/// What a command does.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Op {
    /// Reads a key or a range of keys. As a command, the read sees exactly the writes that precede it in the log.
    Range(RangeRequest),
    /// Writes one key.
    Put(PutRequest),
    /// Deletes a key or a range of keys.
    DeleteRange(DeleteRangeRequest),
    /// Evaluates comparisons, then executes one of two lists of operations atomically.
    Txn(TxnRequest),
    /// Removes the versions that are not needed to read at a revision or later.
    Compact(CompactionRequest),
    /// Continues a compaction that is still [pending](crate::CompactionResponse::pending), for a caller who waits until
    /// the old versions are gone.
    #[codec(tag = 8)]
    #[serde(skip)]
    ContinueCompaction,
    /// Opens a session and returns its id. Changes no key and no revision.
    #[codec(tag = 5)]
    OpenSession,
    /// Manages leases.
    #[serde(skip)]
    Lease(LeaseOp),
    /// Manages alarms.
    #[serde(skip)]
    Alarm(AlarmOp),
    /// Manages users, roles and permissions.
    #[codec(tag = 9)]
    #[serde(skip)]
    Auth(AuthOp),
    /// Pins a snapshot of the current state in memory for a while, so that it can be
    /// [downloaded](crate::Store::pinned_snapshot), and returns its digest. This is how clients who do not trust a
    /// single replica get a whole state.
    #[codec(tag = 12)]
    #[serde(skip)]
    PinSnapshot,
    /// Changes a cluster-wide setting. Answered with [`AuthResult::Done`](crate::AuthResult::Done).
    #[serde(skip)]
    Configure(SettingChange),
}

impl Op {
    /// Whether the operation cannot change anything, whatever the state.
    pub fn is_read_only(&self) -> bool {
        match self {
            Self::Range(_) => true,
            Self::Txn(txn) => txn.is_read_only(),
            Self::Lease(op) => op.is_read_only(),
            Self::Alarm(op) => *op == AlarmOp::List,
            Self::Auth(op) => op.is_read_only(),
            Self::Put(_)
            | Self::DeleteRange(_)
            | Self::Compact(_)
            | Self::ContinueCompaction
            | Self::Configure(_)
            | Self::PinSnapshot
            | Self::OpenSession => false,
        }
    }

    /// Whether the operation reads a single key or none, and is therefore fast in any state.
    pub fn reads_one_key(&self) -> bool {
        match self {
            Self::Range(range) => range.range_end.is_empty(),
            op => matches!(op, Self::Auth(AuthOp::Status | AuthOp::Challenge(_) | AuthOp::Check(_))),
        }
    }

    /// Whether the operation does nothing but count the current keys of one range. The store needs no scan for that.
    pub(crate) fn only_counts(&self) -> bool {
        let range = match self {
            Self::Range(range) => range,
            Self::Txn(TxnRequest { compare, success, failure }) => {
                match (&compare[..], &success[..], &failure[..]) {
                    ([], [TxnOp::Range(range)], []) => range,
                    _ => return false,
                }
            }
            _ => return false,
        };
        range.count_only && range.revision <= 0
    }

    /// The memory that the operation's lists take, in bytes. This can be thirty times the size of the operation's
    /// encoding.
    pub fn list_bytes(&self) -> usize {
        match self {
            Self::Txn(txn) => txn.list_bytes(),
            Self::Auth(AuthOp::Check(Action::Watch(ranges))) => ranges.capacity() * size_of::<KeyRange>(),
            _ => 0,
        }
    }

    /// Whether the operation may both change something and have a result that is too large or too expensive. The store
    /// must then undo the changes.
    pub fn may_be_undone(&self) -> bool {
        match self {
            Self::DeleteRange(delete) => delete.prev_kv,
            Self::Txn(txn) => !txn.is_read_only() && txn.may_return_much(),
            _ => false,
        }
    }
}

/// A problem that needs an operator. An alarm stays until it is disarmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Alarm {
    /// Determines which requests are refused.
    pub kind: AlarmKind,
    /// The node that the alarm concerns; 0 for the whole cluster.
    pub member: NodeId,
}

/// The problem that an alarm reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum AlarmKind {
    /// The store has reached its quota, or a node's disk is full. If the alarm concerns the whole cluster, everything
    /// that adds data is refused.
    NoSpace,
    /// A node's state differs from the result of applying the log. If the alarm concerns the whole cluster, all writes
    /// are refused, so that nothing more is lost.
    Corrupt,
}

/// What a command does with alarms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub enum AlarmOp {
    /// Raises an alarm, unless it is already there.
    Raise(Alarm),
    /// Withdraws an alarm.
    Disarm(Alarm),
    /// Reads all alarms.
    List,
}

/// The maximum number of leases, however large the [quota](crate::Store::max_leases) is. A list of all leases must fit into
/// one result.
pub const MAX_LEASES: usize = 4_000_000;

/// What a command does with leases.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum LeaseOp {
    /// Creates a lease.
    ///
    /// `id` must be nonzero and unused. `ttl` is the time to live in seconds, and is raised to
    /// [`MIN_LEASE_TTL`](crate::MIN_LEASE_TTL) if it is lower.
    Grant { id: i64, ttl: i64 },
    /// Ends a lease, and deletes all keys that are attached to it.
    Revoke(i64),
    /// Renews these leases.
    KeepAlive(Vec<i64>),
    /// Reads the lease `id`, and with `keys` also the keys that are attached to it.
    #[codec(tag = 4)]
    Show { id: i64, keys: bool },
    /// Reads the ids of all leases.
    List,
}

impl LeaseOp {
    fn is_read_only(&self) -> bool {
        matches!(self, Self::Show { .. } | Self::List)
    }
}

/// A replica's vote that a lease has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct ExpiryVote {
    /// The id of the lease that has expired.
    pub lease: i64,
    /// The number of the lease's latest renewal. Once the lease is renewed again, the vote has no effect.
    pub renewal: u64,
}

/// Reads one key or a range of keys.
///
/// If `range_end` is empty, this selects only `key`. If it is a single zero byte, this selects all keys from `key` on.
/// Otherwise, it selects the keys from `key` up to, but not including, `range_end`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RangeRequest {
    /// The key to read, or the first key of the range if `range_end` is set.
    #[serde(with = "text", skip_serializing_if = "is_default")]
    pub key: Bytes,
    /// The end of the range.
    #[serde(with = "text", skip_serializing_if = "is_default")]
    pub range_end: Bytes,
    /// The maximum number of keys to return; no limit if zero or less.
    #[serde(skip_serializing_if = "is_default")]
    pub limit: i64,
    /// The revision to read at; the current one if zero or less.
    #[serde(skip_serializing_if = "is_default")]
    pub revision: i64,
    /// The direction in which the result is sorted.
    #[serde(skip_serializing_if = "is_default")]
    pub sort_order: SortOrder,
    /// The field by which the result is sorted.
    #[serde(skip_serializing_if = "is_default")]
    pub sort_target: SortTarget,
    /// Omit the values.
    #[serde(skip_serializing_if = "is_default")]
    pub keys_only: bool,
    /// Return only the count.
    #[serde(skip_serializing_if = "is_default")]
    pub count_only: bool,
    /// Omit keys last modified before this revision; ignored if zero.
    #[serde(skip_serializing_if = "is_default")]
    pub min_mod_revision: i64,
    /// Omit keys last modified after this revision; ignored if zero.
    #[serde(skip_serializing_if = "is_default")]
    pub max_mod_revision: i64,
    /// Omit keys created before this revision; ignored if zero.
    #[serde(skip_serializing_if = "is_default")]
    pub min_create_revision: i64,
    /// Omit keys created after this revision; ignored if zero.
    #[serde(skip_serializing_if = "is_default")]
    pub max_create_revision: i64,
}

impl RangeRequest {
    /// A read that returns nothing but the revision.
    pub fn only_revision() -> Self {
        Self { key: Bytes::from_static(b"\0"), limit: 1, count_only: true, ..Self::default() }
    }
}

/// The direction of a sort.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SortOrder {
    /// No explicit order. The result is sorted in ascending order. But unless the request has a revision filter, the
    /// limit is applied before sorting, as in etcd.
    #[default]
    None,
    /// Smallest first.
    Ascend,
    /// Largest first.
    Descend,
}

/// The field by which a result is sorted. Entries that are equal in this field stay in key order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SortTarget {
    /// The bytes of the key.
    #[default]
    Key,
    /// The number of writes since the key was created.
    Version,
    /// The revision that created the key.
    Create,
    /// The revision of the last write.
    Mod,
    /// The bytes of the value.
    Value,
}

/// Writes one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PutRequest {
    /// The key to write, which must not be empty.
    #[serde(with = "text", skip_serializing_if = "is_default")]
    pub key: Bytes,
    /// The new value, which must be empty with `ignore_value`.
    #[serde(with = "text", skip_serializing_if = "is_default")]
    pub value: Bytes,
    /// The lease that the key is attached to from now on; 0 for none.
    #[serde(skip_serializing_if = "is_default")]
    pub lease: i64,
    /// Return the key's previous version.
    #[serde(skip_serializing_if = "is_default")]
    pub prev_kv: bool,
    /// Keep the key's current value. Refused if the key does not exist.
    #[serde(skip_serializing_if = "is_default")]
    pub ignore_value: bool,
    /// Keep the key's current lease. Refused if the key does not exist.
    #[serde(skip_serializing_if = "is_default")]
    pub ignore_lease: bool,
}

/// Deletes a key or a range of keys, selected as in [`RangeRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DeleteRangeRequest {
    /// The first key.
    #[serde(with = "text", skip_serializing_if = "is_default")]
    pub key: Bytes,
    /// The end of the range.
    #[serde(with = "text", skip_serializing_if = "is_default")]
    pub range_end: Bytes,
    /// Return the deleted keys.
    #[serde(skip_serializing_if = "is_default")]
    pub prev_kv: bool,
}

/// Evaluates comparisons, then executes one of two lists of operations atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Encode, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TxnRequest {
    /// The conditions. If all hold, `success` is executed, otherwise `failure`.
    #[serde(skip_serializing_if = "is_default")]
    pub compare: Vec<Compare>,
    /// Executed if all comparisons hold.
    #[serde(skip_serializing_if = "is_default")]
    pub success: Vec<TxnOp>,
    /// Executed if a comparison does not hold.
    #[serde(skip_serializing_if = "is_default")]
    pub failure: Vec<TxnOp>,
}

impl TxnRequest {
    fn list_bytes(&self) -> usize {
        let ops = self.success.iter().chain(&self.failure);
        let nested: usize =
            ops.map(|op| if let TxnOp::Txn(nested) = op { nested.list_bytes() } else { 0 }).sum();
        let own = (self.success.capacity() + self.failure.capacity()) * size_of::<TxnOp>();
        nested + own + self.compare.capacity() * size_of::<Compare>()
    }

    /// Whether the transaction may return more data than the request contains, or examine many keys for its result.
    fn may_return_much(&self) -> bool {
        self.success.iter().chain(&self.failure).any(|op| match op {
            TxnOp::Range(_) => true,
            TxnOp::Put(put) => put.prev_kv,
            TxnOp::DeleteRange(delete) => delete.prev_kv,
            TxnOp::Txn(nested) => nested.may_return_much(),
        })
    }

    /// The number of comparisons and operations on key ranges, in all branches and nested transactions.
    pub(super) fn scans(&self) -> usize {
        let of_ops = self.success.iter().chain(&self.failure).map(|op| match op {
            TxnOp::Range(range) => usize::from(!range.range_end.is_empty()),
            TxnOp::DeleteRange(delete) => usize::from(!delete.range_end.is_empty()),
            TxnOp::Put(_) => 0,
            TxnOp::Txn(nested) => nested.scans(),
        });
        self.compare.iter().filter(|compare| !compare.range_end.is_empty()).count() + of_ops.sum::<usize>()
    }

    /// Whether a branch contains a put, including the branches of nested transactions.
    pub(crate) fn puts(&self) -> bool {
        self.success.iter().chain(&self.failure).any(|op| match op {
            TxnOp::Put(_) => true,
            TxnOp::Range(_) | TxnOp::DeleteRange(_) => false,
            TxnOp::Txn(nested) => nested.puts(),
        })
    }

    /// Whether no branch contains a write, including the branches of nested transactions.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| match op {
            TxnOp::Range(_) => true,
            TxnOp::Put(_) | TxnOp::DeleteRange(_) => false,
            TxnOp::Txn(nested) => nested.is_read_only(),
        })
    }
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TxnOp {
    /// Reads, including what the transaction has written so far.
    Range(RangeRequest),
    /// Writes one key.
    Put(PutRequest),
    /// Deletes a key or a range of keys.
    DeleteRange(DeleteRangeRequest),
    /// A nested transaction. Its comparisons see the store as it was before the outermost transaction.
    Txn(TxnRequest),
}

/// A condition on one key, or on every key of a range, selected as in [`RangeRequest`].
///
/// If the key does not exist or the range is empty, version and revisions compare as zero, and a comparison of the
/// value fails.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Compare {
    /// The required relation between the key's property and the target.
    pub result: CompareResult,
    /// The property to compare, and the value to compare it with.
    pub target: CompareTarget,
    /// The key to compare, or the first key of the range to compare.
    #[serde(default, with = "text")]
    pub key: Bytes,
    /// The end of the range of keys to compare, as in etcd's `range_end`.
    #[serde(default, with = "text")]
    pub range_end: Bytes,
}

/// How a key's property must relate to the target of a [`Compare`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CompareResult {
    /// The property equals the target.
    #[default]
    Equal,
    /// The compared field of the key must be greater than the value given in the comparison.
    Greater,
    /// The property is less than the target.
    Less,
    /// The property differs from the target.
    NotEqual,
}

/// A property of a key, and the value to compare it with.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CompareTarget {
    /// The number of writes since the key was created; zero if the key does not exist.
    Version(i64),
    /// The revision that created the key.
    Create(i64),
    /// The revision of the last write.
    Mod(i64),
    /// The bytes of the value.
    #[serde(with = "text")]
    Value(Bytes),
    /// The lease that the key is attached to; 0 if there is none.
    Lease(i64),
}

/// A request to discard old versions of keys, keeping only those needed to read at `revision` or later.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CompactionRequest {
    /// The oldest revision that stays readable.
    #[serde(skip_serializing_if = "is_default")]
    pub revision: i64,
}
