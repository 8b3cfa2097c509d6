//! Authorization while auth is enabled: each call, by each principal, on each path and protocol, compared with the
//! table in `docs/reference/permissions.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use consensusctl_client::proto::pb::etcdserverpb::SnapshotRequest;
use consensusctl_client::proto::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use consensusctl_client::proto::pb::session::SummarizeResponse;
use consensusctl_core::{Encode as _, NodeId};
use consensusctl_kv::{
    Alarm, AlarmKind, AlarmOp, AuthOp, BACKUP_ROLE, CompactionRequest, DeleteRangeRequest, KeyRange, KvError,
    LeaseOp, Op, PutRequest, RangeRequest, ReadSummary, TxnOp, TxnRequest,
};
use futures_util::future::join_all;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::codec::CompressionEncoding;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};
use tonic_prost::ProstCodec;

use crate::support::{Gateway, Lab, Mode, TIMEOUT, eventually, files, http};

/// A call: its name in the table, its path for JSON, its request, and the request in the store's own encoding.
struct Call(&'static str, &'static str, Value, Option<Op>);

/// All calls for clients. They concern the keys of `alice`, and do no harm if they are allowed.
#[rustfmt::skip]
fn calls() -> Vec<Call> {
    let key = text("a/k");
    let lock = text("a/lock");
    let election = text("a/election");
    let leader = json!({"leader": {"name": election, "key": text("a/election/7"), "rev": 1}});
    let range = RangeRequest { key: "a/k".into(), ..RangeRequest::default() };
    let txn = TxnRequest { failure: vec![TxnOp::Range(range.clone())], ..TxnRequest::default() };
    let alarm = Alarm { kind: AlarmKind::NoSpace, member: NodeId(99) };
    let auth = |op| Some(Op::Auth(op));
    let lease = |op| Some(Op::Lease(op));
    let no = || "none".to_owned();
    vec![
        Call("SessionService/Summarize", "", json!({"range": STANDARD.encode(range.to_bytes()), "limit": 1000}), None),
        Call("KV/Range", "kv/range", json!({"key": key}), Some(Op::Range(range))),
        Call("KV/RangeStream", "", json!({"key": key}), None),
        Call("KV/Range", "kv/range", json!({"key": key, "serializable": true}), None),
        Call("KV/Put", "kv/put", json!({"key": key}), Some(Op::Put(PutRequest { key: "a/k".into(), ..PutRequest::default() }))),
        Call("KV/DeleteRange", "kv/deleterange", json!({"key": key}),
            Some(Op::DeleteRange(DeleteRangeRequest { key: "a/k".into(), ..DeleteRangeRequest::default() }))),
        Call("KV/Txn", "kv/txn", json!({"success": [{"request_txn": {"failure": [{"request_put": {"key": key}}]}}]}), Some(Op::Txn(txn))),
        Call("KV/Compact", "kv/compaction", json!({"revision": 1_000_000}), Some(Op::Compact(CompactionRequest { revision: 1_000_000 }))),
        Call("Watch/Watch", "watch", json!({"create_request": {"key": key}}), None),
        Call("Lease/LeaseGrant", "lease/grant", json!({"TTL": 600}), lease(LeaseOp::Grant { id: 7, ttl: 600 })),
        Call("Lease/LeaseRevoke", "lease/revoke", json!({"ID": 8}), lease(LeaseOp::Revoke(8))),
        Call("Lease/LeaseKeepAlive", "lease/keepalive", json!({"ID": 7}), lease(LeaseOp::KeepAlive(vec![7]))),
        Call("Lease/LeaseTimeToLive", "lease/timetolive", json!({"ID": 7}), lease(LeaseOp::Show { id: 7, keys: true })),
        Call("Lease/LeaseLeases", "lease/leases", json!({}), lease(LeaseOp::List)),
        Call("Lock/Lock", "lock/lock", json!({"name": lock, "lease": 7}), None),
        Call("Lock/Unlock", "lock/unlock", json!({"key": text("a/unlocked")}), None),
        Call("Election/Campaign", "election/campaign", json!({"name": election, "lease": 7}), None),
        Call("Election/Proclaim", "election/proclaim", leader.clone(), None),
        Call("Election/Leader", "election/leader", json!({"name": election}), None),
        Call("Election/Observe", "election/observe", json!({"name": election}), None),
        Call("Election/Resign", "election/resign", leader, None),
        Call("Auth/Authenticate", "auth/authenticate", json!({"name": "eve", "password": "eve"}), auth(AuthOp::Challenge(no()))),
        Call("Auth/AuthStatus", "auth/status", json!({}), auth(AuthOp::Status)),
        Call("Auth/AuthEnable", "auth/enable", json!({}), auth(AuthOp::Enable)),
        Call("Auth/AuthDisable", "auth/disable", json!({}), auth(AuthOp::Disable)),
        Call("Auth/UserAdd", "auth/user/add", json!({"name": "eve", "password": "x"}), auth(AuthOp::AddUser { name: "eve".to_owned(), password: None })),
        Call("Auth/UserGet", "auth/user/get", json!({"name": "alice"}), auth(AuthOp::ShowUser("alice".to_owned()))),
        Call("Auth/UserList", "auth/user/list", json!({}), auth(AuthOp::ListUsers)),
        Call("Auth/UserDelete", "auth/user/delete", json!({"name": "none"}), auth(AuthOp::DeleteUser(no()))),
        Call("Auth/UserChangePassword", "auth/user/changepw", json!({"name": "none", "password": "x"}), None),
        Call("Auth/UserGrantRole", "auth/user/grant", json!({"user": "none"}), auth(AuthOp::GrantRole { user: no(), role: no() })),
        Call("Auth/UserRevokeRole", "auth/user/revoke", json!({"name": "none"}), auth(AuthOp::RevokeRole { user: no(), role: no() })),
        Call("Auth/RoleAdd", "auth/role/add", json!({"name": "a"}), auth(AuthOp::AddRole("a".to_owned()))),
        Call("Auth/RoleGet", "auth/role/get", json!({"role": "a"}), auth(AuthOp::ShowRole("a".to_owned()))),
        Call("Auth/RoleList", "auth/role/list", json!({}), auth(AuthOp::ListRoles)),
        Call("Auth/RoleDelete", "auth/role/delete", json!({"role": "none"}), auth(AuthOp::DeleteRole(no()))),
        Call("Auth/RoleGrantPermission", "auth/role/grant", json!({"name": "none", "perm": {"key": key}}), None),
        Call("Auth/RoleRevokePermission", "auth/role/revoke", json!({"role": "none"}), auth(AuthOp::RevokePermission { role: no(), keys: KeyRange::ALL })),
        Call("Maintenance/Alarm (list)", "maintenance/alarm", json!({}), Some(Op::Alarm(AlarmOp::List))),
        Call("Maintenance/Alarm", "maintenance/alarm", json!({"action": 1, "alarm": 1, "memberID": 99}), Some(Op::Alarm(AlarmOp::Disarm(alarm)))),
        Call("Maintenance/Status", "maintenance/status", json!({}), None),
        Call("Maintenance/Defragment", "maintenance/defragment", json!({}), None),
        Call("Maintenance/Hash", "maintenance/hash", json!({}), None),
        Call("Maintenance/HashKV", "maintenance/hashkv", json!({}), None),
        Call("Maintenance/Snapshot", "maintenance/snapshot", json!({}), None),
        Call("Maintenance/MoveLeader", "maintenance/transfer-leadership", json!({"targetID": 99}), None),
        Call("Maintenance/Downgrade", "maintenance/downgrade", json!({}), None),
        Call("Cluster/MemberList", "cluster/member/list", json!({}), None),
        Call("Cluster/MemberAdd", "cluster/member/add", json!({}), None),
        Call("Cluster/MemberRemove", "cluster/member/remove", json!({"ID": 99}), None),
        Call("Cluster/MemberUpdate", "cluster/member/update", json!({"ID": 99}), None),
        Call("Cluster/MemberPromote", "cluster/member/promote", json!({"ID": 99}), None),
        Call("SessionService/Open", "", json!({}), Some(Op::OpenSession)),
    ]
}

