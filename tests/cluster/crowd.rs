//! Large numbers of clients. The tests take several minutes, so they only run on request:
//!
//! ```text
//! cargo test --release --test cluster crowd:: -- --ignored --nocapture --test-threads 1
//! ```

#![expect(clippy::disallowed_methods, reason = "the faults come at certain times")]

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::{Client, Options};
use consensusctl_kv::{KeyRange, LeaseOp, LeaseResult, PutRequest};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::support::{Gateway, Lab, Mode};

/// The number of watches that run while leaders are killed or replicas are Byzantine. Each watch must return every
/// change once, in order.
const WATCHES: usize = 1000;
const WRITERS: usize = 200;
/// How many watches or writers share a client, and with it the connections.
const SHARED_BY: usize = 50;
const TIME: Duration = Duration::from_mins(1);
/// How long a writer pauses after each write. With a thousand watches, each write causes a thousand messages.
const PAUSE: Duration = Duration::from_millis(500);
const OPTIONS: Options = Options {
    timeout: Duration::from_mins(1),
    attempt_timeout: Duration::from_secs(2),
    sessions: false,
    ..Options::DEFAULT
};
/// The key that is written last.
const END: &str = "end";

/// The acknowledged writes, by revision.
type Acknowledged = Arc<Mutex<BTreeMap<i64, (Bytes, Bytes)>>>;

/// What a watch has returned, from the first revision to the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Seen {
    through: i64,
    hash: u64,
}

/// Follows a watch up to the last key. `check` is called for each change.
async fn follow(client: Client, mut check: impl FnMut(i64, &Bytes, &Bytes)) -> Seen {
    let mut watch = client.watch(&KeyRange::ALL, 2);
    let mut through = 1;
    let mut hasher = DefaultHasher::new();
    loop {
        for change in watch.next().await.unwrap().changes {
            assert_eq!(change.revision(), through + 1, "no revision is left out, repeated or out of order");
            through += 1;
            check(through, &change.kv.key, &change.kv.value);
            (through, &change.kv.key, &change.kv.value).hash(&mut hasher);
            if change.kv.key == END {
                return Seen { through, hash: hasher.finish() };
            }
        }
    }
}

