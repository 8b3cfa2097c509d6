//! Membership changes, for operators and for etcd's `Cluster` service.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use consensusctl_client::MemberRequest;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::etcdserverpb::cluster_client::ClusterClient;
use consensusctl_core::text::one_line;
use consensusctl_core::{
    Configuration, DesiredMember, Goal, InvalidMembershipRequest, Member, MembershipRequest, NodeId,
};
use consensusctl_engine::DesiredMembers;
use consensusctl_net::tls::{self, Credentials};
use consensusctl_net::transport::is_valid_address;
use consensusctl_node::MembershipRequestError;
use consensusctl_telemetry::{Advertised, ConfigurationReport, LinkReport};
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use super::Handle;
use crate::api::errors::node_error;

/// How often a call looks whether the change that it waits for has happened.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a promotion waits for the learner to report that it has caught up. A report is about a second old.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(2500);

/// The size limit for a list of members, in bytes.
const MAX_LIST_BYTES: usize = 256 << 10;

/// Begins a membership change. Returns the configuration with which the change begins.
pub(crate) async fn change_members(
    node: &Handle,
    change: &MembershipRequest,
) -> Result<Arc<Configuration>, Status> {
    let addresses = change.set.iter().filter_map(|member| member.address.as_ref());
    if let Some(invalid) = addresses.into_iter().find(|address| !is_valid_address(address)) {
        return Err(Status::invalid_argument(format!("{invalid:?} is not an address: use host:port")));
    }
    node.change_members(change).await.map_err(status_of)
}

fn status_of(error: MembershipRequestError) -> Status {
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
}

/// Makes a membership change of etcd's API, and waits until the change has happened. Returns the id of the member.
pub(crate) async fn change(node: &Handle, request: &MemberRequest) -> Result<NodeId, Status> {
    let id = loop {
        let view = View::of(node).await?;
        let (id, change) = view.plan(request).await?;
        // Otherwise, two calls could give their new members the same id.
        let change = MembershipRequest { if_index: Some(view.configuration.index), ..change };
        match node.change_members(&change).await {
            Ok(_) => break id,
            Err(MembershipRequestError::Unsuitable(InvalidMembershipRequest::Outdated(_))) => {}
            Err(error) => return Err(status_of(error)),
        }
    };
    let has_happened = || match (request, node.configuration().get(id).map(Member::groups)) {
        // A removed node may never execute the last step.
        (MemberRequest::Remove(_), Some([_, incoming])) => id == node.id() && !incoming,
        (MemberRequest::Promote(_), Some(groups)) => groups == [true, true],
        _ => true,
    };
    let happened = async {
        while !has_happened() {
            sleep(POLL_INTERVAL).await;
        }
    };
    let timed_out = |_| Status::unavailable("etcdserver: request timed out");
    timeout(node.request_timeout(), happened).await.map(|()| id).map_err(timed_out)
}

/// What a node knows about the members when it checks a change.
struct View<'a> {
    node: &'a Handle,
    configuration: Arc<Configuration>,
    links: Vec<LinkReport>,
}

impl<'a> View<'a> {
    async fn of(node: &'a Handle) -> Result<Self, Status> {
        let links = node.measurements().await.map_err(node_error)?.links;
        Ok(Self { node, configuration: node.configuration(), links })
    }

    /// Checks a request as etcd does. Returns the member's id, and what to change.
    async fn plan(&self, request: &MemberRequest) -> Result<(NodeId, MembershipRequest), Status> {
        let set = |id, address, votes| {
            (
                id,
                MembershipRequest {
                    set: vec![DesiredMember { id, address, votes }],
                    ..MembershipRequest::default()
                },
            )
        };
        match request {
            MemberRequest::Add(new) => {
                let id = self.configuration.next_id();
                let address = address_of(&new.peer_ur_ls)?;
                self.check_voters_run()?;
                self.check_free(id, &new.peer_ur_ls)?;
                if new.is_learner {
                    self.check_room_for_learner()?;
                }
                Ok(set(id, Some(address), !new.is_learner))
            }
            MemberRequest::Remove(member) => {
                let id = NodeId(member.id);
                if self.find(id)?.votes() {
                    self.check_voters_can_change()?;
                }
                Ok((id, self.removal(id)))
            }
            MemberRequest::Update(member) => {
                let id = NodeId(member.id);
                let address = address_of(&member.peer_ur_ls)?;
                self.check_free(id, &member.peer_ur_ls)?;
                Ok(set(id, Some(address), self.find(id)?.goal == Goal::Voter))
            }
            MemberRequest::Promote(member) => {
                let id = NodeId(member.id);
                if self.find(id)?.goal != Goal::Learner {
                    return Err(Status::failed_precondition("etcdserver: can only promote a learner member"));
                }
                self.check_caught_up(id).await?;
                self.check_voters_can_change()?;
                Ok(set(id, None, true))
            }
        }
    }

