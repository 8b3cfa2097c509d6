//! [`Node`]: one member of a cluster, in the user's process.
//!
//! ```text
//! incoming.json      the member's identity, until the original invitation is gone
//! invitation.json    the same file, until the data directory has been created
//! member.json        the same file afterwards. With this file, a missing data directory is an error
//! data/              the log and the snapshots
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::marker::PhantomData;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use consensusctl_core::machine::RestoreError;
use consensusctl_core::transport::Subject;
use consensusctl_core::{DataId, NodeId};
use consensusctl_engine::{CHECK_INTERVAL, OpenError};
use consensusctl_net::tls::{ClientPolicy, Credentials};
use consensusctl_node::{
    self as node, DEFAULT_REQUEST_TIMEOUT, Handle, NodeConfig, NodeFailure, new_data_id,
};
use consensusctl_pbft::Pbft;
use consensusctl_raft::Raft;
use consensusctl_wal::{DiskFault, EMBEDDED_DATA, WalOptions};
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, spawn_blocking};

use crate::error::{CallError, Error};
use crate::files::{self, Identity, Protocol};
use crate::machine::StateMachine;
use crate::replicated::{Call, Command, Replicated};
use crate::service::{Service, admit};

const INCOMING: &str = "incoming.json";
const INVITATION: &str = "invitation.json";
const MEMBER: &str = "member.json";

/// How often a node looks whether it is ready, or has been quarantined.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How much log a node keeps before its snapshot at most, for peers that are slightly behind, in bytes.
const MAX_KEPT_LOG_BYTES: u32 = 8 << 20;

/// The settings of one node. They may differ between nodes, and between starts.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodeOptions {
    /// Where to listen, as `host:port`. The default is the member's address.
    pub listen: Option<String>,
    /// A file on another volume in which the node records its durable position. With this file, the node notices by
    /// itself if its directory is replaced by an older copy. The default is a file below `$XDG_STATE_HOME/consensusctl`
    /// or `~/.local/state/consensusctl`. Only that default lets all members return to older copies together.
    pub rollback_marker: Option<PathBuf>,
    /// How long a call waits for a quorum. The default is five seconds. A [`Client`](crate::Client) gives up after twenty
    /// seconds, so with fifteen or more, one node without a quorum can use up a client's whole call.
    pub request_timeout: Duration,
    /// After how many bytes of commands the node replaces its log with a snapshot. The default is 16 MiB.
    pub snapshot_log_bytes: u32,
}

impl Default for NodeOptions {
    fn default() -> Self {
        Self {
            listen: None,
            rollback_marker: None,
            request_timeout: DEFAULT_REQUEST_TIMEOUT,
            snapshot_log_bytes: 16 << 20,
        }
    }
}

/// A running member of a cluster that replicates `M`. Needs a tokio runtime. Dropping the value stops the node.
///
/// The node answers calls from its own state, so its callers trust it. On PBFT, a [`Client`](crate::Client) trusts no
/// single node.
#[derive(Debug)]
pub struct Node<M> {
    id: u64,
    state: watch::Receiver<NodeState>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
    machine: PhantomData<fn() -> M>,
}

/// The current incarnation of a node, or why the node has stopped for good.
type NodeState = Result<Handle<Replicated>, Error>;

impl<M: StateMachine> Node<M> {
    /// Starts a member for the first time, in the empty or missing directory `dir`. Later starts use [`open`](Self::open).
    ///
    /// The `invitation` comes from [`Cluster::create`](crate::Cluster::create) or
    /// [`Cluster::invite`](crate::Cluster::invite). **The file is moved into `dir`.**
    ///
    /// A new cluster begins about two seconds after all its first members have joined. They confirm to each other that
    /// none has run before, so a copy of an invitation cannot found the cluster again.
    ///
    /// If the call fails, remove the cause and repeat the call with the same paths, even if the file has already moved.
    pub async fn join(
        invitation: impl AsRef<Path>,
        dir: impl AsRef<Path>,
        options: NodeOptions,
    ) -> Result<Self, Error> {
        let invitation = invitation.as_ref().to_owned();
        let dir = dir.as_ref().to_owned();
        Self::start(move || Starter::join(&invitation, dir, options, Replicated::new::<M>)).await
    }

