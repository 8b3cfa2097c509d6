//! Users, roles and permissions.

use consensusctl_core::StateMachine as _;
use consensusctl_core::machine::Restore as _;
use consensusctl_core::{
    Committed, Decode, Encode, Epoch, FaultModel, Index, NodeId, Proposal, RequestId, Scheme, SecretKey,
    WallTime,
};

use super::{Store, apply_committed};
use crate::*;

/// When the tokens are made, in seconds since 1970.
const NOW: u64 = 1_000_000;

fn secret(password: u8) -> SecretKey {
    SecretKey::from_seed(Scheme::Ed25519, [password; 32])
}

fn password(password: u8) -> Password {
    Password::new([password; 16], &secret(password))
}

fn token(store: &Store, user: &str, password: u8) -> Token {
    Token::new(user.to_owned(), &secret(password), store.validity, NOW, [9; 32])
}

fn at(origin: u64, token: &Token) -> Credential {
    Credential::Delegation(token.delegate_to(NodeId(origin)).into())
}

/// The credential of a user who has logged in at node 1.
fn login(store: &Store, user: &str, password: u8) -> Credential {
    at(1, &token(store, user, password))
}

fn propose(store: &mut Store, origin: u64, payload: &Payload) -> Reply {
    let index = store.applied().next();
    let id = RequestId { origin: NodeId(origin), incarnation: 1, counter: index.0 };
    let proposal = Proposal { id, time: WallTime::default(), command: payload.to_bytes() };
    let (_, result) = apply_committed(store, &Committed::new(index, Epoch(1), vec![proposal])).remove(0);
    result.into_reply().expect("the request is new")
}

fn from(store: &mut Store, origin: u64, credential: &Credential, op: Op) -> Result<(), KvError> {
    propose(store, origin, &Payload::Client(credential.clone(), Command { session: None, op })).map(drop)
}

/// Executes `op` with `credential`, as if node 1 had proposed it.
fn by(store: &mut Store, credential: &Credential, op: Op) -> Result<(), KvError> {
    from(store, 1, credential, op)
}

/// The config of four replicas, of which one may be Byzantine.
fn bft() -> StoreConfig {
    StoreConfig {
        members: [1, 2, 3, 4].map(NodeId).into(),
        trusts_nodes: false,
        expiry_votes: 2,
        ..StoreConfig::default()
    }
}

fn add_user(name: &str, of: u8) -> Op {
    Op::Auth(AuthOp::AddUser { name: name.to_owned(), password: Some(password(of)) })
}

fn grant(role: &str, key: &'static str, range_end: &'static str, access: Access) -> Op {
    let keys = KeyRange { key: key.into(), range_end: range_end.into() };
    Op::Auth(AuthOp::GrantPermission { role: role.to_owned(), permission: Permission { keys, access } })
}

fn read(key: &'static str, range_end: &'static str) -> Op {
    Op::Range(RangeRequest { key: key.into(), range_end: range_end.into(), ..RangeRequest::default() })
}

fn write(key: &'static str) -> Op {
    Op::Put(PutRequest { key: key.into(), ..PutRequest::default() })
}

fn role(user: &str, role: &str) -> Op {
    Op::Auth(AuthOp::GrantRole { user: user.to_owned(), role: role.to_owned() })
}

/// A store in which `root` has the password 0, and `alice` has the password 1 and the role `shop`.
fn protected(config: StoreConfig) -> Store {
    let mut store = Store::from(crate::Store::with_config(config));
    assert_eq!(store.execute(&Op::Auth(AuthOp::Enable)), Err(KvError::RootUserMissing));
    store.execute(&add_user(ROOT, 0)).unwrap();
    assert_eq!(store.execute(&Op::Auth(AuthOp::Enable)), Err(KvError::RootRoleMissing));
    for op in [
        role(ROOT, ROOT),
        add_user("alice", 1),
        Op::Auth(AuthOp::AddRole("shop".to_owned())),
        role("alice", "shop"),
        grant("shop", "a", "c", Access::Read),
        grant("shop", "b", "e", Access::ReadWrite),
        grant("shop", "x", "", Access::Write),
        Op::Auth(AuthOp::Enable),
    ] {
        store.execute(&op).unwrap();
    }
    store
}

