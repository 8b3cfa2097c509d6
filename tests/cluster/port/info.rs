//! What a port reports about itself: status, members, health, and unsupported services.

use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::etcdserverpb::alarm_request::AlarmAction;
use consensusctl_client::proto::pb::etcdserverpb::cluster_client::ClusterClient;
use consensusctl_client::proto::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use consensusctl_telemetry::{Limit, ProblemKind, Usage};
use futures_util::future::try_join_all;
use futures_util::stream::{self, StreamExt as _};
use serde_json::json;
use tonic::{Code, Request};

use super::rig::{capacity_of, channel, http, start, start_among};

#[tokio::test]
async fn status_and_members_are_reported_as_by_etcd() {
    let node = start(true).await;
    let url = format!("http://{}", node.address);
    let mut maintenance = MaintenanceClient::connect(url.clone()).await.unwrap();
    let status = maintenance.status(pb::StatusRequest {}).await.unwrap().into_inner();
    assert_eq!((status.leader, status.raft_term), (1, 1));
    assert!(status.version.starts_with("3.6."), "{}", status.version);
    assert_eq!(status.header.unwrap().revision, 1, "an empty store");
    let alarms = maintenance.alarm(pb::AlarmRequest::default()).await.unwrap().into_inner().alarms;
    assert_eq!(alarms, []);
    let request = |action: AlarmAction, alarm: pb::AlarmType, member_id| pb::AlarmRequest {
        action: action.into(),
        alarm: alarm.into(),
        member_id,
    };
    let mut alarm = async |request| maintenance.alarm(request).await.map(|answer| answer.into_inner().alarms);
    let no_kind = pb::AlarmType::None;
    let space = pb::AlarmType::Nospace;
    let corrupt = pb::AlarmType::Corrupt;
    let raised = pb::AlarmMember { member_id: 1, alarm: corrupt.into() };
    assert_eq!(
        alarm(request(AlarmAction::Activate, no_kind, 1)).await.unwrap_err().code(),
        Code::InvalidArgument
    );
    assert_eq!(alarm(request(AlarmAction::Activate, space, 9)).await.unwrap_err().code(), Code::NotFound);
    for (action, kind, expected) in [
        (AlarmAction::Deactivate, no_kind, &[][..]),
        (AlarmAction::Deactivate, corrupt, &[]),
        (AlarmAction::Activate, corrupt, &[raised]),
        (AlarmAction::Get, no_kind, &[raised]),
        (AlarmAction::Get, space, &[]),
        (AlarmAction::Deactivate, corrupt, &[raised]),
        (AlarmAction::Get, corrupt, &[]),
    ] {
        assert_eq!(alarm(request(action, kind, 1)).await.unwrap(), expected, "{action:?} {kind:?}");
    }
    let mut cluster = ClusterClient::connect(url.clone()).await.unwrap();
    let members = cluster.member_list(pb::MemberListRequest::default()).await.unwrap().into_inner().members;
    assert_eq!(members.iter().map(|member| member.id).collect::<Vec<_>>(), [1]);
    assert_eq!(members[0].client_ur_ls, [url]);
}

