//! [`Node`]: starts a node's tasks and threads, and stops or kills them.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use consensusctl_core::machine::{Observer, PIECE_BYTES};
use consensusctl_core::text::counted;
use consensusctl_core::transport::Wire;
use consensusctl_core::{CommitHistory, FaultModel, Index, NodeId, StateMachine};
use consensusctl_engine::{
    AssembledNode, AssemblyError, CoreLoop, Effects, EngineConfig, FoundersChanged, HostSetup, OpenError,
    Opened, Peering, assemble,
};
use consensusctl_net::tls::{ClientPolicy, MemberProof};
use consensusctl_net::transport::{
    self, Acceptor, BadAddress, Gate, InboxSender, LinkFaults, LinkSetup, Links, SharedHandshake,
};
use consensusctl_telemetry::{LifecycleFact, Recorder, Terms};
use consensusctl_wal::{DiskFault, DiskFaults, GuardedDisk, Identity, OwnMarker, Scrubber, WalOptions};
use tokio::net::TcpListener;
use tokio::sync::{mpsc as async_mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};

use crate::config::{NodeConfig, new_data_id};
use crate::core::{Core, Inputs, Work};
use crate::failure::NodeFailure;
use crate::handle::{Handle, Parts};
use crate::messages::{QuietProgress, ToApply, ToLog, ToSegments, ToSnapshotStore};
use crate::runtime::clock::{Clock, unix_micros, wall_time};
use crate::runtime::consistency::Consistency;
use crate::runtime::counters::NodeCounters;
use crate::runtime::quarantine::Quarantine;
use crate::runtime::spawn::{Stages, spawn, spawn_core, start_threads};
use crate::runtime::threads::ThreadContext;
use crate::runtime::transfers::TransferMeter;
use crate::tasks::rollback_markers::{
    OwnMarkerFile, SharedCommits, ToMarkers, await_founding, run_markers, share_handshake, watch_incarnation,
};
use crate::work_share::WorkShare;

/// How many messages of each peer and client may wait for the core. At this limit, the sender's links are not read.
const INBOX_CAPACITY: usize = 1024;

