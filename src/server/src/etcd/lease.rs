//! etcd's `Lease` service.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;

use consensusctl_client::proto::Header;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::etcdserverpb::lease_server::Lease;
use consensusctl_kv::{
    self as kv, Command, KvError, LeaseInfo, LeaseOp, LeaseResponse, LeaseResult, MAX_RENEWALS, Op, Renewal,
};
use futures_util::future::{OptionFuture, join_all};
use futures_util::stream::{BoxStream, unfold};
use tokio::sync::{mpsc, oneshot};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use super::stream_task::run_apart;
use super::unary::{UnaryCall, serve};
use crate::admission::connection_slots::HeldMemory;
use crate::admission::stream_limit::{Share, StreamHolder};
use crate::api::errors::{CallKind, mismatch, stopped, store_error_of};
use crate::service::SharedService;
use crate::service::caller::Caller;

/// How many keep-alives of a stream may be waiting for their responses. While there are more, the stream is not read.
const MAX_WAITING: usize = 1024;

/// Roughly how much memory a waiting keep-alive takes, in bytes.
const WAITING_BYTES: usize = 192;

/// Serves etcd's `Lease`.
#[derive(Clone)]
pub(crate) struct LeaseService {
    service: Arc<SharedService>,
    keep_alives: mpsc::Sender<KeepAlive>,
}

/// A request to keep a lease alive.
struct KeepAlive {
    id: i64,
    caller: Arc<Caller>,
    reply: oneshot::Sender<KeptAlive>,
}

/// The response to a keep-alive.
type KeptAlive = Result<pb::LeaseKeepAliveResponse, Status>;

impl LeaseService {
    /// Serves requests with `service`. Must be called within a tokio runtime.
    pub(crate) fn new(service: Arc<SharedService>) -> Self {
        let (keep_alives, waiting) = mpsc::channel(MAX_RENEWALS);
        tokio::spawn(keep_alive(Arc::clone(&service), waiting));
        Self { service, keep_alives }
    }
}

/// Renews leases for the keep-alive requests from `waiting`, until that channel closes.
///
/// Requests that are queued at the same time are combined into one command if they have the same token or certificate.
async fn keep_alive(service: Arc<SharedService>, mut waiting: mpsc::Receiver<KeepAlive>) {
    let mut batch = Vec::new();
    while waiting.recv_many(&mut batch, MAX_RENEWALS).await > 0 {
        let mut groups: BTreeMap<_, Vec<KeepAlive>> = BTreeMap::new();
        for request in batch.drain(..) {
            groups.entry(request.caller.claim.clone()).or_default().push(request);
        }
        join_all(groups.into_values().map(|group| renew_together(&service, group))).await;
    }
}

async fn renew_together(service: &Arc<SharedService>, requests: Vec<KeepAlive>) {
    let ids = requests.iter().map(|request| request.id).collect();
    let answer = renew(service, &requests[0].caller.without_flow(), ids).await;
    // A lease that the user may not renew must not end their other streams.
    let is_denied = answer.as_ref().err().and_then(store_error_of) == Some(KvError::PermissionDenied);
    for (number, KeepAlive { id, caller, mut reply }) in requests.into_iter().enumerate() {
        if !is_denied {
            // The client may be gone.
            let _ = reply.send(kept_alive(&answer, number, id));
            continue;
        }
        let service = Arc::clone(service);
        tokio::spawn(async move {
            tokio::select! {
                answer = renew(&service, &caller, vec![id]) => drop(reply.send(kept_alive(&answer, 0, id))),
                () = reply.closed() => {}
            }
        });
    }
}

/// The result of a batch of keep-alives: the response header, and the time to live of each lease.
type Renewed = Result<(pb::ResponseHeader, Vec<i64>), Status>;

async fn renew(service: &SharedService, caller: &Caller, ids: Vec<i64>) -> Renewed {
    let bytes = ids.len() * size_of::<i64>();
    let command = Command { session: None, op: Op::Lease(LeaseOp::KeepAlive(ids)) };
    match lease_answer(service.execute(caller, command, bytes).await?)? {
        (LeaseResponse { revision, result: LeaseResult::KeptAlive(ttls) }, header) => {
            Ok((header.at(revision), ttls))
        }
        (other, _) => Err(unexpected(&other)),
    }
}

/// Builds the response to the keep-alive for lease `id`, which is at position `number` in its batch.
fn kept_alive(answer: &Renewed, number: usize, id: i64) -> KeptAlive {
    let (header, ttls) = answer.as_ref().map_err(Clone::clone)?;
    let ttl = ttls.get(number).copied().unwrap_or_default();
    Ok(pb::LeaseKeepAliveResponse { header: Some(*header), id, ttl })
}

impl UnaryCall for pb::LeaseGrantRequest {
    type Response = pb::LeaseGrantResponse;

    async fn execute(
        self,
        service: &Arc<SharedService>,
        caller: &Caller,
        metadata: &MetadataMap,
    ) -> Result<Self::Response, Status> {
        let id = if self.id == 0 { rand::random_range(1..=i64::MAX) } else { self.id };
        let op = Op::Lease(LeaseOp::Grant { id, ttl: self.ttl });
        match lease_answer(service.propose(caller, op, 0, metadata).await?)? {
            (LeaseResponse { revision, result: LeaseResult::Granted { id, ttl } }, header) => {
                Ok(pb::LeaseGrantResponse {
                    header: Some(header.at(revision)),
                    id,
                    ttl,
                    error: String::new(),
                })
            }
            (other, _) => Err(unexpected(&other)),
        }
    }
}

