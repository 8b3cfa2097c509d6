//! [`Handle`]: the interface of a running node for requests, status and fault injection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core as consensus;
use consensusctl_core::machine::Divergence;
use consensusctl_core::text::joined;
use consensusctl_core::{
    Attack, Configuration, Digest, FaultModel, Index, NodeId, Proofs, RejectReason, Rejection, Signature,
    State, StateMachine, Time,
};
use consensusctl_engine::{Attestation, ClientCall, ExecutorWork, RequestIds};
use consensusctl_net::tls::{Credentials, is_due};
use consensusctl_net::transport::{LinkFaults, Rule, SharedHandshake};
use consensusctl_telemetry::scene::NodeInspection;
use consensusctl_telemetry::{
    Advertised, DiskReport, Fact, FaultFact, HealFact, Histogram, Measurements, NodeStatus, Position,
    Recorded, Recorder, StorageFault,
};
use consensusctl_wal::{DiskFault, DiskFaults, bytes_on_disk};
use tokio::sync::{mpsc as async_mpsc, oneshot, watch};

use crate::batches::Batcher;
use crate::config::{Member, NodeConfig, version};
use crate::messages::{ApplyProgress, ControlRequest, CoreRequest, Look, ToApply};
use crate::reply::{NodeError, NodeReply, ReplyReceiver, RequestGuard, Responder};
use crate::runtime::apply::StateAccess;
use crate::runtime::clock::{Clock, wall_time};
use crate::runtime::consistency::Consistency;
use crate::runtime::counters::{NodeCounters, Timings, free_bytes, total_bytes};
use crate::runtime::quarantine::Quarantine;

/// The extra time that a handle waits for a read, beyond the longest time that the protocol may take.
///
/// This lets the protocol time out first, so that the caller gets the protocol's own error.
const READ_GRACE: Duration = Duration::from_millis(250);

/// How long a status request waits for the digest of the state machine. This is shorter than callers' timeouts, so that
/// they still get the rest of the status.
const DIGEST_TIMEOUT: Duration = Duration::from_millis(250);

type ReplyChannel<R> = (Responder<R>, ReplyReceiver<R>);

/// A running node, with any protocol. Cheap to clone.
///
/// The node's queues have no limit of their own. Whoever serves clients admits their calls, with the help of
/// [`holding`](Self::holding) or [`pending`](Self::pending).
#[derive(Clone, Debug)]
pub struct Handle<M: StateMachine> {
    shared: Arc<SharedNode<M>>,
    held: Option<RequestGuard>,
}

#[derive(Debug)]
struct SharedNode<M: StateMachine> {
    config: NodeConfig,
    parts: Parts<M>,
    calls: Batcher<M>,
}

/// The channels, shared state and protocol properties of a running node, from which its `Handle` is built.
#[derive(Debug)]
pub(crate) struct Parts<M: StateMachine> {
    pub(crate) protocol: &'static str,
    pub(crate) leader_timeout: Duration,
    pub(crate) grace_period: Duration,
    pub(crate) fault_model: FaultModel,
    pub(crate) reconfigurable: bool,
    pub(crate) ids: RequestIds,
    pub(crate) clock: Clock,
    pub(crate) requests: async_mpsc::UnboundedSender<CoreRequest<M>>,
    pub(crate) state: StateAccess<M>,
    pub(crate) counters: Arc<NodeCounters>,
    pub(crate) recorder: Recorder,
    pub(crate) links: LinkFaults,
    pub(crate) handshake: Arc<SharedHandshake>,
    pub(crate) disk: DiskFaults,
    pub(crate) quarantine: Arc<Quarantine>,
    pub(crate) consistency: Arc<Consistency>,
    pub(crate) marker_fault: watch::Receiver<Option<StorageFault>>,
    pub(crate) epoch: Arc<AtomicU64>,
}

impl<M: StateMachine> Handle<M> {
    pub(crate) fn new(config: NodeConfig, parts: Parts<M>) -> Self {
        let calls = Batcher::start(parts.requests.clone());
        Self { shared: Arc::new(SharedNode { config, parts, calls }), held: None }
    }

    /// This node's id among the members.
    pub fn id(&self) -> NodeId {
        self.shared.config.id
    }