#[tokio::test]
async fn health_and_version_are_served_over_http_and_grpc() {
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_check_response::ServingStatus;
    use tonic_health::pb::health_client::HealthClient;

    let served = start(false).await;
    assert_eq!(
        http(&served.address, "GET /health", "").await,
        (200, r#"{"health":"true","reason":""}"#.to_owned())
    );
    let (status, version) = http(&served.address, "GET /version", "").await;
    let version: serde_json::Value = serde_json::from_str(&version).unwrap();
    let expected = json!({"etcdserver": "3.6.5", "etcdcluster": "3.6.0", "storage": "3.6.0",
        "consensusctl": env!("CARGO_PKG_VERSION")});
    assert_eq!((status, version), (200, expected));
    let (status, text) = http(&served.address, "GET /v2/keys", "").await;
    let expected = "this port serves etcd's API over gRPC and, unless that is switched off, as JSON over HTTP, for \
                    example POST /v3/kv/range; there is also GET /health, /livez, /readyz, /version and /metrics\n";
    assert_eq!((status, &*text), (404, expected));
    let (status, metrics) = http(&served.address, "GET /metrics", "").await;
    assert_eq!(status, 200);
    for line in ["etcd_server_is_leader 1", "# TYPE etcd_server_proposals_applied_total gauge"] {
        assert!(metrics.lines().any(|found| found == line), "{metrics}");
    }

    let mut health = HealthClient::new(channel(&served.address).await);
    let of = |service: &str| HealthCheckRequest { service: service.to_owned() };
    for service in ["", "etcdserverpb.KV"] {
        let answer = health.check(of(service)).await.unwrap().into_inner();
        assert_eq!(answer.status(), ServingStatus::Serving);
    }
    assert_eq!(health.check(of("other")).await.unwrap_err().code(), Code::NotFound);
    let mut changes = health.watch(of("")).await.unwrap().into_inner();
    assert_eq!(changes.message().await.unwrap().unwrap().status(), ServingStatus::Serving);

    let alone = start_among(&[(2, "127.0.0.1:1"), (3, "127.0.0.1:1")], false).await;
    let (status, body) = http(&alone.address, "GET /health", "").await;
    assert_eq!((status, body.contains("\"health\":\"false\"")), (503, true), "{body}");
    let mut health = HealthClient::new(channel(&alone.address).await);
    let answer = health.check(of("")).await.unwrap().into_inner();
    assert_eq!(answer.status(), ServingStatus::NotServing);
}

#[tokio::test]
async fn unknown_services_and_methods_get_an_explanation() {
    let served = start(false).await;
    let mut grpc = tonic::client::Grpc::new(channel(&served.address).await);
    for path in ["/etcdserverpb.Auth/Other", "/etcdserverpb.Cluster/MemberMove"] {
        grpc.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<pb::AlarmRequest, pb::AlarmResponse>::default();
        let request = Request::new(pb::AlarmRequest::default());
        let status = grpc.unary(request, path.parse().unwrap(), codec).await.unwrap_err();
        assert_eq!(status.code(), Code::Unimplemented);
        let text = "is not supported: the supported services are KV, Watch, Lease, Lock, Election, Auth, \
                     Maintenance and Cluster";
        assert_eq!(status.message(), format!("{path} {text}"));
    }
}

#[tokio::test]
async fn every_limit_has_gauges_a_problem_and_a_row_in_the_book() {
    let node = start(true).await;
    let (_, metrics) = http(&node.address, "GET /metrics", "").await;
    let status = node.node.handle.full_status(false).await.unwrap();
    let book = include_str!("../../../docs/reference/limits.md");
    assert_eq!(status.limits.len(), Limit::ALL.len());
    for limit in Limit::ALL {
        let name = limit.row().name;
        for gauge in ["used", "capacity"] {
            assert!(metrics.contains(&format!("consensusctl_limit_{gauge}{{limit=\"{name}\"}}")), "{name}");
        }
        assert!(book.contains(&format!("\n| `{name}` |")), "{name}");
        assert!(status.limits[name].capacity > 0, "{name}");
        let is_reported = |used| {
            let mut status = status.clone();
            status.limits.insert(name.to_owned(), Usage { used, capacity: 100 });
            status.problems().iter().any(|problem| problem.kind == ProblemKind::NearLimit(limit))
        };
        assert_eq!([79, 80].map(is_reported), [false, true], "{name}");
    }
}

#[tokio::test]
async fn streams_of_health_and_reflection_are_limited_and_shared_fairly() {
    let node = start(true).await;
    for path in ["/grpc.health.v1.Health/Watch", "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"]
    {
        let open = async |channel| {
            let mut client = tonic::client::Grpc::new(channel);
            client.ready().await.unwrap();
            let requests =
                if path.ends_with("Watch") { stream::iter([()]).boxed() } else { stream::pending().boxed() };
            let codec = tonic_prost::ProstCodec::<(), ()>::default();
            client.streaming(Request::new(requests), path.parse().unwrap(), codec).await
        };
        let greedy = channel(&node.address).await;
        MaintenanceClient::new(greedy.clone()).status(pb::StatusRequest {}).await.unwrap();
        let mut held = Vec::new();
        // Thousands of small frames at once would count as a flood.
        let capacity = capacity_of(&node, Limit::OtherStreams).await;
        while held.len() < capacity {
            held.extend(
                try_join_all((held.len()..capacity).take(128).map(|_| open(greedy.clone()))).await.unwrap(),
            );
        }
        assert_eq!(open(greedy).await.unwrap_err().code(), Code::ResourceExhausted, "{path}");
        let _other = open(channel(&node.address).await).await.unwrap();
        let responses = stream::select_all(held.into_iter().map(tonic::Response::into_inner));
        let evicted = responses.filter_map(|response| std::future::ready(response.err())).next().await;
        assert_eq!(evicted.unwrap().code(), Code::Unavailable, "{path}");
    }
}
