//! `ControlService`: reports the status of a node and injects faults into it.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::proto::pb::control as pb;
use consensusctl_client::proto::pb::control::control_service_server::ControlService;
use consensusctl_core::text::joined;
use consensusctl_core::transport::Subject;
use consensusctl_core::{
    Decode as _, DesiredMember, Digest, Encode as _, Index, MembershipRequest, NodeId, Proofs,
};
use consensusctl_net::tls::{
    CredentialFiles, Credentials, ListProblem, PeerIdentity, RevocationSync, keeping_revocations,
};
use consensusctl_net::transport::Rule;
use consensusctl_telemetry::{ConfigurationReport, NodeStatus, Position, Recorded};
use consensusctl_wal::{RealDisk, replace_file};
use tokio::time::timeout;
use tonic::{Extensions, Request, Response, Status};
use zeroize::Zeroizing;

use crate::admission::connection_info::ConnectionInfo;
use crate::api::errors::node_error;
use crate::node::Handle;
use crate::node::leadership::{TRANSFER_TIMEOUT, TransferError, reaches_a_quorum, transfer};
use crate::node::lease_time::measure_leases;
use crate::node::membership::change_members;
use crate::node::renewals::renew_for_member;
use crate::observe::audit;

/// How long a node tries to confirm a quorum for a status request. Callers wait twice as long.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of events in one response. A full response fits into a message of the default size.
const MAX_EVENTS: usize = 4096;

/// Serves control calls for one node.
#[derive(Clone)]
pub(crate) struct Control {
    pub(crate) node: Handle,
}

impl Control {
    /// Refuses a request to inject a fault, unless the caller is the operator and the node allows fault injection
    /// (laboratory mode).
    fn admit_fault<T>(&self, request: &Request<T>) -> Result<(), Status> {
        admit_operator(request)?;
        if self.node.laboratory() {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "node {} does not run in laboratory mode, so it refuses faults: start it with `node --laboratory`",
            self.node.id()
        )))
    }

    /// Refuses everyone but the members.
    fn admit_member<T>(&self, request: &Request<T>) -> Result<(), Status> {
        match request.extensions().get().and_then(PeerIdentity::subject) {
            Some(Subject::Node(id)) if self.node.configuration().get(id).is_some() => Ok(()),
            _ => Err(Status::permission_denied("this call needs the certificate of a member")),
        }
    }

    /// Returns `id` if it names a member other than this node, and an error otherwise.
    fn peer(&self, id: NodeId) -> Result<NodeId, Status> {
        if id == self.node.id() {
            return Err(Status::invalid_argument(format!("node {id} cannot be cut off from itself")));
        }
        self.member(id)
    }

    /// The status for a failed leadership transfer.
    fn transfer_error(&self, error: TransferError) -> Status {
        let me = self.node.id();
        match error {
            TransferError::NotLeader(leader) => {
                let leader = leader.map_or("it knows of no leader".to_owned(), |id| format!("node {id} is"));
                Status::failed_precondition(format!("node {me} is not the leader: {leader}"))
            }
            TransferError::NoSuccessor => Status::unavailable(format!(
                "no other node became the leader within {}, so node {me} may still lead: check that the others are \
                 reachable and up to date",
                humantime::format_duration(TRANSFER_TIMEOUT)
            )),
            TransferError::Node(error) => node_error(error),
        }
    }

    fn member(&self, id: NodeId) -> Result<NodeId, Status> {
        let members = self.node.members();
        if members.iter().any(|member| member.id == id) {
            return Ok(id);
        }
        let known = joined(members.iter().map(|member| member.id));
        Err(Status::invalid_argument(format!(
            "node {id} is not a member of the cluster: its nodes are {known}"
        )))
    }

    /// A peer of this node, by address.
    fn peer_at(&self, address: &str) -> Result<NodeId, Status> {
        let members = self.node.members();
        if let Some(member) = members.iter().find(|member| member.address == address) {
            return self.peer(member.id);
        }
        let known = joined(members.iter().map(|member| &member.address));
        Err(Status::invalid_argument(format!(
            "no node of the cluster has the address {address:?}: its nodes are at {known}"
        )))
    }
}