/// Why a node could not be started.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum StartError {
    /// The node is not among the members.
    #[error("node {0} is not a member of the cluster: check the ids in the configuration")]
    NotAMember(NodeId),
    /// The protocol's section of the configuration is not valid.
    #[error("invalid section [{protocol}] in the configuration: {why}")]
    Options { protocol: &'static str, why: String },
    /// The node would believe a caller's word about which member it is, although members may lie.
    #[error("{0} needs a certificate of its own for each member")]
    UnprovenMembers(&'static str),
    /// The data cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The bootstrap members are not those with which the data began.
    #[error(transparent)]
    Founders(FoundersChanged),
    /// A member's address is not valid.
    #[error(transparent)]
    Address(#[from] BadAddress),
    /// The system refused to start a thread.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
}

impl From<AssemblyError> for StartError {
    fn from(error: AssemblyError) -> Self {
        match error {
            AssemblyError::Open(error) => Self::Open(error),
            AssemblyError::Founders(error) => Self::Founders(error),
        }
    }
}

/// A running node, with its tasks and threads. Dropping this value kills the node.
#[derive(Debug)]
pub struct Node<M: StateMachine> {
    handle: Handle<M>,
    /// The task that accepts connections from peers. Empty unless `listen` was called.
    listener: JoinSet<()>,
    routes: tonic::service::Routes,
    acceptor: Acceptor,
    clients: ClientPolicy,
    gate: Gate,
    killed: Arc<AtomicBool>,
    disk: DiskFaults,
    core: AbortHandle,
    work: Work<M>,
    threads: Vec<JoinHandle<()>>,
    markers: mpsc::Sender<ToMarkers>,
    stop_scrubbing: mpsc::Sender<()>,
    failure: watch::Receiver<Option<NodeFailure>>,
}

impl<M: StateMachine> Node<M> {
    /// Recovers the replica from its disk and starts it. Peers reach the node once it [listens](Self::listen). Must be
    /// called within a tokio runtime, and blocks while it reads the log.
    pub fn start<P: Wire>(config: NodeConfig) -> Result<Self, StartError> {
        Self::start_observed::<P>(config, M::default(), Box::new(()))
    }

    /// Starts a node like [`start`](Self::start), with an observer of the state machine. `empty` is the state machine
    /// before its first command.
    #[expect(
        clippy::too_many_lines,
        reason = "it only connects the parts, each of which needs several others"
    )]
    pub fn start_observed<P: Wire>(
        config: NodeConfig,
        empty: M,
        mut observer: Box<dyn Observer<M> + Send>,
    ) -> Result<Self, StartError> {
        if P::FAULT_MODEL == FaultModel::Byzantine
            && config.credentials.member_proof() != MemberProof::OwnCertificate
        {
            return Err(StartError::UnprovenMembers(P::NAME));
        }
        let clock = Clock::start();
        let disk = DiskFaults::default();
        disk.set(config.disk_fault);
        let owner = Identity { cluster_id: config.cluster_id, node: config.id, protocol: P::NAME.to_owned() };
        let own_file = OwnMarkerFile::new(&config, owner.clone());
        let guarded = GuardedDisk::new(config.data_dir.clone(), owner);
        let quarantine = Arc::new(Quarantine::new(guarded.clone()));
        let options = options::<P>(&config)?;
        let own_marker = own_file.read().map_err(OpenError::from)?;
        let leader_timeout = P::leader_timeout(&options);
        let grace_period = P::grace_period(&options);
        let host = host_setup(&config, &guarded, &disk, own_marker)?;
        let AssembledNode { opened, ids, log_loop, peering } =
            open::<P, M>(&config, options, host, &clock, empty)?;
        let Peering { handshake, commits, markers, members } = peering;
        let gate = Gate::default();
        let killed = Arc::new(AtomicBool::new(false));
        let counters = Arc::new(NodeCounters::new(config.keys.clone()));
        let recorder = recorder::<P, M>(&config, &clock);
        let (reports, from_threads) = async_mpsc::unbounded_channel();
        let context = Arc::new(ThreadContext::<P> {
            reports,
            applied: QuietProgress::default(),
            gate: gate.clone(),
            killed: killed.clone(),
            quarantine: quarantine.clone(),
            consistency: Arc::new(Consistency::default()),
            epoch: Arc::new(AtomicU64::new(opened.sequencer.status().epoch)),
            clock,
            counters: counters.clone(),
            recorder: recorder.clone(),
            runtime: tokio::runtime::Handle::current(),
            leader_timeout,
        });
        let Opened { sequencer, logger, executor, snapshot_store, consistency, checker, data_dir, .. } =
            opened;
        context.consistency.publish(&consistency, consistency.request(clock.now()));
        recorder.note(LifecycleFact::Started { found: None, role: None });

        let faults = LinkFaults::new(rand::random());
        let (inbox, messages) = transport::inbox::<P::Message>(INBOX_CAPACITY);
        let (to_markers, for_markers) = mpsc::channel();
        markers.save_start().map_err(OpenError::from)?;
        let handshake = share_handshake(handshake, counters.clone(), quarantine.clone(), to_markers.clone());
        guarded.guard().map_err(OpenError::from)?;
        let scrubber = Scrubber::new(guarded, logger.log_reader(), clock.now());
        let mut links =
            start_links(&config, (checker, handshake.clone()), &faults, (&gate, &recorder), &inbox);
        links.advertise(config.advertised.get(&config.id).cloned().unwrap_or_default());
        links.follow(members.configuration())?;
        links.cut_off(sequencer.protocol().decided_configuration().removed());
        let routes = links.routes();
        let acceptor = links.acceptor();
        let address = config.member().map(|member| member.address.clone());
        let (failed, failure) = watch::channel(None);
        observer.on_recovered(Index(sequencer.status().last));
        observer.on_idle(executor.state());
        let data_dir = Arc::new(data_dir);
        let stages = Stages { logger, log_loop, executor, observer, snapshot_store, consistency };
        let (mut threads, work) = start_threads(config.id, &context, stages, &data_dir, &failed)?;
        let lost = commits.lost;
        let commits = SharedCommits::new(commits);
        let shared = commits.clone();
        let marker_fault = own_file.fault.subscribe();
        let write_markers = {
            let quarantine = quarantine.clone();
            let handshake = handshake.clone();
            move || run_markers(markers, &own_file, &handshake, &shared, &quarantine, &for_markers)
        };
        threads.push(spawn(
            format!("markers-{}", config.id),
            data_dir.clone(),
            failed.clone(),
            write_markers,
        )?);
        let (stop_scrubbing, scrubbing_stopped) = mpsc::channel();
        let scrub = {
            let quarantine = quarantine.clone();
            move || quarantine.check_files(scrubber, clock, &scrubbing_stopped)
        };
        threads.push(spawn(format!("scrub-{}", config.id), data_dir, failed.clone(), scrub)?);

        let (requests, from_handle) = async_mpsc::unbounded_channel();
        let mut core = Core {
            sequencer,
            applied: context.applied.clone(),
            work: work.clone(),
            links,
            members,
            commits,
            lost,
            quarantine: quarantine.clone(),
            consistency: context.consistency.clone(),
            awaits_proof: true,
            checked: clock.now(),
            failed: failed.clone(),
            clock,
            gate: gate.clone(),
            epoch: context.epoch.clone(),
            transfers: TransferMeter::default(),
            counters: counters.clone(),
            recorder: recorder.clone(),
            samples: VecDeque::new(),
            sampled: clock.now(),
            batch_loop: CoreLoop::new(ids.clone()),
            work_share: WorkShare::new(|command| M::work_of(None, command)),
            requests: requests.downgrade(),
            effects: Effects::default(),
            attack: config.attack.clone(),
        };
        let mut inputs = Inputs { reports: from_threads, messages, _inbox: inbox, requests: from_handle };
        let founding = await_founding(handshake.clone(), config.marker.clone());
        let request_timeout = config.request_timeout;
        let run = async move {
            let requests = core.await_proof(founding, &mut inputs, request_timeout).await;
            core.run(inputs, requests).await;
        };
        let core = spawn_core(run, failed);

        let parts = Parts {
            protocol: P::NAME,
            grace_period,
            leader_timeout,
            fault_model: P::FAULT_MODEL,
            // Under BFT, only the operator makes membership changes.
            reconfigurable: P::RECONFIGURABLE && P::FAULT_MODEL == FaultModel::Crash,
            ids,
            clock,
            requests,
            state: work.state.clone(),
            counters,
            recorder,
            links: faults,
            handshake,
            disk: disk.clone(),
            quarantine,
            consistency: context.consistency.clone(),
            marker_fault,
            epoch: context.epoch.clone(),
        };
        let clients = config.clients;
        let handle = Handle::new(config, parts);
        tokio::spawn(watch_incarnation(handle.clone(), to_markers.clone()));
        if let Some(address) = address.filter(|_| handle.reconfigurable()) {
            tokio::spawn(handle.clone().publish_address(address));
        }
        Ok(Self {
            handle,
            listener: JoinSet::new(),
            routes,
            acceptor,
            clients,
            gate,
            killed,
            disk,
            core,
            work,
            threads,
            markers: to_markers,
            stop_scrubbing,
            failure,
        })
    }

    /// Serves `routes` on this port until the node ends. The routes must include the [`peer_routes`](Self::peer_routes).
    ///
    /// Only members can exchange protocol messages. Other callers are refused unless [`NodeConfig::clients`] accepts them.
    pub fn serve(&mut self, listener: TcpListener, routes: tonic::service::Routes) {
        self.listener.spawn(transport::serve_peers(listener, self.acceptor(), routes, self.clients));
    }

    /// [Serves](Self::serve) only the node's peers on this port.
    pub fn listen(&mut self, listener: TcpListener) {
        self.serve(listener, self.peer_routes());
    }

    /// A handle for requests, and for the status.
    pub fn handle(&self) -> Handle<M> {
        self.handle.clone()
    }

    /// The services for peers, to be served on the node's port.
    pub fn peer_routes(&self) -> tonic::service::Routes {
        self.routes.clone()
    }

    /// Accepts the connections to the node's port.
    pub fn acceptor(&self) -> Acceptor {
        self.acceptor.clone()
    }

    /// Returns the switch that shows whether the node is paused. A server for the node's port must stop its I/O while
    /// this gate is paused.
    pub fn gate(&self) -> Gate {
        self.gate.clone()
    }

    /// Pauses the node's inputs, timers and disk, as SIGSTOP would pause a process.
    pub fn pause(&self) {
        self.gate.pause();
    }

    /// Resumes a paused node.
    pub fn resume(&self) {
        self.gate.resume();
    }

    /// Waits until the node stops by itself, and returns the reason.
    pub async fn failed(&self) -> NodeFailure {
        let mut failure = self.failure.clone();
        let reason = failure.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        match reason {
            Some(reason) => reason,
            // Everything ended without a failure: the node was asked to stop.
            None => std::future::pending().await,
        }
    }

    /// Stops the node in an orderly way: everything that was passed to the log becomes durable.
    pub async fn stop(mut self) {
        self.core.abort();
        self.gate.resume();
        self.end().await;
    }

    /// Kills the node as SIGKILL would: nothing more is written or sent. Returns when the lock on the data directory is
    /// free.
    pub async fn kill(mut self) {
        self.abort();
        self.end().await;
    }

    fn abort(&self) {
        self.killed.store(true, Ordering::Release);
        self.core.abort();
        // Wakes a stalled sync or a paused thread, which then sees that the node was killed.
        self.disk.set(DiskFault::Fail);
        self.gate.resume();
    }

    async fn end(&mut self) {
        self.listener.shutdown().await;
        self.stop_threads();
        let threads = std::mem::take(&mut self.threads);
        let join = move || threads.into_iter().for_each(|thread| drop(thread.join()));
        // A thread that panicked has already logged it.
        let _ = tokio::task::spawn_blocking(join).await;
    }

    /// Tells the threads to stop. Each thread stops when it has finished the work queued so far. A thread that has
    /// already ended needs no message.
    fn stop_threads(&self) {
        let _ = self.markers.send(ToMarkers::Stop);
        let _ = self.stop_scrubbing.send(());
        let _ = self.work.log.send(ToLog::Stop);
        let _ = self.work.segments.send(ToSegments::Stop);
        let _ = self.work.state.apply.send(ToApply::Stop);
        let _ = self.work.snapshot_store.send(ToSnapshotStore::Stop);
    }
}

