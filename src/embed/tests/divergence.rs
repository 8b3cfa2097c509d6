//! A state machine that changes between two starts, or between two members, is noticed.

#![expect(clippy::unwrap_used, reason = "these are tests")]

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use consensusctl_embed::{Cluster, Error, Node, NodeOptions, Protocol, StateMachine};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_mins(1);
const CLUSTERS: [(Protocol, u64); 2] = [(Protocol::Raft, 3), (Protocol::Pbft, 4)];

/// Takes `FEE` from each deposit, and replies with the balance only if it is `VISIBLE`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Account<const FEE: u64, const VISIBLE: bool>(u64);

impl<const FEE: u64, const VISIBLE: bool> StateMachine for Account<FEE, VISIBLE> {
    type Command = u64;
    type Query = ();
    type Reply = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        self.0 += amount - FEE;
        if VISIBLE { self.0 } else { 0 }
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

/// An account whose command has another type.
#[derive(Clone, Default, Serialize, Deserialize)]
struct WithMemo(u64);

impl StateMachine for WithMemo {
    type Command = (u64, String);
    type Query = ();
    type Reply = u64;

    fn apply(&mut self, (amount, _): (u64, String)) -> u64 {
        self.0 += amount;
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

/// An account that gets another bonus on each node, and does not show it in its replies.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Lottery(u64);

impl StateMachine for Lottery {
    type Command = u64;
    type Query = ();
    type Reply = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        static DRAWS: AtomicU64 = AtomicU64::new(1);
        self.0 += amount + DRAWS.fetch_add(1, Ordering::Relaxed);
        0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

/// An account without a fee that panics at a deposit of 13.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Superstitious(u64);

impl StateMachine for Superstitious {
    type Command = u64;
    type Query = ();
    type Reply = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        assert_ne!(amount, 13, "an unlucky amount");
        self.0 += amount;
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

struct Site {
    cluster: Cluster,
    dir: TempDir,
}

impl Site {
    fn new(protocol: Protocol, size: u64) -> Self {
        // A host of its own keeps other tests from the ports while a node is down. Only Linux has such hosts.
        let [a, b] = [(); 2].map(|()| rand::random_range(1..=254));
        let host = if cfg!(target_os = "linux") { format!("127.79.{a}.{b}") } else { "127.0.0.1".to_owned() };
        let ports: Vec<_> = (0..size).map(|_| TcpListener::bind((&*host, 0)).unwrap()).collect();
        let addresses: Vec<_> = ports.iter().map(|port| port.local_addr().unwrap().to_string()).collect();
        let dir = tempfile::tempdir().unwrap();
        let cluster = Cluster::create::<Account<0, true>>(dir.path().join("operator"), protocol, &addresses);
        Self { cluster: cluster.unwrap(), dir }
    }

    fn options() -> NodeOptions {
        let mut options = NodeOptions::default();
        options.request_timeout = TIMEOUT;
        options
    }

    async fn join<M: StateMachine>(&self, ids: impl Iterator<Item = u64>) -> Vec<Node<M>> {
        let mut nodes = Vec::new();
        for id in ids {
            let dir = self.dir.path().join(id.to_string());
            nodes.push(Node::join(self.cluster.invitation(id), dir, Self::options()).await.unwrap());
        }
        nodes
    }

    async fn open<M: StateMachine>(&self, id: u64) -> Result<Node<M>, Error> {
        Node::open(self.dir.path().join(id.to_string()), Self::options()).await
    }
}

/// The contents of all files below `dir`, except for the count of starts.
fn files_in(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            files.extend(files_in(&path));
        } else if !path.ends_with("boots") {
            files.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    files
}

async fn a_changed_program_is_refused<Old, New>(what: &str)
where
    Old: StateMachine<Command = u64, Query = (), Reply = u64>,
    New: StateMachine,
{
    for (protocol, size) in CLUSTERS {
        let site = Site::new(protocol, size);
        let mut nodes = site.join::<Old>(1..=size).await;
        for _ in 0..10 {
            nodes[0].execute(&100).await.unwrap();
        }
        let last = nodes.pop().unwrap();
        assert_eq!(last.query(&()).await.unwrap(), 1000);
        last.stop().await;
        let dir = site.dir.path().join(size.to_string());
        let before = files_in(&dir);
        let Err(error) = site.open::<New>(size).await else {
            panic!("{protocol:?} starts with another program")
        };
        let after = files_in(&dir);
        let paths = before.keys().chain(after.keys());
        let changed: Vec<_> = paths.filter(|path| before.get(*path) != after.get(*path)).collect();
        assert!(changed.is_empty(), "{protocol:?}: {changed:?}");
        assert!(error.to_string().contains(what), "{protocol:?}: {error}");
        assert_eq!(site.open::<Old>(size).await.unwrap().query(&()).await.unwrap(), 1000);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_with_other_commands_does_not_start() {
    a_changed_program_is_refused::<Account<0, true>, WithMemo>("the reply to entry").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_with_other_logic_does_not_start_even_if_no_reply_shows_it() {
    a_changed_program_is_refused::<Account<0, false>, Account<1, false>>("the state after entry").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_that_only_mends_a_panic_recovers_every_command() {
    for (protocol, size) in CLUSTERS {
        let site = Site::new(protocol, size);
        let mended = site.join::<Account<0, true>>(1..size).await;
        let flawed = site.join::<Superstitious>(size..=size).await.remove(0);
        assert_eq!(flawed.execute(&100).await, Ok(100));
        assert_eq!(mended[0].execute(&13).await, Ok(113));
        let error = timeout(TIMEOUT, flawed.failed()).await.unwrap();
        assert!(error.to_string().contains("an unlucky amount"), "{protocol:?}: {error}");
        flawed.stop().await;
        assert_eq!(site.open::<Account<0, true>>(size).await.unwrap().query(&()).await, Ok(113));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_other_logic_fails_and_the_others_go_on() {
    for (protocol, size) in CLUSTERS {
        let site = Site::new(protocol, size);
        let right = site.join::<Account<0, false>>(1..size).await;
        let wrong = site.join::<Account<1, false>>(size..=size).await.remove(0);
        right[0].execute(&100).await.unwrap();
        let error = timeout(TIMEOUT, wrong.failed()).await.unwrap();
        assert!(error.to_string().contains("has diverged"), "{protocol:?}: {error}");
        assert!(wrong.ready().await.is_err() && wrong.query(&()).await.is_err());
        for node in &right {
            assert_eq!(node.query(&()).await.unwrap(), 100);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_members_of_a_nondeterministic_program_fail_and_a_corrected_program_recovers() {
    for (protocol, size) in CLUSTERS {
        let site = Site::new(protocol, size);
        let nodes = site.join::<Lottery>(1..=size).await;
        nodes[0].execute(&100).await.unwrap();
        for node in &nodes {
            let error = timeout(TIMEOUT, node.failed()).await.unwrap();
            assert!(error.to_string().contains("has diverged"), "{protocol:?}: {error}");
        }
        let mut corrected = Vec::new();
        for node in nodes {
            let id = node.id();
            node.stop().await;
            corrected.push(site.open::<Account<0, false>>(id).await.unwrap());
        }
        for node in &corrected {
            timeout(TIMEOUT, node.ready()).await.unwrap().unwrap();
            assert_eq!(node.query(&()).await.unwrap(), 100);
        }
    }
}
