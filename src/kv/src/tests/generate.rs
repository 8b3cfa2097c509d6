//! Random operations on few keys and revisions, so that they often conflict.

use bytes::Bytes;
use consensusctl_core::NodeId;
use proptest::collection::vec;
use proptest::prelude::*;

use crate::*;

/// The keys in use. One is a prefix of another, and one is the immediate successor of another.
const KEYS: [&[u8]; 6] = [b"a", b"a\0", b"b", b"ba", b"c", b"\xff"];

fn key() -> impl Strategy<Value = Bytes> {
    (0..KEYS.len()).prop_map(|number| Bytes::from_static(KEYS[number]))
}

fn range_end() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        4 => Just(Bytes::new()),
        1 => Just(Bytes::from_static(b"\0")),
        2 => key(),
    ]
}

fn value() -> impl Strategy<Value = Bytes> {
    vec(0..3_u8, 0..3).prop_map(Bytes::from)
}

/// Often none, otherwise one that exists, was compacted, is in the future, or is invalid.
fn revision() -> impl Strategy<Value = i64> {
    prop_oneof![3 => Just(0), 2 => -2..20_i64]
}

fn range_request() -> impl Strategy<Value = RangeRequest> {
    let order = prop_oneof![
        3 => Just(SortOrder::None),
        1 => Just(SortOrder::Ascend),
        1 => Just(SortOrder::Descend),
    ];
    let target = prop_oneof![
        Just(SortTarget::Key),
        Just(SortTarget::Version),
        Just(SortTarget::Create),
        Just(SortTarget::Mod),
        Just(SortTarget::Value),
    ];
    let bounds = (revision(), revision(), revision(), revision());
    let flags = (proptest::bool::weighted(0.2), proptest::bool::weighted(0.2));
    (key(), range_end(), -1..4_i64, revision(), order, target, flags, bounds).prop_map(
        |(key, range_end, limit, revision, sort_order, sort_target, flags, bounds)| RangeRequest {
            key,
            range_end,
            limit,
            revision,
            sort_order,
            sort_target,
            keys_only: flags.0,
            count_only: flags.1,
            min_mod_revision: bounds.0,
            max_mod_revision: bounds.1,
            min_create_revision: bounds.2,
            max_create_revision: bounds.3,
        },
    )
}

/// Often none, otherwise one that exists or not.
fn lease() -> impl Strategy<Value = i64> {
    prop_oneof![3 => Just(0), 2 => -1..3_i64]
}

fn lease_op() -> impl Strategy<Value = LeaseOp> {
    let ttl = prop_oneof![4 => 0..20_i64, 1 => Just(MAX_LEASE_TTL + 1)];
    prop_oneof![
        6 => (-1..3_i64, ttl).prop_map(|(id, ttl)| LeaseOp::Grant { id, ttl }),
        1 => lease().prop_map(LeaseOp::Revoke),
        2 => vec(lease(), 0..3).prop_map(LeaseOp::KeepAlive),
        1 => (lease(), any::<bool>()).prop_map(|(id, keys)| LeaseOp::Show { id, keys }),
        1 => Just(LeaseOp::List),
    ]
}

/// The expiry votes of a replica, which may be no member.
pub(super) fn report() -> impl Strategy<Value = (NodeId, Vec<ExpiryVote>)> {
    let vote = (-1..3_i64, 0..12_u64).prop_map(|(lease, renewal)| ExpiryVote { lease, renewal });
    ((1..6_u64).prop_map(NodeId), vec(vote, 0..9))
}

fn alarm_op() -> impl Strategy<Value = AlarmOp> {
    let kind = prop_oneof![Just(AlarmKind::NoSpace), Just(AlarmKind::Corrupt)];
    let alarm = (kind, prop_oneof![3 => 0..2_u64, 1 => Just(9)])
        .prop_map(|(kind, member)| Alarm { kind, member: NodeId(member) });
    // Most operations must not be refused, so alarms do not last.
    prop_oneof![
        2 => alarm.clone().prop_map(AlarmOp::Raise),
        3 => alarm.prop_map(AlarmOp::Disarm),
        1 => Just(AlarmOp::List),
    ]
}

/// The configs of clusters in which one or two replicas must find a lease expired.
pub(super) fn config() -> impl Strategy<Value = StoreConfig> {
    let members = || [1, 2, 3, 4].map(NodeId).into();
    (1..3_usize).prop_map(move |expiry_votes| StoreConfig {
        members: members(),
        expiry_votes,
        ..StoreConfig::default()
    })
}

fn put_request() -> impl Strategy<Value = PutRequest> {
    let flags = (any::<bool>(), proptest::bool::weighted(0.2), proptest::bool::weighted(0.1));
    (key(), value(), lease(), flags).prop_map(|(key, value, lease, (prev_kv, ignore_value, ignore_lease))| {
        PutRequest {
            key,
            value: if ignore_value { Bytes::new() } else { value },
            lease,
            prev_kv,
            ignore_value,
            ignore_lease,
        }
    })
}

fn delete_request() -> impl Strategy<Value = DeleteRangeRequest> {
    (key(), range_end(), any::<bool>()).prop_map(|(key, range_end, prev_kv)| DeleteRangeRequest {
        key,
        range_end,
        prev_kv,
    })
}

fn compare() -> impl Strategy<Value = Compare> {
    let result = prop_oneof![
        Just(CompareResult::Equal),
        Just(CompareResult::Greater),
        Just(CompareResult::Less),
        Just(CompareResult::NotEqual),
    ];
    let target = prop_oneof![
        (0..4_i64).prop_map(CompareTarget::Version),
        (0..9_i64).prop_map(CompareTarget::Create),
        (0..9_i64).prop_map(CompareTarget::Mod),
        value().prop_map(CompareTarget::Value),
        (0..2_i64).prop_map(CompareTarget::Lease),
    ];
    (result, target, key(), range_end()).prop_map(|(result, target, key, range_end)| Compare {
        result,
        target,
        key,
        range_end,
    })
}

fn txn_op() -> impl Strategy<Value = TxnOp> {
    let leaf = prop_oneof![
        2 => range_request().prop_map(TxnOp::Range),
        3 => put_request().prop_map(TxnOp::Put),
        2 => delete_request().prop_map(TxnOp::DeleteRange),
    ];
    leaf.prop_recursive(3, 12, 3, |op| {
        (vec(compare(), 0..2), vec(op.clone(), 0..3), vec(op, 0..3))
            .prop_map(|(compare, success, failure)| TxnOp::Txn(TxnRequest { compare, success, failure }))
    })
}

fn txn_request() -> impl Strategy<Value = TxnRequest> {
    (vec(compare(), 0..3), vec(txn_op(), 0..4), vec(txn_op(), 0..4))
        .prop_map(|(compare, success, failure)| TxnRequest { compare, success, failure })
}

/// Any operation.
pub(super) fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        3 => range_request().prop_map(Op::Range),
        4 => put_request().prop_map(Op::Put),
        2 => delete_request().prop_map(Op::DeleteRange),
        5 => txn_request().prop_map(Op::Txn),
        1 => (-2..20_i64).prop_map(|revision| Op::Compact(CompactionRequest { revision })),
        1 => Just(Op::OpenSession),
        3 => lease_op().prop_map(Op::Lease),
        1 => alarm_op().prop_map(Op::Alarm),
        1 => Just(Op::ContinueCompaction),
    ]
}

/// A sequence of operations.
pub(super) fn ops(count: usize) -> impl Strategy<Value = Vec<Op>> {
    vec(op(), 0..count)
}