impl<M: StateMachine> Drop for Node<M> {
    fn drop(&mut self) {
        self.abort();
        self.stop_threads();
    }
}

fn options<P: Wire>(config: &NodeConfig) -> Result<P::Options, StartError> {
    let invalid = |why: String| StartError::Options { protocol: P::NAME, why };
    let options = config.options.clone().try_into::<P::Options>();
    let options = options.map_err(|error| invalid(error.message().to_owned()))?;
    P::check_options(&options).map_err(|error| invalid(error.to_string()))?;
    Ok(options)
}

/// Describes the host and the cluster file of a node. `own_marker` is the rollback marker from the node's own file.
fn host_setup(
    config: &NodeConfig,
    disk: &GuardedDisk,
    faults: &DiskFaults,
    own_marker: Option<OwnMarker>,
) -> Result<HostSetup, StartError> {
    let member = config.member().ok_or(StartError::NotAMember(config.id))?;
    Ok(HostSetup {
        disk: faults.wrap(Arc::new(disk.clone())),
        marker_disk: Arc::new(disk.clone()),
        own_marker,
        new_data_id: new_data_id(),
        listed: config.members.iter().map(|member| member.id).collect(),
        launch: config.launch,
        address: member.address.clone(),
        instance: rand::random(),
        process_id: std::process::id(),
    })
}

