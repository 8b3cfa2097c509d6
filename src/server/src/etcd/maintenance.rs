//! etcd's `Maintenance` and `Cluster` services, as far as they apply here.

use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::etcdserverpb::alarm_request::AlarmAction;
use consensusctl_client::proto::pb::etcdserverpb::cluster_server::Cluster;
use consensusctl_client::proto::pb::etcdserverpb::maintenance_server::Maintenance;
use consensusctl_client::proto::state_of;
use consensusctl_client::{Client, MemberRequest};
use consensusctl_coordination::Freshness;
use consensusctl_core::{Digest, NodeId, Role};
use consensusctl_kv::{self as kv, Action, Alarm, AlarmKind, AlarmOp, AlarmResponse, KvError, Op, Store};
use consensusctl_net::tls::PeerIdentity;
use futures_util::stream::BoxStream;
use tokio::task::spawn_blocking;
use tonic::{Request, Response, Status};

use super::snapshot;
use crate::admission::fair_queue::{FairQueue, Flow};
use crate::admission::stream_limit::{StreamHolder, StreamLimit};
use crate::api::errors::{
    malformed, mismatch, node_error, stopped, store_error, too_large, too_many_streams,
};
use crate::backend::upstream::Upstream;
use crate::backend::{Backend, WITHOUT_QUORUM};
use crate::node::leadership::{TransferError, transfer};
use crate::node::{Handle, membership};
use crate::observe::audit;

/// How many snapshots a port sends at the same time. Each snapshot keeps an old state in memory.
const MAX_SNAPSHOTS: usize = 4;

/// How many hashes a port computes at the same time. Each computation takes a processor, and keeps an old state in
/// memory.
const MAX_HASHES: usize = 2;

/// Serves what concerns one server instead of the store: its status, its data, and the cluster's members.
#[derive(Clone)]
pub(crate) struct MaintenanceService {
    backend: Backend,
    snapshots: StreamLimit,
    hashes: FairQueue,
}

impl MaintenanceService {
    pub(crate) fn new(backend: Backend) -> Self {
        Self { backend, snapshots: StreamLimit::new(MAX_SNAPSHOTS), hashes: FairQueue::new(MAX_HASHES) }
    }

    /// Hashes a copy of a node's store, without delaying other tasks. A gateway asks for the hash of the keys instead.
    /// A `revision` of 0 means the current revision.
    async fn hash_at(
        &self,
        server: Server<'_>,
        flow: &Flow,
        revision: i64,
        hash: impl FnOnce(&mut consensusctl_core::State<Store>) -> Result<Digest, KvError> + Send + 'static,
    ) -> Result<pb::HashKvResponse, Status> {
        let permit = self.hashes.acquire(flow).await;
        let or_current = |header: pb::ResponseHeader| if revision > 0 { revision } else { header.revision };
        let mut store = match server {
            Server::Node(node) => node.store().await.map_err(node_error)?,
            Server::Gateway(client) => {
                let header = self.backend.header().await?;
                let agreed = client.maintenance().hash_kv(or_current(header)).await?;
                return Ok(pb::HashKvResponse { header: Some(header), ..agreed });
            }
        };
        let header = self.backend.stream_header().await?.at(store.revision());
        let compact_revision = store.compacted();
        let digest = spawn_blocking(move || {
            let _permit = permit;
            hash(&mut store)
        });
        // This fails only if the runtime is shutting down.
        let hash = to_32_bits(digest.await.map_err(|_| stopped())?.map_err(store_error)?);
        Ok(pb::HashKvResponse {
            header: Some(header),
            hash,
            compact_revision,
            hash_revision: or_current(header),
        })
    }

    /// An alarm for the node's own disk while it is full. The alarm is not part of the store: other nodes have space,
    /// and this node could not write it.
    async fn full_disk(&self) -> Option<Alarm> {
        let Upstream::Node(node) = self.backend.upstream() else { return None };
        let status = node.status(false).await.ok()?;
        status.disk_full.then(|| Alarm { kind: AlarmKind::NoSpace, member: node.id() })
    }

    /// Begins a membership change. Returns the id of the member, and the members afterwards.
    async fn change<T: std::fmt::Debug>(
        &self,
        request: Request<T>,
        kind: fn(T) -> MemberRequest,
    ) -> Result<(u64, pb::MemberListResponse), Status> {
        let server = self.check(&request, Action::Administer).await?;
        let backend = self.backend.on_behalf_of(&request);
        let request = kind(request.into_inner());
        let id = match server {
            Server::Node(node) => membership::change(node, &request).await?,
            Server::Gateway(client) => client.maintenance().change(&request).await?,
        };
        Ok((id, backend.members(None).await?))
    }

