//! Conversions between etcd's request messages and the store's requests.

use consensusctl_kv::{
    CompactionRequest, Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest, RangeRequest,
    SortOrder, SortTarget, TxnOp, TxnRequest,
};

use super::names::{SESSION, STATE};
use super::pb::etcdserverpb as pb;

/// Why a message is not a valid request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// An empty operation in a transaction. The text is etcd's.
    #[error("etcdserver: key not found")]
    EmptyOp,
    /// An unknown sort order or sort target.
    #[error("etcdserver: invalid sort option")]
    Sort,
    /// A comparison with an unknown result or target, or with a value that does not match its target.
    #[error("the comparison has an unknown result or target, or its value does not match its target")]
    Compare,
    /// The session metadata is not `<session>-<sequence>`.
    #[error(
        "metadata {} must be <session>-<sequence>, both in decimal, with a sequence of at least 1",
        SESSION
    )]
    Session,
    /// The metadata that selects a snapshot's state is not a valid digest.
    #[error("metadata {} must be a digest of 64 hexadecimal digits", STATE)]
    State,
}

/// Converts both ways between an enum of the store and etcd's enum with the same variants.
macro_rules! same_variants {
    ($to_pb:ident, $of:ident, pb::$module:ident::$name:ident { $($variant:ident),+ }) => {
        fn $to_pb(value: $name) -> pb::$module::$name {
            match value {
                $($name::$variant => pb::$module::$name::$variant,)+
            }
        }

        fn $of(number: i32) -> Option<$name> {
            Some(match pb::$module::$name::try_from(number).ok()? {
                $(pb::$module::$name::$variant => $name::$variant,)+
            })
        }
    };
}

same_variants! { sort_order_to_pb, sort_order_of, pb::range_request::SortOrder { None, Ascend, Descend } }
same_variants! { sort_target_to_pb, sort_target_of, pb::range_request::SortTarget { Key, Version, Create, Mod, Value } }
same_variants! { compare_result_to_pb, compare_result_of, pb::compare::CompareResult { Equal, Greater, Less, NotEqual } }

impl From<RangeRequest> for pb::RangeRequest {
    /// Converts a range request to etcd's message, as a linearizable read. For a serializable read, set `serializable`
    /// afterwards.
    fn from(range: RangeRequest) -> Self {
        Self {
            key: range.key,
            range_end: range.range_end,
            limit: range.limit,
            revision: range.revision,
            sort_order: sort_order_to_pb(range.sort_order).into(),
            sort_target: sort_target_to_pb(range.sort_target).into(),
            serializable: false,
            keys_only: range.keys_only,
            count_only: range.count_only,
            min_mod_revision: range.min_mod_revision,
            max_mod_revision: range.max_mod_revision,
            min_create_revision: range.min_create_revision,
            max_create_revision: range.max_create_revision,
        }
    }
}

impl TryFrom<pb::RangeRequest> for RangeRequest {
    type Error = Malformed;

    fn try_from(range: pb::RangeRequest) -> Result<Self, Malformed> {
        Ok(Self {
            sort_order: sort_order_of(range.sort_order).ok_or(Malformed::Sort)?,
            sort_target: sort_target_of(range.sort_target).ok_or(Malformed::Sort)?,
            key: range.key,
            range_end: range.range_end,
            limit: range.limit,
            revision: range.revision,
            keys_only: range.keys_only,
            count_only: range.count_only,
            min_mod_revision: range.min_mod_revision,
            max_mod_revision: range.max_mod_revision,
            min_create_revision: range.min_create_revision,
            max_create_revision: range.max_create_revision,
        })
    }
}

impl From<PutRequest> for pb::PutRequest {
    fn from(put: PutRequest) -> Self {
        let PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease } = put;
        Self { key, value, lease, prev_kv, ignore_value, ignore_lease }
    }
}

impl TryFrom<pb::PutRequest> for PutRequest {
    type Error = Malformed;

    fn try_from(put: pb::PutRequest) -> Result<Self, Malformed> {
        let pb::PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease } = put;
        Ok(Self { key, value, lease, prev_kv, ignore_value, ignore_lease })
    }
}

impl From<DeleteRangeRequest> for pb::DeleteRangeRequest {
    fn from(delete: DeleteRangeRequest) -> Self {
        Self { key: delete.key, range_end: delete.range_end, prev_kv: delete.prev_kv }
    }
}

impl From<pb::DeleteRangeRequest> for DeleteRangeRequest {
    fn from(delete: pb::DeleteRangeRequest) -> Self {
        Self { key: delete.key, range_end: delete.range_end, prev_kv: delete.prev_kv }
    }
}

