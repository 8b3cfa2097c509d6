//! Cancels every call at each place where it waits, and repeats the call at another node.
//!
//! The client then takes a lock, and only after that can the first node continue. The model is the same script without
//! the cancelled call: the client must end with the same keys, lease, user and role. Calls that consist of several
//! requests are also cancelled between any two of these, in the tests of `QueueCall`.

use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::etcdserverpb::auth_client::AuthClient;
use consensusctl_client::proto::pb::etcdserverpb::kv_client::KvClient;
use consensusctl_client::proto::pb::etcdserverpb::lease_client::LeaseClient;
use consensusctl_client::proto::pb::v3electionpb::CampaignRequest;
use consensusctl_client::proto::pb::v3electionpb::election_client::ElectionClient;
use futures_util::future::join_all;
use prost_reflect::MethodDescriptor;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::{bytes, call, client_methods, connect, healthy_cluster, leader_and_follower, metric, open, run};
use crate::support::{Lab, TIMEOUT, eventually};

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
];

/// These methods would change the cluster under the other clients, or carry encoded commands. They get empty requests,
/// which have no effect. The tests in `interrupted` cancel real membership changes.
const ONLY_REFUSED: &[&str] = &[
    "AuthEnable",
    "MemberAdd",
    "MemberRemove",
    "MemberUpdate",
    "MemberPromote",
    "MoveLeader",
    "Downgrade",
    "Execute",
    "Batch",
    "Summarize",
];

/// What a call waits for when it is cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    /// The caller's message.
    Message,
    /// A way to the other nodes, so the call takes effect after its retry.
    Forwarding,
    /// The answer of the other nodes, so the call may take effect before its retry.
    Answer,
}

/// A client with keys, a lease, a user and a role of its own, which tests one method.
#[derive(Clone)]
struct Client {
    method: MethodDescriptor,
    name: String,
    lease: i64,
    /// The revision that created its key in the election.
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
        let key = bytes(&format!("{name}/key"));
        let queue = bytes(&format!("{name}/queue"));
        let own_key = bytes(&format!("{name}/queue/{lease:x}"));
        let leader = json!({"key": own_key, "rev": elected});
        match method {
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
            other if WITHOUT_ARGUMENTS.contains(&other) || ONLY_REFUSED.contains(&other) => json!({}),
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

    /// The result does not matter: a retry may find that its work is done.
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

/// Begins the call of each client at a node, and cancels all calls once they wait.
async fn begin_and_cancel(lab: &Lab, node: u64, clients: &[Client], wait: Wait) {
    match wait {
        Wait::Message => {}
        Wait::Forwarding => drop(run(lab, &format!("link set {node} all --cut"))),
        Wait::Answer => drop(run(lab, &format!("link set all {node} --cut"))),
    }
    let address = lab.address(node);
    let started = || metric(&address, "grpc_server_started_total");
    // A node may count a call of the service `KV` only once the call's message has arrived.
    let is_counted =
        |client: &&Client| wait != Wait::Message || client.method.parent_service().name() != "KV";
    let all_started = started() + clients.iter().filter(is_counted).count();
    let channel = connect(&address);
    let mut calls = JoinSet::new();
    for client in clients {
        let channel = channel.clone();
        let method = client.method.clone();
        let request = client.request(method.name());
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

/// Runs the script of one client for each method, and returns their final states.
async fn states_after(lab: &Lab, round: i64, cancelled_in: Option<Wait>) -> Vec<String> {
    let (leader, follower) = leader_and_follower(lab);
    let node = connect(&lab.address(leader));
    let methods = client_methods();
    let client = |(method, lease)| Client { method, name: format!("client-{lease}"), lease, elected: 0 };
    let mut clients: Vec<Client> = methods.iter().cloned().zip(1000 * round..).map(client).collect();
    join_all(clients.iter_mut().map(|client| client.prepare(&node, &methods))).await;
    if let Some(wait) = cancelled_in {
        begin_and_cancel(lab, follower, &clients, wait).await;
    }
    join_all(clients.iter().map(|client| client.call_and_take_lock(&node))).await;
    run(lab, "link heal");
    let is_idle = || metric(&lab.address(follower), "etcd_server_proposals_pending") == 0;
    eventually("the cancelled calls have ended", || is_idle().then_some(()));
    lab.wait_until("converged");
    join_all(clients.iter().map(async |client| patiently(async || client.state(&node).await).await.unwrap()))
        .await
}

async fn a_cancelled_call_changes_nothing_for_its_retry(protocol: &'static str) {
    let lab = healthy_cluster(protocol);
    let model = states_after(&lab, 1, None).await;
    assert!(
        model.contains(
            &r#"Unlock: [b"put", b"last"], TTL 600, roles Some(1), permissions Some(1)"#.to_owned()
        ),
        "{model:#?}"
    );
    for (wait, round) in [Wait::Message, Wait::Forwarding, Wait::Answer].into_iter().zip(2..) {
        let states = states_after(&lab, round, Some(wait)).await;
        let wrong: Vec<_> = states.iter().zip(&model).filter(|(state, expected)| state != expected).collect();
        assert!(wrong.is_empty(), "cancelled in {wait:?}; found and expected: {wrong:#?}");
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
