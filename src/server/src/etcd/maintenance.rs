//! etcd's `Maintenance` and `Cluster` services, as far as they apply here.

use std::fmt::Debug;
use std::sync::Arc;

use consensusctl_client::MemberRequest;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::etcdserverpb::alarm_request::AlarmAction;
use consensusctl_client::proto::pb::etcdserverpb::cluster_server::Cluster;
use consensusctl_client::proto::pb::etcdserverpb::maintenance_server::Maintenance;
use consensusctl_client::proto::state_of;
use consensusctl_core::NodeId;
use consensusctl_kv::{self as kv, Action, Alarm, AlarmOp, AlarmResponse, Freshness, Op};
use consensusctl_net::tls::PeerIdentity;
use consensusctl_telemetry::AlarmReport;
use futures_util::stream::BoxStream;
use tonic::{Request, Response, Status};

use crate::admission::stream_limit::StreamHolder;
use crate::admission::work::{JOB_UNITS, Lane};
use crate::api::errors::{WITHOUT_QUORUM, malformed, mismatch, no_leader, too_large};
use crate::api::version::{CLUSTER_VERSION, VERSION};
use crate::observe::audit;
use crate::service::SharedService;
use crate::service::caller::Caller;
use crate::upstream::maintenance::{HashScope, MaintenanceOps};

/// Serves etcd's `Maintenance` and `Cluster` services: a server's status and data, and the cluster's members.
#[derive(Clone)]
pub(crate) struct MaintenanceService {
    pub(crate) service: Arc<SharedService>,
}

impl MaintenanceService {
    /// Checks that the sender of `request` is authorized, and then hashes the part of the store that `scope` selects.
    async fn hash_of<T: Debug>(
        &self,
        request: &Request<T>,
        scope: HashScope,
    ) -> Result<pb::HashKvResponse, Status> {
        let caller = self.service.caller_of(request);
        let maintenance = self.allow(&caller, request, Action::Hash).await?;
        let flow = self.service.flow_for(&caller, &Action::Hash).await?;
        let permit = self.service.admission.work.admit(Lane::Hashes, &flow, JOB_UNITS, 0).await;
        maintenance.hash(scope, permit).await
    }

    /// Begins a membership change. Returns the id of the member, and the members afterwards.
    async fn change<T: Debug>(
        &self,
        request: Request<T>,
        kind: fn(T) -> MemberRequest,
    ) -> Result<(NodeId, pb::MemberListResponse), Status> {
        let caller = self.service.caller_of(&request);
        let maintenance = self.allow(&caller, &request, Action::Administer).await?;
        let id = maintenance.change_members(&kind(request.into_inner())).await?;
        let members = self.service.upstream.reports.members(&self.service.access_of(&caller), None).await?;
        Ok((id, members))
    }

    /// Returns the maintenance operations for a caller who may perform `action`, and refuses other callers. Logs every
    /// allowed action, except hashes, which members ask for regularly.
    async fn allow<T: Debug>(
        &self,
        caller: &Caller,
        request: &Request<T>,
        action: Action,
    ) -> Result<Box<dyn MaintenanceOps + '_>, Status> {
        let service = &self.service;
        let is_audited = action != Action::Hash;
        // A quarantined node cannot catch up. The state that it sends also decides who may have that state.
        let is_rescue = action == Action::Snapshot && service.upstream.is_quarantined();
        let freshness = if is_rescue { Freshness::SinceStart } else { Freshness::Current };
        service.authorize_at(caller, freshness, action).await?;
        if is_audited {
            audit::allowed(format_args!("{:?}", request.get_ref()), &service.describe(caller));
        }
        service.upstream.reports.maintenance(&service.access_of(caller)).await
    }
}

