//! Cancels every call at each place where it waits, and repeats the call at another node.
//!
//! The client then takes a lock, and only after that can the first node continue. The model is the same script without
//! the cancelled call: the client must end with the same keys, lease, user and role. Calls that consist of several
//! requests are also cancelled between any two of these, in the tests of `QueueCall`.

use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::etcdserverpb::auth_client::AuthClient;
use consensusctl_client::proto::pb::etcdserverpb::cluster_client::ClusterClient;
use consensusctl_client::proto::pb::etcdserverpb::kv_client::KvClient;
use consensusctl_client::proto::pb::etcdserverpb::lease_client::LeaseClient;
use consensusctl_client::proto::pb::v3electionpb::CampaignRequest;
use consensusctl_client::proto::pb::v3electionpb::election_client::ElectionClient;
use consensusctl_core::Encode as _;
use consensusctl_kv::{Command, Op, PutRequest, RangeRequest};
use futures_util::future::join_all;
use prost_reflect::MethodDescriptor;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Request, Status};

use super::{bytes, call, client_methods, connect, healthy_cluster, leader_and_follower, metric, open, run};
use crate::support::{Gateway, Lab, Mode, TIMEOUT, eventually};

const WITHOUT_ARGUMENTS: &[&str] = &[
    "LeaseLeases",
    "UserList",
    "RoleList",
    "AuthStatus",
    "AuthDisable",
    "MemberList",
    "Alarm",
    "Status",
    "Defragment",
    "Hash",
    "HashKV",
    "Snapshot",
    "Open",
    "Downgrade",
];

/// The administrative methods, which would disturb the other test clients by changing the cluster.
///
/// The general test sends them only empty requests, which are refused. [`an_operators_calls`] tests their cancellation
/// one at a time.
const FOR_OPERATORS: [&str; 6] =
    ["MemberAdd", "MemberUpdate", "MemberRemove", "MoveLeader", "MemberPromote", "AuthEnable"];

const FAST_PATH: [&str; 7] =
    ["Range", "Put", "Txn", "DeleteRange", "LeaseGrant", "LeaseRevoke", "LeaseTimeToLive"];

/// What a call waits for when it is cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    /// The call waits for the caller's message.
    Message,
    /// The node's outgoing links are cut, so it cannot forward the call. The cancelled call can take effect only after
    /// its retry.
    Forwarding,
    /// The node's incoming links are cut, so it forwards the call but gets no answer. The cancelled call may take
    /// effect before its retry.
    Answer,
}

impl Wait {
    const ALL: [Self; 3] = [Self::Message, Self::Forwarding, Self::Answer];

    /// Makes the calls at a node wait at this point.
    fn cause(self, lab: &Lab, node: u64) {
        match self {
            Self::Message => {}
            Self::Forwarding => drop(run(lab, &format!("link set {node} all --cut"))),
            Self::Answer => drop(run(lab, &format!("link set all {node} --cut"))),
        }
    }
}

/// A client with keys, a lease, a user and a role of its own, which tests one method.
#[derive(Clone)]
struct Client {
    method: MethodDescriptor,
    name: String,
    lease: i64,
    /// The revision that created the client's key in the election.
    elected: i64,
}

/// Repeats a call while the cluster is unavailable, as a client would.
async fn patiently<T>(mut attempt: impl AsyncFnMut() -> Result<T, Status>) -> Result<T, Status> {
    let attempts = async {
        loop {
            match attempt().await {
                Err(error) if error.code() == Code::Unavailable => {}
                result => return result,
            }
        }
    };
    tokio::time::timeout(TIMEOUT, attempts).await.expect("the cluster answers")
}

