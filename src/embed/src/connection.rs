//! [`Connection`]: how a client or the operator gets a command executed, on either protocol.

use std::error::Error as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use consensusctl_core::{
    ClientSetup, Configuration, Decode as _, Encode as _, FaultModel, Time, TrustedCheckpoint,
    VotingClient as _,
};
use consensusctl_engine::{ClientHost as _, QuorumCalls};
use consensusctl_net::tls::ClientTls;
use consensusctl_net::transport::{ClientLinkSetup, ClientLinks, Connector, inbox};
use consensusctl_net::voting::{
    Calls, CheckpointStore, INBOX_CAPACITY, MAX_CALLS, QuorumCall, Refresh, ThisProcess, drive,
};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::error::{CallError, Error, VotingError};
use crate::files::{self, Checkpoint, Description, Identity, Listed, Protocol};
use crate::machine::MAX_COMMAND_BYTES;
use crate::pb::embedded_service_client::EmbeddedServiceClient;
use crate::pb::{self, execute_response};
use crate::replicated::{Command, Outcome};
use crate::service::ENVELOPE_BYTES;

/// How long a call is tried: enough for several leader changes.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a voting client waits for replies before it asks all replicas.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// How long a client on Raft waits before it tries the next node.
const NEXT_NODE_PAUSE: Duration = Duration::from_millis(50);

/// How long it may take to connect to a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// After how long a silent node is pinged, and how long the answer may take.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

pub(crate) type NodeClient = EmbeddedServiceClient<Channel>;

/// A client of the node at `address`, which connects at its first call; `None` if the address is invalid.
pub(crate) fn node_client(address: &str, tls: &ClientTls) -> Option<NodeClient> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
    let endpoint =
        endpoint.http2_keep_alive_interval(KEEPALIVE_INTERVAL).keep_alive_timeout(KEEPALIVE_INTERVAL);
    Some(NodeClient::new(Connector::new(CONNECT_TIMEOUT).connect_lazy(&endpoint, Some(tls.clone()))))
}

pub(crate) fn tls_of(identity: &Identity) -> Result<ClientTls, Error> {
    ClientTls::issued(&identity.certificate).map_err(|error| Error::Invalid(error.to_string()))
}

/// The connections of one client, or of the operator, to a cluster.
#[derive(Debug)]
pub(crate) enum Connection {
    AnyNode(AnyNode),
    Voting(Voting),
}

impl Connection {
    /// Starts connecting. What the connection learns about the members is saved in `file`, if there is one.
    pub(crate) fn open(identity: &Identity, file: Option<PathBuf>) -> Result<Self, Error> {
        let tls = tls_of(identity)?;
        let saved = SavedMembers { file, verified: Arc::default() };
        Ok(match identity.cluster.protocol {
            Protocol::Raft => Self::AnyNode(AnyNode::new(&identity.cluster, tls, saved)),
            Protocol::Pbft => Self::Voting(Voting::open(identity, tls, saved)?),
        })
    }

    pub(crate) async fn execute(&self, command: &Command) -> Result<Outcome, CallError> {
        let reads = matches!(command, Command::Query(_));
        let deadline = Instant::now() + CALL_TIMEOUT;
        let outcome = match self {
            Self::AnyNode(nodes) => nodes.execute(command.to_bytes(), reads, deadline).await?,
            Self::Voting(replicas) => replicas.execute(command.to_bytes(), reads, deadline).await?,
        };
        Outcome::from_bytes(outcome).map_err(|error| CallError::UnusableReply(error.to_string()))
    }
}

/// A client on Raft, which believes any node.
#[derive(Debug)]
pub(crate) struct AnyNode {
    tls: ClientTls,
    saved: SavedMembers,
    known: Mutex<KnownNodes>,
}

#[derive(Debug)]
struct KnownNodes {
    /// The index of the configuration that lists the nodes.
    index: u64,
    nodes: Vec<KnownNode>,
    /// Selects the node to call. It begins at random, and grows with each failure.
    failures: usize,
}

#[derive(Clone, Debug)]
struct KnownNode {
    address: String,
    client: NodeClient,
}

impl KnownNode {
    /// Returns `None` if the address is invalid.
    fn new(address: &str, tls: &ClientTls) -> Option<Self> {
        Some(Self { address: address.to_owned(), client: node_client(address, tls)? })
    }
}

