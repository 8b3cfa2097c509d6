//! Clusters in one process. `examples/queue` tests the tutorial's way with processes.

mod mistakes;

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;

use consensusctl_core::machine::Context;
use consensusctl_core::{
    self as core, Configuration, Decode as _, Encode as _, FaultModel, Index, MemberSpec, MembershipChange,
    NodeId, Proposal, RequestId, State,
};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::connection::{Connection, node_client, tls_of};
use crate::pb::{self, execute_response};
use crate::replicated::{Call, Command, Outcome, Replicated};
use crate::service::has_joined;
use crate::{CallError, Client, Cluster, Error, Migration, Node, NodeOptions, Protocol, StateMachine, files};

const TIMEOUT: Duration = Duration::from_mins(2);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Sum(u64);

#[derive(Serialize, Deserialize)]
struct Add {
    amount: u64,
}

impl StateMachine for Sum {
    type Command = Add;
    /// The number of zeros to pad the reply with.
    type Query = usize;
    type Reply = (u64, String);

    fn apply(&mut self, Add { amount }: Add) -> Self::Reply {
        self.0 += amount;
        self.query(0)
    }

    fn query(&self, padding: usize) -> Self::Reply {
        (self.0, "0".repeat(padding))
    }
}

/// A second version with another encoding of its state, and a new field in its command.
#[derive(Clone, Default, Serialize, Deserialize)]
struct ScaledSum {
    total: u64,
}

#[derive(Serialize, Deserialize)]
struct ScaledAdd {
    amount: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    factor: Option<u64>,
}

impl StateMachine for ScaledSum {
    const VERSION: u32 = 2;

    type Command = ScaledAdd;
    type Query = usize;
    type Reply = (u64, String);

    fn apply(&mut self, ScaledAdd { amount, factor }: ScaledAdd) -> Self::Reply {
        self.total += amount * factor.unwrap_or(1);
        self.query(0)
    }

    fn query(&self, _padding: usize) -> Self::Reply {
        (self.total, String::new())
    }

    fn migration() -> Option<Migration<Self>> {
        Some(Migration::new(|Sum(total)| Self { total }))
    }
}

struct Site {
    cluster: Cluster,
    /// One more than the cluster has members.
    addresses: Vec<String>,
    dir: TempDir,
}

impl Site {
    fn new(protocol: Protocol, size: usize) -> Self {
        Self::of::<Sum>(protocol, size)
    }

    fn of<M: StateMachine>(protocol: Protocol, size: usize) -> Self {
        // A host of its own keeps other tests from the ports while a node is down. Only Linux has such hosts.
        let [a, b] = [(); 2].map(|()| rand::random_range(1..=254));
        let host = if cfg!(target_os = "linux") { format!("127.78.{a}.{b}") } else { "127.0.0.1".to_owned() };
        let ports: Vec<_> = (0..=size).map(|_| TcpListener::bind((&*host, 0)).unwrap()).collect();
        let addresses: Vec<_> = ports.iter().map(|port| port.local_addr().unwrap().to_string()).collect();
        let dir = tempfile::tempdir().unwrap();
        let mut cluster =
            Cluster::create::<M>(dir.path().join("operator"), protocol, &addresses[..size]).unwrap();
        cluster.set_timeout(TIMEOUT);
        Self { cluster, addresses, dir }
    }

