//! Who can call what, compared with the table in `docs/reference/permissions.md`.

use std::collections::BTreeMap;
use std::fs;

use consensusctl_client::proto::pb::DESCRIPTORS;
use consensusctl_client::proto::pb::etcdserverpb::RangeRequest;
use consensusctl_client::proto::pb::etcdserverpb::kv_client::KvClient;
use consensusctl_net::tls::ClientPolicy;
use prost_reflect::DescriptorPool;
use tokio::task::JoinSet;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tonic_prost::ProstCodec;

use super::rig::{Served, channel, http, secure_channel, start_among, start_for};

/// The kinds of callers, by their names in the table of permissions.
const CALLERS: [&str; 3] = ["everyone", "members", "the operator"];

/// What node 2 says about itself when it opens a stream.
const MEMBER: [(&str, &str); 6] = [
    ("cluster-id", "7"),
    ("node-id", "2"),
    ("peer-id", "1"),
    ("protocol", "raft"),
    ("instance", "5"),
    ("process-id", "6"),
];

/// The table of permissions: who can use a service or a single call.
fn table() -> BTreeMap<String, String> {
    let page = fs::read_to_string("docs/reference/permissions.md").unwrap();
    let row = |line: &str| {
        let (name, who) = line.strip_prefix("| `")?.strip_suffix(" |")?.split_once("` | ")?;
        Some((name.to_owned(), who.to_owned()))
    };
    page.lines().filter_map(row).collect()
}

async fn connect(node: &Served, caller: &str) -> Channel {
    match caller {
        "members" => secure_channel(node, &node.credentials_of_peer()),
        "the operator" => secure_channel(node, &node.operator()),
        _ => channel(&node.address).await,
    }
}

/// Whether the port refuses a call because of who makes it.
fn is_refused(answer: Result<(), Status>) -> bool {
    answer.is_err_and(|status| status.message().contains("certificate"))
}

#[tokio::test]
async fn callers_can_do_what_the_documentation_says() {
    let node = start_among(&[(2, "127.0.0.1:2")], true).await;
    let table = table();
    let pool = DescriptorPool::decode(DESCRIPTORS).unwrap();
    let mut calls = JoinSet::new();
    for caller in CALLERS {
        let channel = connect(&node, caller).await;
        for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
            let service = method.parent_service().full_name().to_owned();
            let call = format!("{service}/{}", method.name());
            let who = table.get(&call).or_else(|| table.get(&service));
            let who = who.unwrap_or_else(|| panic!("{call} is not in the table")).clone();
            // This node runs another protocol.
            if service.contains(".pbft.") {
                continue;
            }
            let channel = channel.clone();
            calls.spawn(async move {
                let mut client = Grpc::new(channel);
                client.ready().await.unwrap();
                // An empty message is valid for every call.
                let mut request = Request::new(tokio_stream::iter([()]));
                for (key, value) in MEMBER {
                    request.metadata_mut().insert(key, value.parse().unwrap());
                }
                let path = PathAndQuery::try_from(format!("/{call}")).unwrap();
                let answer = client.streaming(request, path, ProstCodec::<(), ()>::default()).await;
                let expected = who != "everyone" && who != caller;
                assert_eq!(is_refused(answer.map(drop)), expected, "{call}, called by {caller}");
            });
        }
    }
    assert!(calls.len() > 100, "only {} calls", calls.len());
    calls.join_all().await;
}

/// Tries a read and a health check on `connection`. Returns the read's result, and whether the health check succeeded.
async fn reads(connection: Channel) -> (Result<(), String>, bool) {
    let range = RangeRequest { key: "a".into(), ..Default::default() };
    let read = KvClient::new(connection.clone()).range(range).await;
    let health = HealthClient::new(connection).check(HealthCheckRequest::default()).await;
    (read.map(drop).map_err(|status| status.message().to_owned()), health.is_ok())
}

#[tokio::test]
async fn a_port_accepts_only_the_clients_that_the_configuration_allows() {
    for policy in ClientPolicy::ALL {
        let node = start_for(policy, &[], false).await;
        let anonymous = node.tls_without_certificate();
        let (plain, plain_health) = reads(channel(&node.address).await).await;
        let (encrypted, health) = reads(secure_channel(&node, &anonymous)).await;
        let (certified, _) = reads(secure_channel(&node, &node.credentials_of_client())).await;
        assert_eq!(certified, Ok(()), "{policy:?}");
        assert!(plain_health && health, "everyone can ask for the health: {policy:?}");
        let refused = |answer: Result<(), String>, why: &str| answer.is_err_and(|text| text.contains(why));
        let (status, page) = http(&node.address, "GET /metrics", "").await;
        if policy == ClientPolicy::Optional {
            assert_eq!((plain, status), (Ok(()), 200));
        } else {
            assert!(refused(plain, "only clients that use TLS"), "{policy:?}");
            assert!(status == 403 && page.contains("only clients that use TLS"), "{status}: {page}");
        }
        if policy == ClientPolicy::Certificate {
            assert!(refused(encrypted, "only clients with a certificate"));
        } else {
            assert_eq!(encrypted, Ok(()), "{policy:?}");
        }
        assert_eq!(http(&node.address, "GET /health", "").await.0, 200, "{policy:?}");
    }
}
