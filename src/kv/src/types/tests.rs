//! What requests, responses and credentials say about themselves.

use bytes::Bytes;
use consensusctl_core::machine::{OperationPurpose, OperationSummary};
use consensusctl_core::{Encode as _, NodeId, StateMachine as _};

use crate::tests::{delete, get, pinned, put};
use crate::*;

fn scan(key: &str) -> RangeRequest {
    RangeRequest { range_end: "z".into(), ..get(key) }
}

fn txn(op: TxnOp) -> TxnRequest {
    TxnRequest { success: vec![op], ..TxnRequest::default() }
}

#[test]
fn an_operation_is_summarized_by_a_text_a_verb_and_a_purpose() {
    use OperationPurpose::{AccessControl, Application, Housekeeping};
    let grant = |id| Op::Lease(LeaseOp::Grant { id, ttl: 3 });
    let renew = |count| Op::Lease(LeaseOp::KeepAlive((1..=count).collect()));
    let set = |value| Op::Configure(SettingChange { setting: Setting::KeepMinutes, value });
    for (op, text, verb, purpose) in [
        (Op::Range(RangeRequest::only_revision()), "probe", "probe", Housekeeping),
        (Op::OpenSession, "open a session", "open", Housekeeping),
        (Op::Range(get("k")), "get k", "get", Application),
        (Op::Range(RangeRequest { revision: 4, ..get("k") }), "get k at revision 4", "get", Application),
        (Op::Range(scan("\0")), "range from \\u{0}", "range", Application),
        (Op::Put(put("k", "v")), "put k=v", "put", Application),
        (grant(0), "grant a lease for 3 s", "lease", Application),
        (grant(255), "grant lease ff for 3 s", "lease", Application),
        (renew(3), "keep lease 1, lease 2, lease 3 alive", "lease", Application),
        (renew(4), "keep 4 leases alive", "lease", Application),
        (set(Some(5)), "set keep_minutes to 5", "configure", Application),
        (set(None), "unset keep_minutes", "configure", Application),
        (Op::Auth(AuthOp::ListUsers), "a request about users or roles", "auth", AccessControl),
    ] {
        let short = text.strip_prefix("put ").map(str::to_owned);
        let expected = OperationSummary { text: text.to_owned(), verb: Some(verb.into()), short, purpose };
        assert_eq!(Store::describe_query(&op.clone().into()), expected);
        let command = Store::encode_command(&Command { session: None, op }.into());
        assert_eq!(Store::describe_command(command), Some(expected));
    }
    let vote = Payload::Maintenance(Maintenance::Compact(7)).to_bytes();
    assert_eq!(Store::describe_command(vote), Some(OperationSummary::housekeeping("vote to compact at 7")));
}

#[test]
fn the_audit_log_describes_only_administrative_operations() {
    let expected = [
        "compact at 1",
        "raise the alarm Corrupt",
        "disarm the alarm NoSpace",
        "keep this state for a download",
        "add the user other",
        "add the user u",
        "add the role r",
        "grant the role r to u",
        "grant Write on a to the role r",
        "enable auth",
        "disable auth",
        "delete the user u",
        "change the password of u",
        "revoke the role r from u",
        "delete the role r",
        "revoke the permission on \\u{0} from the role r",
    ];
    assert_eq!(pinned::ops().iter().filter_map(Op::administration).collect::<Vec<_>>(), expected);
}

#[test]
fn an_operation_tells_its_first_key_and_what_it_may_cost() {
    let swap = TxnOp::Put(PutRequest { prev_kv: true, ..put("k", "") });
    let count = RangeRequest { count_only: true, ..scan("k") };
    for (op, key, is_slow, may_be_undone) in [
        (Op::Range(count.clone()), Some("k"), false, false),
        (Op::Txn(txn(TxnOp::Range(count.clone()))), Some("k"), false, false),
        (Op::Range(RangeRequest { revision: 1, ..count }), Some("k"), true, false),
        (Op::Range(get("k")), Some("k"), false, false),
        (Op::Range(scan("k")), Some("k"), true, false),
        (Op::Put(put("k", "")), Some("k"), true, false),
        (Op::DeleteRange(delete("k", "")), Some("k"), true, false),
        (Op::Txn(txn(TxnOp::Range(get("k")))), Some("k"), true, false),
        (Op::Txn(txn(TxnOp::Put(put("k", "")))), Some("k"), true, false),
        (Op::Txn(txn(swap)), Some("k"), true, true),
        (Op::Auth(AuthOp::Status), None, false, false),
    ] {
        assert_eq!(op.first_key(), key.map(Bytes::from).as_ref(), "{op}");
        assert_eq!(op.may_be_undone(), may_be_undone, "{op}");
        assert_eq!(Store::is_slow(&op.clone().into()), is_slow, "{op}");
    }
}

#[test]
fn the_memory_of_an_operation_includes_all_its_nested_lists() {
    let nested = Op::Txn(txn(TxnOp::Txn(pinned::txn())));
    assert_eq!(nested.list_bytes(), size_of::<[TxnOp; 10]>() + size_of::<[Compare; 5]>());
    let watch = Op::Auth(AuthOp::Check(Action::Watch(vec![KeyRange::ALL; 3])));
    assert_eq!(watch.list_bytes(), size_of::<[KeyRange; 3]>());
}