impl AnyNode {
    fn new(cluster: &Description, tls: ClientTls, saved: SavedMembers) -> Self {
        let nodes = cluster.members.values().filter_map(|node| KnownNode::new(&node.address, &tls)).collect();
        let known =
            KnownNodes { index: cluster.checkpoint.index, nodes, failures: rand::random::<u16>().into() };
        Self { tls, saved, known: Mutex::new(known) }
    }

    fn known(&self) -> MutexGuard<'_, KnownNodes> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tries one node after another, but repeats a write only if it was certainly not executed.
    async fn execute(&self, command: Bytes, reads: bool, deadline: Instant) -> Result<Bytes, CallError> {
        loop {
            let failures = self.known().failures;
            let attempt = timeout_at(deadline, self.attempt(command.clone(), failures)).await;
            let error = match attempt {
                Ok(Ok(outcome)) => return Ok(outcome),
                Ok(Err(error)) => error,
                Err(_) => CallError::OutcomeUnknown("no node has answered in time".to_owned()),
            };
            // Concurrent calls that fail at the same node move on only once.
            self.known().failures = failures.wrapping_add(1);
            let may_repeat = reads || matches!(error, CallError::NotExecuted(_));
            // An attempt without time for its answer would only make the outcome unknown.
            if !may_repeat || Instant::now() + CALL_TIMEOUT / 4 >= deadline {
                return Err(error);
            }
            sleep(NEXT_NODE_PAUSE).await;
        }
    }

    async fn attempt(&self, command: Bytes, failures: usize) -> Result<Bytes, CallError> {
        let (node, configuration_index) = {
            let known = self.known();
            let position = failures.checked_rem(known.nodes.len());
            (position.map(|position| known.nodes[position].clone()), known.index)
        };
        let mut node = node.ok_or_else(|| CallError::NotExecuted("no member is known".to_owned()))?;
        let response = node.client.execute(pb::ExecuteRequest { command, configuration_index }).await;
        let response = response.map_err(|status| error_of(&node.address, &status))?.into_inner();
        if let Some(Ok(members)) = response.configuration.map(Configuration::from_bytes) {
            self.follow(&members);
        }
        match response.result {
            Some(execute_response::Result::Outcome(outcome)) => Ok(outcome),
            Some(execute_response::Result::NotExecuted(why)) => Err(CallError::NotExecuted(why)),
            Some(execute_response::Result::Unknown(why)) => Err(CallError::OutcomeUnknown(why)),
            None => Err(CallError::OutcomeUnknown("the node's answer is empty".to_owned())),
        }
    }

    fn follow(&self, members: &Configuration) {
        let mut known = self.known();
        if members.index.0 <= known.index {
            return;
        }
        let voters = members.members().filter(|(_, member)| member.votes());
        known.nodes = voters.filter_map(|(_, member)| KnownNode::new(&member.address, &self.tls)).collect();
        known.index = members.index.0;
        drop(known);
        self.saved.save(TrustedCheckpoint { index: members.index, ..TrustedCheckpoint::default() });
        self.saved.write(members);
    }
}

/// Classifies a failed call by whether the node at `address` can have proposed its command.
fn error_of(address: &str, status: &Status) -> CallError {
    let mut causes = std::iter::successors(status.source(), |cause| (*cause).source());
    let why = causes.clone().last().map_or_else(|| status.message().to_owned(), ToString::to_string);
    let is_refused = matches!(status.code(), Code::PermissionDenied | Code::InvalidArgument);
    if is_refused || causes.any(<dyn std::error::Error>::is::<tonic::ConnectError>) {
        CallError::NotExecuted(format!("the call to {address} failed: {why}"))
    } else {
        CallError::OutcomeUnknown(format!("the call to {address} broke off: {why}"))
    }
}

/// A client on PBFT, which signs its requests and accepts an answer that f + 1 replicas give.
#[derive(Debug)]
pub(crate) struct Voting {
    queue: mpsc::Sender<QuorumCall<VotingError, Instant>>,
    /// The driver task ends without it.
    _refreshes: mpsc::Sender<Refresh>,
}

