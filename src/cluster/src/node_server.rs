//! A node and its services, as run by `consensusctl node` and by the tasks of the supervisor.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::PathBuf;

use consensusctl_core::{Attack, DataId, Keys, NodeId};
use consensusctl_engine::OpenError;
use consensusctl_net::{ListenAddress, Listener};
use consensusctl_node::{Launch, Member, NodeConfig, NodeFailure, StartError};
use consensusctl_server as api;
use consensusctl_server::registry::Entry;
use consensusctl_server::{Handle, Listeners, LocalSettings, Node, PortKind};
use consensusctl_telemetry::{Advertised, RunEnd};
use consensusctl_wal::{WalError, WalOptions};
use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use crate::config::{ClusterConfig, Endpoints, MemberConfig};
use crate::etcd_flags::{remember_advertised, remember_objection};
use crate::faults::links::rules_of;
use crate::pki::certificates::CredentialSource;
use crate::pki::keys;
use crate::pki::renewal::follow_files;
use crate::run_log::RunLog;
use crate::{DiskFault, Error, ErrorKind, LinkFault, Result};

/// The part of a node's configuration that is specific to the node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodeStart {
    /// The id of the node to start, which must be a member in the cluster's configuration.
    pub id: NodeId,
    /// The directory with the node's log and snapshots.
    pub data_dir: PathBuf,
    /// The id to give the data directory if it is empty, or `None` if an empty directory must not be initialised.
    ///
    /// The nodes of a new cluster use zero.
    pub create: Option<u64>,
    /// Whether a supervisor vouches that `create` founds no cluster that exists: see [`Launch::Supervised`].
    #[serde(default)]
    pub is_vouched_for: bool,
    /// The node's rollback marker: a file outside the data directory that reveals if the directory was replaced with an
    /// older copy.
    pub marker: Option<PathBuf>,
    /// Whether faults can be injected.
    pub laboratory: bool,
    /// The peers from which the node is cut off.
    pub blocked: BTreeSet<NodeId>,
    /// The injected link faults of the whole cluster, including those between other nodes.
    pub links: Vec<LinkFault>,
    /// The injected disk fault with which the node starts.
    pub disk: DiskFault,
    /// The file with the node's certificate.
    pub certificate: PathBuf,
    /// The file with the node's private key, if the protocol signs.
    pub key_file: Option<PathBuf>,
    /// The Byzantine attack that the node runs, if any. Ignored unless `laboratory` is set.
    pub malicious: Option<Attack>,
}

/// A node that a supervisor runs as a process. The supervisor passes this to the `supervised-node` subcommand as JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SupervisedNode {
    /// The file with the cluster's configuration.
    pub config: PathBuf,
    /// The log filter, if it overrides the configuration's.
    pub log: Option<String>,
    /// The file that is the node's standard error.
    #[serde(default)]
    pub log_file: Option<PathBuf>,
    /// The settings that are specific to this node.
    pub start: NodeStart,
}

/// The settings of a node and of its store.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    node: NodeConfig,
    local: LocalSettings,
    source: CredentialSource,
    ports: Listeners<ListenAddress>,
    /// The file in which the node remembers the names and URLs of the members.
    advertised_file: Option<PathBuf>,
    call_memory: Option<u64>,
}

impl ServerConfig {
    /// Whether the node listens at `port` on all interfaces.
    pub fn listens_everywhere(&self, port: &str) -> bool {
        self.ports.0.iter().any(|(_, address)| *address == ListenAddress::tcp(&format!("0.0.0.0:{port}")))
    }
}

fn local_settings(config: &ClusterConfig, id: NodeId) -> LocalSettings {
    LocalSettings {
        limits: config.store_limits(),
        slow_request: config.slow_request,
        api: config.api,
        reported: config.settings_of(id),
        etcd: config.etcd.as_ref().map(|etcd| etcd.mode),
    }
}

