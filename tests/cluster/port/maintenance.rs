//! etcd's `Maintenance`, where it concerns the data of one node.

use bytes::Buf;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use consensusctl_core::machine::Restore as _;
use consensusctl_core::{Digest, Index, State, StateMachine as _};
use consensusctl_kv::{CompactionRequest, Store};
use sha2::{Digest as _, Sha256};
use tonic::codec::CompressionEncoding;
use tonic::transport::Channel;
use tonic::{Code, Request};

use super::rig::{channel, client, kv, put, start};

async fn maintenance(address: &str) -> MaintenanceClient<Channel> {
    MaintenanceClient::new(channel(address).await)
}

#[tokio::test]
async fn a_hash_describes_the_keys_at_a_revision() {
    let nodes = [start(false).await, start(false).await];
    let mut hashes = Vec::new();
    for node in &nodes {
        let client = client(node).await;
        for value in ["1", "2", "3"] {
            client.put(put("a", value)).await.unwrap();
        }
        let mut maintenance = maintenance(&node.address).await;
        let mut hash_at = async |revision| {
            let response = maintenance.hash_kv(pb::HashKvRequest { revision }).await;
            response.map(|response| response.into_inner().hash)
        };
        let [second, third, latest] =
            [hash_at(2).await, hash_at(3).await, hash_at(0).await].map(Result::unwrap);
        assert!(second != third && third != latest);
        assert_eq!(hash_at(4).await.unwrap(), latest);
        assert_eq!(
            hash_at(5).await.unwrap_err().message(),
            "etcdserver: mvcc: required revision is a future revision"
        );
        client.compact(CompactionRequest { revision: 3 }).await.unwrap();
        assert_eq!(hash_at(3).await.unwrap(), third);
        assert_eq!(
            hash_at(2).await.unwrap_err().message(),
            "etcdserver: mvcc: required revision has been compacted"
        );
        let whole = maintenance.hash(pb::HashRequest {}).await.unwrap().into_inner();
        assert_eq!(whole.header.unwrap().revision, 4);
        hashes.push((second, third, latest));
    }
    assert_eq!(hashes[0], hashes[1], "the same keys have the same hash on every node");
}

#[tokio::test]
async fn a_snapshot_can_be_restored() {
    let node = start(false).await;
    let client = client(&node).await;
    for number in 0..20 {
        client.put(put(["a", "b", "c"][number % 3], "1")).await.unwrap();
    }
    let mut responses =
        maintenance(&node.address).await.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    let mut all = Vec::new();
    let mut remaining = u64::MAX;
    while let Some(response) = responses.message().await.unwrap() {
        all.extend_from_slice(&response.blob);
        remaining = response.remaining_bytes;
    }
    assert_eq!((remaining, all.len() % 512), (0, 32));
    let (content, checksum) = all.split_at(all.len() - 32);
    assert_eq!(Sha256::digest(content)[..], *checksum);

    let mut rest = content;
    assert_eq!((rest.copy_to_bytes(8), rest.get_u32_le(), rest.get_u64_le()), ("CCTLCOPY".into(), 2, 7));
    let index = Index(rest.get_u64_le());
    let mut digest = [0; 32];
    rest.copy_to_slice(&mut digest);
    let pieces = rest.get_u32_le();
    let mut next = || {
        let length = rest.get_u32_le() as usize;
        rest.copy_to_bytes(length)
    };
    assert_eq!(next(), "raft");
    let mut restore = Store::restore(State::default(), index, Digest(digest));
    for number in 0..pieces {
        restore.add(number, next()).unwrap();
    }
    let mut store = restore.finish().unwrap();
    assert_eq!((store.revision(), store.digest()), (21, Digest(digest)));
}

#[tokio::test]
async fn leadership_moves_only_to_members() {
    let node = start(false).await;
    let mut maintenance = maintenance(&node.address).await;
    let moved = maintenance.move_leader(pb::MoveLeaderRequest { target_id: 1 }).await.unwrap();
    assert_eq!(moved.into_inner().header, None, "as in etcd");
    let status = maintenance.move_leader(pb::MoveLeaderRequest { target_id: 2 }).await.unwrap_err();
    assert_eq!(
        (status.code(), status.message()),
        (Code::FailedPrecondition, "etcdserver: bad leader transferee")
    );
    maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
    let status = maintenance.downgrade(pb::DowngradeRequest::default()).await.unwrap_err();
    assert_eq!(status.code(), Code::Unimplemented);
}

#[tokio::test]
async fn responses_are_compressed_if_the_request_is() {
    let node = start(false).await;
    let plain = kv(&node).await.accept_compressed(CompressionEncoding::Gzip);
    let compressed = plain.clone().send_compressed(CompressionEncoding::Gzip);
    for (mut kv, expected) in [(plain, None), (compressed.clone(), Some("gzip"))] {
        let response = kv.put(pb::PutRequest::from(put("a", "1"))).await.unwrap();
        let encoding = response.metadata().get("grpc-encoding").map(|encoding| encoding.to_str().unwrap());
        assert_eq!(encoding, expected);
    }
    // A few hundred kilobytes that would take up hundreds of megabytes.
    let value = vec![0; 300 << 20].into();
    let bomb = Request::new(pb::PutRequest { key: "a".into(), value, ..Default::default() });
    let status = compressed.clone().put(bomb).await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
}

#[tokio::test]
async fn tools_can_ask_which_services_there_are() {
    use tonic_reflection::pb::v1::ServerReflectionRequest;
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

    let node = start(false).await;
    let message_request = Some(MessageRequest::ListServices(String::new()));
    let request = ServerReflectionRequest { host: String::new(), message_request };
    let mut client = ServerReflectionClient::new(channel(&node.address).await);
    let responses = client.server_reflection_info(tokio_stream::iter([request])).await.unwrap();
    let response = responses.into_inner().message().await.unwrap().unwrap();
    let Some(MessageResponse::ListServicesResponse(services)) = response.message_response else {
        panic!("{response:?}");
    };
    let names: Vec<String> = services.service.into_iter().map(|service| service.name).collect();
    assert!(names.iter().any(|name| name == "etcdserverpb.KV"), "{names:?}");
    assert!(!names.iter().any(|name| name.contains("control")), "{names:?}");
}