fn open<P: Wire, M: StateMachine>(
    config: &NodeConfig,
    options: P::Options,
    host: HostSetup,
    clock: &Clock,
    empty: M,
) -> Result<AssembledNode<P, M>, StartError> {
    // The cluster may grow.
    let wal = config.wal.with_room_for(P::largest_record(&options, 2 * config.members.len()));
    let settings = EngineConfig {
        keys: config.keys.clone(),
        id: config.id,
        cluster_id: config.cluster_id,
        configuration: config.bootstrap.clone(),
        data_dir: config.data_dir.clone(),
        create: config.create,
        known: None,
        set_aside: None,
        committed: CommitHistory::default(),
        started: wall_time(),
        seed: rand::random(),
        now: clock.now(),
        request_timeout: config.request_timeout,
        // Clients must not be able to know the salt of the log's checksums.
        wal: WalOptions { salt: rand::random(), ..wal },
        piece_bytes: PIECE_BYTES,
        options,
        attack: config.attack.clone(),
    };
    let assembled = assemble(host, settings, empty)?;
    let recovery = &assembled.opened.recovery;
    if recovery.is_old_copy {
        tracing::warn!(
            "{} is an older copy of the data directory, so the node has forgotten what it promised to the others since: it \
             does not vote until it has recovered from them. If there are no others, see `consensusctl cluster recover`",
            config.data_dir.display()
        );
    } else if let Some(torn) = &recovery.torn {
        tracing::warn!(
            "the log ended in a torn write of {} in {} at offset {} (batch {}), which was removed: no durable data was \
             lost",
            counted(torn.bytes, "byte", "bytes"),
            torn.file.display(),
            torn.offset,
            torn.batch
        );
    }
    tracing::info!(
        "node {} starts (incarnation {}): snapshot of index {}, log records: {}",
        config.id,
        recovery.incarnation,
        recovery.snapshot.unwrap_or_default(),
        recovery.records
    );
    Ok(assembled)
}