    /// Refuses a caller who may not perform `action`. Logs every allowed action, except hashes, which members ask for
    /// regularly.
    async fn check<T: std::fmt::Debug>(
        &self,
        request: &Request<T>,
        action: Action,
    ) -> Result<Server<'_>, Status> {
        let backend = self.backend.on_behalf_of(request);
        let is_audited = action != Action::Hash;
        // A quarantined node cannot catch up. The state that it sends also decides who may have that state.
        let is_rescue = action == Action::Snapshot && backend.is_quarantined();
        let freshness = if is_rescue { Freshness::SinceStart } else { Freshness::Current };
        backend.check(freshness, action).await?;
        if is_audited {
            audit::allowed(format_args!("{:?}", request.get_ref()), &backend.client());
        }
        Ok(match self.backend.upstream() {
            Upstream::Node(node) => Server::Node(node),
            Upstream::Gateway(gateway) => Server::Gateway(backend.client_of(gateway).await?),
        })
    }
}

/// What serves a call that was authorized.
enum Server<'a> {
    Node(&'a Handle),
    /// A gateway, with the client that acts for the caller.
    Gateway(Client),
}

/// Shortens a digest to 32 bits, the size of etcd's hashes.
fn to_32_bits(digest: Digest) -> u32 {
    let [first, second, third, fourth, ..] = digest.0;
    u32::from_be_bytes([first, second, third, fourth])
}