/// Writes a node's credentials to their file. If the file is a symbolic link, the link is kept.
fn store(file: &Path, pem: &str) -> Result<(), Status> {
    let file = file.canonicalize().unwrap_or_else(|_| file.to_owned());
    replace_file(&RealDisk, &file, pem.as_bytes())
        .map_err(|error| Status::failed_precondition(error.to_string()))
}

#[tonic::async_trait]
impl ControlService for Control {
    async fn ping(&self, _: Request<pb::PingRequest>) -> Result<Response<pb::PingResponse>, Status> {
        Ok(Response::new(pb::PingResponse {
            node_id: self.node.id().0,
            cluster_id: self.node.cluster_id(),
            protocol: self.node.protocol().to_owned(),
            incarnation: self.node.incarnation(),
        }))
    }

    async fn get_status(
        &self,
        request: Request<pb::GetStatusRequest>,
    ) -> Result<Response<pb::GetStatusResponse>, Status> {
        // With etcd's flags, a caller can be taken for a member without having that member's key.
        let has_own_key = self.node.etcd_mode().is_none()
            && request
                .extensions()
                .get::<PeerIdentity>()
                .is_some_and(|it| it.is(Subject::Node(self.node.id())));
        if !has_own_key {
            admit_operator(&request)?;
        }
        let pb::GetStatusRequest { brief, confirm_quorum } = request.into_inner();
        let has_confirmed_quorum =
            confirm_quorum && timeout(CONFIRM_TIMEOUT, reaches_a_quorum(&self.node)).await == Ok(true);
        let status = self.node.full_status(!brief).await.map_err(node_error)?;
        Ok(Response::new((&NodeStatus { has_confirmed_quorum, ..status }).into()))
    }

    async fn get_lease_time(
        &self,
        request: Request<pb::GetLeaseTimeRequest>,
    ) -> Result<Response<pb::GetLeaseTimeResponse>, Status> {
        self.admit_member(&request)?;
        let response = measure_leases(&self.node, request.get_ref())?;
        refund(request.extensions());
        Ok(Response::new(response))
    }

    async fn renew_leases(
        &self,
        request: Request<pb::RenewLeasesRequest>,
    ) -> Result<Response<pb::RenewLeasesResponse>, Status> {
        self.admit_member(&request)?;
        let (_, extensions, request) = request.into_parts();
        let response = renew_for_member(&self.node, request).await?;
        refund(&extensions);
        Ok(Response::new(response))
    }

    async fn set_certificate(
        &self,
        request: Request<pb::SetCertificateRequest>,
    ) -> Result<Response<pb::SetCertificateResponse>, Status> {
        admit_change(&request, "replace the certificate")?;
        let node = self.node.clone();
        let pem = Zeroizing::new(request.into_inner().pem);
        let replace = move || {
            let invalid =
                |_| Status::invalid_argument(format!("these are not the credentials of node {}", node.id()));
            let file = node
                .credentials()
                .file()
                .ok_or_else(|| Status::failed_precondition("this node uses an external PKI"))?;
            let old = Zeroizing::new(std::fs::read_to_string(file).unwrap_or_default());
            let pem = keeping_revocations(&pem, &old);
            let files = CredentialFiles::issued(&pem).map_err(invalid)?;
            Credentials::new(Subject::Node(node.id()), &files).map_err(invalid)?;
            // The file comes first, so that a restart cannot bring the old ones back.
            store(file, &pem)?;
            node.credentials().replace(&files).map_err(invalid)
        };
        tokio::task::spawn_blocking(replace).await.map_err(|panic| Status::internal(panic.to_string()))??;
        Ok(Response::new(pb::SetCertificateResponse {}))
    }

    async fn sign_state(
        &self,
        request: Request<pb::SignStateRequest>,
    ) -> Result<Response<pb::SignStateResponse>, Status> {
        let state = Digest::from_bytes(request.into_inner().digest);
        let state = state.map_err(|_| Status::invalid_argument("a digest has 32 bytes"))?;
        let attestation = self.node.sign_state(&state).await.map_err(node_error)?;
        let attestation = attestation
            .ok_or_else(|| Status::not_found(format!("this node cannot sign the state {state}")))?;
        Ok(Response::new(pb::SignStateResponse { attestation: attestation.to_bytes() }))
    }