    /// The protocol's name, such as `raft`.
    pub fn protocol(&self) -> &'static str {
        self.shared.parts.protocol
    }

    /// The cluster id, which the data directory and all peers must have.
    pub fn cluster_id(&self) -> u64 {
        self.shared.config.cluster_id
    }

    /// The members of the cluster, as of the last slot that this node has executed.
    pub fn configuration(&self) -> Arc<Configuration> {
        Arc::clone(&self.shared.parts.state.progress.borrow().configuration)
    }

    /// The ids and addresses of the members.
    pub fn members(&self) -> Vec<Member> {
        let configuration = self.configuration();
        let member =
            |(id, member): (NodeId, &consensus::Member)| Member { id, address: member.address.clone() };
        configuration.members().map(member).collect()
    }

    /// Where a member may be reached: at its replicated address, or at the address in this node's settings.
    pub fn addresses_of(&self, id: NodeId) -> BTreeSet<String> {
        let known = self.members().into_iter().chain(self.shared.config.members.iter().cloned());
        known.filter(|member| member.id == id).map(|member| member.address).collect()
    }

    /// The incarnation of the node, which grows with every start.
    pub fn incarnation(&self) -> u64 {
        self.shared.parts.ids.incarnation
    }

    /// The replica's epoch, as its replies name it.
    pub fn epoch(&self) -> u64 {
        self.shared.parts.epoch.load(Ordering::Relaxed)
    }

    /// The faults that the node's protocol tolerates.
    pub fn fault_model(&self) -> FaultModel {
        self.shared.parts.fault_model
    }

    /// How long a request may take before it is rejected. While links report slow transfers, it may take twice as long.
    pub fn request_timeout(&self) -> Duration {
        self.shared.config.request_timeout
    }

    /// Whether nodes may change the cluster's membership on their own authority.
    ///
    /// This is true only for crash-fault protocols that support reconfiguration.
    pub fn reconfigurable(&self) -> bool {
        self.shared.parts.reconfigurable
    }

    /// Whether the node gets the same settings at every start, whatever has happened since.
    pub(crate) fn has_fixed_flags(&self) -> bool {
        self.shared.config.launch == crate::Launch::EtcdFlags
    }

    /// The time by the node's own clock.
    pub fn now(&self) -> Time {
        self.shared.parts.clock.now()
    }

    /// Whether the node has found a fault in its files. A quarantined node rejects commands and linearizable reads, and
    /// takes no part in the protocol. Its state can still be read, and its [status](Self::status) names the file.
    pub fn is_quarantined(&self) -> bool {
        self.shared.parts.quarantine.fault().is_some()
    }

    /// Set while the node rejects all commands and reads, because it has computed something else than its peers.
    pub fn divergence(&self) -> Option<Divergence> {
        let consistency = &self.shared.parts.consistency;
        if consistency.has_diverged() { consistency.divergence() } else { None }
    }

    /// Whether faults may be injected.
    pub fn laboratory(&self) -> bool {
        self.shared.config.laboratory
    }

    /// Returns a handle whose requests keep `permit` alive until the node has finished them.
    ///
    /// Use this to enforce a concurrency limit. A request may continue after its future is dropped, so a permit that
    /// the future held would be released too early.
    #[must_use]
    pub fn holding(&self, permit: Arc<dyn std::fmt::Debug + Send + Sync>) -> Self {
        Self { shared: Arc::clone(&self.shared), held: Some(permit) }
    }

    /// Proposes a command, and waits until this node has executed it. Under BFT, f + 1 matching replies also suffice.
    ///
    /// Any node takes commands, and retries them across a leader change; each is applied at most once. After an
    /// error, the command may still be applied, unless [`Rejection::never_executed`] says otherwise. Calling this again
    /// makes a new command.
    pub async fn execute(&self, command: &M::Command) -> Result<NodeReply<M::Reply>, NodeError> {
        let bytes = M::encode_command(command);
        // A command beyond the limits of the encoding would stop every node.
        M::check_command(&bytes).map_err(|_| rejected(RejectReason::TooLarge))?;
        self.propose(bytes).await
    }

    pub(crate) async fn propose(&self, command: Bytes) -> Result<NodeReply<M::Reply>, NodeError> {
        let (reply, answer) = self.begin_request()?;
        let proposal = self.shared.parts.ids.propose(wall_time(), command);
        self.shared.calls.send(ClientCall::Propose(proposal, reply))?;
        answer.await.unwrap_or(Err(NodeError::Stopped))
    }

    /// Records that the alarm for [lost writes](consensus::Status::lost) is committed, so that the node does not raise
    /// it again after a restart.
    pub fn note_loss_reported(&self) -> Result<(), NodeError> {
        self.send(CoreRequest::Control(ControlRequest::LossReported))
    }

    /// Waits until this node has executed a slot, but no longer than a request may take.
    pub async fn wait_until_applied(&self, index: Index) -> Result<(), NodeError> {
        if self.shared.parts.state.progress.borrow().applied >= index {
            return Ok(());
        }
        let mut status = self.shared.parts.state.progress.clone();
        let applied = async { status.wait_for(|status| status.applied >= index).await.map(drop) };
        // In a box, because space for it would make every serializable read larger.
        let applied = Box::pin(tokio::time::timeout(self.request_timeout(), applied)).await;
        applied.map_err(|_| rejected(RejectReason::TimedOut))?.map_err(|_| NodeError::Stopped)
    }

    /// Reads linearizably: the read sees every write that any node acknowledged before the call.
    pub async fn read(&self, read: M::Query) -> Result<NodeReply<M::Reply>, NodeError> {
        let (reply, answer) = self.begin_request()?;
        self.shared.calls.send(ClientCall::Read(self.shared.parts.ids.next_read(), read, reply))?;
        // The protocol rejects a read that gets no read point. A read that has one waits for the executor, which may
        // take forever if the node was cut off in the meantime. Slow transfers can double the protocol's timeout.
        let timeout = self.shared.config.request_timeout * 2 + READ_GRACE;
        match tokio::time::timeout(timeout, answer).await {
            Ok(answer) => answer.unwrap_or(Err(NodeError::Stopped)),
            Err(_) => Err(rejected(RejectReason::TimedOut)),
        }
    }

    /// Reads this node's current state, which may be behind.
    pub async fn read_serializable(&self, read: M::Query) -> Result<NodeReply<M::Reply>, NodeError> {
        let (reply, answer) = self.begin_request()?;
        let work = ExecutorWork::Read { id: self.shared.parts.ids.next_read(), read, at: Index::ZERO };
        self.shared.parts.state.look(Look::Reads(vec![(work, reply)]))?;
        answer.await.unwrap_or(Err(NodeError::Stopped))
    }

    /// Calls `look` with this replica's current state, which may be stale, and returns the result.
    ///
    /// No command is executed while `look` runs, so it must be quick. It runs at once or is queued at once, even if the
    /// returned future is never awaited.
    pub fn inspect<T, F>(&self, look: F) -> impl Future<Output = Result<T, NodeError>> + Send + use<M, T, F>
    where
        T: Send + 'static,
        F: FnOnce(&State<M>) -> T + Send + 'static,
    {
        let (reply, result) = oneshot::channel();
        let inspect = Look::Inspect(Box::new(move |state| drop(reply.send(look(state)))));
        // If the apply thread has ended, `reply` is dropped.
        let _ = self.shared.parts.state.look(inspect);
        async { result.await.map_err(|_| NodeError::Stopped) }
    }

    /// Calls `look` with a clone of the state, on another thread. Use this instead of [`inspect`](Self::inspect) for
    /// work that may take long. `look` is not started if the caller has given up.
    pub async fn scan<T: Send + 'static>(
        &self,
        look: impl FnOnce(&State<M>) -> T + Send + 'static,
    ) -> Result<T, NodeError> {
        let (reply, result) = oneshot::channel();
        let scan = move |state: &State<M>| {
            if !reply.is_closed() {
                let _ = reply.send(look(state));
            }
        };
        self.shared.parts.state.look(Look::Scan(Box::new(scan)))?;
        result.await.map_err(|_| NodeError::Stopped)
    }

    fn begin_request(&self) -> Result<ReplyChannel<M::Reply>, NodeError> {
        if self.shared.parts.consistency.has_diverged() {
            return Err(rejected(RejectReason::NoLeader));
        }
        Ok(Responder::new(&self.shared.parts.counters, self.held.clone()))
    }

    fn send(&self, request: CoreRequest<M>) -> Result<(), NodeError> {
        self.shared.parts.requests.send(request).map_err(|_| NodeError::Stopped)
    }

    /// Sends a request to the node's core task, which runs the consensus protocol, and waits for the reply.
    async fn ask<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> ControlRequest,
    ) -> Result<T, NodeError> {
        let (reply, result) = oneshot::channel();
        self.send(CoreRequest::Control(request(reply)))?;
        result.await.map_err(|_| NodeError::Stopped)
    }

    /// The status of the node. `digest` requests the digest too, which requires hashing everything that has changed.
    pub async fn status(&self, digest: bool) -> Result<NodeStatus, NodeError> {
        let mut status = self.ask(ControlRequest::Status).await?;
        let digest = if digest { self.digest().await? } else { None };
        let SharedNode { config, parts, .. } = &*self.shared;
        let ApplyProgress { applied, configuration } = parts.state.progress.borrow().clone();
        status.replica.applied = digest.map_or(applied, |(at, _)| at).0;
        let why = &mut status.replica.why;
        if let Some(reason) = parts.handshake.with(|handshake, _| handshake.founding().wait_reason()) {
            why.insert(0, reason);
        }
        let blocked = parts.links.blocked();
        if !blocked.is_empty() {
            why.insert(0, format!("partitioned from {}", joined(&blocked)));
        }
        why.extend(parts.counters.slow_sync(parts.clock.now()));
        why.extend(parts.counters.missing_space());
        let (left, validity) = config.credentials.time_left();
        let (revoked, revoked_in_lists) = config.credentials.revoked();
        Ok(NodeStatus {
            id: config.id,
            cluster_id: config.cluster_id,
            cluster_name: config.cluster_name.clone(),
            protocol: parts.protocol.to_owned(),
            incarnation: parts.ids.incarnation,
            version: version::<M>(),
            certificate_days: Some(left.as_secs() / (24 * 60 * 60)),
            certificate_is_due: is_due((left, validity)),
            revoked,
            revoked_in_lists,
            advertised: config.advertised.get(&config.id).cloned().unwrap_or_default(),
            marker_fault: parts.marker_fault.borrow().clone(),
            pid: std::process::id(),
            laboratory: config.laboratory,
            digest: digest.map(|(_, digest)| digest.to_string()),
            digest_at: digest.map(|(at, _)| at.0),
            configuration: (&*configuration).into(),
            blocked,
            ..status
        })
    }

    /// The grace period of the node's protocol; see
    /// [`FailureDetection::grace_period`](consensusctl_core::FailureDetection::grace_period).
    pub fn grace_period(&self) -> Duration {
        self.shared.parts.grace_period
    }

    /// The measurements of the node's links and disk, which [`status`](Self::status) leaves out.
    pub async fn measurements(&self) -> Result<Measurements, NodeError> {
        let links = self.ask(ControlRequest::Links).await?;
        let SharedNode { config, parts, .. } = &*self.shared;
        let disk = parts.counters.disk(parts.clock.now());
        let free_bytes = if parts.disk.get() == DiskFault::Full { Some(0) } else { disk.free_bytes };
        let lacks_space = disk.lacks_space || free_bytes.is_some_and(|free| free < config.wal.segment_bytes);
        Ok(Measurements {
            uptime_ms: parts.clock.now().since_origin().as_millis() as u64,
            timeout_ms: parts.leader_timeout.as_millis() as u64,
            links,
            disk: DiskReport { free_bytes, lacks_space, ..disk },
            long_command: parts.counters.long_command(parts.clock.now()),
            recent_leader_changes: parts.counters.recent_leader_changes(parts.clock.now()),
        })
    }

    /// The latest incarnation of each peer that this node has ever met.
    pub fn peer_incarnations(&self) -> BTreeMap<NodeId, u64> {
        self.shared.parts.handshake.with(|handshake, _| {
            handshake.remembered().of.iter().map(|(peer, last)| (*peer, last.marker.incarnation)).collect()
        })
    }

    /// Returns each member's name and addresses for clients. Uses what the member has announced, and falls back to this
    /// node's configuration.
    pub async fn advertised(&self) -> Result<BTreeMap<NodeId, Advertised>, NodeError> {
        let heard = self
            .ask(ControlRequest::Links)
            .await?
            .into_iter()
            .filter(|link| link.advertised != Advertised::default());
        Ok(self
            .shared
            .config
            .advertised
            .clone()
            .into_iter()
            .chain(heard.map(|link| (link.peer, link.advertised)))
            .collect())
    }

    /// The digest of the state, and its index; `None` if a long command keeps the apply thread busy.
    async fn digest(&self) -> Result<Option<(Index, Digest)>, NodeError> {
        let (reply, digest) = oneshot::channel();
        self.shared.parts.state.apply.send(ToApply::Digest(reply)).map_err(|_| NodeError::Stopped)?;
        tokio::time::timeout(DIGEST_TIMEOUT, digest).await.ok().transpose().map_err(|_| NodeError::Stopped)
    }

    /// Returns `config` with the link and disk faults that are currently injected, so that the faults survive a restart
    /// of the node.
    pub fn with_current_faults(&self, config: NodeConfig) -> NodeConfig {
        let Parts { links, disk, .. } = &self.shared.parts;
        NodeConfig { blocked: links.blocked(), link_rules: links.rules(), disk_fault: disk.get(), ..config }
    }

    /// The node's TLS credentials, which can be replaced while it runs.
    pub fn credentials(&self) -> &Credentials {
        &self.shared.config.credentials
    }

    /// The node's latency histograms: for log syncs, commits, execution and whole requests.
    pub fn timings(&self) -> &Timings {
        &self.shared.parts.counters.timings
    }

    /// Whether this node and the peers whose heartbeats it receives form a quorum.
    pub async fn hears_quorum(&self) -> Result<bool, NodeError> {
        self.ask(ControlRequest::HearsQuorum).await
    }

    /// Whether this node knows a leader that has a quorum, as far as the node can tell.
    pub async fn has_leader(&self) -> Result<bool, NodeError> {
        self.ask(ControlRequest::HasLeader).await
    }

    /// A histogram of round-trip times for each peer.
    pub async fn round_trips(&self) -> Result<Vec<(NodeId, Arc<Histogram>)>, NodeError> {
        self.ask(ControlRequest::RoundTrips).await
    }

    /// How many requests of clients are in progress, including those whose callers have given up.
    pub fn pending(&self) -> usize {
        Arc::strong_count(&self.shared.parts.counters.pending) - 1
    }

    /// How many bytes the node's data takes on disk.
    pub async fn bytes_on_disk(&self) -> u64 {
        let dir = self.shared.config.data_dir.clone();
        // This fails only if the runtime is shutting down.
        tokio::task::spawn_blocking(move || bytes_on_disk(&dir)).await.unwrap_or(0)
    }

    /// Returns the available space and the total size of the node's disk, in bytes. The space that an unfinished
    /// snapshot has taken counts as available.
    pub async fn disk_space(&self) -> Option<(u64, u64)> {
        let dir = self.shared.config.data_dir.clone();
        let counters = Arc::clone(&self.shared.parts.counters);
        let measure = move || {
            // The snapshot may grow or end in between.
            let saved_before = counters.saving_bytes.load(Ordering::Relaxed);
            let free = free_bytes(&dir)?;
            let saved = counters.saving_bytes.load(Ordering::Relaxed).max(saved_before);
            Some((free.saturating_add(saved), total_bytes(&dir)?))
        };
        tokio::task::spawn_blocking(measure).await.ok()?
    }

    /// Makes the node retain as little log as possible until the next snapshot, to save disk space. See
    /// [`SnapshotSize::NO_ROOM`](consensus::SnapshotSize::NO_ROOM).
    pub fn shorten_log(&self) -> Result<(), NodeError> {
        self.send(CoreRequest::ShortenLog)
    }

    /// What has happened at this node: the events from this position on, but only the last `limit` of them.
    pub fn events(&self, from: Position, limit: usize) -> Recorded {
        self.shared.parts.recorder.read(from, limit)
    }

    /// The end of the node's log, and the samples of its counters after `after_us`, in microseconds since the Unix
    /// epoch. The node takes a sample each second, and keeps the samples of the last ten minutes.
    pub async fn inspection(&self, after_us: u64) -> Result<NodeInspection, NodeError> {
        self.ask(|reply| ControlRequest::Inspect(after_us, reply)).await
    }

    /// Logs and records that an injected fault begins or ends.
    fn note_fault(&self, fact: Fact) {
        tracing::info!("fault injection: {fact}");
        self.shared.parts.recorder.note(fact);
    }

    /// Returns the replica's proofs that other participants have misbehaved.
    pub async fn evidence(&self) -> Result<Proofs, NodeError> {
        self.ask(ControlRequest::Evidence).await
    }

    /// Signs a statement with the node's key, if it has one. The statement must begin with a domain separator of its own.
    pub fn sign(&self, statement: &[u8]) -> Option<Signature> {
        self.shared.config.keys.sign(statement)
    }

    /// Signs a statement that this node's state machine has at some point had the digest `state`.
    ///
    /// `has_had` is called with the current state to confirm the claim. Returns `None` if it returns `false`, or if the
    /// node has no signing key.
    pub async fn attest(
        &self,
        state: Digest,
        has_had: impl FnOnce(&State<M>) -> bool + Send + 'static,
    ) -> Result<Option<Attestation>, NodeError> {
        let sign = || self.sign(&Attestation::statement(self.cluster_id(), &state));
        let Some(signature) = self.inspect(has_had).await?.then(sign).flatten() else { return Ok(None) };
        Ok(Some(Attestation {
            members: self.evidence().await?.members,
            signatures: [(self.id(), signature)].into(),
        }))
    }

    /// Asks the replica, if it is the leader, to transfer leadership to `to`, or to a node of its choice. Returns as
    /// soon as the request is made; the new leader shows in [`status`](Self::status).
    pub fn transfer_leadership(&self, to: Option<NodeId>) -> Result<(), NodeError> {
        self.send(CoreRequest::TransferLeadership(to))
    }

    /// Replaces the replica's attack; `None` makes the replica honest again. Returns once the change is in effect. If
    /// the protocol refuses the attack, nothing changes, and the inner error says why. The caller must check that the
    /// node runs in laboratory mode.
    pub async fn set_attack(&self, attack: Option<Attack>) -> Result<Result<(), String>, NodeError> {
        self.ask(|reply| ControlRequest::SetAttack(attack, reply)).await
    }

    /// Cuts the node off from exactly these peers, in both directions.
    pub fn set_blocked(&self, peers: &[NodeId]) {
        if self.blocked() != peers {
            self.note_fault(match peers {
                [] => HealFact::Reconnected.into(),
                _ => FaultFact::CutOff { peers: peers.to_vec() }.into(),
            });
        }
        self.shared.parts.links.set_blocked(peers.iter().copied());
    }

    /// Replaces the faults on the node's links. The caller must check that the node runs in laboratory mode.
    pub fn set_link_rules(&self, rules: Vec<Rule>) {
        if self.shared.parts.links.rules() != rules {
            let fact =
                if rules.is_empty() { HealFact::LinksWork.into() } else { FaultFact::LinksFaulty.into() };
            self.note_fault(fact);
        }
        self.shared.parts.links.set_rules(rules);
    }

    /// The peers that the node is cut off from.
    pub fn blocked(&self) -> Vec<NodeId> {
        self.shared.parts.links.blocked()
    }

    /// The faults on the node's links and disk.
    pub fn faults(&self) -> (Vec<Rule>, DiskFault) {
        (self.shared.parts.links.rules(), self.shared.parts.disk.get())
    }

    /// Replaces the disk fault.
    pub fn set_disk_fault(&self, fault: DiskFault) {
        if self.shared.parts.disk.get() != fault {
            self.note_fault(match fault {
                DiskFault::Ok => HealFact::DiskWorks.into(),
                _ => FaultFact::DiskFaulty { fault: format!("{fault:?}") }.into(),
            });
        }
        self.shared.parts.disk.set(fault);
    }
}

/// The error for a request that was not and will not be executed.
fn rejected(reason: RejectReason) -> NodeError {
    NodeError::Rejected(Rejection { reason, never_executed: true, leader: None })
}