#[test]
fn permissions_of_a_role_are_combined() {
    let mut store = protected(StoreConfig::default());
    let alice = login(&store, "alice", 1);
    let root = login(&store, ROOT, 0);
    let mut as_alice = |op| by(&mut store, &alice, op);
    for allowed in [read("a", "e"), read("a", ""), read("b", "c"), write("d"), write("x")] {
        assert_eq!(as_alice(allowed.clone()), Ok(()), "{allowed:?}");
    }
    for refused in [read("a", "f"), read("a", "\0"), read("x", ""), write("a"), write("e"), write("xx")] {
        assert_eq!(as_alice(refused.clone()), Err(KvError::PermissionDenied), "{refused:?}");
    }
    let delete = |key: &'static str, prev_kv| {
        Op::DeleteRange(DeleteRangeRequest { key: key.into(), prev_kv, ..DeleteRangeRequest::default() })
    };
    assert_eq!(as_alice(delete("x", false)), Ok(()));
    assert_eq!(as_alice(delete("x", true)), Err(KvError::PermissionDenied), "this reads, too");
    // Both branches of a transaction count.
    let txn = TxnRequest {
        failure: vec![TxnOp::DeleteRange(DeleteRangeRequest { key: "z".into(), ..Default::default() })],
        ..Default::default()
    };
    assert_eq!(as_alice(Op::Txn(txn)), Err(KvError::PermissionDenied));
    assert_eq!(as_alice(Op::Auth(AuthOp::ListUsers)), Err(KvError::PermissionDenied));
    assert_eq!(as_alice(Op::Auth(AuthOp::ShowUser("alice".to_owned()))), Ok(()), "herself");
    assert_eq!(as_alice(Op::Auth(AuthOp::ShowRole("shop".to_owned()))), Ok(()), "her role");

    assert_eq!(store.execute(&read("a", "")), Err(KvError::UserEmpty), "nobody has said who they are");
    assert_eq!(store.query(&read("a", "").into()), Err(KvError::UserEmpty));
    assert!(store.query(&Op::Range(RangeRequest::only_revision()).into()).is_ok(), "the cluster responds");
    assert_eq!(by(&mut store, &root, write("z")), Ok(()));
}

#[test]
fn a_token_ends_with_the_password_the_user_or_the_role() {
    let store = &mut protected(StoreConfig::default());
    let alice = login(store, "alice", 1);
    let renewed = login(store, "alice", 2);
    let root = login(store, ROOT, 0);
    assert_eq!(by(store, &alice, write("b")), Ok(()));
    assert_eq!(by(store, &renewed, write("b")), Err(KvError::InvalidAuthToken));
    let name = || "alice".to_owned();
    by(store, &root, Op::Auth(AuthOp::SetPassword { name: name(), password: password(2) })).unwrap();
    assert_eq!(by(store, &alice, write("b")), Err(KvError::InvalidAuthToken));
    assert_eq!(by(store, &renewed, write("b")), Ok(()));
    by(store, &root, Op::Auth(AuthOp::DeleteRole("shop".to_owned()))).unwrap();
    assert_eq!(by(store, &renewed, write("b")), Err(KvError::PermissionDenied));
    by(store, &root, Op::Auth(AuthOp::DeleteUser(name()))).unwrap();
    assert_eq!(by(store, &renewed, write("b")), Err(KvError::InvalidAuthToken));
    for protected in [
        AuthOp::DeleteUser(ROOT.to_owned()),
        AuthOp::RevokeRole { user: ROOT.to_owned(), role: ROOT.to_owned() },
    ] {
        assert_eq!(by(store, &root, Op::Auth(protected)), Err(KvError::InvalidAuthMgmt));
    }
}

#[test]
fn a_token_ends_when_auth_is_disabled_and_does_not_reach_a_restored_cluster() {
    let store = &mut protected(StoreConfig::default());
    let root = login(store, ROOT, 0);
    let restored = &mut Store::from(store.clone().machine.for_new_cluster(7, Index(1)));
    assert_eq!(by(restored, &root, write("b")), Err(KvError::InvalidAuthToken));
    by(store, &root, Op::Auth(AuthOp::Disable)).unwrap();
    assert_eq!(by(store, &root, write("b")), Ok(()), "nobody needs to log in");
    store.execute(&Op::Auth(AuthOp::Enable)).unwrap();
    assert_eq!(by(store, &root, write("b")), Err(KvError::InvalidAuthToken));
    for store in [store, restored] {
        let root = login(store, ROOT, 0);
        assert_eq!(by(store, &root, write("b")), Ok(()));
    }
}