fn text(bytes: &str) -> String {
    STANDARD.encode(bytes)
}

/// Parses the table in `docs/reference/permissions.md`. Maps each `Service/Method` to the users that may call it, and
/// to the other permitted callers.
fn table() -> BTreeMap<String, (String, String)> {
    let page = fs::read_to_string("docs/reference/permissions.md").unwrap();
    let section = page.split("\n## ").find(|section| section.starts_with("Who may do what")).unwrap();
    let mut table = BTreeMap::new();
    for line in section.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<_> = line.split('|').map(str::trim).collect();
        let (service, methods) = cells[1].split_once(": ").unwrap();
        for method in methods.split(", ") {
            let name = format!("{service}/{method}").replace('`', "");
            table.insert(name, (cells[2].to_owned(), cells[3].to_owned()));
        }
    }
    table
}

/// The principals. `alice` has the permissions that the calls need, and `eve` has none. `saver` may save backups.
const PRINCIPALS: [&str; 8] = ["anonymous", "forger", "eve", "saver", "alice", "root", "node-2", "operator"];

fn may((users, others): &(String, String), principal: &str) -> bool {
    let users: &[&str] = match users.as_str() {
        "anyone" => &PRINCIPALS,
        "every user" => &["eve", "saver", "alice", "root"],
        "the role `consensusctl-backup`" => &["saver", "root"],
        "`root`" => &["root"],
        permitted if permitted.starts_with("users who") => &["alice", "root"],
        other => panic!("who is {other:?}?"),
    };
    users.contains(&principal) || (principal == "operator" && others.contains("the operator"))
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Path {
    /// Plain gRPC, which takes the fast path if there is one.
    Fast,
    /// Compressed gRPC, which never takes the fast path.
    Router,
    Json,
    Execute,
}

const PATHS: [Path; 4] = [Path::Fast, Path::Router, Path::Json, Path::Execute];

/// A test client that calls one server under one identity.
struct Principal {
    address: String,
    token: Option<String>,
    channel: Channel,
    has_certificate: bool,
}

/// The part of a watch's response that says why it was refused.
#[derive(Clone, PartialEq, prost::Message)]
struct Watched {
    #[prost(string, tag = "6")]
    cancel_reason: String,
}

fn methods() -> Vec<MethodDescriptor> {
    let descriptors = consensusctl_client::proto::pb::DESCRIPTORS;
    let pool = DescriptorPool::decode(descriptors).unwrap();
    pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
}

fn name_of(method: &MethodDescriptor) -> String {
    format!("{}/{}", method.parent_service().name(), method.name())
}

impl Principal {
    fn new(lab: &Lab, address: &str, principal: &str, token: Option<String>) -> Self {
        let file = lab.operator().with_file_name(format!("{principal}.pem"));
        let has_certificate = file.exists();
        let scheme = if has_certificate { "https" } else { "http" };
        let mut endpoint = Channel::from_shared(format!("{scheme}://{address}")).unwrap();
        if let Ok(own) = fs::read(&file) {
            let authority = Certificate::from_pem(fs::read(file.with_file_name("authority.crt")).unwrap());
            let tls =
                ClientTlsConfig::new().ca_certificate(authority).identity(Identity::from_pem(&own, &own));
            endpoint = endpoint.tls_config(tls).unwrap();
        }
        Self { address: address.to_owned(), token, channel: endpoint.connect_lazy(), has_certificate }
    }

    /// The error of a call, which is empty if it succeeds. `None` if the call cannot be made on this path.
    async fn call(
        &self,
        methods: &[MethodDescriptor],
        Call(name, json_path, body, op): &Call,
        path: Path,
    ) -> Option<String> {
        let (name, body) = match path {
            Path::Json if json_path.is_empty() || self.has_certificate => return None,
            Path::Json => {
                let address = self.address.clone();
                let token = self.token.clone();
                let path = *json_path;
                let body = body.clone();
                let first = move || next(&mut post(&address, token.as_deref(), path, &body));
                let line = tokio::task::spawn_blocking(first).await.unwrap();
                let errors = [&line["error"]["message"], &line["error"], &line["result"]["cancel_reason"]];
                return Some(errors.into_iter().find_map(Value::as_str).unwrap_or_default().to_owned());
            }
            Path::Execute => {
                ("SessionService/Execute", json!({"command": STANDARD.encode(op.as_ref()?.to_bytes())}))
            }
            Path::Fast | Path::Router => (name.trim_end_matches(" (list)"), body.clone()),
        };
        let method = methods.iter().find(|method| name_of(method) == name).unwrap();
        let message = DynamicMessage::deserialize(method.input(), &body).unwrap();
        let answer = if name == "Watch/Watch" {
            self.grpc::<Watched>(method, message, path).await.map(|watched| watched.cancel_reason)
        } else if name == "SessionService/Summarize" {
            match self.grpc::<SummarizeResponse>(method, message, path).await {
                // A gateway.
                Err(status) if status.code() == tonic::Code::Unimplemented => return None,
                answer => answer.map(|SummarizeResponse { summary, .. }| {
                    let is_it = |error: &KvError| ReadSummary::of(Err(*error), 1000).to_bytes() == summary;
                    KvError::ALL.into_iter().find(is_it).map_or_default(|error| error.to_string())
                }),
            }
        } else {
            self.grpc::<()>(method, message, path).await.map(|()| String::new())
        };
        Some(answer.unwrap_or_else(|status| status.message().to_owned()))
    }

    /// The first message of a call's response.
    async fn grpc<R>(
        &self,
        method: &MethodDescriptor,
        message: DynamicMessage,
        path: Path,
    ) -> Result<R, tonic::Status>
    where
        R: prost::Message + Default + 'static,
    {
        let mut client = tonic::client::Grpc::new(self.channel.clone());
        if path == Path::Router {
            client = client.send_compressed(CompressionEncoding::Gzip);
        }
        client.ready().await.unwrap();
        let mut request = tonic::Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name()).try_into().unwrap();
        let mut responses = client.server_streaming(request, path, ProstCodec::default()).await?.into_inner();
        Ok(responses.message().await?.unwrap_or_default())
    }
}