    /// Starts the member whose directory is `dir`, with the state that it has saved there.
    pub async fn open(dir: impl AsRef<Path>, options: NodeOptions) -> Result<Self, Error> {
        let dir = dir.as_ref().to_owned();
        Self::start(move || Starter::open(dir, options, Replicated::new::<M>)).await
    }

    async fn start(prepare: impl FnOnce() -> Result<Starter, Error> + Send + 'static) -> Result<Self, Error> {
        let (starter, replica) = blocking(|| prepare()?.start()).await?;
        let id = starter.identity.id.0;
        let (publish, state) = watch::channel(Ok(replica.handle()));
        let (stop, stop_requested) = oneshot::channel();
        let task = tokio::spawn(supervise(starter, replica, publish, stop_requested));
        Ok(Self { id, state, stop, task, machine: PhantomData })
    }

    /// The member's id.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Has the cluster order a command, and returns its reply. The command is applied at most once, even if the leader
    /// changes meanwhile. If the future is dropped, the command may still be applied.
    pub async fn execute(&self, command: &M::Command) -> Result<M::Reply, CallError> {
        let command = Command::Apply(Call::new::<M>(command)?);
        self.handle()?.execute(&command).await?.reply.into_reply()
    }

    /// Answers a query linearizably: from a state with all commands that were acknowledged anywhere before the call.
    pub async fn query(&self, query: &M::Query) -> Result<M::Reply, CallError> {
        let query = Call::new::<M>(query)?;
        self.handle()?.read(Some(query)).await?.reply.into_reply()
    }