    async fn get_revocations(
        &self,
        request: Request<pb::GetRevocationsRequest>,
    ) -> Result<Response<pb::GetRevocationsResponse>, Status> {
        let caller = request.extensions().get().and_then(PeerIdentity::subject);
        // A member adds up the answers of a quorum, but a gateway would take one answer for complete.
        if !matches!(caller, Some(Subject::Node(_))) {
            let credentials = self.node.credentials();
            if let Some(ListProblem::Invalid(_)) = credentials.list_problem() {
                return Err(Status::unavailable("this node cannot read one of its revocation lists"));
            }
            if matches!(credentials.revocation_sync(), RevocationSync::Starting | RevocationSync::NoQuorum) {
                return Err(Status::unavailable("this node has yet to learn the revocations of its peers"));
            }
        }
        let report = self.node.credentials().revocation_report();
        let entries = if request.get_ref().known == report.digest { Bytes::new() } else { report.entries };
        Ok(Response::new(pb::GetRevocationsResponse { entries }))
    }

    async fn get_events(
        &self,
        request: Request<pb::GetEventsRequest>,
    ) -> Result<Response<pb::GetEventsResponse>, Status> {
        admit_operator(&request)?;
        let pb::GetEventsRequest { from, limit, run } = request.into_inner();
        let limit = if limit == 0 { MAX_EVENTS } else { MAX_EVENTS.min(limit as usize) };
        let Recorded { events, next, skipped } = self.node.events(Position { run, next: from }, limit);
        let events = events.into_iter().map(Into::into).collect();
        Ok(Response::new(pb::GetEventsResponse { events, next: next.next, skipped, run: next.run }))
    }

    async fn inspect(
        &self,
        request: Request<pb::InspectRequest>,
    ) -> Result<Response<pb::InspectResponse>, Status> {
        admit_operator(&request)?;
        let inspection = self.node.inspection(request.into_inner().after_us).await.map_err(node_error)?;
        Ok(Response::new((&inspection).into()))
    }

    async fn get_evidence(
        &self,
        request: Request<pb::GetEvidenceRequest>,
    ) -> Result<Response<pb::GetEvidenceResponse>, Status> {
        admit_operator(&request)?;
        let Proofs { mut pieces, members } = self.node.evidence().await.map_err(node_error)?;
        let total = pieces.len();
        let number = request.into_inner().number as usize;
        let piece = if number < total { pieces.swap_remove(number) } else { Bytes::new() };
        let members = if number == 0 { members } else { Bytes::new() };
        Ok(Response::new(pb::GetEvidenceResponse { total: total as u64, piece, members }))
    }

    async fn get_faults(
        &self,
        request: Request<pb::GetFaultsRequest>,
    ) -> Result<Response<pb::GetFaultsResponse>, Status> {
        admit_operator(&request)?;
        let (links, disk) = self.node.faults();
        let links = links.iter().map(Into::into).collect();
        Ok(Response::new(pb::GetFaultsResponse { links, disk: Some(disk.into()) }))
    }

    async fn set_partition(
        &self,
        request: Request<pb::SetPartitionRequest>,
    ) -> Result<Response<pb::SetPartitionResponse>, Status> {
        self.admit_fault(&request)?;
        let request = request.into_inner();
        let ids = request.blocked_node_ids.iter().map(|&id| self.peer(NodeId(id)));
        let addresses = request.blocked_addresses.iter().map(|address| self.peer_at(address));
        // All or nothing: an unknown node leaves the partition unchanged.
        let blocked: BTreeSet<NodeId> = ids.chain(addresses).collect::<Result<_, _>>()?;
        self.node.set_blocked(&blocked.into_iter().collect::<Vec<_>>());
        let blocked_node_ids = self.node.blocked().iter().map(|id| id.0).collect();
        Ok(Response::new(pb::SetPartitionResponse { blocked_node_ids }))
    }