/// Makes a call with JSON. In this version of HTTP, the response is not divided into chunks.
fn post(address: &str, token: Option<&str>, path: &str, body: &Value) -> BufReader<TcpStream> {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let token = token.map_or_default(|token| format!("Authorization: {token}\r\n"));
    let body = body.to_string();
    write!(stream, "POST /v3/{path} HTTP/1.0\r\n{token}Content-Length: {}\r\n\r\n{body}", body.len())
        .unwrap();
    BufReader::new(stream)
}

/// The next object in a response.
fn next(response: &mut BufReader<TcpStream>) -> Value {
    let line = response.lines().map(Result::unwrap).find(|line| line.starts_with('{'));
    serde_json::from_str(&line.unwrap()).unwrap()
}

#[track_caller]
fn must(address: &str, token: Option<&str>, path: &str, body: &Value) -> Value {
    let response = next(&mut post(address, token, path, body));
    assert!(response["error"].is_null(), "{path}: {response}");
    response
}

fn log_in(address: &str, name: &str) -> String {
    let response = must(address, None, "auth/authenticate", &json!({"name": name, "password": name}));
    response["token"].as_str().unwrap().to_owned()
}

/// Starts a cluster with the users, whose passwords are their names, and with the keys and the lease that the calls
/// need.
fn prepared(protocol: &'static str) -> Lab {
    let lab = Lab::of(protocol, if protocol == "raft" { 3 } else { 4 }, Mode::InProcess);
    lab.start().ok();
    let keys = json!({"permType": 2, "key": text("a/"), "range_end": text("a0")});
    let users = ["root", "alice", "eve", "saver"]
        .map(|name| ("auth/user/add", json!({"name": name, "password": name})));
    for (path, body) in users.into_iter().chain([
        ("auth/user/grant", json!({"user": "root", "role": "root"})),
        ("auth/user/grant", json!({"user": "saver", "role": BACKUP_ROLE})),
        ("auth/role/add", json!({"name": "a"})),
        ("auth/role/grant", json!({"name": "a", "perm": keys})),
        ("auth/user/grant", json!({"user": "alice", "role": "a"})),
        ("lease/grant", json!({"ID": 7, "TTL": 600})),
        ("kv/put", json!({"key": text("a/election/7"), "lease": 7})),
    ]) {
        must(&lab.address(1), None, path, &body);
    }
    lab
}

