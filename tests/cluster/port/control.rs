//! The control service.

use std::time::Duration;

use consensusctl_client::proto::pb::control::control_service_client::ControlServiceClient;
use consensusctl_client::proto::pb::control::{SetAttackRequest, SetDiskFaultRequest, SetPartitionRequest};
use consensusctl_client::{Client, ControlClient, Error};
use consensusctl_core::{Attack, NodeId};
use consensusctl_kv::PutRequest;
use consensusctl_telemetry::NodeStatus;
use consensusctl_wal::DiskFault;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use tonic::transport::Channel;

use super::rig::{Served, TIMEOUT, client, put, secure_channel, start, start_among};

fn operator(node: &Served) -> ControlClient {
    ControlClient::new(&node.address, Some(&node.operator())).unwrap()
}

/// The generated client, for the operator.
fn raw(node: &Served) -> ControlServiceClient<Channel> {
    ControlServiceClient::new(secure_channel(node, &node.operator()))
}

#[tokio::test]
async fn only_the_operator_can_inject_faults_and_see_details() {
    let node = start(true).await;
    let peer = node.credentials_of_peer();
    for unauthenticated in [
        ControlClient::new(&node.address, None).unwrap(),
        ControlClient::new(&node.address, Some(&peer)).unwrap(),
        ControlClient::new(&node.address, Some(&node.credentials_of_client())).unwrap(),
    ] {
        let outcomes = [
            unauthenticated.set_partition(&[]).await.map(drop),
            unauthenticated.set_link_faults(&[]).await,
            unauthenticated.faults().await.map(drop),
            unauthenticated.set_disk_fault(DiskFault::Fail).await,
            unauthenticated.set_attack(None).await,
            unauthenticated.status(true).await.map(drop),
            unauthenticated.evidence().await.map(drop),
            unauthenticated.transfer_leadership(None).await.map(drop),
        ];
        for outcome in outcomes {
            let error = outcome.unwrap_err().to_string();
            assert!(error.contains("only the operator of the cluster can do this"), "{error}");
        }
        assert_eq!(unauthenticated.ping().await.unwrap().node, NodeId(1));
    }
}

#[tokio::test]
async fn a_node_reports_its_status() {
    let node = start(true).await;
    let control = operator(&node);
    let pong = control.ping().await.unwrap();
    assert_eq!((pong.node, &*pong.protocol), (NodeId(1), "raft"));
    client(&node).await.put(put("a", "1")).await.unwrap();
    let report = control.status(false).await.unwrap();
    assert_eq!(
        (report.id, report.replica.role.name(), report.replica.leader, report.revision),
        (NodeId(1), "leader", Some(NodeId(1)), 2)
    );
    assert_eq!(report.digest.unwrap().len(), 64);
    assert_eq!(control.status(true).await.unwrap().digest, None, "a brief report");
    let error = control.transfer_leadership(Some(NodeId(9))).await.unwrap_err();
    assert!(error.to_string().contains("node 9 is not a member"), "{error}");
    assert_eq!(control.transfer_leadership(Some(NodeId(1))).await.unwrap(), NodeId(1), "already the leader");
}

#[tokio::test]
async fn a_partition_is_set_by_ids_and_addresses_and_all_or_nothing() {
    let node = start_among(&[(2, "127.0.0.1:2"), (3, "127.0.0.1:3")], true).await;
    let control = operator(&node);
    assert_eq!(control.set_partition(&[NodeId(2)]).await.unwrap(), [NodeId(2)]);
    for (wrong, text) in [(7, "node 7 is not a member"), (1, "cannot be cut off from itself")] {
        let error = control.set_partition(&[NodeId(3), NodeId(wrong)]).await.unwrap_err();
        assert!(matches!(&error, Error::Refused { message, .. } if message.contains(text)), "{error}");
    }
    assert_eq!(control.status(true).await.unwrap().blocked, [NodeId(2)], "unchanged");
    let mut raw = raw(&node);
    let by_address = |address: &str| SetPartitionRequest {
        blocked_node_ids: vec![2],
        blocked_addresses: vec![address.to_owned()],
    };
    let blocked = raw.set_partition(by_address("127.0.0.1:3")).await.unwrap().into_inner().blocked_node_ids;
    assert_eq!(blocked, [2, 3]);
    let status = raw.set_partition(by_address("127.0.0.1:9")).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    assert!(status.message().contains("127.0.0.1:9"), "{}", status.message());
    assert_eq!(control.set_partition(&[]).await.unwrap(), []);
}