impl Client {
    /// This client's request to a method.
    fn request(&self, method: &str) -> Value {
        let Self { name, lease, elected, .. } = self;
        let key = bytes(format!("{name}/key"));
        let queue = bytes(format!("{name}/queue"));
        let own_key = bytes(format!("{name}/queue/{lease:x}"));
        let leader = json!({"key": own_key, "rev": elected});
        let range = RangeRequest { key: format!("{name}/key").into(), ..RangeRequest::default() };
        let put =
            Op::Put(PutRequest { key: range.key.clone(), value: "encoded".into(), ..PutRequest::default() });
        match method {
            "Execute" => json!({"command": bytes(put.to_bytes())}),
            "Batch" => json!({"commands": [bytes(Command { session: None, op: put }.to_bytes())]}),
            "Summarize" => json!({"range": bytes(range.to_bytes())}),
            "Range" | "RangeStream" | "DeleteRange" => json!({"key": key}),
            "Put" => json!({"key": key, "value": bytes("put")}),
            "Txn" => json!({"success": [{"request_put": {"key": key, "value": bytes("txn")}}]}),
            "Compact" => json!({"revision": elected}),
            "Watch" => json!({"create_request": {"key": key}}),
            "LeaseGrant" => json!({"ID": lease, "TTL": 600}),
            "LeaseRevoke" | "LeaseKeepAlive" | "LeaseTimeToLive" => json!({"ID": lease}),
            "Lock" => json!({"name": queue, "lease": lease}),
            "Unlock" => json!({"key": own_key}),
            "Campaign" => json!({"name": queue, "lease": lease, "value": bytes("campaign")}),
            "Proclaim" => json!({"leader": leader, "value": bytes("proclaim")}),
            "Resign" => json!({"leader": leader}),
            "Leader" | "Observe" => json!({"name": queue}),
            "UserAdd" => json!({"name": name, "options": {"no_password": true}}),
            "UserGet" | "UserDelete" | "RoleAdd" => json!({"name": name}),
            "UserChangePassword" | "Authenticate" => json!({"name": name, "password": "secret"}),
            "UserGrantRole" => json!({"user": name, "role": name}),
            "UserRevokeRole" => json!({"name": name, "role": name}),
            "RoleGet" | "RoleDelete" => json!({"role": name}),
            "RoleGrantPermission" => json!({"name": name, "perm": {"key": key}}),
            "RoleRevokePermission" => json!({"role": name, "key": key}),
            other if WITHOUT_ARGUMENTS.contains(&other) || FOR_OPERATORS.contains(&other) => json!({}),
            other => panic!("{other} is new: give it a request here"),
        }
    }

    /// Creates everything that the method does not create itself.
    async fn prepare(&mut self, node: &Channel, methods: &[MethodDescriptor]) {
        let own = self.method.name();
        for name in ["LeaseGrant", "Put", "UserAdd", "RoleAdd", "UserGrantRole", "RoleGrantPermission"] {
            if name != own {
                self.call(node, methods.iter().find(|it| it.name() == name).unwrap()).await;
            }
        }
        if !matches!(own, "LeaseGrant" | "Lock" | "Campaign") {
            self.elected = self.campaign(node, "first").await.unwrap();
        }
    }

    /// Calls a method. The result does not matter: a retry may find that its work is done.
    async fn call(&self, node: &Channel, method: &MethodDescriptor) {
        drop(patiently(async || call(node, method, self.request(method.name())).await).await);
    }

    async fn campaign(&self, node: &Channel, value: &'static str) -> Result<i64, Status> {
        let request = CampaignRequest {
            name: format!("{}/queue", self.name).into(),
            lease: self.lease,
            value: value.into(),
        };
        let won =
            patiently(async || ElectionClient::new(node.clone()).campaign(request.clone()).await).await?;
        Ok(won.into_inner().leader.unwrap().rev)
    }

    async fn call_and_take_lock(&self, node: &Channel) {
        self.call(node, &self.method).await;
        let elected = self.campaign(node, "last").await;
        assert_eq!(
            elected.is_ok(),
            self.method.name() != "LeaseRevoke",
            "{}: {elected:?}",
            self.method.name()
        );
    }

    /// Everything that belongs to this client, without its name.
    async fn state(&self, node: &Channel) -> Result<String, Status> {
        let name = &self.name;
        let range = pb::RangeRequest {
            key: format!("{name}/").into(),
            range_end: format!("{name}0").into(),
            ..Default::default()
        };
        let keys = KvClient::new(node.clone()).range(range).await?.into_inner().kvs;
        let values: Vec<_> = keys.into_iter().map(|kv| kv.value).collect();
        let lease = pb::LeaseTimeToLiveRequest { id: self.lease, keys: false };
        let ttl = LeaseClient::new(node.clone()).lease_time_to_live(lease).await?.into_inner().granted_ttl;
        let mut auth = AuthClient::new(node.clone());
        let user =
            patiently(async || auth.user_get(pb::AuthUserGetRequest { name: name.clone() }).await).await;
        let role =
            patiently(async || auth.role_get(pb::AuthRoleGetRequest { role: name.clone() }).await).await;
        let roles = user.ok().map(|user| user.get_ref().roles.len());
        let permissions = role.ok().map(|role| role.get_ref().perm.len());
        Ok(format!(
            "{}: {values:?}, TTL {ttl}, roles {roles:?}, permissions {permissions:?}",
            self.method.name()
        ))
    }
}