/// The configuration of one node of a cluster. Fails if the node's private key or certificate cannot be
/// used.
pub fn node_config(config: &ClusterConfig, start: NodeStart) -> Result<ServerConfig> {
    let member = |member: &MemberConfig| Member { id: member.id, address: member.address.clone() };
    // Attacks are allowed only in laboratory mode.
    let attack = start.malicious.filter(|_| start.laboratory);
    let keys = match &start.key_file {
        Some(file) => keys::ring(config, start.id, file)?,
        None => Keys::default(),
    };
    let advertised = config.members.iter().map(|member| {
        let Endpoints { name, client_address, .. } = member.endpoints.clone();
        (member.id, Advertised { name, client_address, ..Advertised::default() })
    });
    let etcd = config.etcd.as_deref();
    let source = CredentialSource::new(config, start.id, &start.certificate);
    let node = NodeConfig {
        id: start.id,
        cluster_name: config.name.clone(),
        cluster_id: config.cluster_id,
        replaced_cluster: etcd.and_then(|etcd| etcd.replaced_cluster),
        members: config.members.iter().map(member).collect(),
        bootstrap: config.bootstrap(),
        advertised: etcd.map_or_else(|| advertised.collect(), |etcd| etcd.advertised.clone()),
        credentials: source.load()?,
        clients: config.client_tls,
        keys,
        data_dir: start.data_dir,
        create: start.create.map(DataId),
        launch: match etcd {
            Some(_) => Launch::EtcdFlags,
            None if start.is_vouched_for => Launch::Supervised,
            None => Launch::Configured,
        },
        marker: start.marker,
        // etcd's users restore a cluster by copying its directories back.
        allows_joint_restore: etcd.is_some(),
        laboratory: start.laboratory,
        record_events: config.record_events,
        request_timeout: config.request_timeout,
        wal: WalOptions::with_segment_bytes(config.segment_bytes),
        options: config.protocol_options(),
        blocked: start.blocked.into_iter().collect(),
        link_rules: rules_of(&start.links, start.id),
        disk_fault: start.disk.into(),
        attack,
    };
    let own = config.member(start.id);
    let own = own.ok_or_else(|| Error::usage(format!("node {} is not a member of the cluster", start.id)))?;
    Ok(ServerConfig {
        node,
        local: local_settings(config, start.id),
        source,
        ports: etcd.map_or_else(|| ports_of(own, &config.members), |etcd| etcd.ports.clone()),
        advertised_file: etcd.map(|etcd| etcd.advertised_file.clone()),
        call_memory: config.call_memory_bytes,
    })
}

/// Where to listen so that others reach this host at `address`.
///
/// Many systems resolve a host's own name to a loopback address, such as Debian's `127.0.1.1`, at which no other host can
/// connect. A member with such a name listens on all interfaces, unless the `members` are all on this host.
fn reachable_at(address: &str, members: &[MemberConfig]) -> String {
    let resolve = |address: &str| address.to_socket_addrs().map_or_default(Vec::from_iter);
    let is_loopback = |socket: &SocketAddr| socket.ip().is_loopback();
    if address.parse::<SocketAddr>().is_ok() || address.starts_with("localhost:") {
        return address.to_owned();
    }
    let own = resolve(address);
    let Some(first) = own.first().filter(|_| own.iter().all(is_loopback)) else { return address.to_owned() };
    if members.iter().all(|member| resolve(&member.address).iter().any(is_loopback)) {
        return address.to_owned();
    }
    tracing::warn!(
        "{address} is the loopback address {first} on this host, so the node listens on all interfaces"
    );
    format!("0.0.0.0:{}", first.port())
}