impl Voting {
    fn open(identity: &Identity, tls: ClientTls, saved: SavedMembers) -> Result<Self, Error> {
        let cluster = &identity.cluster;
        let keys = identity.keys();
        let setup = ClientSetup {
            id: identity.id,
            incarnation: ThisProcess.new_incarnation(0),
            cluster_id: cluster.id,
            bootstrap: cluster.bootstrap(),
            contacts: cluster.members.keys().copied().collect(),
            keys: keys.clone(),
            retry: RETRY_INTERVAL,
            request_timeout: CALL_TIMEOUT,
            max_command_bytes: MAX_COMMAND_BYTES + ENVELOPE_BYTES,
            work_of: |_| 0,
        };
        let votes = FaultModel::Byzantine.max_byzantine(cluster.members.len()) + 1;
        let quorum = QuorumCalls::new(Time::ZERO, setup, votes, Bytes::new(), |setup| {
            Box::new(consensusctl_pbft::Client::new(setup))
        });
        let (inbox, replies) = inbox(INBOX_CAPACITY);
        let links = ClientLinks::open(ClientLinkSetup {
            me: identity.id,
            cluster_id: cluster.id,
            keys,
            members: cluster.addresses(),
            checker: quorum.checker(),
            inbox,
            tls: Some(tls),
        });
        let links = links.map_err(|error| Error::Invalid(error.to_string()))?;
        let calls = Calls::new(quorum, Some(Arc::new(saved.clone())));
        let (queue, queued) = mpsc::channel(MAX_CALLS);
        let (refresh, refreshes) = mpsc::channel(1);
        tokio::spawn(drive(calls, links, queued, refreshes, replies, move |witnesses| {
            if let Ok(Some((members, _))) = witnesses {
                saved.write(members);
            }
        }));
        Ok(Self { queue, _refreshes: refresh })
    }

    async fn execute(&self, command: Bytes, reads: bool, deadline: Instant) -> Result<Bytes, CallError> {
        let (caller, answer) = oneshot::channel();
        let queued =
            timeout_at(deadline, self.queue.send(QuorumCall { command, reads, deadline, caller })).await;
        if !matches!(queued, Ok(Ok(()))) {
            return Err(CallError::NotExecuted("too many calls are in progress".to_owned()));
        }
        let answer =
            answer.await.map_err(|_| CallError::OutcomeUnknown("the client has stopped".to_owned()))?;
        answer.map_err(|VotingError(error)| error)
    }
}

/// Keeps the members in a client's file up to date, so that the client finds them after a restart, and never goes back
/// to former members.
#[derive(Clone, Debug)]
struct SavedMembers {
    file: Option<PathBuf>,
    /// A checkpoint that has yet to be written, together with the addresses of its members.
    verified: Arc<Mutex<Option<TrustedCheckpoint>>>,
}

impl SavedMembers {
    /// Writes the checkpoint that was last [saved](CheckpointStore::save), if it is that of `members`.
    fn write(&self, members: &Configuration) {
        let mut pending = self.verified.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(verified) = pending.take_if(|verified| verified.index == members.index) else { return };
        let Some(file) = &self.file else { return };
        let written = files::read(file).and_then(|mut identity: Identity| {
            let cluster = &mut identity.cluster;
            // Another process may share the file, and know more.
            if verified.index.0 <= cluster.checkpoint.index {
                return Ok(());
            }
            // The cluster may shrink to its first size again.
            cluster.checkpoint = Checkpoint { min_faults: cluster.checkpoint.min_faults, ..verified.into() };
            let voters = members.members().filter(|(_, member)| member.votes());
            let listed = |address: &String| Listed { address: address.clone(), public_key: None };
            cluster.members = voters.map(|(id, member)| (id, listed(&member.address))).collect();
            files::write(file, &identity)
        });
        if let Err(error) = written {
            tracing::warn!("cannot remember the members: {error}");
        }
    }
}

impl CheckpointStore for SavedMembers {
    /// The operator does not write to a client's file.
    fn version(&self) -> Option<(u64, u64, SystemTime)> {
        None
    }

    fn given(&self) -> Option<(TrustedCheckpoint, Configuration)> {
        None
    }

    fn save(&self, verified: TrustedCheckpoint) {
        *self.verified.lock().unwrap_or_else(PoisonError::into_inner) = Some(verified);
    }
}
