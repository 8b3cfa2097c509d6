//! [`Handle`]: the interface of a running node.

mod faults;
mod reports;
mod requests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use consensusctl_core as consensus;
use consensusctl_core::machine::Divergence;
use consensusctl_core::{
    Configuration, Digest, FaultModel, NodeId, Proofs, Signature, State, StateMachine, Time,
};
use consensusctl_engine::{Attestation, RequestIds};
use consensusctl_net::tls::Credentials;
use consensusctl_net::transport::{LinkFaults, SharedHandshake};
use consensusctl_telemetry::{Recorder, StorageFault};
use consensusctl_wal::DiskFaults;
use tokio::sync::{mpsc as async_mpsc, oneshot, watch};

use crate::batches::Batcher;
use crate::config::{Member, NodeConfig};
use crate::messages::{ControlRequest, CoreRequest};
use crate::reply::{NodeError, RequestGuard};
use crate::runtime::apply::StateAccess;
use crate::runtime::clock::Clock;
use crate::runtime::consistency::Consistency;
use crate::runtime::counters::NodeCounters;
use crate::runtime::quarantine::Quarantine;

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

    /// Records that the alarm for [lost writes](consensus::Status::lost) is committed, so that the node does not raise
    /// it again after a restart.
    pub fn note_loss_reported(&self) -> Result<(), NodeError> {
        self.send(CoreRequest::Control(ControlRequest::LossReported))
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

    /// The grace period of the node's protocol; see
    /// [`FailureDetection::grace_period`](consensusctl_core::FailureDetection::grace_period).
    pub fn grace_period(&self) -> Duration {
        self.shared.parts.grace_period
    }

    /// The node's TLS credentials, which can be replaced while it runs.
    pub fn credentials(&self) -> &Credentials {
        &self.shared.config.credentials
    }

    /// Makes the node retain as little log as possible until the next snapshot, to save disk space. See
    /// [`SnapshotSize::NO_ROOM`](consensus::SnapshotSize::NO_ROOM).
    pub fn shorten_log(&self) -> Result<(), NodeError> {
        self.send(CoreRequest::ShortenLog)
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
}