/// The text of an alarm as etcd prints it, with the space at the end.
fn alarm_text(AlarmReport { name, member }: AlarmReport) -> String {
    format!("{}alarm:{name} ", member.map_or_default(|id| format!("memberID:{id} ")))
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> Result<Response<pb::AlarmResponse>, Status> {
        let caller = self.service.caller_of(&request);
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
                self.service.authorize_at(&caller, Freshness::Current, Action::Administer).await?;
                let header = Some(self.service.upstream.reports.header().await?);
                return Ok(Response::new(pb::AlarmResponse { header, alarms: Vec::new() }));
            }
        };
        let answer = if op == AlarmOp::List {
            self.service.query(&caller, &Op::Alarm(op), 0, false, &metadata).await?
        } else {
            self.service.propose(&caller, Op::Alarm(op), 0, &metadata).await?
        };
        match answer {
            (kv::Response::Alarm(AlarmResponse { revision, alarms }), header) => {
                let observed = match &self.service.upstream.replica {
                    Some(replica) if op == AlarmOp::List => replica.observed_alarms().await,
                    _ => Vec::new(),
                };
                let alarms = alarms.into_iter().chain(observed).map(pb::AlarmMember::from);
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
        let caller = self.service.caller_of(&request);
        let (status, alarms) = self.service.upstream.reports.status(&self.service.access_of(&caller)).await?;
        let leaderless = (status.leader == 0).then(|| no_leader().message().to_owned());
        Ok(Response::new(pb::StatusResponse {
            version: VERSION.to_owned(),
            storage_version: CLUSTER_VERSION.to_owned(),
            // etcdctl divides by it.
            db_size: status.db_size.max(1),
            db_size_in_use: status.db_size.max(1),
            errors: leaderless.into_iter().chain(alarms.into_iter().map(alarm_text)).collect(),
            downgrade_info: Some(pb::DowngradeInfo::default()),
            ..status
        }))
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        let caller = self.service.caller_of(&request);
        // This changes no data, so it is not logged.
        self.service.authorize_at(&caller, Freshness::Current, Action::Administer).await?;
        Ok(Response::new(pb::DefragmentResponse::default()))
    }

    async fn hash(&self, request: Request<pb::HashRequest>) -> Result<Response<pb::HashResponse>, Status> {
        let pb::HashKvResponse { header, hash, .. } = self.hash_of(&request, HashScope::Everything).await?;
        Ok(Response::new(pb::HashResponse { header, hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        let scope = HashScope::KeysAt(request.get_ref().revision);
        self.hash_of(&request, scope).await.map(Response::new)
    }

    type SnapshotStream = BoxStream<'static, Result<pb::SnapshotResponse, Status>>;

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let caller = self.service.caller_of(&request);
        let allowed = self.allow(&caller, &request, Action::Snapshot).await;
        // etcdctl would repeat the call forever, just when the operator needs another way out.
        let maintenance = allowed.map_err(|why| match why.code() {
            tonic::Code::Unavailable => {
                Status::failed_precondition(format!("{}; {WITHOUT_QUORUM}", why.message()))
            }
            _ => why,
        })?;
        maintenance.prepare_snapshot().await?;
        let holder = StreamHolder::new(self.service.flow_for(&caller, &Action::Snapshot).await?);
        let slot = self.service.admission.streams.snapshots.take(&holder)?;
        let pinned = state_of(request.metadata()).map_err(malformed)?;
        let responses = maintenance.snapshot(pinned, slot).await?;
        Ok(Response::new(holder.serve(responses)))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        let caller = self.service.caller_of(&request);
        let maintenance = self.allow(&caller, &request, Action::Administer).await?;
        maintenance.move_leader(NodeId(request.get_ref().target_id)).await?;
        // etcd sends no header here, and a client library's tests rely on that.
        Ok(Response::new(pb::MoveLeaderResponse { header: None }))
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
        let caller = self.service.caller_of(&request);
        if request.get_ref().linearizable {
            self.service.upstream.catch_up(Freshness::Current).await?;
        }
        self.service.authorize(&caller, Action::Inspect).await?;
        let access = self.service.access_of(&caller);
        let mut response = self.service.upstream.reports.members(&access, request.local_addr()).await?;
        // A client that uses TLS should use it for the other members, too.
        let uses_tls = request.extensions().get::<PeerIdentity>().is_some_and(|peer| peer.is_encrypted);
        let has_exact_urls = self.service.upstream.replica.as_ref().is_some_and(|it| it.has_etcd_flags());
        if uses_tls && !has_exact_urls {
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
        let member = members.iter().find(|member| member.id == id.0).cloned();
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

/// Fails if a request contains too many URLs.
///
/// Call this before the request waits for anything. Once decoded, a long list takes many times more memory than was
/// accounted for the encoded message.
fn check_urls(urls: &[String]) -> Result<(), Status> {
    const MAX_URLS: usize = 16;
    if urls.len() > MAX_URLS { Err(too_large()) } else { Ok(()) }
}