    async fn set_link_faults(
        &self,
        request: Request<pb::SetLinkFaultsRequest>,
    ) -> Result<Response<pb::SetLinkFaultsResponse>, Status> {
        self.admit_fault(&request)?;
        let rules = request.into_inner().faults.into_iter().map(|fault| {
            let rule = Rule::try_from(fault).map_err(Status::invalid_argument)?;
            rule.peer.map_or(Ok(()), |peer| self.peer(peer).map(drop))?;
            Ok(rule)
        });
        // All or nothing: an invalid fault leaves the links unchanged.
        let rules = rules.collect::<Result<_, Status>>()?;
        self.node.set_link_rules(rules);
        Ok(Response::new(pb::SetLinkFaultsResponse {}))
    }

    async fn set_disk_fault(
        &self,
        request: Request<pb::SetDiskFaultRequest>,
    ) -> Result<Response<pb::SetDiskFaultResponse>, Status> {
        self.admit_fault(&request)?;
        self.node.set_disk_fault(request.into_inner().into());
        Ok(Response::new(pb::SetDiskFaultResponse {}))
    }

    async fn set_attack(
        &self,
        request: Request<pb::SetAttackRequest>,
    ) -> Result<Response<pb::SetAttackResponse>, Status> {
        self.admit_fault(&request)?;
        let attack = request.into_inner().attack.map(TryInto::try_into);
        let attack = attack.transpose().map_err(Status::invalid_argument)?;
        self.node.set_attack(attack).await.map_err(node_error)?.map_err(Status::invalid_argument)?;
        Ok(Response::new(pb::SetAttackResponse {}))
    }

    async fn change_members(
        &self,
        request: Request<pb::ChangeMembersRequest>,
    ) -> Result<Response<pb::ChangeMembersResponse>, Status> {
        admit_change(&request, &format!("{:?}", request.get_ref()))?;
        let pb::ChangeMembersRequest { set, remove, if_configuration } = request.into_inner();
        let desired = |member: pb::DesiredMember| DesiredMember {
            id: NodeId(member.id),
            address: Some(member.address).filter(|address| !address.is_empty()),
            votes: !member.learner,
        };
        let change = MembershipRequest {
            set: set.into_iter().map(desired).collect(),
            remove: remove.into_iter().map(NodeId).collect(),
            if_index: if_configuration.map(Index),
        };
        let configuration = change_members(&self.node, &change).await?;
        Ok(Response::new(pb::ChangeMembersResponse {
            configuration: Some(ConfigurationReport::from(&*configuration).into()),
        }))
    }

    async fn transfer_leadership(
        &self,
        request: Request<pb::TransferLeadershipRequest>,
    ) -> Result<Response<pb::TransferLeadershipResponse>, Status> {
        admit_change(&request, &format!("{:?}", request.get_ref()))?;
        // This is not a fault: operators use it before a restart, in any cluster.
        let to = match request.into_inner().to {
            0 => None,
            id => Some(self.member(NodeId(id))?),
        };
        let leader = transfer(&self.node, to).await.map_err(|error| self.transfer_error(error))?;
        Ok(Response::new(pb::TransferLeadershipResponse { leader: leader.0 }))
    }
}

/// Takes an answered call off its member's rate limit. A member makes such calls in rounds for all its clients, and
/// begins the next round only after the answers.
fn refund(extensions: &Extensions) {
    if let Some(connection) = extensions.get::<ConnectionInfo>() {
        connection.memory.refund_call();
    }
}

/// Refuses everyone but the operator, and logs what the operator does.
fn admit_change<T>(request: &Request<T>, what: &str) -> Result<(), Status> {
    admit_operator(request)?;
    let name = request.extensions().get().and_then(PeerIdentity::name).unwrap_or_default();
    audit::allowed(
        what,
        &request.remote_addr().map_or_else(|| name.to_owned(), |from| format!("{name}@{}", from.ip())),
    );
    Ok(())
}

/// Refuses everyone but the operator of the cluster.
fn admit_operator<T>(request: &Request<T>) -> Result<(), Status> {
    if request.extensions().get::<PeerIdentity>().is_some_and(|caller| caller.is(Subject::Operator)) {
        return Ok(());
    }
    Err(Status::permission_denied(
        "only the operator of the cluster can do this: connect with the operator's certificate, keys/operator.pem",
    ))
}
