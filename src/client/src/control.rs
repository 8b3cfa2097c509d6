//! A client of one node's `ControlService`.

use std::time::Duration;

use consensusctl_core::{
    Attack, Decode as _, DesiredMember, Digest, Encode as _, MembershipRequest, NodeId, Proofs,
};
use consensusctl_engine::Attestation;
use consensusctl_net::tls::{self, ClientTls};
use consensusctl_net::transport::Rule;
use consensusctl_telemetry::scene::NodeInspection;
use consensusctl_telemetry::{ConfigurationReport, Event, NodeStatus, Position, Recorded, TlsProblem};
use consensusctl_wal::DiskFault;
use pb::control_service_client::ControlServiceClient;
use tonic::{Response, Status};

use crate::etcd::endpoint::{Connection, Endpoint, connection_failed, text_of};
use crate::proto::pb::control as pb;
use crate::proto::pb::etcdserverpb::cluster_client::ClusterClient;
use crate::proto::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::pb::etcdserverpb::{Member, MemberListRequest, SnapshotRequest};
use crate::proto::status_of;
use crate::{Download, Error};

/// The default timeout of control calls. Nodes answer these calls without waiting for their disks or peers, except for
/// a transfer of leadership.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);

/// The minimum timeout for a transfer of leadership, in which the leader waits for its successor to catch up and to be
/// elected.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// The minimum timeout for a membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a response that carries a piece of a snapshot or evidence of misbehaviour, in bytes.
///
/// The value is chosen to fit evidence, which consists of two messages that can each be as large as a default log
/// segment.
const MAX_PIECE_BYTES: usize = 16 << 20;

/// The maximum number of pieces of evidence of misbehaviour to fetch from one node. An honest node holds only a few
/// pieces of each kind against each member.
const MAX_PIECES: u64 = 1024;

/// How many bytes of evidence are fetched from a node before its remaining pieces are skipped.
///
/// Stopping early is acceptable, because a single piece suffices to prove a member Byzantine.
const MAX_EVIDENCE_BYTES: usize = 2 * MAX_PIECE_BYTES;

/// The size limit for a status, in bytes. The JSON takes many times as much memory once it is parsed.
const MAX_STATUS_BYTES: usize = 1 << 20;

/// Reads the status of one node, and injects faults into it. The connection is opened by the first call, and reopened
/// after it was lost, so the client keeps working when its node restarts. Clones share the connection.
#[derive(Clone, Debug)]
pub struct ControlClient {
    endpoint: Endpoint,
    timeout: Duration,
}

/// The identity of the node at an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ping {
    /// The id under which the node is a member.
    pub node: NodeId,
    /// Tells the nodes of different clusters apart.
    pub cluster_id: u64,
    /// The name of the node's protocol, such as `raft`.
    pub protocol: String,
    /// The node's incarnation, which increases with every start of the node.
    pub incarnation: u64,
}

/// Why a control call has failed, in enough detail for a diagnosis.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControlFailure {
    /// The error of the call.
    pub error: Error,
    /// Why the TLS handshake has failed, if the handshake is the cause of the error.
    pub tls: Option<TlsProblem>,
}

impl From<Error> for ControlFailure {
    fn from(error: Error) -> Self {
        Self { error, tls: None }
    }
}

impl ControlClient {
    /// Creates a client of the node at `host:port`. Most calls need the certificate of the cluster's operator. Sends
    /// nothing yet. Must be called within a tokio runtime.
    pub fn new(address: &str, tls: Option<&ClientTls>) -> Result<Self, Error> {
        Ok(Self { endpoint: Endpoint::new(address, tls)?, timeout: DEFAULT_TIMEOUT })
    }

    /// Sets the timeout of each call.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// The node's address.
    pub fn address(&self) -> &str {
        self.endpoint.name()
    }

    /// Checks that the node is running, and identifies it.
    pub async fn ping(&self) -> Result<Ping, Error> {
        let pb::PingResponse { node_id, cluster_id, protocol, incarnation } =
            self.call(self.client().ping(pb::PingRequest {})).await?;
        Ok(Ping { node: NodeId(node_id), cluster_id, protocol, incarnation })
    }

    /// Returns how the node sees itself and the cluster. A brief report omits the digest, which is expensive to
    /// compute.
    pub async fn status(&self, brief: bool) -> Result<NodeStatus, Error> {
        self.diagnosed_status(brief).await.map_err(|failure| failure.error)
    }

    /// Returns the node's [status](Self::status), or else the cause of the failure.
    pub async fn diagnosed_status(&self, brief: bool) -> Result<NodeStatus, ControlFailure> {
        self.get_status(pb::GetStatusRequest { brief, confirm_quorum: false }).await
    }