/// Creates a node's event recorder. The recorder discards all events unless `config.record_events` is set.
fn recorder<P: Wire, M: StateMachine>(config: &NodeConfig, clock: &Clock) -> Recorder {
    let terms = Terms {
        epoch: P::VOCABULARY.epoch,
        index: P::VOCABULARY.index,
        show_epoch: P::show_epoch,
        describe: P::describe_event,
        describe_command: M::describe_command,
    };
    if config.record_events {
        Recorder::new(config.id, terms, (clock.instant(clock.now()), unix_micros()))
    } else {
        Recorder::default()
    }
}

fn start_links<P: Wire>(
    config: &NodeConfig,
    (checker, handshake): (P::Checker, Arc<SharedHandshake>),
    faults: &LinkFaults,
    (gate, recorder): (&Gate, &Recorder),
    inbox: &InboxSender<P::Message>,
) -> Links<P> {
    faults.set_blocked(config.blocked.iter().copied());
    faults.set_rules(config.link_rules.clone());
    Links::start(LinkSetup {
        me: config.id,
        cluster_id: config.cluster_id,
        replaced_cluster: config.replaced_cluster,
        hints: config.members.iter().map(|member| (member.id, member.address.clone())).collect(),
        credentials: config.credentials.clone(),
        keys: config.keys.clone(),
        clients: clients(config),
        handshake,
        checker,
        faults: faults.clone(),
        recorder: recorder.clone(),
        gate: gate.clone(),
        inbox: inbox.clone(),
    })
}

/// Returns the ids of the cluster's clients: all ids that have a public key and are not members.
///
/// This includes the operator, who acts as a client to submit membership changes.
fn clients(config: &NodeConfig) -> BTreeSet<NodeId> {
    let is_member = |id: NodeId| {
        config.bootstrap.get(id).is_some() || config.members.iter().any(|member| member.id == id)
    };
    config.keys.ids().filter(|id| !is_member(*id)).collect()
}