    /// The request that removes the member `id`. If `id` was to replace a voter, that voter stays.
    fn removal(&self, id: NodeId) -> MembershipRequest {
        let now = ConfigurationReport::from(&*self.configuration);
        let mut desired = DesiredMembers::from(&now);
        desired.members.remove(&id);
        desired.keep_unreplaced(&now, &[id].into());
        desired.change(&now, None)
    }

    /// A member that is not leaving.
    fn find(&self, id: NodeId) -> Result<&Member, Status> {
        let found = self.configuration.get(id).filter(|member| member.goal != Goal::Gone);
        found.ok_or_else(|| Status::not_found("etcdserver: member not found"))
    }

    /// Whether a member has run, and runs now.
    fn is_connected(&self, id: NodeId) -> bool {
        let has_started = self.configuration.get(id).is_some_and(|member| member.data.is_some());
        id == self.node.id()
            || has_started && self.links.iter().any(|link| link.peer == id && link.is_heard())
    }

    /// Refuses `urls` if a member other than `id` has the address of one of them.
    fn check_free(&self, id: NodeId, urls: &[String]) -> Result<(), Status> {
        let addresses: Vec<_> = urls.chunks(1).map(address_of).collect::<Result<_, _>>()?;
        if self
            .configuration
            .members()
            .any(|(other, member)| other != id && addresses.contains(&member.address))
        {
            return Err(Status::failed_precondition("etcdserver: Peer URLs already exists"));
        }
        Ok(())
    }

    fn members_with(&self, goal: Goal) -> impl Iterator<Item = NodeId> {
        self.configuration.members().filter(move |(_, member)| member.goal == goal).map(|(id, _)| id)
    }

    /// Under etcd's flags, refuses a new member while a voter is not connected.
    fn check_voters_run(&self) -> Result<(), Status> {
        let needs_all_voters = self.node.etcd_mode().is_some_and(|mode| mode.needs_all_voters);
        if needs_all_voters && !self.members_with(Goal::Voter).all(|id| self.is_connected(id)) {
            return Err(Status::unavailable("etcdserver: unhealthy cluster"));
        }
        Ok(())
    }

    /// Under etcd's flags, limits the number of learners.
    fn check_room_for_learner(&self) -> Result<(), Status> {
        let learners = self.members_with(Goal::Learner).count();
        if self.node.etcd_mode().is_some_and(|mode| learners >= mode.max_learners) {
            return Err(Status::failed_precondition("etcdserver: too many learner members in cluster"));
        }
        Ok(())
    }

    /// Refuses a change of the voters while a future voter does not run, because the change would wait for that member.
    fn check_voters_can_change(&self) -> Result<(), Status> {
        let is_awaited = |(id, member): (NodeId, &Member)| {
            member.goal == Goal::Voter && !member.votes() && !self.is_connected(id)
        };
        if self.configuration.members().any(is_awaited) {
            let reason = "etcdserver: re-configuration failed due to not enough started members";
            return Err(Status::failed_precondition(reason));
        }
        Ok(())
    }