async fn write(client: Client, writer: usize, over: Arc<AtomicBool>, acknowledged: Acknowledged) {
    for number in 0.. {
        if over.load(Ordering::Relaxed) {
            return;
        }
        let key = Bytes::from(format!("writer/{writer}"));
        let value = Bytes::from(number.to_string());
        // A write whose outcome is unknown may be among the changes or not.
        if let Ok(put) =
            client.put(PutRequest { key: key.clone(), value: value.clone(), ..PutRequest::default() }).await
        {
            acknowledged.lock().unwrap().insert(put.revision, (key, value));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Writes and watches through these addresses while `faults` runs.
fn crowd(endpoints: &[String], faults: impl FnOnce()) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let clients = |count: usize| -> Vec<Client> {
        let connect = |_| runtime.block_on(Client::connect(endpoints, OPTIONS)).unwrap();
        (0..count.div_ceil(SHARED_BY)).map(connect).collect()
    };
    let watching = clients(WATCHES);
    let writing = clients(WRITERS);
    let _guard = runtime.enter();
    let mut watches = JoinSet::new();
    for client in watching.iter().cycle().take(WATCHES) {
        watches.spawn(follow(client.clone(), |_, _, _| {}));
    }
    let over = Arc::new(AtomicBool::new(false));
    let acknowledged = Acknowledged::default();
    let mut writers = JoinSet::new();
    for (number, client) in writing.iter().cycle().take(WRITERS).enumerate() {
        writers.spawn(write(client.clone(), number, Arc::clone(&over), Arc::clone(&acknowledged)));
    }
    faults();
    over.store(true, Ordering::Relaxed);
    runtime.block_on(writers.join_all());
    let last = PutRequest { key: END.into(), ..PutRequest::default() };
    runtime.block_on(writing[0].put(last)).unwrap();

    let mut missing = acknowledged.lock().unwrap().clone();
    let count = missing.len();
    let expected = runtime.block_on(follow(watching[0].clone(), |revision, key, value| {
        if let Some(written) = missing.remove(&revision) {
            assert_eq!((key, value), (&written.0, &written.1), "revision {revision}");
        }
    }));
    assert_eq!(missing, BTreeMap::new(), "acknowledged writes that no watch returned");
    for seen in runtime.block_on(watches.join_all()) {
        assert_eq!(seen, expected);
    }
    println!(
        "{WATCHES} watches returned all {} revisions, with {count} acknowledged writes",
        expected.through
    );
}

#[test]
#[ignore = "takes minutes"]
fn every_watch_returns_every_change_while_leaders_are_killed() {
    let lab = Lab::up(3, Mode::Processes);
    let endpoints: Vec<String> = (1..=3).map(|id| lab.address(id)).collect();
    crowd(&endpoints, || {
        for _ in 0..3 {
            std::thread::sleep(TIME / 4);
            lab.run(&["kill", "leader"]).ok();
            lab.wait_until("leader");
            lab.run(&["cluster", "restart"]).ok();
        }
        std::thread::sleep(TIME / 4);
    });
}

#[test]
#[ignore = "takes minutes"]
fn every_watch_of_a_gateway_returns_every_change_while_a_replica_lies() {
    let lab = Lab::of("pbft", 4, Mode::Processes);
    lab.start().ok();
    let gateway = Gateway::start(&lab, &[]);
    crowd(std::slice::from_ref(&gateway.address), || {
        for lie in ["equivocate", "delay", "silent"] {
            lab.run(&["byzantine", "set", "1", lie]).ok();
            std::thread::sleep(TIME / 3);
        }
    });
}

const LEASES: i64 = 10_000;
const LEASE_TTL: Duration = Duration::from_secs(10);
/// How many seconds the leases are kept alive.
const SECONDS: u32 = 30;

/// Ten thousand leases are kept alive every second. This causes no election. When nobody keeps them alive any more,
/// each ends after its time to live, and at most two seconds later.
#[test]
#[ignore = "takes a minute"]
fn ten_thousand_leases_last_while_they_are_kept_alive() {
    let lab = Lab::up(3, Mode::Processes);
    let endpoints: Vec<String> = (1..=3).map(|id| lab.address(id)).collect();
    let epoch = || {
        let nodes = lab.status()["nodes"].as_array().unwrap().clone();
        nodes.iter().filter_map(|node| node["epoch"].as_u64()).max().unwrap()
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let client = Client::connect(&endpoints, OPTIONS).await.unwrap();
        let mut granted = JoinSet::new();
        for id in 1..=LEASES {
            let client = client.clone();
            granted.spawn(async move {
                let ttl = LEASE_TTL.as_secs() as i64;
                client.lease(LeaseOp::Grant { id, ttl }).await.unwrap();
                let key = id.to_string().into();
                client.put(PutRequest { key, lease: id, ..PutRequest::default() }).await.unwrap();
            });
            if granted.len() == WRITERS {
                granted.join_next().await.unwrap().unwrap();
            }
        }
        granted.join_all().await;
        let before = epoch();
        let ids: Vec<i64> = (1..=LEASES).collect();
        let mut sent = Instant::now();
        let mut slowest = Duration::ZERO;
        for _ in 0..SECONDS {
            tokio::time::sleep_until(sent + Duration::from_secs(1)).await;
            sent = Instant::now();
            let kept = client.lease(LeaseOp::KeepAlive(ids.clone())).await.unwrap();
            let LeaseResult::KeptAlive(ttls) = kept else { panic!("{kept:?}") };
            assert!(ttls.iter().all(|ttl| *ttl > 0), "a lease ended although it was kept alive");
            slowest = slowest.max(sent.elapsed());
        }
        let answered = Instant::now();
        assert_eq!(epoch(), before, "the keep-alives caused an election");
        let mut watch = client.watch(&KeyRange::ALL, client.revision().await.unwrap() + 1);
        let mut first = None;
        let mut ended = 0;
        while ended < LEASES {
            let changes = watch.next().await.unwrap().changes;
            ended += changes.iter().filter(|change| change.is_deletion).count() as i64;
            first.get_or_insert_with(|| sent.elapsed());
        }
        let first = first.unwrap();
        let last = answered.elapsed();
        println!(
            "{LEASES} leases: a round of keep-alives took up to {slowest:?}; they ended after {first:?} to {last:?}"
        );
        assert!(first >= LEASE_TTL, "a lease ended after {first:?}");
        assert!(last <= LEASE_TTL + Duration::from_secs(2), "a lease ended after {last:?}");
        assert_eq!(epoch(), before, "the end of the leases caused an election");
    });
}