impl UnaryCall for pb::LeaseRevokeRequest {
    type Response = pb::LeaseRevokeResponse;

    async fn execute(
        self,
        service: &Arc<SharedService>,
        caller: &Caller,
        metadata: &MetadataMap,
    ) -> Result<Self::Response, Status> {
        let op = Op::Lease(LeaseOp::Revoke(self.id));
        let (response, header) = lease_answer(service.propose(caller, op, 0, metadata).await?)?;
        Ok(pb::LeaseRevokeResponse { header: Some(header.at(response.revision)) })
    }
}

impl UnaryCall for pb::LeaseTimeToLiveRequest {
    type Response = pb::LeaseTimeToLiveResponse;

    async fn execute(
        self,
        service: &Arc<SharedService>,
        caller: &Caller,
        metadata: &MetadataMap,
    ) -> Result<Self::Response, Status> {
        let Self { id, keys } = self;
        let answer =
            service.query(caller, &Op::Lease(LeaseOp::Show { id, keys }), 0, false, metadata).await?;
        let (LeaseResponse { revision, result }, header) = lease_answer(answer)?;
        let header = Some(header.at(revision));
        let LeaseResult::Shown(Some(LeaseInfo { ttl, renewal, keys })) = result else {
            // As in etcd, an unknown lease is not an error here.
            return Ok(pb::LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() });
        };
        let renewal = Renewal { number: renewal, lease: id, ttl };
        let access = service.access_of(caller);
        let remaining = pin!(service.upstream.store.remaining_time(&access, renewal));
        let remaining = service.until_deadline(metadata, CallKind::Read, remaining).await?;
        Ok(pb::LeaseTimeToLiveResponse {
            header,
            id,
            ttl: remaining.as_secs() as i64,
            granted_ttl: ttl,
            keys,
        })
    }
}

#[tonic::async_trait]
impl Lease for LeaseService {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        serve(&self.service, request).await
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        serve(&self.service, request).await
    }

    type LeaseKeepAliveStream = BoxStream<'static, KeptAlive>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let caller = Arc::new(self.service.caller_of(&request));
        let holder = StreamHolder::new(self.service.flow(&caller).await?);
        let permit = self.service.admission.streams.keep_alives.take(&holder)?;
        let stream = Box::new(KeepAliveStream {
            requests: Some(request.into_inner()),
            leases: self.clone(),
            waiting: VecDeque::new(),
            held: caller.hold(0),
            caller,
            _permit: permit,
        });
        // The connection's own task runs the stream, which saves two hand-offs for each keep-alive.
        let responses =
            unfold(stream, |mut stream| async { Some((stream.next().await.transpose()?, stream)) });
        Ok(Response::new(holder.serve(responses)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        serve(&self.service, request).await
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let caller = self.service.caller_of(&request);
        let answer =
            self.service.query(&caller, &Op::Lease(LeaseOp::List), 0, false, request.metadata()).await?;
        match lease_answer(answer)? {
            (LeaseResponse { revision, result: LeaseResult::Listed(ids) }, header) => {
                let leases = ids.into_iter().map(|id| pb::LeaseStatus { id }).collect();
                Ok(Response::new(pb::LeaseLeasesResponse { header: Some(header.at(revision)), leases }))
            }
            (other, _) => Err(unexpected(&other)),
        }
    }
}

/// A client's stream of keep-alives.
struct KeepAliveStream {
    /// `None` once the client has ended its requests.
    requests: Option<Streaming<pb::LeaseKeepAliveRequest>>,
    leases: LeaseService,
    caller: Arc<Caller>,
    waiting: VecDeque<oneshot::Receiver<KeptAlive>>,
    held: Option<HeldMemory>,
    _permit: Share,
}

impl KeepAliveStream {
    /// The response to the oldest keep-alive, or `None` after the last. This method may stop for good at any `await`: see
    /// [`run_apart`].
    async fn next(&mut self) -> Result<Option<pb::LeaseKeepAliveResponse>, Status> {
        loop {
            if let Some(held) = &mut self.held {
                held.set(self.waiting.len() * WAITING_BYTES);
            }
            let requests = self.requests.as_mut().filter(|_| self.waiting.len() < MAX_WAITING);
            tokio::select! {
                biased;
                Some(request) = OptionFuture::from(requests.map(Streaming::message)) => match request? {
                    Some(request) => self.submit(request.id).await?,
                    None => self.requests = None,
                },
                Some(response) = OptionFuture::from(self.waiting.front_mut()) => {
                    self.waiting.pop_front();
                    return response.unwrap_or_else(|_| Err(stopped())).map(Some);
                }
                else => return Ok(None),
            }
        }
    }

    /// Adds a keep-alive to the next round.
    async fn submit(&mut self, id: i64) -> Result<(), Status> {
        let (reply, response) = oneshot::channel();
        let request = KeepAlive { id, caller: Arc::clone(&self.caller), reply };
        let LeaseService { service, keep_alives } = self.leases.clone();
        self.waiting.push_back(response);
        run_apart(async move {
            // If this takes time, the stream waits for it, and not everyone's next command.
            service.identify(&request.caller).await?;
            keep_alives.send(request).await.map_err(|_| stopped())
        })
        .await
    }
}

/// Extracts the `LeaseResponse` from a store response, keeping the header. Fails for any other kind of response.
fn lease_answer((response, header): (kv::Response, Header)) -> Result<(LeaseResponse, Header), Status> {
    match response {
        kv::Response::Lease(response) => Ok((response, header)),
        other => Err(mismatch(&other)),
    }
}

fn unexpected(other: &LeaseResponse) -> Status {
    mismatch(&kv::Response::Lease(other.clone()))
}
