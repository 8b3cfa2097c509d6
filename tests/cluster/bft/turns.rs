//! Primaries take turns under load, and neither clients nor operators are disturbed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use consensusctl_client::{Client, Options};
use consensusctl_kv::{KeyRange, LeaseOp, LeaseResult, PutRequest};
use serde_json::Value;
use tokio::task::JoinSet;

use crate::support::{Lab, Mode, eventually};

/// Enough callers to count as load, even on a busy machine.
const CALLERS_PER_REPLICA: usize = 12;
const KEPT_LEASE: i64 = 1;
const ABANDONED_LEASE: i64 = 2;
/// Longer than a turn, so that a lease would never expire if each handover restarted its time.
const LEASE_SECONDS: i64 = 6;
const TIMEOUT: Duration = Duration::from_secs(30);
/// Without sessions, the client cannot hide a write that a replica has given up.
const OPTIONS: Options = Options { timeout: TIMEOUT, sessions: false, ..Options::DEFAULT };

async fn put(client: &Client, key: &'static str, lease: i64) {
    client.put(PutRequest { key: key.into(), lease, ..PutRequest::default() }).await.unwrap();
}

async fn write_and_renew(client: Client, is_over: Arc<AtomicBool>) {
    while !is_over.load(Ordering::Relaxed) {
        put(&client, "load", 0).await;
        let renewed = client.lease(LeaseOp::KeepAlive(vec![KEPT_LEASE])).await.unwrap();
        assert!(matches!(&renewed, LeaseResult::KeptAlive(ttls) if ttls[0] > 0), "{renewed:?}");
    }
}

/// Checks every change until the key `end` is written.
async fn watch_everything(client: Client) {
    let mut expected = 2;
    let mut watch = client.watch(&KeyRange::ALL, expected);
    loop {
        for change in watch.next().await.unwrap().changes {
            assert_eq!(change.revision(), expected, "no revision is left out, repeated or out of order");
            expected += 1;
            if change.kv.key == "end" {
                return;
            }
        }
    }
}

#[test]
fn planned_turns_disturb_no_call_watch_or_lease() {
    let lab = Lab::of("pbft", 4, Mode::Processes);
    lab.start().ok();
    lab.wait_until("healthy");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let connect = |id| runtime.block_on(Client::connect(&[lab.address(id)], OPTIONS)).unwrap();
    let clients: Vec<Client> = (1..=4).map(connect).collect();
    for (key, id) in [("kept", KEPT_LEASE), ("abandoned", ABANDONED_LEASE)] {
        runtime.block_on(clients[0].lease(LeaseOp::Grant { id, ttl: LEASE_SECONDS })).unwrap();
        runtime.block_on(put(&clients[0], key, id));
    }
    let watcher = runtime.spawn(watch_everything(clients[0].clone()));
    let is_over = Arc::new(AtomicBool::new(false));
    let mut callers = JoinSet::new();
    for client in clients.iter().cycle().take(CALLERS_PER_REPLICA * clients.len()) {
        callers.spawn_on(write_and_renew(client.clone(), Arc::clone(&is_over)), runtime.handle());
    }

    let node = eventually("two turns have ended", || {
        let node = lab.status()["nodes"][0].clone();
        (node["planned_epochs"].as_u64()? >= 2).then_some(node)
    });
    let number = |value: &Value| value.as_u64().unwrap();
    let unplanned = number(&node["epoch"]) - number(&node["planned_epochs"]);
    // The first primary may count as a change.
    assert!(number(&node["counters"]["leader_changes"]) <= unplanned + 1, "{node:#}");
    eventually("the abandoned lease expires", || {
        (lab.run(&["kv", "get", "abandoned"]).code == 1).then_some(())
    });
    lab.run(&["kv", "get", "kept"]).ok();

    is_over.store(true, Ordering::Relaxed);
    runtime.block_on(async {
        callers.join_all().await;
        put(&clients[0], "end", 0).await;
        tokio::time::timeout(TIMEOUT, watcher).await.unwrap().unwrap();
    });
    eventually("doctor is content", || lab.run(&["doctor"]).stdout.contains("no faults found").then_some(()));
}