#[test]
fn a_token_expires_by_the_clocks_of_f_plus_one_members_and_stays_expired() {
    let store = &mut protected(bft());
    let alice = login(store, "alice", 1);
    let mut write_after = |member, time| {
        propose(store, member, &Payload::Maintenance(Maintenance::Time(time))).unwrap();
        by(store, &alice, write("b"))
    };
    assert_eq!(write_after(4, u64::MAX), Ok(()));
    assert_eq!(write_after(2, NOW + TOKEN_LIFETIME - 1), Ok(()));
    assert_eq!(write_after(2, NOW + TOKEN_LIFETIME), Err(KvError::InvalidAuthToken));
    assert_eq!(write_after(4, 0), Err(KvError::InvalidAuthToken));
    let again = login(store, "alice", 1);
    assert_eq!(by(store, &again, write("b")), Ok(()), "although her clock is behind");
}

#[test]
fn a_replica_cannot_use_what_it_finds_in_its_log_or_is_sent_for_reads() {
    let store = &mut protected(bft());
    let alice = token(store, "alice", 1);
    for origin in [1, 2, 1002] {
        assert_eq!(from(store, origin, &at(origin, &alice), write("b")), Ok(()), "her token works anywhere");
    }
    // The origin is next to last, before the signature.
    let mut edited = alice.delegate_to(NodeId(1002)).to_bytes().to_vec();
    let origin = edited.len() - 72;
    edited[origin..][..8].copy_from_slice(&3_u64.to_le_bytes());
    let edited = Credential::Delegation(Delegation::from_bytes(edited.into()).unwrap().into());
    let read_only = Credential::Delegation(alice.read_only_at(NodeId(3)).into());
    for stolen in [at(1002, &alice), edited, read_only, Credential::Certificate("alice".to_owned())] {
        assert_eq!(from(store, 3, &stolen, write("b")), Err(KvError::InvalidAuthToken), "{stolen:?}");
    }
    let trusting = &mut protected(StoreConfig { trusts_nodes: true, ..bft() });
    let certificate = Credential::Certificate("alice".to_owned());
    assert_eq!(from(trusting, 3, &certificate, write("b")), Ok(()));
    assert_eq!(from(trusting, 1002, &certificate, write("b")), Err(KvError::InvalidAuthToken), "not a node");
}

#[test]
fn one_replica_changes_nothing_by_maintenance_and_clients_may_ask_for_none() {
    let store = &mut protected(bft());
    let root = login(store, ROOT, 0);
    for op in [write("a"), write("a"), Op::Lease(LeaseOp::Grant { id: 7, ttl: 9 })] {
        by(store, &root, op).unwrap();
    }
    for maintenance in [
        Maintenance::ExpireLeases(vec![ExpiryVote { lease: 7, renewal: 1 }]),
        Maintenance::Compact(i64::MAX),
        Maintenance::NoSpace,
        Maintenance::Raise(Alarm { kind: AlarmKind::Corrupt, member: NodeId::ZERO }),
        Maintenance::Time(u64::MAX),
    ] {
        let payload = Payload::Maintenance(maintenance);
        assert_eq!(Payload::from_bytes(payload.to_bytes()), Ok(payload.clone()));
        assert!(Command::from_bytes(payload.to_bytes()).is_err());
        assert_eq!(propose(store, 1001, &payload), Err(KvError::PermissionDenied));
        for _ in 0..2 {
            propose(store, 4, &payload).ok();
        }
    }
    // The votes of a former member no longer count.
    store.change_members([1, 2, 3, 5].map(NodeId).into(), 2);
    propose(store, 5, &Payload::Maintenance(Maintenance::Compact(3))).unwrap();
    assert_eq!((store.compacted(), store.alarms().count(), store.leases().len()), (-1, 0, 1));
    assert_eq!(by(store, &root, write("a")), Ok(()));
}