/// Converts an error to the one that etcd returns.
fn transfer_error(error: TransferError) -> Status {
    match error {
        TransferError::NotLeader(_) => Status::failed_precondition("etcdserver: not leader"),
        TransferError::NoSuccessor => {
            Status::unknown("etcdserver: request timed out, leader transfer took too long")
        }
        TransferError::Node(error) => node_error(error),
    }
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> Result<Response<pb::AlarmResponse>, Status> {
        let backend = self.backend.on_behalf_of(&request);
        let (metadata, _, request) = request.into_parts();
        let action = request.action();
        let wanted = request.alarm();
        let alarm = Alarm::try_from(pb::AlarmMember { member_id: request.member_id, alarm: request.alarm });
        let op = match (action, alarm) {
            (AlarmAction::Get, _) => AlarmOp::List,
            (AlarmAction::Activate, Ok(alarm)) => AlarmOp::Raise(alarm),
            (AlarmAction::Deactivate, Ok(alarm)) => AlarmOp::Disarm(alarm),
            (AlarmAction::Activate, Err(_)) => {
                return Err(Status::invalid_argument("the alarm must be NOSPACE or CORRUPT"));
            }
            // As in etcd, there is nothing to disarm.
            (AlarmAction::Deactivate, Err(_)) => {
                backend.check(Freshness::Current, Action::Administer).await?;
                let header = Some(self.backend.header().await?);
                return Ok(Response::new(pb::AlarmResponse { header, alarms: Vec::new() }));
            }
        };
        let answer = if op == AlarmOp::List {
            backend.query(Op::Alarm(op), 0, false, &metadata).await?
        } else {
            backend.propose(Op::Alarm(op), 0, &metadata).await?
        };
        match answer {
            (kv::Response::Alarm(AlarmResponse { revision, alarms }), header) => {
                let disk = if op == AlarmOp::List { self.full_disk().await } else { None };
                let alarms = alarms.into_iter().chain(disk).map(pb::AlarmMember::from);
                let is_wanted =
                    |alarm: &pb::AlarmMember| wanted == pb::AlarmType::None || alarm.alarm() == wanted;
                let header = Some(header.at(revision));
                Ok(Response::new(pb::AlarmResponse { header, alarms: alarms.filter(is_wanted).collect() }))
            }
            (other, _) => Err(mismatch(&other)),
        }
    }

    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        self.backend.on_behalf_of(&request).status().await.map(Response::new)
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        // This changes no data, so it is not logged.
        self.backend.on_behalf_of(&request).check(Freshness::Current, Action::Administer).await?;
        Ok(Response::new(pb::DefragmentResponse::default()))
    }

    async fn hash(&self, request: Request<pb::HashRequest>) -> Result<Response<pb::HashResponse>, Status> {
        let server = self.check(&request, Action::Hash).await?;
        let flow = self.backend.on_behalf_of(&request).flow_for(&Action::Hash).await?;
        let pb::HashKvResponse { header, hash, .. } =
            self.hash_at(server, &flow, 0, |store| Ok(store.digest())).await?;
        Ok(Response::new(pb::HashResponse { header, hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        let server = self.check(&request, Action::Hash).await?;
        let revision = request.get_ref().revision;
        let flow = self.backend.on_behalf_of(&request).flow_for(&Action::Hash).await?;
        self.hash_at(server, &flow, revision, move |store| store.hash_kv(revision)).await.map(Response::new)
    }

    type SnapshotStream = BoxStream<'static, Result<pb::SnapshotResponse, Status>>;

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        // etcdctl would repeat the call forever, just when the operator needs another way out.
        let server = self.check(&request, Action::Snapshot).await.map_err(|why| match why.code() {
            tonic::Code::Unavailable => {
                Status::failed_precondition(format!("{}; {WITHOUT_QUORUM}", why.message()))
            }
            _ => why,
        })?;
        self.backend.await_own_data().await?;
        let holder =
            StreamHolder::new(self.backend.on_behalf_of(&request).flow_for(&Action::Snapshot).await?);
        let permit =
            self.snapshots.take(&holder, 1).ok_or_else(|| too_many_streams("snapshot", MAX_SNAPSHOTS))?;
        let wanted = state_of(request.metadata()).map_err(malformed)?;
        let responses = match server {
            Server::Node(node) => snapshot::send(node, permit, wanted).await?,
            Server::Gateway(client) => snapshot::relay(&client, self.backend.cluster_id(), permit).await?,
        };
        Ok(Response::new(holder.serve(responses)))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        let to = NodeId(request.get_ref().target_id);
        let bad_transferee = || Err(Status::failed_precondition("etcdserver: bad leader transferee"));
        match self.check(&request, Action::Administer).await? {
            Server::Node(node) => {
                // The order of the checks is that of etcd.
                let leads = node.status(false).await.map_err(node_error)?.replica.role == Role::Leader;
                if leads && !node.configuration().is_voter(to) {
                    return bad_transferee();
                }
                if transfer(node, Some(to)).await.map_err(transfer_error)? != to.0 {
                    return Err(transfer_error(TransferError::NoSuccessor));
                }
            }
            Server::Gateway(client) => {
                let cluster = client.maintenance();
                let members = cluster.members().await?;
                let voters: Vec<_> = members.iter().filter(|it| !it.is_learner).map(|it| it.id).collect();
                if !voters.contains(&to.0) {
                    return bad_transferee();
                }
                cluster.move_leader(&voters, to.0).await?;
            }
        }
        let header = self.backend.header().await?;
        Ok(Response::new(pb::MoveLeaderResponse { header: Some(header) }))
    }

    async fn downgrade(
        &self,
        _: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        Err(Status::unimplemented(
            "a cluster cannot be downgraded: older versions do not read the data of newer ones",
        ))
    }
}

#[tonic::async_trait]
impl Cluster for MaintenanceService {
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        let backend = self.backend.on_behalf_of(&request);
        if request.get_ref().linearizable {
            backend.catch_up().await?;
        }
        backend.check_own(Action::Inspect).await?;
        let mut response = backend.members(request.local_addr()).await?;
        // A client that uses TLS should use it for the other members, too.
        if request.extensions().get::<PeerIdentity>().is_some_and(|caller| caller.is_encrypted) {
            for url in response.members.iter_mut().flat_map(|member| &mut member.client_ur_ls) {
                *url = url.replacen("http://", "https://", 1);
            }
        }
        Ok(Response::new(response))
    }

    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        check_urls(&request.get_ref().peer_ur_ls)?;
        let (id, pb::MemberListResponse { header, members }) =
            self.change(request, MemberRequest::Add).await?;
        let member = members.iter().find(|member| member.id == id).cloned();
        Ok(Response::new(pb::MemberAddResponse { header, member, members }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        let (_, pb::MemberListResponse { header, members }) =
            self.change(request, MemberRequest::Remove).await?;
        Ok(Response::new(pb::MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        check_urls(&request.get_ref().peer_ur_ls)?;
        let (_, pb::MemberListResponse { header, members }) =
            self.change(request, MemberRequest::Update).await?;
        Ok(Response::new(pb::MemberUpdateResponse { header, members }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        let (_, pb::MemberListResponse { header, members }) =
            self.change(request, MemberRequest::Promote).await?;
        Ok(Response::new(pb::MemberPromoteResponse { header, members }))
    }
}

/// Refuses a long list of URLs before its call waits for anything. Such a list takes many times the memory that was
/// counted for its message.
fn check_urls(urls: &[String]) -> Result<(), Status> {
    const MAX_URLS: usize = 16;
    if urls.len() > MAX_URLS { Err(too_large()) } else { Ok(()) }
}