fn enable(lab: &Lab) {
    must(&lab.address(1), None, "auth/enable", &json!({}));
}

fn is_unavailable(error: &str) -> bool {
    ["timed out", "no leader"].iter().any(|why| error.contains(why))
}

fn is_denial(error: &str) -> bool {
    KvError::ALL.into_iter().any(|denial| denial.is_denial() && error.contains(&denial.to_string()))
}

#[test]
fn the_table_and_the_calls_here_cover_every_method_for_clients() {
    let is_for_clients = |method: &&MethodDescriptor| !method.full_name().starts_with("consensusctl.");
    let mut all: BTreeSet<_> = methods().iter().filter(is_for_clients).map(name_of).collect();
    all.extend(
        ["SessionService/Open", "SessionService/Summarize", "Maintenance/Alarm (list)"].map(str::to_owned),
    );
    assert_eq!(table().into_keys().collect::<BTreeSet<_>>(), all);
    assert_eq!(calls().iter().map(|call| call.0.to_owned()).collect::<BTreeSet<_>>(), all);
}

async fn principals_may_do_what_the_table_says(protocol: &'static str) {
    let lab = prepared(protocol);
    // Its own user has more rights than most of its callers.
    let gateway = Gateway::start(&lab, &["--user", "root:root", "--timeout", "30s"]);
    enable(&lab);
    let node = lab.address(1);
    let table = table();
    let methods = methods();
    let root = log_in(&node, "root");
    let mut callers = Vec::new();
    for principal in PRINCIPALS {
        // Tokens are used at other ports than the one that made them.
        let token = match principal {
            "eve" | "saver" | "alice" | "root" => Some(log_in(&lab.address(2), principal)),
            "forger" => Some(format!("{}AAAAAAAA", &root[..root.len() - 8])),
            _ => None,
        };
        for address in [&node, &gateway.address] {
            let caller = Principal::new(&lab, address, principal, token.clone());
            if *address == node || !caller.has_certificate {
                callers.push((principal, caller));
            }
        }
    }
    let check = async |call: &Call| {
        for ((principal, caller), path) in callers.iter().flat_map(|caller| PATHS.map(|path| (caller, path)))
        {
            let may = may(&table[call.0], principal);
            match call.0 {
                "Auth/AuthDisable" if may => continue,
                "Lease/LeaseRevoke" => {
                    next(&mut post(&node, Some(&root), "lease/grant", &json!({"ID": 8, "TTL": 600})));
                    must(&node, Some(&root), "kv/put", &json!({"key": text("a/revoked"), "lease": 8}));
                }
                _ => {}
            }
            let Some(mut error) = caller.call(&methods, call, path).await else { continue };
            let deadline = Instant::now() + TIMEOUT;
            while is_unavailable(&error) && Instant::now() < deadline {
                error = caller.call(&methods, call, path).await.unwrap();
            }
            let port = if caller.address == node { "node" } else { "gateway" };
            let what = format!("{} by {principal} at the {port}, {path:?}: {error:?}", call.0);
            assert_eq!(is_denial(&error), !may, "{what}");
            // Most of the others fail, because they name things that do not exist.
            let must_succeed = may
                && table[call.0].0 != "`root`"
                && !["Election/Proclaim", "Maintenance/Downgrade"].contains(&call.0);
            assert!(
                error.is_empty()
                    || !must_succeed
                    || error.contains("lease already exists")
                    || call.0 == "Lease/LeaseRevoke"
                    // The snapshots that earlier calls have abandoned may not have ended yet.
                    || error.contains("snapshot streams"),
                "{what}"
            );
        }
    };
    join_all(calls().iter().map(check)).await;
    // A token is a secret, and the last 32 bytes are its key.
    let token = URL_SAFE_NO_PAD.decode(&root).unwrap();
    let (public, secret) = token.split_at(token.len() - 32);
    let logs: Vec<u8> =
        files(&lab.node_dir(3)).iter().flat_map(|file| fs::read(file).unwrap_or_default()).collect();
    let has = |bytes: &[u8]| logs.windows(bytes.len()).any(|window| window == bytes);
    assert!(has(public) && !has(secret));
}