fn open(store: &mut Store, credential: &Credential) -> Result<u64, KvError> {
    let payload = Payload::Client(credential.clone(), Command { session: None, op: Op::OpenSession });
    match propose(store, 1, &payload)? {
        Response::OpenSession(opened) => Ok(opened.session),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_session_belongs_to_the_user_who_opened_it() {
    let store = &mut protected(StoreConfig { max_sessions: 4, ..StoreConfig::default() });
    let alice = login(store, "alice", 1);
    let root = login(store, ROOT, 0);
    let session = open(store, &root).unwrap();
    let call = |store: &mut Store, credential: &Credential, sequence, op| {
        let command = Command { session: Some(SessionTag { session, sequence }), op };
        propose(store, 1, &Payload::Client(credential.clone(), command))
    };
    let first = call(store, &root, 1, write("z"));
    for sequence in [1, 2, 1 << 62] {
        assert_eq!(call(store, &alice, sequence, write("b")), Err(KvError::SessionExpired));
        assert_eq!(call(store, &Credential::Anonymous, sequence, write("b")), Err(KvError::UserEmpty));
    }
    assert_eq!(open(store, &Credential::Anonymous), Err(KvError::UserEmpty));
    for _ in 0..10 {
        open(store, &alice).unwrap();
    }
    assert_eq!(store.sessions(), 4);
    assert_eq!(call(store, &root, 1, write("z")), first, "she has evicted only her own");
    assert_eq!(call(store, &root, 2, write("z")).map(|put| put.revision()), Ok(3));
}

#[test]
fn users_votes_and_the_owners_of_sessions_are_part_of_snapshots() {
    let mut store = protected(StoreConfig::default());
    let alice = login(&store, "alice", 1);
    open(&mut store, &alice).unwrap();
    let digest = store.digest();
    store.maintain(NodeId(1), &Maintenance::Time(NOW)).unwrap();
    assert_ne!(store.digest(), digest);
    let snapshot = store.snapshot();
    let mut restore = crate::Store::restore(Store::default(), snapshot.index(), snapshot.digest());
    for number in 0..snapshot.pieces() {
        restore.add(number, snapshot.piece(number).unwrap()).unwrap();
    }
    let mut restored = restore.finish().unwrap();
    assert_eq!(restored.digest(), store.digest());
    assert_eq!(by(&mut restored, &alice, write("b")), Ok(()));
    assert_eq!(restored.execute(&write("b")), Err(KvError::UserEmpty));
}

#[test]
fn everything_about_users_survives_its_encoding() {
    let name = || "alice".to_owned();
    let keys = || KeyRange { key: "a".into(), range_end: "b".into() };
    let permission = || Permission { keys: keys(), access: Access::Write };
    let ops = [
        AuthOp::Enable,
        AuthOp::Disable,
        AuthOp::Status,
        AuthOp::AddUser { name: name(), password: None },
        AuthOp::AddUser { name: name(), password: Some(password(3)) },
        AuthOp::DeleteUser(name()),
        AuthOp::SetPassword { name: name(), password: password(4) },
        AuthOp::ShowUser(name()),
        AuthOp::ListUsers,
        AuthOp::GrantRole { user: name(), role: "r".to_owned() },
        AuthOp::RevokeRole { user: name(), role: "r".to_owned() },
        AuthOp::AddRole(name()),
        AuthOp::DeleteRole(name()),
        AuthOp::ShowRole(name()),
        AuthOp::ListRoles,
        AuthOp::GrantPermission { role: name(), permission: permission() },
        AuthOp::RevokePermission { role: name(), keys: keys() },
        AuthOp::Challenge(name()),
    ];
    let actions = [
        Action::LogIn,
        Action::Watch(vec![keys()]),
        Action::Inspect,
        Action::Hash,
        Action::Snapshot,
        Action::Administer,
        Action::SetPassword,
    ];
    let token = token(&Store::default(), "alice", 1);
    for op in ops.into_iter().chain(actions.map(AuthOp::Check)) {
        for credential in [Credential::Anonymous, at(5, &token), Credential::Certificate(name())] {
            let payload = Payload::Client(credential, Command { session: None, op: Op::Auth(op.clone()) });
            assert_eq!(Payload::from_bytes(payload.to_bytes()), Ok(payload));
        }
    }
    let results = [
        AuthResult::Done,
        AuthResult::Status(AuthStatus { enabled: true, revision: 9, applied: Index(4) }),
        AuthResult::Names(vec![name()]),
        AuthResult::Permissions(vec![permission()]),
        AuthResult::Challenge(Challenge { salt: [7; 16], validity: Validity { epoch: 1, clock: 2 } }),
    ];
    for result in results {
        let reply = Reply::Ok(Response::Auth(AuthResponse { revision: 3, result }));
        assert_eq!(Reply::from_bytes(reply.to_bytes()), Ok(reply));
    }
    assert_eq!(Token::from_bytes(token.to_bytes()), Ok(token));
}

#[test]
fn the_users_cannot_outgrow_a_snapshots_first_piece() {
    let mut store = Store::default();
    let long = "x".repeat(100_000);
    for number in 0..5 {
        store.execute(&add_user(&format!("{number}{long}"), 0)).unwrap();
    }
    let digest = store.digest();
    assert_eq!(store.execute(&add_user(&format!("6{long}"), 0)), Err(KvError::TooManyUsers));
    assert_eq!(store.digest(), digest);
}

#[test]
fn a_challenge_reveals_nothing_about_any_password() {
    let challenges = |of: u8| {
        let mut store = Store::default();
        let password = Some(Password::new([1; 16], &secret(of)));
        let grant = AuthOp::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() };
        for op in [AuthOp::AddUser { name: ROOT.to_owned(), password }, grant, AuthOp::Enable] {
            store.execute(&Op::Auth(op)).unwrap();
        }
        [ROOT, "nobody"].map(|name| store.execute(&Op::Auth(AuthOp::Challenge(name.to_owned()))).unwrap())
    };
    assert_eq!(challenges(1), challenges(2));
}

#[test]
fn a_new_user_does_not_get_the_sessions_of_a_deleted_one() {
    let mut store = Store::default();
    let [root, bob] = [ROOT, "bob"].map(|name| Credential::Certificate(name.to_owned()));
    store.change_members(vec![NodeId(1)], 1);
    let add = |name: &str| AuthOp::AddUser { name: name.to_owned(), password: None };
    let grant = AuthOp::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() };
    for op in [add(ROOT), grant, add("bob"), AuthOp::Enable] {
        by(&mut store, &root, Op::Auth(op)).unwrap();
    }
    by(&mut store, &bob, Op::OpenSession).unwrap();
    for op in [AuthOp::DeleteUser("bob".to_owned()), add("bob")] {
        by(&mut store, &root, Op::Auth(op)).unwrap();
    }
    assert_eq!(store.sessions(), 0);
}

