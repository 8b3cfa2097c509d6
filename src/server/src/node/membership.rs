//! Membership changes, for operators and for etcd's `Cluster` service.

use std::collections::BTreeMap;
use std::sync::Arc;

use consensusctl_client::MemberRequest;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_core::{
    self as consensus, Configuration, DesiredMember, InvalidMembershipRequest, MemberRole, MembershipRequest,
    NodeId,
};
use consensusctl_net::transport::is_valid_address;
use consensusctl_node::{Member, MembershipRequestError};
use consensusctl_telemetry::Advertised;
use tonic::{Code, Status};

use super::Handle;
use crate::api::errors::node_error;

/// The error message for a membership change in a cluster whose members are fixed by etcd's flags. It says what to do
/// instead.
const STATIC_MEMBERS: &str = "members cannot be added or removed under etcd's flags; nothing was changed. To replace a \
    failed member, start it with its old flags, an empty --data-dir and --initial-cluster-state=existing. For other \
    members, run `etcdctl snapshot save FILE`, and start a new cluster with --restore FILE";

/// Begins a membership change. Returns the configuration with which the change begins.
pub(crate) async fn change_members(
    node: &Handle,
    change: &MembershipRequest,
) -> Result<Arc<Configuration>, Status> {
    let only_moves = |member: &DesiredMember| member.votes && node.configuration().get(member.id).is_some();
    if !change.remove.is_empty() || !change.set.iter().all(only_moves) {
        refuse_if_static(node)?;
    }
    let addresses = change.set.iter().filter_map(|member| member.address.as_ref());
    if let Some(invalid) = addresses.into_iter().find(|address| !is_valid_address(address)) {
        return Err(Status::invalid_argument(format!("{invalid:?} is not an address: use host:port")));
    }
    node.change_members(change).await.map_err(|error| {
        let code = match error {
            MembershipRequestError::Node(error) => return node_error(error),
            MembershipRequestError::Unsuitable(ref why) => match why {
                InvalidMembershipRequest::NotAMember(_) => Code::NotFound,
                InvalidMembershipRequest::NoAddress(_) => Code::InvalidArgument,
                InvalidMembershipRequest::AddressInUse(..) => Code::AlreadyExists,
                InvalidMembershipRequest::Outdated(_) => Code::FailedPrecondition,
            },
            MembershipRequestError::NeedsSignature(_) => Code::PermissionDenied,
        };
        Status::new(code, error.to_string())
    })
}

fn refuse_if_static(node: &Handle) -> Result<(), Status> {
    if node.is_static() { Err(Status::failed_precondition(STATIC_MEMBERS)) } else { Ok(()) }
}

/// Begins a membership change of etcd's API. Returns the id of the member.
pub(crate) async fn change(node: &Handle, request: &MemberRequest) -> Result<NodeId, Status> {
    match request {
        MemberRequest::Add(new) => add(node, &new.peer_ur_ls, new.is_learner).await,
        MemberRequest::Remove(member) => {
            let id = NodeId(member.id);
            remove(node, id).await?;
            Ok(id)
        }
        MemberRequest::Update(member) => {
            let id = NodeId(member.id);
            update(node, id, &member.peer_ur_ls).await?;
            Ok(id)
        }
        MemberRequest::Promote(member) => {
            let id = NodeId(member.id);
            promote(node, id).await?;
            Ok(id)
        }
    }
}

/// Implements etcd's `MemberAdd`: adds a member under the next free id, and returns that id.
///
/// The caller must start the new node with this id, and with a certificate that names it.
async fn add(node: &Handle, urls: &[String], learner: bool) -> Result<NodeId, Status> {
    refuse_if_static(node)?;
    let address = address_of(urls)?;
    let configuration = node.configuration();
    if configuration.members().any(|(_, member)| member.address == address) {
        return Err(Status::failed_precondition("etcdserver: Peer URLs already exists"));
    }
    let id = configuration.next_id();
    set(node, DesiredMember { id, address: Some(address), votes: !learner }).await?;
    Ok(id)
}

/// Removes member `id` from the cluster, for etcd's `MemberRemove` call.
async fn remove(node: &Handle, id: NodeId) -> Result<(), Status> {
    find(node, id)?;
    let change = MembershipRequest { remove: vec![id], ..MembershipRequest::default() };
    change_members(node, &change).await.map(drop)
}

/// Changes the address of member `id` to the one in `urls`. Implements etcd's `MemberUpdate`.
async fn update(node: &Handle, id: NodeId, urls: &[String]) -> Result<(), Status> {
    let address = Some(address_of(urls)?);
    find(node, id)?;
    let votes = member_role(node, id) != Some(MemberRole::Learner);
    set(node, DesiredMember { id, address, votes }).await
}

/// etcd's `MemberPromote`. The member votes as soon as it has caught up.
async fn promote(node: &Handle, id: NodeId) -> Result<(), Status> {
    find(node, id)?;
    if member_role(node, id) != Some(MemberRole::Learner) {
        return Err(Status::failed_precondition("etcdserver: can only promote a learner member"));
    }
    set(node, DesiredMember { id, address: None, votes: true }).await
}

async fn set(node: &Handle, member: DesiredMember) -> Result<(), Status> {
    let change = MembershipRequest { set: vec![member], ..MembershipRequest::default() };
    change_members(node, &change).await.map(drop)
}

fn member_role(node: &Handle, id: NodeId) -> Option<MemberRole> {
    node.configuration().get(id).map(consensus::Member::role)
}

fn find(node: &Handle, id: NodeId) -> Result<Member, Status> {
    let found = node.members().into_iter().find(|member| member.id == id);
    found.ok_or_else(|| Status::not_found("etcdserver: member not found"))
}

/// Extracts `host:port` from the first URL. Fails if there is no URL or its address is invalid.
fn address_of(urls: &[String]) -> Result<String, Status> {
    let url = urls.first().map(|url| url.split_once("://").map_or(&**url, |(_, rest)| rest));
    let address =
        url.map(|url| url.trim_end_matches('/').to_owned()).filter(|address| is_valid_address(address));
    address.ok_or_else(|| Status::invalid_argument("etcdserver: given member URLs are invalid"))
}

/// The members in etcd's form.
pub(crate) fn members(
    configuration: &Configuration,
    mut advertised: BTreeMap<NodeId, Advertised>,
) -> Vec<pb::Member> {
    let member = |(id, member): (NodeId, &consensus::Member)| {
        let Advertised { name, client_address } = advertised.remove(&id).unwrap_or_default();
        pb::Member {
            id: id.0,
            // An empty name tells etcd's clients that a member was never started.
            name: if member.votes() || member.data.is_some() {
                name.unwrap_or_else(|| format!("node-{id}"))
            } else {
                String::new()
            },
            // Clients may use TLS; peers always do.
            peer_ur_ls: vec![format!("https://{}", member.address)],
            client_ur_ls: vec![format!("http://{}", client_address.as_ref().unwrap_or(&member.address))],
            is_learner: !member.votes(),
        }
    };
    configuration.members().map(member).collect()
}