/// Starts a node whose disk works for one write, and then has this fault.
async fn start_with_fault(fault: DiskFault) -> (Served, ControlClient, Client) {
    let node = start(true).await;
    let control = operator(&node);
    let client = client(&node).await;
    client.put(put("a", "1")).await.unwrap();
    control.set_disk_fault(fault).await.unwrap();
    assert_eq!(control.faults().await.unwrap().1, fault);
    (node, control, client)
}

/// Waits until the node's status meets a condition.
async fn wait_for_status(control: &ControlClient, holds: impl Fn(&NodeStatus) -> bool) {
    let waiting = async {
        while !holds(&control.status(true).await.unwrap()) {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, waiting).await.expect("the status shows the fault");
}

#[tokio::test]
async fn a_slow_disk_delays_a_write() {
    let delay = Duration::from_millis(300);
    let (_node, _control, client) = start_with_fault(DiskFault::Slow(delay)).await;
    let began = Instant::now();
    client.put(put("a", "2")).await.unwrap();
    assert!(began.elapsed() >= delay, "{:?}", began.elapsed());
}

#[tokio::test]
async fn a_stalled_disk_holds_a_write_back_until_it_is_healed() {
    let (_node, control, client) = start_with_fault(DiskFault::Stall).await;
    let write = tokio::spawn(async move { client.put(put("a", "2")).await });
    wait_for_status(&control, |status| status.measurements.disk.busy_ms >= 300).await;
    assert!(!write.is_finished());
    control.set_disk_fault(DiskFault::Ok).await.unwrap();
    assert_eq!(write.await.unwrap().unwrap().revision, 3);
}

#[tokio::test]
async fn a_failing_disk_puts_the_node_into_quarantine() {
    let (_node, control, client) = start_with_fault(DiskFault::Fail).await;
    tokio::select! {
        Ok(written) = client.put(put("a", "2")) => panic!("a failing disk has stored {written:?}"),
        () = wait_for_status(&control, |status| status.quarantine.is_some()) => {}
    }
}

#[tokio::test]
async fn a_full_disk_is_reported_once_the_log_must_grow() {
    let (_node, control, client) = start_with_fault(DiskFault::Full).await;
    let fill = async {
        loop {
            // The write fails when the space that the log has reserved is used up.
            let _ = client.put(PutRequest { value: vec![0; 16 << 10].into(), ..put("a", "") }).await;
            sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        () = fill => {}
        () = wait_for_status(&control, |status| status.disk_full) => {}
    }
}

#[tokio::test]
async fn faults_are_refused_outside_laboratory_mode() {
    let node = start(false).await;
    let mut raw = raw(&node);
    let status = raw.set_partition(SetPartitionRequest::default()).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    assert!(status.message().contains("laboratory"), "{}", status.message());
    let status = raw.set_disk_fault(SetDiskFaultRequest::default()).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    let status = raw.set_attack(SetAttackRequest::default()).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
}

#[tokio::test]
async fn an_unsupported_attack_is_refused_and_clearing_it_is_not() {
    let node = start(true).await;
    let client = operator(&node);
    let refused = client.set_attack(Some(&Attack::new("silent", 1))).await.unwrap_err();
    assert!(refused.to_string().contains("tolerates crashes only"), "{refused}");
    client.set_attack(None).await.unwrap();
    assert_eq!(client.status(true).await.unwrap().attack, None);
}