#[test]
fn under_bft_the_commands_of_a_slot_share_the_limit_for_results() {
    let mut store = super::store_under(bft(), FaultModel::Byzantine);
    for (key, bytes) in [("large", MAX_RESULT_BYTES / 3), ("small", 1)] {
        store.execute(&Op::Put(super::put(key, &"v".repeat(bytes)))).unwrap();
    }
    for index in [1, 2] {
        let read = |(counter, key)| {
            let command = Command { session: None, op: Op::Range(super::get(key)) };
            let id = RequestId { origin: NodeId(1), incarnation: index, counter };
            Proposal {
                id,
                time: WallTime::default(),
                command: Payload::Client(Credential::Anonymous, command).to_bytes(),
            }
        };
        let reads = (1..).zip(["large", "large", "large", "small"]).map(read).collect();
        let answers = apply_committed(&mut store, &Committed::new(Index(index), Epoch(1), reads));
        let errors = answers.into_iter().map(|(_, answered)| answered.into_reply().unwrap().err());
        assert_eq!(errors.collect::<Vec<_>>(), [None, None, Some(KvError::SlotResultsTooLarge), None]);
    }
}

/// Grants leases to a user until the store refuses one, and returns their number.
fn take_all_leases(store: &mut Store, user: &str) -> usize {
    let credential = Credential::Certificate(user.to_owned());
    let before = store.leases().len();
    loop {
        let id = store.leases().latest_renewal() as i64 + 1;
        if let Err(error) = by(store, &credential, Op::Lease(LeaseOp::Grant { id, ttl: MAX_LEASE_TTL })) {
            assert_eq!(error, KvError::TooManyLeases);
            return store.leases().len() - before;
        }
    }
}

