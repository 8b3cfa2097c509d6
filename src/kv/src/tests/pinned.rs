//! Pins the encodings that are in the logs, snapshots and digests of existing clusters, with a sample of every variant.

use consensusctl_core::testing::encoding_digest;
use consensusctl_core::{Digest, Encode as _, Index, NodeId, Scheme, SecretKey};

use super::{bytes, get, put};
use crate::auth::Auth;
use crate::maintenance::votes::Votes;
use crate::mvcc::history::History;
use crate::mvcc::version::{Content, Moment, Version};
use crate::types::key::Key;
use crate::*;

const ALARM: Alarm = Alarm { kind: AlarmKind::Corrupt, member: NodeId(2) };
const PASSWORD: Password = Password { salt: [1; 16], key: [2; 32] };
const VALIDITY: Validity = Validity { epoch: 3, clock: 4 };

fn permission(access: Access) -> Permission {
    Permission { keys: KeyRange { key: bytes("a"), range_end: bytes("b") }, access }
}

pub(crate) fn txn() -> TxnRequest {
    let compare = |(result, target)| Compare { result, target, key: bytes("a"), range_end: bytes("b") };
    let compares = [
        (CompareResult::Equal, CompareTarget::Version(1)),
        (CompareResult::Greater, CompareTarget::Create(2)),
        (CompareResult::Less, CompareTarget::Mod(3)),
        (CompareResult::NotEqual, CompareTarget::Value(bytes("v"))),
        (CompareResult::Equal, CompareTarget::Lease(-4)),
    ];
    let range = |(sort_order, sort_target)| {
        TxnOp::Range(RangeRequest {
            range_end: bytes("b"),
            limit: 1,
            revision: 2,
            sort_order,
            sort_target,
            keys_only: true,
            min_mod_revision: 3,
            max_mod_revision: 4,
            min_create_revision: 5,
            max_create_revision: 6,
            ..get("a")
        })
    };
    let sorts = [
        (SortOrder::None, SortTarget::Key),
        (SortOrder::Ascend, SortTarget::Version),
        (SortOrder::Descend, SortTarget::Create),
        (SortOrder::None, SortTarget::Mod),
        (SortOrder::None, SortTarget::Value),
    ];
    let failure = vec![
        TxnOp::Put(PutRequest { lease: 7, prev_kv: true, ..put("k", "v") }),
        TxnOp::Put(PutRequest { ignore_value: true, ..put("k", "") }),
        TxnOp::DeleteRange(DeleteRangeRequest { key: bytes("a"), range_end: bytes("b"), prev_kv: true }),
        TxnOp::Txn(TxnRequest::default()),
    ];
    TxnRequest { compare: compares.map(compare).into(), success: sorts.map(range).into(), failure }
}

/// Sample operations on users and roles. The first five succeed in this order.
fn auth_ops() -> Vec<AuthOp> {
    let user = || "u".to_owned();
    let role = || "r".to_owned();
    let mut ops = vec![
        AuthOp::AddUser { name: "other".to_owned(), password: None },
        AuthOp::AddUser { name: user(), password: Some(PASSWORD) },
        AuthOp::AddRole(role()),
        AuthOp::GrantRole { user: user(), role: role() },
        AuthOp::GrantPermission { role: role(), permission: permission(Access::Write) },
        AuthOp::Enable,
        AuthOp::Disable,
        AuthOp::Status,
        AuthOp::DeleteUser(user()),
        AuthOp::SetPassword { name: user(), password: PASSWORD },
        AuthOp::ShowUser(user()),
        AuthOp::ListUsers,
        AuthOp::RevokeRole { user: user(), role: role() },
        AuthOp::DeleteRole(role()),
        AuthOp::ShowRole(role()),
        AuthOp::ListRoles,
        AuthOp::RevokePermission { role: role(), keys: KeyRange::ALL },
        AuthOp::Challenge(user()),
    ];
    let actions = [
        Action::LogIn,
        Action::Watch(vec![KeyRange::ALL]),
        Action::Inspect,
        Action::Hash,
        Action::Snapshot,
        Action::Administer,
        Action::SetPassword,
    ];
    ops.extend(actions.map(AuthOp::Check));
    ops
}

pub(crate) fn ops() -> Vec<Op> {
    let mut ops = vec![
        Op::Range(get("k")),
        Op::Put(put("k", "v")),
        Op::DeleteRange(DeleteRangeRequest::default()),
        Op::Txn(txn()),
        Op::Compact(CompactionRequest { revision: 1 }),
        Op::ContinueCompaction,
        Op::OpenSession,
        Op::Lease(LeaseOp::Grant { id: 2, ttl: 3 }),
        Op::Lease(LeaseOp::Revoke(4)),
        Op::Lease(LeaseOp::KeepAlive(vec![5, 6])),
        Op::Lease(LeaseOp::Show { id: 7, keys: true }),
        Op::Lease(LeaseOp::List),
        Op::Alarm(AlarmOp::Raise(ALARM)),
        Op::Alarm(AlarmOp::Disarm(Alarm { kind: AlarmKind::NoSpace, ..ALARM })),
        Op::Alarm(AlarmOp::List),
        Op::PinSnapshot,
    ];
    ops.extend(auth_ops().into_iter().map(Op::Auth));
    ops
}