    /// Waits until the node has reached a quorum, and has caught up. Fails if the node stops first.
    pub async fn ready(&self) -> Result<(), Error> {
        loop {
            let handle = self.state.borrow().clone()?;
            if handle.read(None).await.is_ok() {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the node stops by itself, and returns the reason: for example a panic of the state machine, a fault of
    /// its disk, a state that differs from that of the other members, or [`Error::Removed`]. A PBFT node that replaces
    /// its state with that of the others in time does not stop.
    pub async fn failed(&self) -> Error {
        let mut state = self.state.clone();
        let failure = state.wait_for(Result::is_err).await.ok().and_then(|state| state.clone().err());
        failure.unwrap_or_else(|| Error::Node("the node's task has ended".to_owned()))
    }

    /// Stops the node. Its directory and its port are free when this returns.
    pub async fn stop(self) {
        drop(self.stop);
        // The task does not panic.
        let _ = self.task.await;
    }

    fn handle(&self) -> Result<Handle<Replicated>, CallError> {
        let handle =
            self.state.borrow().clone().map_err(|error| CallError::NotExecuted(error.to_string()))?;
        match handle.divergence() {
            Some(divergence) => {
                Err(CallError::NotExecuted(format!("the node serves no calls: {divergence}")))
            }
            None => admit(&handle).map(|()| handle),
        }
    }
}

/// Runs work that reads or writes files. Recovery runs the state machine, which may panic.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    spawn_blocking(work).await.map_err(|panic| Error::Node(format!("the node cannot start: {panic}")))?
}

/// Runs a replica until it is asked to stop or fails. Starts it again after the failures that a restart cures.
async fn supervise(
    mut starter: Starter,
    mut replica: node::Node<Replicated>,
    publish: watch::Sender<NodeState>,
    mut stop_requested: oneshot::Receiver<()>,
) {
    let error = loop {
        let failure = tokio::select! {
            _ = &mut stop_requested => return replica.stop().await,
            failure = replica.failed() => failure,
            why = quarantine(replica.handle()) => NodeFailure::Broken(why),
        };
        replica.kill().await;
        match failure {
            NodeFailure::Removed => break Error::Removed,
            NodeFailure::ClusterExists(_) => break Error::Node(failure.to_string()),
            NodeFailure::Broken(why) => break Error::Node(why),
            NodeFailure::OldCopy(_) | NodeFailure::Superseded => match blocking(|| starter.start()).await {
                Ok(again) => (starter, replica) = again,
                Err(error) => break error,
            },
        }
        publish.send_modify(|state| *state = Ok(replica.handle()));
    };
    publish.send_modify(|state| *state = Err(error));
}

/// Waits until a node can no longer take part in the protocol with its files or its state, and returns the reason.
async fn quarantine(handle: Handle<Replicated>) -> String {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(status) = handle.status(false).await else { continue };
        // Such a node also differs from its peers, but through no fault of `apply`.
        if status.replica.lost.is_some_and(|lost| lost.is_executed) {
            return "the other members have lost acknowledged commands, and this node has the last copy: keep its directory"
                .to_owned();
        }
        if let Some(divergence) = status.divergence.filter(|divergence| divergence.is_certain) {
            // The peers need this node's last results to find out whether they are wrong, too.
            tokio::time::sleep(2 * CHECK_INTERVAL).await;
            return format!(
                "the node has diverged: {divergence}. Make `apply` deterministic, run the same program on all members, \
                 and open the node again"
            );
        }
        let why = match status.quarantine {
            Some(fault) => fault.to_string(),
            None if status.replica.needs_key => status.replica.why.join("; "),
            None => continue,
        };
        return format!("the node cannot go on with its data: {why}. Replace the member");
    }
}

/// Whether a node cannot start because its log or its snapshot is from a newer program.
fn needs_newer_program(error: &node::StartError) -> bool {
    let node::StartError::Open(error) = error else { return false };
    match error {
        OpenError::Undecodable(_) => true,
        OpenError::Snapshot { source: RestoreError::OtherFormat { found, expected }, .. } => found > expected,
        _ => false,
    }
}

/// Creates the empty state machine of a cluster that began with the given version.
type NewMachine = fn(u32) -> Result<Replicated, Error>;

/// All that is needed to start a member's replica, as often as necessary.
struct Starter {
    dir: PathBuf,
    identity: Identity,
    options: NodeOptions,
    empty: Replicated,
    credentials: Credentials,
    port: TcpListener,
    _lock: File,
}

impl Starter {
    /// Moves an invitation into `dir`. The invitation stays where it is if the directory or the port cannot be used.
    fn join(
        invitation: &Path,
        dir: PathBuf,
        options: NodeOptions,
        machine: NewMachine,
    ) -> Result<Self, Error> {
        if dir.join(MEMBER).exists() {
            return Err(Error::file(
                &dir,
                "it already belongs to a member: start that member with `Node::open`",
            ));
        }
        if dir.join(INVITATION).exists() && !invitation.exists() {
            return Self::open(dir, options, machine);
        }
        let incoming = dir.join(INCOMING);
        // An interrupted call may have removed the original already.
        let source = if incoming.exists() && !invitation.exists() { &incoming } else { invitation };
        if !source.exists() {
            return Err(Error::file(source, "there is no such file, and an invitation works only once"));
        }
        let identity: Identity = files::read(source)?;
        if identity.has_joined && source != incoming {
            return Err(Error::file(source, "it belongs to a member: start that member with `Node::open`"));
        }
        let identity = Identity { has_joined: true, ..identity };
        files::create_private(&dir)?;
        let starter = Self::new(dir, source, identity, options, machine)?;
        let is_same = |found: Identity| found.certificate == starter.identity.certificate;
        if !files::read(&incoming).is_ok_and(is_same) {
            files::check_empty(&starter.dir, "a new member needs a directory of its own")?;
            files::write(&incoming, &starter.identity)?;
        }
        // A link's target would remain as a copy.
        let original = fs::canonicalize(source).map_err(|error| Error::file(source, error))?;
        if fs::canonicalize(&incoming).is_ok_and(|incoming| incoming != original) {
            fs::remove_file(&original).map_err(|error| {
                Error::file(
                    source,
                    format!("an invitation works once, so it must be possible to remove it: {error}"),
                )
            })?;
            files::sync_parent(&original)?;
        }
        files::rename(&incoming, &starter.dir.join(INVITATION))?;
        Ok(starter)
    }

    fn open(dir: PathBuf, options: NodeOptions, machine: NewMachine) -> Result<Self, Error> {
        let file = [MEMBER, INVITATION].map(|name| dir.join(name)).into_iter().find(|file| file.exists());
        let Some(file) = file else { return Err(Error::NotJoined(dir)) };
        let identity = files::read(&file)?;
        Self::new(dir, &file, identity, options, machine)
    }