#[test]
fn a_user_leaves_leases_for_the_others() {
    let config = StoreConfig { max_leases: 1000, ..StoreConfig::default() };
    let store = &mut protected(config.clone());
    let root = login(store, ROOT, 0);
    by(store, &root, add_user("nobody", 2)).unwrap();
    assert_eq!(take_all_leases(store, "nobody"), 100);
    assert_eq!(take_all_leases(store, "alice"), 450);

    let snapshot = store.snapshot();
    let empty = crate::Store::with_config(config).into();
    let mut restore = crate::Store::restore(empty, snapshot.index(), snapshot.digest());
    for number in 0..snapshot.pieces() {
        restore.add(number, snapshot.piece(number).unwrap()).unwrap();
    }
    let store = &mut restore.finish().unwrap();
    assert_eq!(take_all_leases(store, "alice"), 0, "a snapshot has the owners");

    by(store, &root, Op::Lease(LeaseOp::Revoke(1))).unwrap();
    assert_eq!(take_all_leases(store, "nobody"), 1);
    assert_eq!(take_all_leases(store, ROOT), 450);
}

#[test]
fn a_backup_replaces_only_the_pinned_snapshot_of_its_own_user() {
    let store = &mut protected(bft());
    let root = login(store, ROOT, 0);
    let alice = login(store, "alice", 1);
    assert_eq!(by(store, &alice, Op::PinSnapshot), Err(KvError::PermissionDenied));
    by(store, &root, role("alice", BACKUP_ROLE)).unwrap();
    let digests = [&root, &alice, &alice].map(|user| {
        let payload = Payload::Client(user.clone(), Command { session: None, op: Op::PinSnapshot });
        match propose(store, 1, &payload) {
            Ok(Response::PinSnapshot(pinned)) => pinned.digest,
            other => panic!("{other:?}"),
        }
    });
    assert_eq!(digests.map(|digest| store.pinned_snapshot(&digest).is_some()), [true, false, true]);
}

#[test]
fn the_store_manages_and_authorizes_users_as_the_model_does() {
    let generator = Generator::default();
    let rng = &mut consensusctl_core::simulation::Rng::new(1, 0);
    let mut store = Store::default();
    let mut model = Model::default();
    let mut compare = |user: &str, op| {
        let payload =
            Payload::Client(Credential::Certificate(user.to_owned()), Command { session: None, op });
        let reply = propose(&mut store, 1, &payload);
        model.begin_slot(store.applied());
        assert_eq!(reply, model.apply(NodeId(1), &payload, &reply), "{payload:?}");
    };
    for _ in 0..400 {
        for op in
            [add_user(ROOT, 0), role(ROOT, ROOT), Op::Auth(AuthOp::Enable), Op::Auth(generator.auth_op(rng))]
        {
            compare(ROOT, op);
        }
        for user in Generator::USERS {
            compare(user, generator.key_op(rng));
            compare(user, Op::Lease(generator.lease_op(rng)));
            compare(user, Op::Auth(generator.auth_op(rng)));
        }
    }
}

#[test]
fn a_user_may_do_with_a_lease_what_they_may_do_with_its_keys() {
    let [root, alice] = [ROOT, "alice"].map(|name| Credential::Certificate(name.to_owned()));
    for (key, reads, writes) in
        [("a", true, false), ("b", true, true), ("x", false, true), ("z", false, false)]
    {
        let store = &mut protected(StoreConfig::default());
        let attach = |key| Op::Put(PutRequest { lease: 7, ..super::put(key, "") });
        by(store, &root, Op::Lease(LeaseOp::Grant { id: 7, ttl: 9 })).unwrap();
        by(store, &root, attach(key)).unwrap();
        for (op, is_allowed) in [
            (Op::Lease(LeaseOp::List), reads),
            (Op::Lease(LeaseOp::Show { id: 7, keys: true }), reads),
            (Op::Lease(LeaseOp::Show { id: 7, keys: false }), reads || writes),
            (attach("d"), writes),
            (Op::Lease(LeaseOp::Revoke(7)), writes),
        ] {
            assert_eq!(by(store, &alice, op.clone()).is_ok(), is_allowed, "{op}, with the key {key}");
        }
    }
}

#[test]
fn an_operator_who_has_lost_the_password_can_disable_auth() {
    let mut store = protected(StoreConfig::default());
    assert_eq!(store.execute(&write("z")), Err(KvError::UserEmpty));
    store.disable_auth();
    store.execute(&write("z")).unwrap();
}