/// Where a member listens.
fn ports_of(own: &MemberConfig, members: &[MemberConfig]) -> Listeners<ListenAddress> {
    let MemberConfig { address, endpoints, .. } = own;
    let for_peers = endpoints.listen.clone().unwrap_or_else(|| reachable_at(address, members));
    let at_client_address = || Some(reachable_at(endpoints.client_address.as_ref()?, members));
    let for_clients = endpoints.client_listen.clone().or_else(at_client_address);
    let lists = [
        (PortKind::Member, Some(&for_peers)),
        (PortKind::Clients, for_clients.as_ref()),
        (PortKind::PlainMetrics, endpoints.metrics_listen.as_ref()),
    ];
    let mut ports = Vec::new();
    for (kind, list) in lists {
        let addresses = list.map_or("", String::as_str).split_terminator(',');
        ports.extend(addresses.map(|address| (kind, ListenAddress::tcp(address))));
    }
    Listeners(ports)
}

/// Binds each port once, even if it is listed twice.
async fn bind(Listeners(ports): &Listeners<ListenAddress>) -> Result<Listeners> {
    let mut listeners = Vec::new();
    for (kind, address) in BTreeSet::from_iter(ports) {
        listeners
            .push((*kind, Listener::bind(address).await.map_err(|error| cannot_listen(address, &error))?));
    }
    Ok(Listeners(listeners))
}

fn cannot_listen(address: &ListenAddress, error: &io::Error) -> Error {
    let failed = Error::io(format!("cannot listen on {address}"), error);
    if error.kind() != io::ErrorKind::AddrNotAvailable {
        return failed;
    }
    failed.hint(
        "if others reach the node at this address through another host, such as a router, name an address of this host \
         with `node --listen`, or with `listen` or `client_listen` in the member's section",
    )
}

/// Converts a node's startup error into an `Error`.
///
/// Missing or partly restored data and an edited list of founders become usage errors, because retrying cannot help.
fn cannot_start(error: &StartError) -> Error {
    match error {
        StartError::Open(
            OpenError::Wal(WalError::Missing { .. } | WalError::FileMissing { .. })
            | OpenError::PartlyRestored(_),
        )
        | StartError::Founders(_) => Error::usage(error.to_string()),
        _ => Error::failed(error.to_string()),
    }
}

/// A running node and the server on its port.
#[derive(Debug)]
pub struct NodeServer {
    node: Node,
    server: JoinHandle<()>,
    shutdown: oneshot::Sender<()>,
    source: watch::Sender<CredentialSource>,
    /// The protocol and the configuration with which the node was started, kept for restarting it.
    started: Box<(&'static Entry, ServerConfig)>,
}

impl NodeServer {
    /// Starts the node and serves its ports. Returns once it listens.
    pub async fn start(entry: &'static Entry, config: ServerConfig) -> Result<Self> {
        let clients = config.node.clients;
        if let Some(bytes) = config.call_memory {
            api::limit_call_memory(bytes);
        }
        // Bind the port first: a node counts its starts, and a start that fails because the port is taken must not
        // count.
        let listeners = bind(&config.ports).await?;
        let how = Box::new((entry, config.clone()));
        let limits = config.local.limits;
        let data_dir = config.node.data_dir.clone();
        // Not on the runtime's own threads, as reading a long log takes time.
        let started = tokio::task::spawn_blocking(move || (entry.start)(config.node, limits)).await;
        let started = started.map_err(|panic| Error::failed(format!("a panic while starting: {panic}")))?;
        let node = started.map_err(|error| cannot_start(&error))?;
        let runs = RunLog::begin(&data_dir);
        node.handle.report_earlier_runs(runs.restarts, runs.ends());
        node.handle.reload(config.local);
        crate::os::memory::stop_using_huge_pages();
        let (shutdown, stopped) = oneshot::channel();
        let stop = async {
            let _ = stopped.await;
        };
        let serving = api::serve(&node, clients, listeners, stop);
        let source = watch::Sender::new(config.source);
        let reloading = follow_files(node.handle.clone(), source.subscribe());
        let remembering = remember_advertised(node.handle.clone(), config.advertised_file);
        let server = tokio::spawn(async {
            tokio::select! {
                () = serving => {}
                never = reloading => match never {},
                never = remembering => match never {},
            }
        });
        Ok(Self { node, server, shutdown, source, started: how })
    }

