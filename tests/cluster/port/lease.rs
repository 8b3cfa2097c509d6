use std::time::Duration;

use consensusctl_client::Consistency;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::etcdserverpb::lease_client::LeaseClient;
use consensusctl_client::proto::pb::v3electionpb::election_client::ElectionClient;
use consensusctl_client::proto::pb::v3electionpb::{
    CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest,
};
use consensusctl_client::proto::pb::v3lockpb::lock_client::LockClient;
use consensusctl_client::proto::pb::v3lockpb::{LockRequest, UnlockRequest};
use consensusctl_kv::PutRequest;
use consensusctl_telemetry::Limit;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::rig::{Served, TIMEOUT, capacity_of, channel, client, put, range, start};

async fn leases(node: &Served) -> LeaseClient<Channel> {
    LeaseClient::new(channel(&node.address).await)
}

async fn grant(node: &Served, id: i64, ttl: i64) -> Result<pb::LeaseGrantResponse, Status> {
    let answer = leases(node).await.lease_grant(pb::LeaseGrantRequest { id, ttl }).await;
    answer.map(tonic::Response::into_inner)
}

async fn time_to_live(node: &Served, id: i64) -> pb::LeaseTimeToLiveResponse {
    let request = pb::LeaseTimeToLiveRequest { id, keys: true };
    leases(node).await.lease_time_to_live(request).await.unwrap().into_inner()
}

async fn exists(node: &Served, key: &'static str) -> bool {
    let found = client(node).await.get(range(key), Consistency::Linearizable).await.unwrap();
    !found.kvs.is_empty()
}