    /// Returns the node's status after the node has tried for up to a second to [confirm a
    /// quorum](NodeStatus::has_confirmed_quorum).
    pub async fn confirmed_status(&self) -> Result<NodeStatus, Error> {
        let request = pb::GetStatusRequest { brief: true, confirm_quorum: true };
        self.get_status(request).await.map_err(|failure| failure.error)
    }

    async fn get_status(&self, request: pb::GetStatusRequest) -> Result<NodeStatus, ControlFailure> {
        let mut client = self.client().max_decoding_message_size(MAX_STATUS_BYTES);
        let status = self.diagnosed_call(client.get_status(request)).await?;
        status_of(&status)
            .map_err(|why| Error::Unreachable { message: format!("{}: {why}", self.address()) }.into())
    }

    /// Replaces the node's private key and certificates by those in this PEM file.
    pub async fn set_certificate(&self, pem: &str) -> Result<(), Error> {
        let request = pb::SetCertificateRequest { pem: pem.to_owned() };
        self.call(self.client().set_certificate(request)).await.map(drop)
    }

    /// Asks the node to sign that it has had the state with this digest, which must be the snapshot last retained for a
    /// backup. The signature is not verified.
    pub async fn sign_state(&self, state: Digest) -> Result<Attestation, Error> {
        let mut client = self.client().max_decoding_message_size(MAX_PIECE_BYTES);
        let answer = self.call(client.sign_state(pb::SignStateRequest { digest: state.to_bytes() })).await?;
        Attestation::from_bytes(answer.attestation)
            .map_err(|why| Error::Unreachable { message: format!("{}: {why}", self.address()) })
    }

    /// Starts to download a snapshot of the node's in-memory state.
    ///
    /// If the caller is the operator, this works even when the cluster has no quorum.
    pub async fn download(&self) -> Result<Download, Error> {
        let mut etcd =
            MaintenanceClient::new(self.endpoint.connection()).max_decoding_message_size(MAX_PIECE_BYTES);
        self.call(etcd.snapshot(SnapshotRequest {})).await.map(Download::new)
    }

    /// Returns the members of the node's cluster with their ids and addresses, as in its configuration.
    pub async fn members(&self) -> Result<Vec<(NodeId, String)>, Error> {
        let mut etcd = ClusterClient::new(self.endpoint.connection());
        let answer = self.call(etcd.member_list(MemberListRequest::default())).await?;
        let member = |member: Member| {
            let url = member.peer_ur_ls.into_iter().next()?;
            Some((NodeId(member.id), url.strip_prefix("https://").unwrap_or(&url).to_owned()))
        };
        Ok(answer.members.into_iter().filter_map(member).collect())
    }

    /// Returns what has happened at the node: the events from this position on, but only the last `limit` events.
    /// `node` is the node's id.
    pub async fn events(&self, node: NodeId, from: Position, limit: u32) -> Result<Recorded, Error> {
        let mut client = self.client().max_decoding_message_size(MAX_PIECE_BYTES);
        let request = pb::GetEventsRequest { from: from.next, limit, run: from.run };
        let answer = self.call(client.get_events(request)).await?;
        let events = answer.events.iter().filter_map(|event| Event::reported_by(node, &event.json)).collect();
        let next = Position { run: answer.run, next: answer.next };
        Ok(Recorded { events, next, skipped: answer.skipped })
    }

    /// Returns the last entries of the node's log, and the counter samples that the node took after `after_us`.
    ///
    /// `after_us` is in microseconds since the Unix epoch.
    pub async fn inspect(&self, after_us: u64) -> Result<NodeInspection, Error> {
        let answer = self.call(self.client().inspect(pb::InspectRequest { after_us })).await?;
        serde_json::from_str(&answer.json)
            .map_err(|why| Error::Unreachable { message: format!("{}: {why}", self.address()) })
    }

    /// Fetches the node's proofs that other participants have misbehaved. The proofs are not verified.
    pub async fn evidence(&self) -> Result<Proofs, Error> {
        let client = || self.client().max_decoding_message_size(MAX_PIECE_BYTES);
        let mut proofs = Proofs::default();
        for number in 0..MAX_PIECES {
            let answer = self.call(client().get_evidence(pb::GetEvidenceRequest { number })).await?;
            if number == 0 {
                proofs.members = answer.members;
            }
            if !answer.piece.is_empty() {
                // A slice would keep the whole answer in memory.
                proofs.pieces.push(bytes::Bytes::copy_from_slice(&answer.piece));
            }
            let fetched: usize = proofs.pieces.iter().map(bytes::Bytes::len).sum();
            if number + 1 >= answer.total || fetched >= MAX_EVIDENCE_BYTES {
                break;
            }
        }
        Ok(proofs)
    }

