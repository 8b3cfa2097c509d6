//! Replicas that only send and receive.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use consensusctl_core::testing::{Toy, ToyMessage};
use consensusctl_core::transport::{Subject, Wire};
use consensusctl_core::{Keys, Lsn, NodeId, Presentation as _, Scheme, SecretKey};
use consensusctl_engine::{Handshake, HandshakeSetup};
use consensusctl_telemetry::{Event, Position, Recorder, Terms};
use consensusctl_wal::{IncarnationStart, PeerMarkers, RollbackMarker};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use crate::tls::{CertificateAuthority, Credentials};
use crate::transport::{Gate, Inbox, LinkFaults, LinkSetup, Links, Received, SharedHandshake};

/// How long a condition may take to become true before a test fails. Tests never wait for the whole time.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The members of a cluster, and the ports reserved for them.
pub(super) struct TestCluster {
    pub(super) members: Vec<(NodeId, SocketAddr)>,
    /// Whether the cluster's members and its test client have signing keys.
    signs: bool,
    authority: CertificateAuthority,
    listeners: Vec<Option<std::net::TcpListener>>,
}

impl TestCluster {
    /// Reserves ports for members 1 to `size`.
    pub(super) fn new(size: u64) -> Self {
        let listeners: Vec<_> =
            (0..size).map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap()).collect();
        let addresses = listeners.iter().map(|listener| listener.local_addr().unwrap());
        let members = (1..=size).map(NodeId).zip(addresses).collect();
        let authority = CertificateAuthority::generate().unwrap();
        Self { members, signs: false, authority, listeners: listeners.into_iter().map(Some).collect() }
    }

    /// Like [`new`](Self::new), but the members and the client have keys.
    pub(super) fn with_keys(size: u64) -> Self {
        Self { signs: true, ..Self::new(size) }
    }

    /// Returns the signing keys for the member or client `id`. They are empty if the test cluster does not use
    /// signatures.
    pub(super) fn keys(&self, id: NodeId) -> Keys {
        if !self.signs {
            return Keys::default();
        }
        let key = |id: NodeId| SecretKey::from_seed(Scheme::Ed25519, [id.0 as u8; 32]);
        let all = self.members.iter().map(|(id, _)| *id).chain([CLIENT]);
        Keys::new(key(id), all.map(|id| (id, key(id).public())).collect())
    }

    /// The credentials of a member, or of a node that claims to be one.
    pub(super) fn credentials(&self, id: NodeId) -> Credentials {
        issue(&self.authority, id)
    }

    /// The endpoint of replica 1, for a caller with the credentials of `caller`, or without any.
    pub(super) fn endpoint(&self, caller: Option<NodeId>) -> Endpoint {
        let address = self.address(1);
        match caller {
            Some(id) => Endpoint::from_shared(format!("https://{address}"))
                .and_then(|endpoint| Ok(self.credentials(id).to_node(NodeId(1), endpoint)?.0)),
            None => Endpoint::from_shared(format!("http://{address}")),
        }
        .unwrap()
    }

    pub(super) fn address(&self, id: u64) -> SocketAddr {
        self.members[id as usize - 1].1
    }

    /// Starts member `id` with the default cluster id of these tests, which is 7.
    pub(super) async fn start(&mut self, id: u64) -> Replica {
        self.start_as(id, 7).await
    }

    /// Starts a member with this cluster id, on its previous port if it ran before.
    pub(super) async fn start_as(&mut self, id: u64, cluster_id: u64) -> Replica {
        let listener = match self.listeners[id as usize - 1].take() {
            Some(listener) => {
                listener.set_nonblocking(true).unwrap();
                TcpListener::from_std(listener).unwrap()
            }
            None => eventually_bind(self.address(id)).await,
        };
        self.start_at(id, cluster_id, listener)
    }

    /// Starts another process for a member, at an address that the others do not know.
    pub(super) async fn start_elsewhere(&self, id: u64) -> Replica {
        self.start_at(id, 7, TcpListener::bind("127.0.0.1:0").await.unwrap())
    }

    fn start_at(&self, id: u64, cluster_id: u64, listener: TcpListener) -> Replica {
        let peers: Vec<_> = self.members.iter().map(|(id, address)| (*id, address.to_string())).collect();
        let id = NodeId(id);
        Replica::start((id, self.credentials(id), self.keys(id)), cluster_id, &peers, listener, INBOX)
    }
}

/// A client that every replica knows.
pub(super) const CLIENT: NodeId = NodeId(1001);

/// How many messages a replica's inbox holds.
const INBOX: usize = 1024;

async fn eventually_bind(address: SocketAddr) -> TcpListener {
    let bound = timeout(TIMEOUT, async {
        loop {
            if let Ok(listener) = TcpListener::bind(address).await {
                return listener;
            }
            tokio::task::yield_now().await;
        }
    });
    bound.await.expect("the port becomes free")
}