/// Waits until a key has been deleted.
async fn deleted(node: &Served, key: &'static str) {
    while exists(node, key).await {
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn keys_disappear_with_their_lease() {
    let node = start(false).await;
    let granted = grant(&node, 0, 60).await.unwrap();
    assert!(granted.id > 0 && granted.ttl == 60, "{granted:?}");
    client(&node).await.put(PutRequest { lease: granted.id, ..put("a", "x") }).await.unwrap();
    let shown = time_to_live(&node, granted.id).await;
    assert_eq!((shown.granted_ttl, shown.keys), (60, vec!["a".into()]));
    assert!((50..=60).contains(&shown.ttl), "{} s are left", shown.ttl);
    leases(&node).await.lease_revoke(pb::LeaseRevokeRequest { id: granted.id }).await.unwrap();
    assert!(!exists(&node, "a").await);
    assert_eq!(time_to_live(&node, granted.id).await.ttl, -1);
}

#[tokio::test]
async fn a_lease_ends_by_itself_unless_it_is_kept_alive() {
    let node = start(false).await;
    for (id, key) in [(1, "kept"), (2, "left")] {
        assert_eq!(grant(&node, id, 1).await.unwrap().ttl, 2, "no lease is shorter than an election");
        client(&node).await.put(PutRequest { lease: id, ..put(key, "x") }).await.unwrap();
    }
    let (requests, stream) = tokio::sync::mpsc::channel(1);
    let responses = leases(&node).await.lease_keep_alive(ReceiverStream::new(stream)).await.unwrap();
    let mut responses = responses.into_inner();
    let keep = async {
        loop {
            for (id, ttl) in [(1, 2), (3, 0)] {
                requests.send(pb::LeaseKeepAliveRequest { id }).await.unwrap();
                let kept = responses.message().await.unwrap().unwrap();
                assert_eq!((kept.id, kept.ttl), (id, ttl));
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    let left = timeout(TIMEOUT, deleted(&node, "left"));
    tokio::select! {
        () = keep => {}
        left = left => left.expect("the lease ends"),
    }
    assert!(exists(&node, "kept").await);
    timeout(TIMEOUT, deleted(&node, "kept")).await.expect("the other one ends, too");
    let listed = leases(&node).await.lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().into_inner();
    assert_eq!(listed.leases, []);
}

#[tokio::test]
async fn invalid_leases_are_refused_with_etcds_errors() {
    let node = start(false).await;
    let check =
        |status: Status, code, text: &str| assert_eq!((status.code(), status.message()), (code, text));
    grant(&node, 7, 60).await.unwrap();
    let exists = grant(&node, 7, 60).await.unwrap_err();
    check(exists, Code::FailedPrecondition, "etcdserver: lease already exists");
    let long = grant(&node, 8, 9_000_000_001).await.unwrap_err();
    check(long, Code::OutOfRange, "etcdserver: too large lease TTL");
    let unknown = leases(&node).await.lease_revoke(pb::LeaseRevokeRequest { id: 9 }).await.unwrap_err();
    check(unknown, Code::NotFound, "etcdserver: requested lease not found");
    let both = pb::PutRequest::from(PutRequest { lease: 7, ignore_lease: true, ..put("a", "x") });
    let both = super::rig::kv(&node).await.put(both).await.unwrap_err();
    check(both, Code::InvalidArgument, "etcdserver: lease is provided");
}

#[tokio::test]
async fn a_lock_has_one_holder_and_goes_to_the_next_in_the_queue() {
    let node = start(false).await;
    let mut locks = LockClient::new(channel(&node.address).await);
    let request = |lease| LockRequest { name: "l".into(), lease };
    for lease in [1, 2, 3] {
        grant(&node, lease, 60).await.unwrap();
    }
    let first = locks.lock(request(1)).await.unwrap().into_inner();
    assert_eq!(&first.key[..], b"l/1");
    let waiting = tokio::spawn({
        let mut locks = locks.clone();
        async move { locks.lock(request(2)).await }
    });
    while !exists(&node, "l/2").await {
        sleep(Duration::from_millis(20)).await;
    }
    // A caller that gives up leaves the queue.
    let given_up = timeout(Duration::from_millis(300), locks.clone().lock(request(3))).await;
    assert!(given_up.is_err(), "the lock is held");
    timeout(TIMEOUT, deleted(&node, "l/3")).await.expect("it has left the queue");
    assert!(!waiting.is_finished());
    locks.unlock(UnlockRequest { key: first.key }).await.unwrap();
    let second = timeout(TIMEOUT, waiting).await.expect("the lock is free").unwrap().unwrap();
    assert_eq!(&second.into_inner().key[..], b"l/2");
}

#[tokio::test]
async fn an_election_has_one_leader_and_observers_see_each() {
    let node = start(false).await;
    let mut elections = ElectionClient::new(channel(&node.address).await);
    let name = bytes::Bytes::from("e");
    let value = |text: &'static str| bytes::Bytes::from(text);
    let request = LeaderRequest { name: name.clone() };
    let nobody = elections.leader(request.clone()).await.unwrap_err();
    assert_eq!((nobody.code(), nobody.message()), (Code::Unknown, "election: no leader"));
    let mut observed = elections.observe(request.clone()).await.unwrap().into_inner();
    let mut next = async || {
        let leader = timeout(TIMEOUT, observed.message()).await.expect("a leader is due").unwrap().unwrap();
        leader.kv.unwrap().value
    };
    let campaign = |value| CampaignRequest { name: name.clone(), lease: 0, value };
    let first = elections.campaign(campaign(value("one"))).await.unwrap().into_inner().leader;
    assert_eq!(next().await, "one");
    let second = tokio::spawn({
        let mut elections = elections.clone();
        let request = campaign(value("two"));
        async move { elections.campaign(request).await }
    });
    let proclaim = ProclaimRequest { leader: first.clone(), value: value("uno") };
    elections.proclaim(proclaim.clone()).await.unwrap();
    assert_eq!(next().await, "uno");
    elections.resign(ResignRequest { leader: first }).await.unwrap();
    assert_eq!(next().await, "two");
    timeout(TIMEOUT, second).await.expect("the first leader has resigned").unwrap().unwrap();
    let refused = elections.proclaim(proclaim).await.unwrap_err();
    assert_eq!((refused.code(), refused.message()), (Code::Unknown, "election: not leader"));
}

#[tokio::test]
async fn one_connection_cannot_take_all_keep_alive_streams() {
    let node = start(false).await;
    let open =
        async |mut client: LeaseClient<Channel>| client.lease_keep_alive(tokio_stream::pending()).await;
    let greedy = leases(&node).await;
    let capacity = capacity_of(&node, Limit::KeepAliveStreams).await;
    let _streams =
        futures_util::future::try_join_all((0..capacity).map(|_| open(greedy.clone()))).await.unwrap();
    open(leases(&node).await).await.unwrap();
}