fn payloads(token: &Token) -> Vec<Payload> {
    let command = |session| Command { session, op: Op::PinSnapshot };
    let mut payloads = vec![
        command(None).into(),
        command(Some(SessionTag { session: 1, sequence: 2 })).into(),
        Payload::Client(Credential::Delegation(token.delegate_to(NodeId(3)).into()), command(None)),
        Payload::Client(Credential::Certificate("u".to_owned()), command(None)),
        Payload::MembershipChange(consensusctl_core::MembershipChange::new(Index(4), [].into())),
    ];
    let maintenance = [
        Maintenance::ExpireLeases(vec![ExpiryVote { lease: 5, renewal: 6 }]),
        Maintenance::Compact(7),
        Maintenance::ContinueCompaction,
        Maintenance::NoSpace,
        Maintenance::Raise(ALARM),
        Maintenance::Time(8),
        Maintenance::Withdraw,
    ];
    payloads.extend(maintenance.map(Payload::Maintenance));
    payloads
}

pub(crate) fn replies() -> Vec<Reply> {
    let revision = 9;
    let key = bytes("k");
    let value = bytes("v");
    let kv = KeyValue { key, create_revision: 1, mod_revision: 2, version: 3, value, lease: 4 };
    let range = RangeResponse { revision, kvs: vec![kv.clone()], more: true, count: 5 };
    let delete = DeleteRangeResponse { revision, deleted: 6, prev_kvs: vec![kv.clone()] };
    let responses = vec![
        TxnOpResponse::Range(range.clone()),
        TxnOpResponse::Put(PutResponse::default()),
        TxnOpResponse::DeleteRange(delete.clone()),
        TxnOpResponse::Txn(TxnResponse::default()),
    ];
    let lease = |result| Response::Lease(LeaseResponse { revision, result });
    let auth = |result| Response::Auth(AuthResponse { revision, result });
    let responses = [
        Response::Range(range),
        Response::Put(PutResponse { revision, prev_kv: Some(kv) }),
        Response::DeleteRange(delete),
        Response::Txn(TxnResponse { revision, succeeded: true, responses }),
        Response::Compact(CompactionResponse { revision, pending: true }),
        Response::OpenSession(OpenSessionResponse { revision, session: 1 }),
        lease(LeaseResult::Granted { id: 1, ttl: 2 }),
        lease(LeaseResult::Revoked),
        lease(LeaseResult::KeptAlive(vec![3])),
        lease(LeaseResult::Expired(vec![4])),
        lease(LeaseResult::Shown(None)),
        lease(LeaseResult::Shown(Some(LeaseInfo { ttl: 5, renewal: 6, keys: vec![bytes("k")] }))),
        lease(LeaseResult::Listed(vec![7])),
        Response::Alarm(AlarmResponse { revision, alarms: vec![ALARM] }),
        auth(AuthResult::Done),
        auth(AuthResult::Status(AuthStatus { enabled: true, revision: 2, applied: Index(3) })),
        auth(AuthResult::Names(vec!["u".to_owned()])),
        auth(AuthResult::Permissions(
            [Access::Read, Access::Write, Access::ReadWrite].map(permission).into(),
        )),
        auth(AuthResult::Challenge(Challenge { salt: [1; 16], validity: VALIDITY })),
        Response::PinSnapshot(PinSnapshotResponse { revision, digest: Digest([1; 32]) }),
        Response::MembershipChange(MembershipResponse { revision }),
    ];
    responses.map(Ok).into_iter().chain(KvError::ALL.map(Err)).collect()
}

#[test]
fn the_encoding_is_pinned() {
    let key = SecretKey::from_seed(Scheme::Ed25519, [1; 32]);
    let token = Token::new("u".to_owned(), &key, VALIDITY, 5, [6; 32]);
    let mut auth = Auth::default();
    for op in &auth_ops()[..5] {
        auth.execute(op).unwrap();
    }
    let votes = Votes([(NodeId(1), Vote { compact: 2, no_space: true, time: 3 })].into());
    let history = |value: Option<&str>| {
        let content = Content { at: Moment { revision: 1, sub: 2 }, create: 3, count: 4, value, lease: 5 };
        History::new(Version::new(Key::from(&b"k"[..]), &content))
    };
    // The last error is never stored. The other replies keep the digest that they have in version 0.3.
    let mut replies = replies();
    assert_eq!(replies.pop(), Some(Err(KvError::ResultWithheld)));
    assert_eq!(KvError::ResultWithheld.to_bytes()[..], [37]);
    let digests = [
        encoding_digest(&ops()),
        encoding_digest(&payloads(&token)),
        encoding_digest(&replies),
        encoding_digest(&[token]),
        encoding_digest(&[auth]),
        encoding_digest(&[votes]),
        encoding_digest(&[history(None), history(Some("v"))]),
    ];
    assert_eq!(
        digests,
        [
            "b3bcc47218bc1b0f",
            "67b562d741c8a12f",
            "4c04882cdd9bab9e",
            "b4f3d63193b1b216",
            "d3aeee951c5a052b",
            "147a7cf2a21f082b",
            "733fec65d7aa354b"
        ]
    );
}