    /// Refuses a learner that does not soon report to have executed what this node has executed by now.
    async fn check_caught_up(&self, id: NodeId) -> Result<(), Status> {
        let target = self.node.status(false).await.map_err(node_error)?.replica.applied;
        let catches_up = async {
            loop {
                let view = Self::of(self.node).await.ok().filter(|view| view.is_connected(id))?;
                if id == self.node.id()
                    || view.links.iter().any(|link| link.peer == id && link.applied >= target)
                {
                    return Some(());
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let reason = "etcdserver: can only promote a learner member which is in sync with leader";
        timeout(CATCH_UP_TIMEOUT, catches_up)
            .await
            .ok()
            .flatten()
            .ok_or_else(|| Status::failed_precondition(reason))
    }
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
    node: &Handle,
    configuration: &Configuration,
    mut advertised: BTreeMap<NodeId, Advertised>,
) -> Vec<pb::Member> {
    let has_etcd_flags = node.etcd_mode().is_some();
    let own_url = advertised.get(&node.id()).and_then(|own| own.peer_urls.first());
    let scheme =
        own_url.and_then(|url| url.split_once("://")).map_or("https", |(scheme, _)| scheme).to_owned();
    let member = |(id, member): (NodeId, &Member)| {
        let Advertised { name, client_address, client_urls, peer_urls } =
            advertised.remove(&id).unwrap_or_default();
        let has_started = member.votes() || member.data.is_some();
        let is_current =
            has_etcd_flags && address_of(&peer_urls).is_ok_and(|address| address == member.address);
        pb::Member {
            id: id.0,
            // An empty name tells etcd's clients that a member was never started.
            name: if has_started { name.unwrap_or_else(|| format!("node-{id}")) } else { String::new() },
            peer_ur_ls: if is_current { peer_urls } else { vec![format!("{scheme}://{}", member.address)] },
            client_ur_ls: if has_etcd_flags {
                client_urls
            } else {
                vec![format!("http://{}", client_address.as_ref().unwrap_or(&member.address))]
            },
            is_learner: member.goal == Goal::Learner,
        }
    };
    configuration.members().map(member).collect()
}

/// What a member has said about its cluster.
#[derive(Clone, Debug)]
pub struct ClusterMembers {
    /// The cluster's id.
    pub cluster_id: u64,
    /// The member that has answered.
    pub sender: NodeId,
    /// Each member's address as `host:port`, and its name and URLs.
    pub members: BTreeMap<NodeId, (String, Advertised)>,
}

/// Asks the node whose peer port is at `address` for the members of its cluster, as a node that is about to join.
///
/// With `linearizable`, a quorum confirms the answer. Fails with a sentence about the called node. The call has no time
/// limit of its own.
pub async fn ask_for_members(
    credentials: &Credentials,
    address: &str,
    linearizable: bool,
) -> Result<ClusterMembers, String> {
    let explain = |error: &(dyn std::error::Error + 'static)| match tls::problem(error) {
        Some(problem) => problem.to_string(),
        None => {
            std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error).to_string()
        }
    };
    let endpoint = Endpoint::from_shared(format!("https://{address}")).map_err(|error| explain(&error))?;
    let (endpoint, _) = credentials.to_node(NodeId::ZERO, endpoint).map_err(|error| explain(&error))?;
    let channel = endpoint.connect().await.map_err(|error| explain(&error))?;
    let mut client = ClusterClient::new(channel).max_decoding_message_size(MAX_LIST_BYTES);
    let response = client.member_list(pb::MemberListRequest { linearizable }).await.map_err(|status| {
        tls::problem(&status).map_or_else(|| one_line(status.message()), |problem| problem.to_string())
    })?;
    let pb::MemberListResponse { header, members } = response.into_inner();
    let member = |member: pb::Member| {
        let address = address_of(&member.peer_ur_ls).ok()?;
        let name = Some(member.name).filter(|name| !name.is_empty());
        let advertised = Advertised {
            name,
            client_address: None,
            client_urls: member.client_ur_ls,
            peer_urls: member.peer_ur_ls,
        };
        Some((NodeId(member.id), (address, advertised)))
    };
    Ok(ClusterMembers {
        sender: NodeId(header.map_or(0, |header| header.member_id)),
        cluster_id: header
            .map(|header| header.cluster_id)
            .filter(|id| *id != 0)
            .ok_or("it names no cluster")?,
        members: members
            .into_iter()
            .map(member)
            .collect::<Option<_>>()
            .ok_or("it lists an invalid peer URL")?,
    })
}