    /// Checks the `identity` from `file`, locks the directory, and binds the port.
    fn new(
        dir: PathBuf,
        file: &Path,
        identity: Identity,
        options: NodeOptions,
        machine: NewMachine,
    ) -> Result<Self, Error> {
        let own = identity.cluster.members.get(&identity.id).filter(|_| identity.id < NodeId::FIRST_CLIENT);
        let own = own.ok_or_else(|| Error::file(file, "it is not the invitation of a member"))?;
        let credentials = Credentials::of(Subject::Node(identity.id), &identity.certificate)
            .map_err(|error| Error::file(file, error))?;
        let empty = machine(identity.cluster.first_version)?;
        let lock = files::lock(&dir)?;
        let address = options.listen.as_ref().unwrap_or(&own.address);
        let port = TcpListener::bind(address).and_then(|port| port.set_nonblocking(true).map(|()| port));
        let port = port.map_err(|error| Error::Node(format!("cannot listen on {address}: {error}")))?;
        Ok(Self { dir, identity, options, empty, credentials, port, _lock: lock })
    }

    /// Recovers the replica from its data, or creates the data of a new member, and serves the port.
    fn start(self) -> Result<(Self, node::Node<Replicated>), Error> {
        let member_file = self.dir.join(MEMBER);
        let is_new = !member_file.exists();
        let config = self.config(is_new);
        let empty = self.empty.clone();
        let started = match self.identity.cluster.protocol {
            Protocol::Raft => node::Node::start_observed::<Raft>(config, empty, Box::new(())),
            Protocol::Pbft => node::Node::start_observed::<Pbft>(config, empty, Box::new(())),
        };
        let mut replica = started.map_err(|error| self.cannot_start(&error))?;
        if is_new {
            files::rename(&self.dir.join(INVITATION), &member_file)?;
        }
        let port = self.port.try_clone().and_then(tokio::net::TcpListener::from_std);
        let port = port.map_err(|error| Error::Node(format!("cannot use the port: {error}")))?;
        let routes = replica.peer_routes().add_service(Service::server(replica.handle()));
        replica.serve(port, routes);
        Ok((self, replica))
    }

    fn cannot_start(&self, error: &node::StartError) -> Error {
        let data = self.dir.join(EMBEDDED_DATA);
        if self.dir.join(MEMBER).exists() && !consensusctl_wal::holds_data(&consensusctl_wal::RealDisk, &data)
        {
            return Error::file(&data, "the member has lost its data, and must be replaced by a new member");
        }
        if needs_newer_program(error) {
            let version = self.empty.newest_version();
            let why = format!(
                "a newer program has written to it, and this program has version {version} of the state machine: \
                 start this node with the version that the cluster runs"
            );
            return Error::file(&data, why);
        }
        if let node::StartError::Open(OpenError::Replay(error)) = error {
            let remedy =
                "A state machine whose types or behaviour change needs a higher `VERSION` and a `migration`";
            return Error::Node(format!("{error}. {remedy}"));
        }
        Error::Node(error.to_string())
    }

    fn config(&self, is_new: bool) -> NodeConfig {
        let Identity { id, cluster, .. } = &self.identity;
        let members = cluster.addresses().into_iter().map(|(id, address)| node::Member { id, address });
        let data_id =
            if cluster.bootstrap_members.contains_key(id) { DataId::BOOTSTRAP } else { new_data_id() };
        let snapshot_log_bytes = self.options.snapshot_log_bytes;
        let settings = [
            ("snapshot_log_bytes", snapshot_log_bytes),
            ("keep_log_bytes", MAX_KEPT_LOG_BYTES.min(snapshot_log_bytes / 2)),
        ];
        let named_marker = self.options.rollback_marker.clone();
        let default_marker = || node::default_marker(&node::default_state_dir().ok()?, cluster.id, *id);
        NodeConfig {
            id: *id,
            cluster_name: "embedded".to_owned(),
            cluster_id: cluster.id,
            replaced_cluster: None,
            members: members.collect(),
            bootstrap: cluster.bootstrap(),
            advertised: BTreeMap::new(),
            credentials: self.credentials.clone(),
            clients: ClientPolicy::Certificate,
            keys: self.identity.keys(),
            data_dir: self.dir.join(EMBEDDED_DATA),
            create: is_new.then_some(data_id),
            launch: node::Launch::Configured,
            // Copies of the directories are the only backup that the library has.
            allows_joint_restore: named_marker.is_none(),
            marker: named_marker.or_else(default_marker),
            laboratory: false,
            record_events: false,
            request_timeout: self.options.request_timeout,
            wal: WalOptions::default(),
            options: settings
                .into_iter()
                .map(|(name, bytes)| (name.to_owned(), toml::Value::from(bytes)))
                .collect(),
            blocked: Vec::new(),
            link_rules: Vec::new(),
            disk_fault: DiskFault::Ok,
            attack: None,
        }
    }
}