    /// Applies the settings that can [change](ClusterConfig::reload) while the node runs.
    pub fn reload(&mut self, config: &ClusterConfig) {
        let ServerConfig { node, local, source, .. } = &mut self.started.1;
        *local = local_settings(config, node.id);
        *source = CredentialSource::new(config, node.id, &source.file);
        self.node.handle.reload(local.clone());
        self.source.send_replace(source.clone());
    }

    /// Waits until the node fails, and returns the reason.
    pub async fn failed(&mut self) -> NodeFailure {
        tokio::select! {
            failure = self.node.replica.failed() => failure,
            ended = &mut self.server => NodeFailure::Broken(match ended {
                Ok(()) => "its server stopped".to_owned(),
                Err(error) => format!("its server failed: {error}"),
            }),
        }
    }

    /// Shuts down a node after `failure`, and restarts it if that solves the problem.
    ///
    /// The node is restarted if it has found that its data directory is an old copy, or that its incarnation number is
    /// too low. Any other failure is returned as an error.
    pub async fn recover(self, failure: NodeFailure) -> Result<Self> {
        let (entry, config) = *self.started.clone();
        let config = ServerConfig { node: self.handle().with_current_faults(config.node), ..config };
        match failure {
            NodeFailure::Broken(why) => {
                self.record_end(RunEnd::Failed(why.clone()));
                self.kill().await;
                Err(Error::failed(why))
            }
            NodeFailure::OldCopy(_) | NodeFailure::Superseded => {
                self.kill().await;
                Self::start(entry, config).await
            }
            NodeFailure::ClusterExists(ref objection) => {
                self.kill().await;
                // Other founders heed objections only before they serve, and so listen again at their next start.
                if config.node.launch == Launch::EtcdFlags {
                    remember_objection(&config.node.data_dir, objection)?;
                }
                Err(Error::failed(failure.to_string()).hint(
                    "to replace that cluster, stop its members, and start this node again on the same data, without \
                     --restore; to rejoin it, use its configuration, an empty data directory and --rejoin, \
                     and on PBFT then run `member recover`",
                ))
            }
            NodeFailure::Removed => {
                // Clients are told that their streams end, and turn to other nodes.
                self.stop().await;
                let error = Error { kind: ErrorKind::Removed, ..Error::failed(failure.to_string()) };
                Err(error.hint("delete its data and keys; to use this host again, add it under a new id with `member add`"))
            }
        }
    }

    fn record_end(&self, end: RunEnd) {
        RunLog::end(&self.started.1.node.data_dir, end);
    }

    /// A handle for requests, and for the status.
    pub fn handle(&self) -> Handle {
        self.node.handle.clone()
    }

    /// Freezes the node, like SIGSTOP.
    pub fn pause(&self) {
        self.node.replica.pause();
    }

    /// Resumes a paused node.
    pub fn resume(&self) {
        self.node.replica.resume();
    }

    /// Drains the node's calls, and shuts the node down cleanly. See also [`Handle::retire`].
    pub async fn stop(self) {
        self.record_end(RunEnd::Stopped);
        let Self { node, server, shutdown, .. } = self;
        // An error means that the server has already stopped.
        let _ = shutdown.send(());
        let _ = server.await;
        node.replica.stop().await;
    }

    /// Kills the node, like SIGKILL: its connections break. The port is free when this returns.
    pub async fn kill(self) {
        self.record_end(RunEnd::KilledOnRequest);
        let Self { node, server, .. } = self;
        // If it has ended, `failed` may have taken its result.
        if !server.is_finished() {
            server.abort();
            let _ = server.await;
        }
        node.replica.kill().await;
    }
}