/// A replica in transport tests: its peer links, its inbox, and the server task that accepts connections.
pub(super) struct Replica {
    pub(super) links: Links<Toy>,
    pub(super) faults: LinkFaults,
    pub(super) gate: Gate,
    recorder: Recorder,
    inbox: Inbox<ToyMessage>,
    serving: JoinHandle<()>,
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

impl Replica {
    pub(super) fn start(
        (me, credentials, keys): (NodeId, Credentials, Keys),
        cluster_id: u64,
        peers: &[(NodeId, String)],
        listener: TcpListener,
        bound: usize,
    ) -> Self {
        let (sender, inbox) = crate::transport::inbox(bound);
        let faults = LinkFaults::new(me.0);
        let gate = Gate::default();
        let terms = Terms {
            describe_command: |_| None,
            epoch: Toy::VOCABULARY.epoch,
            index: Toy::VOCABULARY.index,
            show_epoch: Toy::show_epoch,
            describe: Toy::describe_event,
        };
        let recorder = Recorder::new(me, terms, (tokio::time::Instant::now().into_std(), 0));
        let setup = LinkSetup {
            replaced_cluster: None,
            me,
            cluster_id,
            hints: BTreeMap::new(),
            credentials,
            keys,
            clients: BTreeSet::from([CLIENT]),
            handshake: handshake_at(listener.local_addr().unwrap().to_string()),
            checker: (),
            faults: faults.clone(),
            recorder: recorder.clone(),
            gate: gate.clone(),
            inbox: sender,
        };
        let mut links = Links::start(setup);
        links.follow(&consensusctl_core::Configuration::bootstrap(peers.iter().cloned())).unwrap();
        let serving = serve(&links, listener);
        Self { links, faults, gate, recorder, inbox, serving }
    }

    pub(super) fn send(&self, to: u64, message: ToyMessage) {
        self.links.send(NodeId(to), message);
    }

    /// The next message.
    pub(super) async fn receive(&mut self) -> (u64, ToyMessage) {
        let received = self.receive_with_id().await;
        (received.from.0, received.message.into_inner())
    }

    /// The next message, with its id.
    pub(super) async fn receive_with_id(&mut self) -> Received<ToyMessage> {
        timeout(TIMEOUT, self.inbox.recv()).await.expect("a message arrives").unwrap()
    }

    /// The events that the replica's links have recorded.
    pub(super) fn events(&self) -> Vec<Event> {
        self.recorder.read(Position::default(), usize::MAX).events
    }

    /// The next message, if one has already arrived.
    pub(super) fn received(&mut self) -> Option<(u64, ToyMessage)> {
        self.inbox.try_recv().map(|received| (received.from.0, received.message.into_inner()))
    }

    /// Waits until all streams to `peers` are open.
    pub(super) async fn connected_to(&self, peers: &[u64]) {
        until("connected", || self.links.connected().iter().map(|id| id.0).eq(peers.iter().copied())).await;
    }
}

fn issue(authority: &CertificateAuthority, id: NodeId) -> Credentials {
    Credentials::of(Subject::Node(id), &authority.issue_to_node(id, ["127.0.0.1"]).unwrap()).unwrap()
}

fn handshake_at(address: String) -> Arc<SharedHandshake> {
    static RUNS: AtomicU64 = AtomicU64::new(1);
    let incarnation = RUNS.fetch_add(1, Ordering::Relaxed);
    // The replica finds all that its earlier incarnations wrote, so no peer takes it for an older copy.
    let found = RollbackMarker { incarnation: incarnation - 1, ..RollbackMarker::default() };
    let run = IncarnationStart { incarnation, found };
    let mut markers = PeerMarkers::default();
    markers.runs.begin(&run);
    let setup = HandshakeSetup {
        cluster_id: 7,
        run,
        instance: run.incarnation,
        process_id: std::process::id(),
        address,
        ..HandshakeSetup::default()
    };
    let handshake = Handshake::new(setup, markers);
    Arc::new(SharedHandshake::new(handshake, || (Lsn::ZERO, false), drop))
}

/// Serves a replica's links on this port, until the task is aborted.
pub(crate) fn serve<P: Wire>(links: &Links<P>, listener: TcpListener) -> JoinHandle<()> {
    tokio::spawn(crate::transport::serve_peers(
        listener,
        links.acceptor(),
        links.routes(),
        crate::tls::ClientPolicy::Optional,
    ))
}

/// Starts two replicas and waits until they are connected both ways.
pub(super) async fn pair() -> (Replica, Replica, TestCluster) {
    let mut cluster = TestCluster::new(2);
    let one = cluster.start(1).await;
    let two = cluster.start(2).await;
    one.connected_to(&[2]).await;
    two.connected_to(&[1]).await;
    (one, two, cluster)
}

/// Waits until a condition is true.
pub(super) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let met = timeout(TIMEOUT, async {
        let mut ticks = tokio::time::interval(Duration::from_millis(1));
        while !condition() {
            ticks.tick().await;
        }
    });
    assert!(met.await.is_ok(), "not within {TIMEOUT:?}: {what}");
}