    /// Fetches the node's proofs of membership changes ([`Proofs::members`]). The proofs are not verified.
    pub async fn member_proofs(&self) -> Result<bytes::Bytes, Error> {
        let mut client = self.client().max_decoding_message_size(MAX_PIECE_BYTES);
        Ok(self.call(client.get_evidence(pb::GetEvidenceRequest { number: 0 })).await?.members)
    }

    /// Returns the faults that are injected on the node's links and disk. Kinds of faults that this version does not
    /// know are left out.
    pub async fn faults(&self) -> Result<(Vec<Rule>, DiskFault), Error> {
        let faults = self.call(self.client().get_faults(pb::GetFaultsRequest {})).await?;
        let rules = faults.links.into_iter().filter_map(|fault| fault.try_into().ok()).collect();
        Ok((rules, faults.disk.unwrap_or_default().into()))
    }

    /// Cuts the node off from exactly these peers, in both directions, and returns them. An empty list heals the
    /// partition.
    pub async fn set_partition(&self, blocked: &[NodeId]) -> Result<Vec<NodeId>, Error> {
        let request = pb::SetPartitionRequest {
            blocked_node_ids: blocked.iter().map(|id| id.0).collect(),
            blocked_addresses: Vec::new(),
        };
        let response = self.call(self.client().set_partition(request)).await?;
        Ok(response.blocked_node_ids.into_iter().map(NodeId).collect())
    }

    /// Replaces the node's link faults; an empty list clears them. Only rules for outgoing messages can be set this
    /// way. Times are rounded down to whole milliseconds.
    pub async fn set_link_faults(&self, rules: &[Rule]) -> Result<(), Error> {
        let request = pb::SetLinkFaultsRequest { faults: rules.iter().map(Into::into).collect() };
        self.call(self.client().set_link_faults(request)).await.map(drop)
    }

    /// Replaces the node's disk fault; [`DiskFault::Ok`] clears it. Times are rounded down to whole milliseconds.
    pub async fn set_disk_fault(&self, fault: DiskFault) -> Result<(), Error> {
        let request = pb::SetDiskFaultRequest::from(fault);
        self.call(self.client().set_disk_fault(request)).await.map(drop)
    }

    /// Makes the node run an attack or, with `None`, makes it honest. Returns once the change is in effect.
    pub async fn set_attack(&self, attack: Option<&Attack>) -> Result<(), Error> {
        let request = pb::SetAttackRequest { attack: attack.cloned().map(Into::into) };
        self.call(self.client().set_attack(request)).await.map(drop)
    }

    /// Starts a membership change, and returns the first configuration of that change. The leader completes the change
    /// on its own.
    ///
    /// This call uses a timeout of at least ten seconds, because the node retries if the change cannot start yet.
    pub async fn change_members(&self, change: &MembershipRequest) -> Result<ConfigurationReport, Error> {
        let client = self.clone().with_timeout(self.timeout.max(CHANGE_TIMEOUT));
        let desired = |member: &DesiredMember| pb::DesiredMember {
            id: member.id.0,
            address: member.address.clone().unwrap_or_default(),
            learner: !member.votes,
        };
        let request = pb::ChangeMembersRequest {
            set: change.set.iter().map(desired).collect(),
            remove: change.remove.iter().map(|id| id.0).collect(),
            if_configuration: change.if_index.map(|index| index.0),
        };
        let response = client.call(client.client().change_members(request)).await?;
        let configuration = response.configuration.unwrap_or_default();
        configuration.try_into().map_err(|message| Error::Unknown { message })
    }

    /// Asks the leader to transfer leadership to `to`, or to a node of its choice, and returns the new leader. The
    /// timeout is at least five seconds.
    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<NodeId, Error> {
        let client = self.clone().with_timeout(self.timeout.max(TRANSFER_TIMEOUT));
        let request = pb::TransferLeadershipRequest { to: to.map_or(0, |id| id.0) };
        let response = client.call(client.client().transfer_leadership(request)).await?;
        Ok(NodeId(response.leader))
    }

    fn client(&self) -> ControlServiceClient<Connection> {
        ControlServiceClient::new(self.endpoint.connection())
    }

    async fn call<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Error> {
        self.diagnosed_call(call).await.map_err(|failure| failure.error)
    }

    async fn diagnosed_call<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, ControlFailure> {
        let unreachable = |why: String| Error::Unreachable { message: format!("{}: {why}", self.address()) };
        match tokio::time::timeout(self.timeout, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) if connection_failed(&status) => {
                Err(ControlFailure { error: unreachable(text_of(&status)), tls: tls::problem(&status) })
            }
            Ok(Err(status)) => Err(self.endpoint.refusal(&status).into()),
            Err(_) => {
                let timeout = humantime::format_duration(self.timeout);
                Err(unreachable(format!("no answer within {timeout}")).into())
            }
        }
    }
}