/// Begins calls at the server with this address, and cancels all of them once they wait.
async fn begin_and_cancel(
    address: &str,
    channel: &Channel,
    requests: Vec<(MethodDescriptor, Value)>,
    wait: Wait,
) {
    let started = || metric(address, "grpc_server_started_total");
    // A node counts a call on the fast path only once the call's message has arrived.
    let is_counted = |method: &MethodDescriptor| wait != Wait::Message || !FAST_PATH.contains(&method.name());
    let all_started = started() + requests.iter().filter(|(method, _)| is_counted(method)).count();
    let mut calls = JoinSet::new();
    for (method, request) in requests {
        let channel = channel.clone();
        calls.spawn(async move {
            match wait {
                Wait::Message => drop(open(&channel, &method, Request::new(tokio_stream::pending())).await),
                Wait::Forwarding | Wait::Answer => drop(call(&channel, &method, request).await),
            }
        });
    }
    eventually("all calls have arrived", || (started() >= all_started).then_some(()));
    calls.shutdown().await;
}

/// Lets the cancelled calls at a node run to their end.
fn release(lab: &Lab, node: u64) {
    run(lab, "link heal");
    let is_idle = || metric(&lab.address(node), "etcd_server_proposals_pending") == 0;
    eventually("the cancelled calls have ended", || is_idle().then_some(()));
}

/// Runs the script of one client for each method, and returns their final states. The calls that are cancelled go to the
/// gateway if there is one, and otherwise to a follower.
async fn states_after(
    lab: &Lab,
    gateway: Option<&Gateway>,
    round: i64,
    cancelled_in: Option<Wait>,
) -> Vec<String> {
    let (leader, follower) = leader_and_follower(lab);
    let node = connect(&lab.address(leader));
    let methods = client_methods();
    let client = |(method, lease)| Client { method, name: format!("client-{lease}"), lease, elected: 0 };
    let mut clients: Vec<Client> = methods.iter().cloned().zip(1000 * round..).map(client).collect();
    join_all(clients.iter_mut().map(|client| client.prepare(&node, &methods))).await;
    if let Some(wait) = cancelled_in {
        wait.cause(lab, follower);
        let address = gateway.map_or_else(|| lab.address(follower), |gateway| gateway.address.clone());
        let requests =
            clients.iter().map(|client| (client.method.clone(), client.request(client.method.name())));
        begin_and_cancel(&address, &connect(&address), requests.collect(), wait).await;
    }
    join_all(clients.iter().map(|client| client.call_and_take_lock(&node))).await;
    release(lab, follower);
    lab.wait_until("converged");
    join_all(clients.iter().map(async |client| patiently(async || client.state(&node).await).await.unwrap()))
        .await
}