impl From<CompactionRequest> for pb::CompactionRequest {
    fn from(compaction: CompactionRequest) -> Self {
        Self { revision: compaction.revision, physical: false }
    }
}

impl From<pb::CompactionRequest> for CompactionRequest {
    fn from(compaction: pb::CompactionRequest) -> Self {
        Self { revision: compaction.revision }
    }
}

impl From<TxnRequest> for pb::TxnRequest {
    fn from(txn: TxnRequest) -> Self {
        Self {
            compare: txn.compare.into_iter().map(Into::into).collect(),
            success: txn.success.into_iter().map(Into::into).collect(),
            failure: txn.failure.into_iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<pb::TxnRequest> for TxnRequest {
    type Error = Malformed;

    /// Converts a transaction. The message decoder has already limited the nesting, and with it the recursion.
    fn try_from(txn: pb::TxnRequest) -> Result<Self, Malformed> {
        Ok(Self {
            compare: txn.compare.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            success: txn.success.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            failure: txn.failure.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
        })
    }
}

impl From<TxnOp> for pb::RequestOp {
    fn from(op: TxnOp) -> Self {
        use pb::request_op::Request;
        let request = match op {
            TxnOp::Range(range) => Request::RequestRange(range.into()),
            TxnOp::Put(put) => Request::RequestPut(put.into()),
            TxnOp::DeleteRange(delete) => Request::RequestDeleteRange(delete.into()),
            TxnOp::Txn(txn) => Request::RequestTxn(txn.into()),
        };
        Self { request: Some(request) }
    }
}

impl TryFrom<pb::RequestOp> for TxnOp {
    type Error = Malformed;

    fn try_from(op: pb::RequestOp) -> Result<Self, Malformed> {
        use pb::request_op::Request;
        Ok(match op.request.ok_or(Malformed::EmptyOp)? {
            Request::RequestRange(range) => Self::Range(range.try_into()?),
            Request::RequestPut(put) => Self::Put(put.try_into()?),
            Request::RequestDeleteRange(delete) => Self::DeleteRange(delete.into()),
            Request::RequestTxn(txn) => Self::Txn(txn.try_into()?),
        })
    }
}

impl From<Compare> for pb::Compare {
    fn from(compare: Compare) -> Self {
        use pb::compare::{CompareTarget as Target, TargetUnion};
        let (target, union) = match compare.target {
            CompareTarget::Version(version) => (Target::Version, TargetUnion::Version(version)),
            CompareTarget::Create(revision) => (Target::Create, TargetUnion::CreateRevision(revision)),
            CompareTarget::Mod(revision) => (Target::Mod, TargetUnion::ModRevision(revision)),
            CompareTarget::Value(value) => (Target::Value, TargetUnion::Value(value)),
            CompareTarget::Lease(lease) => (Target::Lease, TargetUnion::Lease(lease)),
        };
        Self {
            result: compare_result_to_pb(compare.result).into(),
            target: target.into(),
            key: compare.key,
            range_end: compare.range_end,
            target_union: Some(union),
        }
    }
}

impl TryFrom<pb::Compare> for Compare {
    type Error = Malformed;

    fn try_from(compare: pb::Compare) -> Result<Self, Malformed> {
        Ok(Self {
            result: compare_result_of(compare.result).ok_or(Malformed::Compare)?,
            target: compare_target_of(compare.target, compare.target_union).ok_or(Malformed::Compare)?,
            key: compare.key,
            range_end: compare.range_end,
        })
    }
}

/// Converts the target of a comparison. A missing value counts as zero or empty, since some client libraries omit
/// default values.
fn compare_target_of(target: i32, union: Option<pb::compare::TargetUnion>) -> Option<CompareTarget> {
    use pb::compare::{CompareTarget as Target, TargetUnion};
    let target = Target::try_from(target).ok()?;
    Some(match (target, union) {
        (Target::Version, None) => CompareTarget::Version(0),
        (Target::Version, Some(TargetUnion::Version(version))) => CompareTarget::Version(version),
        (Target::Create, None) => CompareTarget::Create(0),
        (Target::Create, Some(TargetUnion::CreateRevision(revision))) => CompareTarget::Create(revision),
        (Target::Mod, None) => CompareTarget::Mod(0),
        (Target::Mod, Some(TargetUnion::ModRevision(revision))) => CompareTarget::Mod(revision),
        (Target::Value, None) => CompareTarget::Value(bytes::Bytes::new()),
        (Target::Value, Some(TargetUnion::Value(value))) => CompareTarget::Value(value),
        (Target::Lease, None) => CompareTarget::Lease(0),
        (Target::Lease, Some(TargetUnion::Lease(lease))) => CompareTarget::Lease(lease),
        _ => return None,
    })
}