#[tokio::test(flavor = "multi_thread")]
async fn principals_may_do_what_the_table_says_on_raft() {
    principals_may_do_what_the_table_says("raft").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn principals_may_do_what_the_table_says_on_pbft() {
    principals_may_do_what_the_table_says("pbft").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_missed_auth_enable_serves_nobody_without_a_login() {
    for protocol in ["raft", "pbft"] {
        let lab = prepared(protocol);
        lab.wait_until("converged");
        lab.run(&["partition", "--isolate", "3"]).ok();
        lab.run(&["kill", "3"]).ok();
        eventually("auth is enabled", || (lab.run(&["auth", "enable"]).code == 0).then_some(()));
        lab.run(&["cluster", "restart", "3"]).ok();
        let table = table();
        let methods = methods();
        let calls = calls();
        let caller = Principal::new(&lab, &lab.address(3), "anonymous", None);
        let private = || {
            let private = calls.iter().filter(|call| table[call.0].0 != "anyone");
            private.flat_map(|call| PATHS.map(|path| (call, path)))
        };
        let check = async |(call, path): (&Call, Path), patience| {
            let answer = tokio::time::timeout(patience, caller.call(&methods, call, path)).await;
            let Ok(Some(error)) = answer else { return };
            assert!(
                is_denial(&error) || is_unavailable(&error),
                "{protocol}: {} {path:?}: {error:?}",
                call.0
            );
        };
        // While it is cut off, and while it catches up.
        join_all(private().map(|call| check(call, Duration::from_secs(2)))).await;
        let operator = Principal::new(&lab, &lab.address(3), "operator", None);
        let snapshot = calls.iter().find(|call| call.0 == "Maintenance/Snapshot").unwrap();
        let error = operator.call(&methods, snapshot, Path::Fast).await.unwrap();
        // It needs no quorum to be allowed, but a Raft node needs one to execute its log.
        assert!(
            if protocol == "raft" { error.contains("only in its log") } else { error.is_empty() },
            "{error}"
        );
        let mut heal =
            lab.command(&["partition", "heal"]).stdout(std::process::Stdio::null()).spawn().unwrap();
        join_all(private().map(|call| check(call, TIMEOUT))).await;
        assert!(heal.wait().unwrap().success());
    }
}

#[test]
fn a_watch_gets_nothing_that_was_written_after_its_permission_ended() {
    for protocol in ["raft", "pbft"] {
        let lab = prepared(protocol);
        let gateway = Gateway::start(&lab, &["--user", "root:root", "--timeout", "30s"]);
        let ports = [lab.address(2), gateway.address.clone()];
        let watch = |token: Option<&str>| {
            ports.clone().map(|address| {
                let mut watch =
                    post(&address, token, "watch", &json!({"create_request": {"key": text("a/k")}}));
                assert!(next(&mut watch)["result"]["canceled"].is_null());
                watch
            })
        };
        let ended = |watches: [BufReader<TcpStream>; 2]| {
            for line in watches.map(|mut watch| next(&mut watch)) {
                assert!(line["error"].to_string().contains("permissions have changed"), "{protocol}: {line}");
            }
        };
        let anonymous = watch(None);
        enable(&lab);
        let token = log_in(&ports[0], "root");
        let root = |path: &str, body: Value| must(&ports[0], Some(&token), path, &body);
        root("kv/put", json!({"key": text("a/k")}));
        ended(anonymous);
        let mut alice = watch(Some(&log_in(&ports[1], "alice")));
        root("auth/role/add", json!({"name": "unrelated"}));
        root("kv/put", json!({"key": text("a/k")}));
        for line in alice.each_mut().map(next) {
            assert!(line["result"]["events"].is_array(), "{protocol}: {line}");
        }
        root("auth/user/revoke", json!({"name": "alice", "role": "a"}));
        root("kv/put", json!({"key": text("a/k")}));
        ended(alice);
    }
}

#[test]
fn a_gateway_does_not_lend_its_certificate_to_anonymous_callers() {
    let lab = prepared("raft");
    let config = lab.state_dir().join(&lab.name).join("cluster.toml");
    lab.run(&["keys", "certify", "--config", config.to_str().unwrap(), "--client", "alice"]).ok();
    let certificate = lab.operator().with_file_name("client-alice.pem");
    let certificate = ["--cert", certificate.to_str().unwrap()];
    let gateway = Gateway::start(&lab, &certificate);
    let put = || http(&gateway.address, "POST /v3/kv/put", &[], &json!({"key": text("a/k")}).to_string());
    assert_eq!(put().0, 200);
    enable(&lab);
    lab.run(&[&["kv", "put", "a/k", "hers", "--endpoints", &lab.address(1)][..], &certificate].concat()).ok();
    // The gateway does not know yet that auth is enabled, so it passes the first call on.
    for (_, body) in [put(), put()] {
        assert!(is_denial(&body), "{body}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_certificate_of_a_removed_member_allows_nothing() {
    let lab = prepared("raft");
    let former = Principal::new(&lab, &lab.address(1), "node-3", None);
    assert!(former.has_certificate);
    lab.run(&["member", "remove", "3", "--force", "--timeout", "60s"]).ok();
    enable(&lab);
    let table = table();
    let methods = methods();
    for call in calls().iter().filter(|call| table[call.0].0 != "anyone") {
        let error = former.call(&methods, call, Path::Fast).await.unwrap();
        assert!(is_denial(&error), "{}: {error:?}", call.0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_snapshots_do_not_block_the_backup_of_another_user() {
    for protocol in ["raft", "pbft"] {
        let lab = prepared(protocol);
        // More than the buffers of a stream hold.
        for key in 0..12 {
            let put = json!({"key": text(&key.to_string()), "value": "AAAA".repeat(35_000)});
            eventually("a put", || {
                next(&mut post(&lab.address(1), None, "kv/put", &put)).get("header").cloned()
            });
        }
        enable(&lab);
        let root = log_in(&lab.address(1), "root");
        let mut unread = Vec::new();
        for port in &lab.ports {
            let endpoint = Channel::from_shared(format!("http://127.0.0.1:{port}")).unwrap();
            let mut client = MaintenanceClient::new(endpoint.initial_stream_window_size(1).connect_lazy());
            let refusal = loop {
                let mut request = tonic::Request::new(SnapshotRequest {});
                request.metadata_mut().insert("token", root.parse().unwrap());
                match client.snapshot(request).await {
                    Ok(stream) => unread.push(stream),
                    Err(refusal) => break refusal,
                }
            };
            assert_eq!(refusal.code(), tonic::Code::ResourceExhausted, "{refusal}");
        }
        let file = lab.dir.path().join("saved.backup");
        lab.run(&["backup", "save", file.to_str().unwrap(), "--user", "saver:saver", "--timeout", "30s"])
            .ok();
    }
}