    fn dir(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    async fn join<M: StateMachine>(&self, id: u64) -> Result<Node<M>, Error> {
        Node::join(self.cluster.invitation(id), self.dir(id), options()).await
    }

    async fn open<M: StateMachine>(&self, id: u64) -> Result<Node<M>, Error> {
        Node::open(self.dir(id), options()).await
    }
}

fn options() -> NodeOptions {
    NodeOptions { request_timeout: TIMEOUT, snapshot_log_bytes: 1024, ..NodeOptions::default() }
}

fn has_snapshot(dir: &std::path::Path) -> bool {
    let files = fs::read_dir(dir.join("data/snapshots")).unwrap();
    files.map(|file| file.unwrap().path()).any(|file| file.extension().is_some_and(|end| end == "snap"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_refuses_calls_beyond_its_limit_even_if_their_callers_have_given_up() {
    for protocol in [Protocol::Raft, Protocol::Pbft] {
        // Without a quorum, no call ends.
        let site = Site::new(protocol, 4);
        let node = site.join::<Sum>(1).await.unwrap();
        let call = async || timeout(Duration::ZERO, node.execute(&Add { amount: 1 })).await;
        let mut refused = None;
        while refused.is_none() {
            let calls = std::iter::repeat_with(call).take(1024);
            refused = futures_util::future::join_all(calls).await.into_iter().find_map(Result::ok);
        }
        let refusal = refused.unwrap().unwrap_err();
        assert!(
            matches!(&refusal, CallError::NotExecuted(why) if why.contains("too many calls")),
            "{refusal}"
        );
    }
}

/// Half of the nodes have the new program, so neither half is a quorum. On PBFT, a snapshot needs a quorum of equal
/// digests.
async fn programs_of_two_versions_agree(protocol: Protocol) {
    let mut site = Site::new(protocol, 4);
    let old = [site.join::<Sum>(1).await.unwrap(), site.join(2).await.unwrap()];
    let new = [site.join::<ScaledSum>(3).await.unwrap(), site.join(4).await.unwrap()];
    let mut total = 0;
    while !(1..=4).all(|id| has_snapshot(&site.dir(id))) {
        total = new[0].execute(&ScaledAdd { amount: 1, factor: None }).await.unwrap().0;
    }
    let scaled = ScaledAdd { amount: 1, factor: Some(10) };
    assert_eq!(new[0].execute(&scaled).await, Err(CallError::Unsupported { active_version: 1 }));
    assert!(matches!(site.cluster.upgrade(2).await, Err(Error::Invalid(_))));

    let mut upgraded = Vec::new();
    for node in old {
        let id = node.id();
        node.stop().await;
        upgraded.push(site.open::<ScaledSum>(id).await.unwrap());
    }
    site.cluster.upgrade(2).await.unwrap();
    assert_eq!(upgraded[0].execute(&scaled).await.unwrap().0, total + 10);

    let id = site.cluster.invite(&site.addresses[4]).await.unwrap();
    let joined = site.join::<ScaledSum>(id).await.unwrap();
    site.cluster.change_members(&[id], &[4]).await.unwrap();
    assert_eq!(joined.query(&0).await.unwrap().0, total + 10);
    assert_eq!(timeout(TIMEOUT, new[1].failed()).await.unwrap(), Error::Removed);
    let members = site.cluster.members().await.unwrap();
    assert_eq!(members.iter().map(|member| member.id).collect::<Vec<_>>(), [1, 2, 3, 5]);
    site.cluster.change_members(&[id], &[4]).await.expect("the goal already holds");

    let unwanted = site.cluster.invite(&site.addresses[3]).await.unwrap();
    let copy = site.dir.path().join("copy.json");
    fs::copy(site.cluster.invitation(unwanted), &copy).unwrap();
    site.cluster.change_members(&[], &[unwanted]).await.unwrap();
    let any_port = NodeOptions { listen: Some("127.0.0.1:0".to_owned()), ..options() };
    let barred = Node::<ScaledSum>::join(&copy, site.dir(unwanted), any_port).await.unwrap();
    assert_eq!(timeout(TIMEOUT, barred.failed()).await.unwrap(), Error::Removed);
}

#[tokio::test(flavor = "multi_thread")]
async fn programs_of_two_versions_agree_on_raft() {
    programs_of_two_versions_agree(Protocol::Raft).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn programs_of_two_versions_agree_on_pbft() {
    programs_of_two_versions_agree(Protocol::Pbft).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_program_names_its_version_when_it_finds_a_migrated_snapshot() {
    let mut site = Site::new(Protocol::Raft, 1);
    let node = site.join::<ScaledSum>(1).await.unwrap();
    site.cluster.upgrade(2).await.unwrap();
    let write_until_snapshot = async {
        while !has_snapshot(&site.dir(1)) {
            node.execute(&ScaledAdd { amount: 1, factor: None }).await.unwrap();
        }
    };
    timeout(TIMEOUT, write_until_snapshot).await.unwrap();
    node.stop().await;

    let error = site.open::<Sum>(1).await.err().unwrap();
    assert!(error.to_string().contains("has version 1 of the state machine"), "{error}");
    site.open::<ScaledSum>(1).await.unwrap().ready().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_names_the_node_that_it_cannot_reach() {
    let mut site = Site::new(Protocol::Raft, 1);
    let node = site.join::<Sum>(1).await.unwrap();
    let file = site.cluster.add_client().await.unwrap();
    node.stop().await;

    let error = Client::<Sum>::open(file).unwrap().execute(&Add { amount: 1 }).await.unwrap_err();
    assert!(matches!(&error, CallError::NotExecuted(why) if why.contains(&site.addresses[0])), "{error}");
}

/// A new member may have the address of a former one, which clients still list.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_only_invited_refuses_calls_at_once() {
    let mut site = Site::new(Protocol::Raft, 1);
    let _member = site.join::<Sum>(1).await.unwrap();
    let id = site.cluster.invite(&site.addresses[1]).await.unwrap();
    let _invited = site.join::<Sum>(id).await.unwrap();
    let identity = files::read(&site.cluster.add_client().await.unwrap()).unwrap();
    let mut node = node_client(&site.addresses[1], &tls_of(&identity).unwrap()).unwrap();

    let write = Command::Apply(Call::new::<Sum>(&Add { amount: 1 }).unwrap());
    let read = Command::Query(Call::new::<Sum>(&0).unwrap());
    for command in [write, read] {
        let request = pb::ExecuteRequest { command: command.to_bytes(), configuration_index: 0 };
        let result = node.execute(request).await.unwrap().into_inner().result;
        assert_eq!(
            result,
            Some(execute_response::Result::NotExecuted("node 2 is not known to vote".to_owned()))
        );
    }
}

#[test]
fn a_node_has_joined_once_it_votes() {
    let [voter, removed, learner, invited] = [1, 2, 3, 4].map(NodeId);
    let spec = |votes| MemberSpec::new(String::new(), votes);
    let change = MembershipChange::new(Index(0), [(voter, spec(true)), (learner, spec(false))].into());
    let members = Configuration::without_addresses([voter, removed]).after(&change, Index(1));
    let joined = [voter, removed, learner, invited].map(|id| has_joined(id, &members));
    assert_eq!(joined, [true, true, false, false]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_names_the_members_only_to_a_client_whose_list_is_older() {
    let mut site = Site::new(Protocol::Raft, 1);
    let _first = site.join::<Sum>(1).await.unwrap();
    let id = site.cluster.invite(&site.addresses[1]).await.unwrap();
    let _second = site.join::<Sum>(id).await.unwrap();
    site.cluster.change_members(&[id], &[]).await.unwrap();
    let identity = files::read(&site.cluster.add_client().await.unwrap()).unwrap();
    let mut node = node_client(&site.addresses[0], &tls_of(&identity).unwrap()).unwrap();
    let command = Command::Query(Call::new::<Sum>(&0).unwrap()).to_bytes();
    let mut members_after = async |configuration_index| {
        let request = pb::ExecuteRequest { command: command.clone(), configuration_index };
        let members = node.execute(request).await.unwrap().into_inner().configuration;
        members.map(|members| Configuration::from_bytes(members).unwrap())
    };

    let members = members_after(0).await.unwrap();
    assert!(members.is_voter(NodeId(id)));
    assert_eq!(members_after(members.index.0).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_cannot_upgrade_and_gets_only_replies_of_limited_size() {
    for (protocol, size) in [(Protocol::Raft, 1), (Protocol::Pbft, 4)] {
        let mut site = Site::new(protocol, size);
        let mut nodes = Vec::new();
        for id in 1..=size as u64 {
            nodes.push(site.join::<Sum>(id).await.unwrap());
        }
        let file = site.cluster.add_client().await.unwrap();
        let connection = Connection::open(&files::read(&file).unwrap(), None).unwrap();
        let outcome = connection.execute(&Command::Upgrade(2)).await;
        assert!(
            matches!(outcome, Err(CallError::NotExecuted(_)) | Ok(Outcome::Unsupported(1))),
            "{outcome:?}"
        );

        let client = Client::<Sum>::open(&file).unwrap();
        assert_eq!(client.execute(&Add { amount: 3 }).await.unwrap().0, 3, "no node has stopped");
        assert!(matches!(client.query(&(2 << 20)).await, Err(CallError::UnusableReply(_))));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_copy_of_the_operators_directory_reuses_no_id_and_can_change_the_members() {
    for protocol in [Protocol::Raft, Protocol::Pbft] {
        let mut site = Site::new(protocol, 4);
        let mut nodes = Vec::new();
        for id in 1..=4 {
            nodes.push(site.join::<Sum>(id).await.unwrap());
        }
        let copy = site.dir.path().join("copy");
        fs::create_dir(&copy).unwrap();
        fs::copy(site.dir.path().join("operator/operator.json"), copy.join("operator.json")).unwrap();
        let client = Client::<Sum>::open(site.cluster.add_client().await.unwrap()).unwrap();
        let fifth = site.cluster.invite(&site.addresses[4]).await.unwrap();
        nodes.push(site.join(fifth).await.unwrap());
        site.cluster.change_members(&[fifth], &[1]).await.unwrap();
        nodes.remove(0).stop().await;

        site.cluster = Cluster::open(&copy).unwrap();
        site.cluster.set_timeout(TIMEOUT);
        assert!(site.cluster.members().await.unwrap().iter().any(|member| member.id == fifth));
        let refusal = site.cluster.change_members(&[], &[fifth, 9]).await.unwrap_err();
        assert!(refusal.to_string().contains("never been a node 9"), "{refusal}");
        site.cluster.add_client().await.unwrap();
        let sixth = site.cluster.invite(&site.addresses[1]).await.unwrap();
        assert_eq!(sixth, 6);
        nodes.remove(0).stop().await;
        nodes.push(site.join(sixth).await.unwrap());
        site.cluster.change_members(&[sixth], &[2]).await.unwrap();
        assert_eq!(client.query(&0).await.unwrap().0, 0, "the first client still has its key");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn giving_up_a_replacement_that_never_started_costs_no_member() {
    for protocol in [Protocol::Raft, Protocol::Pbft] {
        let mut site = Site::new(protocol, 4);
        let mut nodes = Vec::new();
        for id in 1..=4 {
            nodes.push(site.join::<Sum>(id).await.unwrap());
        }
        let absent = site.cluster.invite(&site.addresses[4]).await.unwrap();
        site.cluster.set_timeout(Duration::from_secs(1));
        let waits_for_absent = |error: Error| error.to_string().ends_with(&format!("be removed: {absent}"));
        let begin = async {
            while !waits_for_absent(site.cluster.change_members(&[absent], &[3]).await.unwrap_err()) {}
        };
        timeout(TIMEOUT, begin).await.unwrap();
        site.cluster.set_timeout(TIMEOUT);
        site.cluster.change_members(&[], &[absent]).await.unwrap();
        let members = site.cluster.members().await.unwrap();
        assert_eq!(members.iter().map(|member| member.id).collect::<Vec<_>>(), [1, 2, 3, 4]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pbft_grows_to_a_higher_tolerance_while_a_member_is_down() {
    let mut site = Site::new(Protocol::Pbft, 6);
    let mut nodes = Vec::new();
    for id in 1..=6 {
        nodes.push(site.join::<Sum>(id).await.unwrap());
    }
    for node in &nodes {
        node.ready().await.unwrap();
    }
    nodes.pop().unwrap().stop().await;
    let seventh = site.cluster.invite(&site.addresses[6]).await.unwrap();
    nodes.push(site.join::<Sum>(seventh).await.unwrap());
    site.cluster.change_members(&[seventh], &[]).await.unwrap();
    nodes[5].execute(&Add { amount: 7 }).await.unwrap();
    assert_eq!(nodes[0].query(&0).await.unwrap().0, 7);
}

#[tokio::test(flavor = "multi_thread")]
async fn pbft_keeps_its_first_tolerance_and_limits_its_clients() {
    let mut site = Site::new(Protocol::Pbft, 7);
    let mut nodes = Vec::new();
    for id in 1..=7 {
        nodes.push(site.join::<Sum>(id).await.unwrap());
    }
    let refusal = site.cluster.change_members(&[], &[7]).await.unwrap_err();
    assert!(refusal.to_string().contains("clients rely on f = 2"), "{refusal}");

    let file = site.dir.path().join("operator/operator.json");
    let text = fs::read_to_string(&file).unwrap().replace("\"next_client\": 1001", "\"next_client\": 1200");
    drop(site.cluster);
    fs::write(&file, text).unwrap();
    let mut cluster = Cluster::open(file.parent().unwrap()).unwrap();
    cluster.add_client().await.unwrap();
    assert!(matches!(cluster.add_client().await, Err(Error::Invalid(_))));
}

/// Released versions have written files with these fields. The operator's file contains an identity, like all others.
#[test]
fn the_fields_of_the_files_are_pinned() {
    fn add_fields(path: &str, value: &serde_json::Value, fields: &mut Vec<String>) {
        let Some(object) = value.as_object() else { return fields.push(path.to_owned()) };
        for (name, value) in object.iter().filter(|(name, _)| !["2", "3", "4"].contains(&name.as_str())) {
            add_fields(&format!("{path}/{name}"), value, fields);
        }
    }
    let site = Site::new(Protocol::Pbft, 4);
    let file = fs::read(site.dir.path().join("operator/operator.json")).unwrap();
    let mut fields = Vec::new();
    add_fields("", &serde_json::from_slice(&file).unwrap(), &mut fields);
    fields.sort();
    let expected = "
        /content/ca_key
        /content/identity/certificate
        /content/identity/cluster/bootstrap_members/1/address
        /content/identity/cluster/bootstrap_members/1/public_key
        /content/identity/cluster/checkpoint/digest
        /content/identity/cluster/checkpoint/index
        /content/identity/cluster/checkpoint/min_faults
        /content/identity/cluster/first_version
        /content/identity/cluster/id
        /content/identity/cluster/members/1/address
        /content/identity/cluster/members/1/public_key
        /content/identity/cluster/operator_key
        /content/identity/cluster/protocol
        /content/identity/has_joined
        /content/identity/id
        /content/identity/signing_key
        /content/invited
        /content/next_client
        /content/next_member
        /format";
    assert_eq!(fields, expected.split_whitespace().collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invitation_works_once_and_survives_a_refused_start() {
    let site = Site::new(Protocol::Raft, 1);
    let invitation = site.cluster.invitation(1);
    assert!(matches!(site.open::<Sum>(1).await, Err(Error::NotJoined(_))));
    assert!(Client::<Sum>::open(&invitation).is_err());

    let taken = TcpListener::bind(&site.addresses[0]).unwrap();
    assert!(matches!(site.join::<Sum>(1).await, Err(Error::Node(_))));
    drop(taken);
    fs::write(site.dir(1).join("other"), "").unwrap();
    assert!(matches!(site.join::<Sum>(1).await, Err(Error::File { .. })));
    fs::remove_file(site.dir(1).join("other")).unwrap();

    // A crash after the invitation was copied.
    fs::copy(&invitation, site.dir(1).join("incoming.json")).unwrap();
    assert!(matches!(site.open::<Sum>(1).await, Err(Error::NotJoined(_))));
    let node = site.join::<Sum>(1).await.unwrap();
    assert!(!invitation.exists());
    assert!(site.open::<Sum>(1).await.is_err(), "the directory is in use");
    node.stop().await;
    fs::remove_dir_all(site.dir(1).join("data")).unwrap();
    let error = site.open::<Sum>(1).await.err().unwrap();
    assert!(error.to_string().contains("must be replaced"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_members_file_is_no_invitation() {
    let site = Site::new(Protocol::Raft, 1);
    site.join::<Sum>(1).await.unwrap().stop().await;
    let joined = Node::<Sum>::join(site.dir(1).join("member.json"), site.dir(2), options()).await;
    assert!(matches!(joined, Err(Error::File { .. })));
    site.open::<Sum>(1).await.unwrap().stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_without_a_certificate_is_disconnected() {
    let site = Site::new(Protocol::Raft, 1);
    let _node = site.join::<Sum>(1).await.unwrap();
    let mut stranger = TcpStream::connect(&site.addresses[0]).await.unwrap();
    stranger.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    assert!(matches!(stranger.read(&mut [0]).await, Ok(0) | Err(_)));
}

#[tokio::test]
async fn impossible_members_are_refused() {
    let mut site = Site::new(Protocol::Pbft, 4);
    let create = |protocol, addresses: &[&str]| Cluster::create::<Sum>(site.dir(9), protocol, addresses);
    for addresses in [&[][..], &["a"], &["0.0.0.0:1"], &["http://a:1"], &["127.0.0.777:1"], &["a:1", "a:1"]] {
        assert!(matches!(create(Protocol::Raft, addresses), Err(Error::Invalid(_))), "{addresses:?}");
    }
    assert!(matches!(create(Protocol::Pbft, &["a:1", "a:2", "a:3"]), Err(Error::Invalid(_))));
    for (add, remove) in [(&[5][..], &[][..]), (&[], &[0]), (&[1], &[1]), (&[2], &[1])] {
        assert!(matches!(site.cluster.change_members(add, remove).await, Err(Error::Invalid(_))));
    }
    site.cluster.set_timeout(Duration::ZERO);
    assert!(matches!(site.cluster.change_members(&[], &[1]).await, Err(Error::Incomplete(_))));
}

fn state_of<M: StateMachine>(fault_model: FaultModel) -> State<Replicated> {
    State::new(Replicated::new::<M>(1).unwrap(), &Configuration::default(), fault_model)
}

fn proposal(origin: NodeId, command: &Command) -> Proposal {
    let id = RequestId { origin, incarnation: 1, counter: 1 };
    Proposal { id, time: core::WallTime(0), command: command.to_bytes() }
}

fn apply(state: &mut State<Replicated>, proposal: &Proposal) -> Outcome {
    let mut context = Context::new(&mut state.clients);
    core::StateMachine::apply(&mut state.machine, proposal, &mut context)
}

#[test]
fn under_bft_only_the_operator_upgrades_or_stops_a_node() {
    let mut old = state_of::<Sum>(FaultModel::Byzantine);
    let mut new = state_of::<ScaledSum>(FaultModel::Byzantine);
    for origin in [NodeId(1), NodeId::FIRST_CLIENT] {
        let upgrade = proposal(origin, &Command::Upgrade(2));
        assert!(!core::StateMachine::needs_newer_program(&old.machine, &upgrade));
        assert_eq!(apply(&mut old, &upgrade), apply(&mut new, &upgrade));
        assert_eq!(old.digest(), new.digest());
    }
    let upgrade = proposal(NodeId::OPERATOR, &Command::Upgrade(2));
    assert!(core::StateMachine::needs_newer_program(&old.machine, &upgrade));
    assert_eq!((apply(&mut new, &upgrade), new.active_version()), (Outcome::Done, 2));
}

/// Logs and snapshots of released versions contain these bytes.
#[test]
fn the_encoding_is_pinned() {
    let add = Command::Apply(Call::new::<Sum>(&Add { amount: 3 }).unwrap());
    assert_eq!(add.to_bytes(), &b"\0\x01\0\0\x80\x09\0\0\0\x81\xa6amount\x03"[..]);
    let change = core::MembershipChange::new(core::Index(1), BTreeMap::new());
    assert_eq!(Command::Members(change.clone()).to_bytes(), change.to_command());
    let mut state = state_of::<Sum>(FaultModel::Crash);
    apply(&mut state, &proposal(NodeId(1), &add));
    assert_eq!(
        state.digest().to_string(),
        "0ca5eec176a3f72b90a3557463b946634bd271a960d1eee58cd65daf639fd306"
    );
}
