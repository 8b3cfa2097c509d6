//! Locks, elections, maintenance and members, and a check that the comparisons leave out no method.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use consensusctl_client::proto::pb::etcdserverpb::LeaseGrantRequest;
use consensusctl_client::proto::pb::etcdserverpb::lease_client::LeaseClient;
use consensusctl_client::proto::pb::v3electionpb::election_client::ElectionClient;
use consensusctl_client::proto::pb::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest};
use tonic::transport::Endpoint;

use super::json::{post_as, wait_until_served};
use super::{beside_etcd, json, users};
use crate::support::{Lab, Mode, TIMEOUT};

/// The paths and bodies of calls, in their order. The queue is called `q`, and `cS83` is the key `q/7`.
const CALLS: &[(&str, &str)] = &[
    ("lease/grant", r#"{"TTL":"5000","ID":"7"}"#),
    ("lock/lock", r#"{"name":"cQ==","lease":"7"}"#),
    ("kv/range", r#"{"key":"cS83"}"#),
    ("lock/unlock", r#"{"key":"cS83"}"#),
    ("lock/unlock", r#"{"key":"cS83"}"#),
    ("election/campaign", r#"{"name":"cQ==","lease":"7","value":"MQ=="}"#),
    ("election/leader", r#"{"name":"cQ=="}"#),
    ("election/proclaim", r#"{"leader":{"name":"cQ==","key":"cS83","rev":"4","lease":"7"},"value":"Mg=="}"#),
    ("election/proclaim", r#"{"leader":{"name":"cQ==","key":"cS83","rev":"3","lease":"7"},"value":"Mw=="}"#),
    ("election/proclaim", "{}"),
    ("election/observe", r#"{"name":"cQ=="}"#),
    ("election/resign", r#"{"leader":{"name":"cQ==","key":"cS83","rev":"3","lease":"7"}}"#),
    ("election/resign", r#"{"leader":{"name":"cQ==","key":"cS83","rev":"4","lease":"7"}}"#),
    ("election/resign", "{}"),
    ("election/leader", r#"{"name":"cQ=="}"#),
    ("watch", r#"{"create_request":{"key":"cQ==","watch_id":"3"}}"#),
    ("maintenance/transfer-leadership", r#"{"targetID":"99"}"#),
    ("auth/user/changepw", r#"{"name":"none","password":"x"}"#),
];

/// Calls that only a node serves.
const CALLS_OF_NODES: &[(&str, &str)] = &[
    ("cluster/member/add", r#"{"peerURLs":["nonsense"]}"#),
    ("cluster/member/promote", r#"{"ID":"99"}"#),
    ("cluster/member/remove", r#"{"ID":"99"}"#),
    ("cluster/member/update", r#"{"ID":"99","peerURLs":["http://127.0.0.1:1"]}"#),
];

/// The methods whose answers cannot be equal, with the reason.
const NOT_COMPARED: &[(&str, &str)] = &[
    ("Alarm", "etcd 3.4 sends no header"),
    ("AuthStatus", "etcd 3.4 lacks it"),
    ("Defragment", "etcd sends no header"),
    ("Downgrade", "it is refused"),
    ("Hash", "the hashes differ"),
    ("HashKV", "the hashes differ"),
    ("MemberList", "the ids differ; `procedures` compares the rest"),
    ("RangeStream", "etcd has it from 3.7 on"),
    ("Snapshot", "the files differ; `procedures` compares their contents"),
    ("Status", "the sizes and versions differ"),
];

fn call(address: &str, (path, body): (&str, &str)) -> json::HttpResponse {
    post_as(None, address, &format!("/v3/{path}"), body, 1)
}

#[test]
fn the_other_services_have_the_same_answers() {
    beside_etcd(|etcd, ours| {
        wait_until_served(etcd);
        for (_, address) in ours {
            wait_until_served(address);
        }
        let mut differences = Vec::new();
        for one in CALLS.iter().chain(CALLS_OF_NODES) {
            let expected = call(etcd, *one);
            for (name, address) in ours.iter().filter(|(name, _)| *name == "node" || CALLS.contains(one)) {
                let answer = call(address, *one);
                if answer != expected {
                    differences.push(format!("{one:?}: etcd answers {expected:?}, the {name} {answer:?}"));
                }
            }
        }
        assert!(differences.is_empty(), "{differences:#?}");
    });
}

/// Lets a leader proclaim many values without waiting for an observer, and returns the values that the observer is told.
async fn observed_values(address: &str) -> BTreeSet<Vec<u8>> {
    const VALUES: u8 = 40;
    let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();
    LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { id: 7, ttl: 5000 }).await.unwrap();
    let mut election = ElectionClient::new(channel);
    let campaign = CampaignRequest { name: "q".into(), lease: 7, value: "first".into() };
    let leader = election.campaign(campaign).await.unwrap().into_inner().leader;
    let mut observer = election.observe(LeaderRequest { name: "q".into() }).await.unwrap().into_inner();
    let mut next_value = async || observer.message().await.unwrap().unwrap().kv.unwrap().value.to_vec();
    assert_eq!(next_value().await, b"first");
    let proclaim = |value| ProclaimRequest { leader: leader.clone(), value: vec![value].into() };
    let calls = (0..VALUES).map(|value| (election.clone(), proclaim(value)));
    let calls = calls.map(|(mut election, request)| async move { election.proclaim(request).await });
    futures_util::future::try_join_all(calls).await.unwrap();
    election.proclaim(proclaim(VALUES)).await.unwrap();
    let mut values = BTreeSet::new();
    while !values.contains(&vec![VALUES]) {
        values.insert(next_value().await);
    }
    values
}

#[test]
fn an_observer_is_told_every_value() {
    beside_etcd(|etcd, ours| {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let observe = |address| {
            wait_until_served(address);
            runtime.block_on(async { tokio::time::timeout(TIMEOUT, observed_values(address)).await.unwrap() })
        };
        let expected = observe(etcd);
        for (name, address) in ours {
            assert_eq!(observe(address), expected, "{name}");
        }
    });
}

/// The node counts the calls of each method that it serves. So a method that no table calls still has the count 0.
#[test]
fn every_method_of_etcd_is_compared_or_excused() {
    let lab = Lab::up(1, Mode::InProcess);
    let address = &lab.address(1);
    for one in CALLS.iter().chain(CALLS_OF_NODES).chain(json::CALLS) {
        call(address, *one);
    }
    for one in users::CALLS {
        users::call(address, *one);
    }
    let mut metrics = String::new();
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    stream.read_to_string(&mut metrics).unwrap();
    let counts =
        metrics.lines().filter_map(|line| line.strip_prefix("grpc_server_started_total{grpc_method=\""));
    let of_etcd: Vec<_> =
        counts.filter(|line| line.contains("\"etcdserverpb.") || line.contains("\"v3")).collect();
    assert!(of_etcd.len() > 40, "{metrics}");
    let uncalled =
        of_etcd.iter().filter(|line| line.ends_with(" 0")).filter_map(|line| line.split('"').next());
    let is_excused = |method: &&str| NOT_COMPARED.iter().any(|(excused, _)| excused == method);
    assert_eq!(uncalled.filter(|method| !is_excused(method)).collect::<Vec<_>>(), [""; 0]);
}