/// Replicas refuse results by these sizes, so all versions must count alike.
#[test]
fn the_size_of_a_response_is_pinned_and_covers_its_encoding() {
    let alarms = vec![Alarm { kind: AlarmKind::NoSpace, member: NodeId(1) }; 3];
    let lists = [
        Response::Alarm(AlarmResponse { revision: 1, alarms }),
        Response::Lease(LeaseResponse { revision: 1, result: LeaseResult::Listed(vec![1, 2, 3]) }),
    ];
    let responses: Vec<_> = pinned::replies().into_iter().flatten().chain(lists).collect();
    assert!(responses.iter().all(|response| response.to_bytes().len() <= response.bytes()));
    let sizes = [
        130, 130, 130, 452, 64, 64, 64, 64, 80, 80, 64, 73, 80, 80, 112, 112, 73, 142, 112, 64, 64, 112, 112,
    ];
    assert_eq!(responses.iter().map(Response::bytes).collect::<Vec<_>>(), sizes);
}

#[test]
fn only_denials_errors_of_sessions_and_withheld_results_leave_earlier_attempts_open() {
    let denials: Vec<_> = KvError::ALL.into_iter().filter(|error| error.is_denial()).collect();
    assert_eq!(denials, [KvError::UserEmpty, KvError::PermissionDenied, KvError::InvalidAuthToken]);
    let unknown: Vec<_> = KvError::ALL.into_iter().filter(|error| !error.never_executed()).collect();
    assert_eq!(
        unknown,
        [
            KvError::SessionExpired,
            KvError::SessionReplyLost,
            KvError::SessionSequenceTooOld,
            KvError::ResultWithheld
        ]
    );
}

#[test]
fn a_denied_watch_names_the_status_code_as_etcd_does() {
    for (error, code) in [
        (KvError::UserEmpty, "InvalidArgument"),
        (KvError::PermissionDenied, "PermissionDenied"),
        (KvError::InvalidAuthToken, "Unauthenticated"),
    ] {
        assert_eq!(WatchError::Denied(error).to_string(), format!("rpc error: code = {code} desc = {error}"));
    }
}

#[test]
fn a_prefix_ends_at_the_first_key_that_does_not_begin_with_it() {
    let cases: [(&[u8], &[u8]); 3] = [(b"ab", b"ac"), (b"a\xff", b"b"), (b"\xff", b"\0")];
    for (prefix, end) in cases {
        let keys = KeyRange::prefix(prefix.into());
        assert_eq!((&keys.key[..], &keys.range_end[..], keys.single_key()), (prefix, end, None));
    }
    assert_eq!(KeyRange::prefix(Bytes::new()), KeyRange::ALL);
    assert_eq!(KeyRange::new(&"k".into(), &Bytes::new()).single_key().unwrap(), "k");
}

#[test]
fn a_setting_is_refused_outside_its_range() {
    for (setting, valid, invalid) in [
        (Setting::QuotaBytes, 1 << 20, (1 << 20) - 1),
        (Setting::QuotaBytes, 1 << 50, (1 << 50) + 1),
        (Setting::KeepRevisions, 1 << 50, (1 << 50) + 1),
        (Setting::KeepMinutes, 5_256_000, 5_256_001),
    ] {
        let mut store = Store::new();
        let set = |value| store.execute(&Op::Configure(SettingChange { setting, value: Some(value) })).err();
        assert_eq!([valid, invalid].map(set), [None, Some(KvError::Malformed)], "{setting:?}");
        assert_eq!(*store.settings(), Settings::from([(setting, valid)]));
    }
}

#[test]
fn a_credential_tells_its_user_its_expiry_and_the_replica_that_may_read_with_it() {
    let (_, key) = Generator::password(1);
    let token = Token::lasting(60, "ann".to_owned(), &key, Validity { epoch: 7, clock: 0 }, 100, [9; 32]);
    assert_eq!(token.user(), "ann");
    assert_eq!(format!("{token:?}"), "Token { user: \"ann\", .. }", "the private key is not shown");
    for (proof, is_read_only) in
        [(token.delegate_to(NodeId(3)), false), (token.read_only_at(NodeId(3)), true)]
    {
        assert_eq!((proof.epoch(), proof.expires(), proof.is_read_only()), (7, 160, is_read_only));
        assert_eq!([2, 3].map(|replica| proof.is_read_only_at(NodeId(replica))), [false, is_read_only]);
        assert_eq!(Credential::Delegation(proof.into()).user(), Some("ann"));
    }
}

#[test]
fn operators_may_not_act_as_users() {
    for (action, is_read_only, is_open) in [
        (Action::LogIn, true, false),
        (Action::Hash, true, true),
        (Action::Snapshot, true, true),
        (Action::Administer, false, true),
        (Action::SetPassword, false, false),
    ] {
        assert_eq!(action.is_open_to_operator(), is_open, "{action:?}");
        assert_eq!(action.is_read_only(), is_read_only, "{action:?}");
    }
}

#[test]
fn the_version_of_the_permissions_grows_with_each_change() {
    let version = |(revision, enabled)| AuthStatus { enabled, revision, ..AuthStatus::default() }.version();
    assert!([(3, false), (3, true), (4, false), (5, false)].map(version).is_sorted_by(|a, b| a < b));
}
