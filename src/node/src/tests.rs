//! A node under BFT.

use consensusctl_core::testing::SingleNode;
use consensusctl_core::{Attack, Rejection};
use consensusctl_kv::{Command, Op, Payload, PutRequest, RangeRequest, Read, Response};
use consensusctl_telemetry::{Event, EventKind, Position};
use consensusctl_wal::WalOptions;
use tempfile::TempDir;

use super::*;

fn config(data: &TempDir, attack_kind: Option<&str>) -> NodeConfig {
    let config =
        NodeConfig::bootstrap::<SingleNode>(&["127.0.0.1:1".to_owned()], data.path()).unwrap().remove(0);
    NodeConfig {
        cluster_id: 7,
        laboratory: true,
        wal: WalOptions::with_segment_bytes(64 << 10),
        attack: attack_kind.map(attack),
        ..config
    }
}

fn attack(attack_kind: &str) -> Attack {
    Attack::new(attack_kind, 1)
}

fn put() -> Payload {
    let put = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    Command { session: None, op: Op::Put(put) }.into()
}

fn get() -> Read {
    Op::Range(RangeRequest { key: "k".into(), ..Default::default() }).into()
}

#[tokio::test(flavor = "multi_thread")]
async fn under_bft_the_protocol_answers_and_reads_take_no_slot() {
    let data = tempfile::tempdir().unwrap();
    let node = Node::<consensusctl_kv::Store>::start::<SingleNode>(config(&data, None)).unwrap();
    let handle = node.handle();
    assert!(matches!(handle.execute(&put()).await.unwrap().reply, Ok(Response::Put(_))));
    let Ok(Response::Range(range)) = handle.read(get()).await.unwrap().reply else { panic!("no range") };
    assert_eq!(&range.kvs[0].value[..], b"v");
    let status = handle.status(false).await.unwrap();
    assert_eq!((status.replica.applied, status.attack), (1, None), "only the put took a slot");
    let serializable = handle.read_serializable(get()).await.unwrap().reply;
    assert_eq!(serializable, Ok(Response::Range(range)));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_can_start_with_an_attack_and_an_unknown_one_is_refused() {
    let data = tempfile::tempdir().unwrap();
    let refused =
        Node::<consensusctl_kv::Store>::start::<SingleNode>(config(&data, Some("moonwalk"))).unwrap_err();
    assert_eq!(refused.to_string(), "there is no attack `moonwalk`; available: babble");
    let node = Node::<consensusctl_kv::Store>::start::<SingleNode>(config(&data, Some("babble"))).unwrap();
    let handle = node.handle();
    // The nodes agree on bytes that are not a valid reply, so it is only known that the command was executed.
    let unknown = handle.execute(&put()).await.unwrap_err();
    assert!(matches!(unknown, NodeError::Rejected(Rejection { never_executed: false, .. })), "{unknown}");
    assert_eq!(handle.status(false).await.unwrap().attack, Some(attack("babble")));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_attack_of_a_running_node_can_be_changed() {
    let data = tempfile::tempdir().unwrap();
    let node = Node::<consensusctl_kv::Store>::start::<SingleNode>(config(&data, None)).unwrap();
    let handle = node.handle();
    let lies = async || handle.status(false).await.unwrap().attack;
    assert!(handle.execute(&put()).await.is_ok());
    handle.set_attack(Some(attack("babble"))).await.unwrap().unwrap();
    assert_eq!(lies().await, Some(attack("babble")));
    assert!(handle.execute(&put()).await.is_err());
    let refused = handle.set_attack(Some(attack("moonwalk"))).await.unwrap();
    let unknown = "there is no attack `moonwalk`; available: babble".to_owned();
    assert_eq!((refused, lies().await), (Err(unknown), Some(attack("babble"))));
    handle.set_attack(None).await.unwrap().unwrap();
    assert!(handle.execute(&put()).await.is_ok());
    assert_eq!(lies().await, None);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_look_at_the_state_waits_only_while_the_state_is_in_use() {
    let data = tempfile::tempdir().unwrap();
    let node = Node::<consensusctl_kv::Store>::start::<SingleNode>(config(&data, None)).unwrap();
    let handle = node.handle();
    let this_thread = Some(std::thread::current().id());
    // The apply thread is busy now and then.
    while handle.inspect(|_| std::thread::current().id()).await.ok() != this_thread {}
    let inner = handle.clone();
    let queued = handle.inspect(move |_| inner.inspect(|_| std::thread::current().name().map(str::to_owned)));
    assert_eq!(queued.await.unwrap().await.unwrap().as_deref(), Some("apply-1"));
    node.stop().await;
    assert_eq!(handle.inspect(|_| ()).await, Err(NodeError::Stopped));
}

/// Waiting requests keep their permits even if their callers give up.
#[tokio::test(flavor = "multi_thread")]
async fn requests_that_were_given_up_count_until_the_node_is_done_with_them() {
    let data = tempfile::tempdir().unwrap();
    let node = Node::<consensusctl_kv::Store>::start::<SingleNode>(config(&data, None)).unwrap();
    let handle = node.handle();
    node.pause();
    let permit = std::sync::Arc::new(());
    for _ in 0..100 {
        let admitted = handle.holding(permit.clone());
        tokio::select! {
            biased;
            _ = admitted.read_serializable(get()) => panic!("a paused node answers nothing"),
            () = std::future::ready(()) => {}
        }
    }
    let in_progress = || (handle.pending(), std::sync::Arc::strong_count(&permit) - 1);
    assert_eq!(in_progress(), (100, 100));
    node.resume();
    while in_progress() != (0, 0) {
        tokio::task::yield_now().await;
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_path_of_a_command_is_recorded() {
    let data = tempfile::tempdir().unwrap();
    let node = Node::<consensusctl_kv::Store>::start::<SingleNode>(config(&data, None)).unwrap();
    let handle = node.handle();
    handle.execute(&put()).await.unwrap();
    let recorded = handle.events(Position::default(), usize::MAX);
    let command = recorded.events.iter().find(|event| event.kind() == EventKind::Request).unwrap();
    assert!(command.text().ends_with(": put k=v"), "{}", command.text());
    let about = |event: &&Event| event.fact.request() == command.fact.request();
    let way: Vec<_> =
        recorded.events.iter().filter(about).map(|event| (event.kind(), event.fact.slots())).collect();
    assert_eq!(
        way,
        [(EventKind::Request, None), (EventKind::Store, Some((1, 1))), (EventKind::Client, None)]
    );

    assert!(
        handle.events(recorded.next, usize::MAX).events.iter().all(|event| event.fact.request().is_none())
    );
    let last = handle.events(Position::default(), 1);
    assert_eq!((last.events.len(), last.skipped + 1), (1, last.next.next));
    node.stop().await;

    let quiet = Node::<consensusctl_kv::Store>::start::<SingleNode>(NodeConfig {
        record_events: false,
        ..config(&data, None)
    })
    .unwrap();
    quiet.handle().execute(&put()).await.unwrap();
    assert_eq!(quiet.handle().events(Position::default(), usize::MAX).events, []);
    quiet.stop().await;
}