async fn a_cancelled_call_changes_nothing_for_its_retry(protocol: &'static str) {
    let lab = healthy_cluster(protocol);
    let model = states_after(&lab, None, 1, None).await;
    assert!(
        model.contains(
            &r#"Unlock: [b"put", b"last"], TTL 600, roles Some(1), permissions Some(1)"#.to_owned()
        ),
        "{model:#?}"
    );
    assert!(model.iter().any(|state| state.starts_with(r#"Batch: [b"encoded""#)), "{model:#?}");
    let gateway = Gateway::start(&lab, &[]);
    // A gateway goes around a node that is cut off, so its calls are cancelled wherever they happen to be.
    let cases = Wait::ALL.map(|wait| (None, wait)).into_iter().chain([(Some(&gateway), Wait::Forwarding)]);
    for ((gateway, wait), round) in cases.zip(2..) {
        let states = states_after(&lab, gateway, round, Some(wait)).await;
        let wrong: Vec<_> = states.iter().zip(&model).filter(|(state, expected)| state != expected).collect();
        assert!(wrong.is_empty(), "round {round}, cancelled in {wait:?}; found and expected: {wrong:#?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn on_raft() {
    a_cancelled_call_changes_nothing_for_its_retry("raft").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_pbft() {
    a_cancelled_call_changes_nothing_for_its_retry("pbft").await;
}

fn connect_as_operator(lab: &Lab, node: u64) -> Channel {
    let pem = std::fs::read(lab.operator()).unwrap();
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(&pem))
        .identity(Identity::from_pem(&pem, &pem));
    Endpoint::from_shared(format!("https://{}", lab.address(node)))
        .unwrap()
        .tls_config(tls)
        .unwrap()
        .connect_lazy()
}

/// The id and the URL of each member beyond the first four.
async fn added_members(node: &Channel) -> Vec<String> {
    let request = pb::MemberListRequest { linearizable: true };
    let listed =
        patiently(async || ClusterClient::new(node.clone()).member_list(request).await).await.unwrap();
    let added = listed.into_inner().members.into_iter().filter(|member| member.id > 4);
    added
        .map(|member| format!("{} {}", member.id, member.peer_ur_ls[0].rsplit('/').next().unwrap()))
        .collect()
}

/// Cancels the operator's calls. Runs only on Raft, because PBFT takes no membership change that the operator has not
/// signed.
#[tokio::test(flavor = "multi_thread")]
async fn an_operators_calls() {
    let methods = client_methods();
    let method = |name: &str| methods.iter().find(|method| method.name() == name).unwrap();
    for wait in [Wait::Forwarding, Wait::Answer] {
        let lab = healthy_cluster("raft");
        for name in FOR_OPERATORS {
            let (leader, follower) = leader_and_follower(&lab);
            let node = connect_as_operator(&lab, leader);
            let prepare = async |name, request| call(&node, method(name), request).await.unwrap();
            let (request, expected): (Value, &[&str]) = match name {
                "MemberAdd" => {
                    (json!({"peerURLs": ["https://127.0.0.1:1"], "isLearner": true}), &["5 127.0.0.1:1"])
                }
                "MemberUpdate" => (json!({"ID": 5, "peerURLs": ["https://127.0.0.1:2"]}), &["5 127.0.0.1:2"]),
                "MemberRemove" => (json!({"ID": 5}), &[]),
                "MoveLeader" => (json!({"targetID": leader % 4 + 1}), &[]),
                "MemberPromote" => {
                    prepare("MemberAdd", json!({"peerURLs": ["https://127.0.0.1:3"], "isLearner": true}))
                        .await;
                    (json!({"ID": 6}), &["6 127.0.0.1:3"])
                }
                _ => {
                    prepare("UserAdd", json!({"name": "root", "password": "secret"})).await;
                    prepare("UserGrantRole", json!({"user": "root", "role": "root"})).await;
                    (json!({}), &["6 127.0.0.1:3"])
                }
            };
            run(&lab, &format!("kv put barrier 1 --endpoints {} --timeout 60s", lab.address(follower)));
            wait.cause(&lab, follower);
            let cancelled = vec![(method(name).clone(), request.clone())];
            begin_and_cancel(&lab.address(follower), &connect_as_operator(&lab, follower), cancelled, wait)
                .await;
            // The retry may find that its work is done.
            drop(patiently(async || call(&node, method(name), request.clone()).await).await);
            release(&lab, follower);
            assert_eq!(added_members(&node).await, expected, "{name}, cancelled in {wait:?}");
        }
        assert_ne!(lab.run(&["kv", "get", "barrier"]).code, 0, "auth is enabled");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_calls_of_a_leader_do_not_get_in_each_others_way() {
    let lab = Lab::up(1, Mode::InProcess);
    let node = connect(&lab.address(1));
    let methods = client_methods();
    let method = |name: &str| methods.iter().find(|method| method.name() == name).unwrap();
    let mut client =
        Client { method: method("Resign").clone(), name: "leader".to_owned(), lease: 1, elected: 0 };
    client.prepare(&node, &methods).await;
    let make = |name| call(&node, method(name), client.request(name));
    let (_, resigned) = tokio::join!(join_all(["Proclaim"; 20].map(make)), make("Resign"));
    resigned.unwrap();
}
