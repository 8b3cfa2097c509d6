//! etcd's `Election` service.

use std::sync::Arc;

use bytes::Bytes;
use consensusctl_client::proto::pb::v3electionpb::election_server::Election;
use consensusctl_client::proto::pb::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use consensusctl_kv::{KvError, RangeRequest, RangeResponse};
use consensusctl_kv::{QueueCall, WaitQueue};
use futures_util::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::key_turns::{KeyTurns, Turn};
use super::wait_queue::{acquire, lease_for, read, run};
use crate::admission::stream_limit::StreamHolder;
use crate::api::errors::store_error_of;
use crate::node::fanout::Subscriber;
use crate::service::SharedService;
use crate::service::caller::Caller;

/// Serves etcd's `Election`.
#[derive(Clone)]
pub(crate) struct ElectionService {
    service: Arc<SharedService>,
    key_turns: KeyTurns,
}

impl ElectionService {
    pub(crate) fn new(service: Arc<SharedService>) -> Self {
        Self { service, key_turns: KeyTurns::default() }
    }

    /// Waits until no other call of the same user or address writes to `key`.
    async fn take_turn(&self, caller: &Caller, key: &Bytes) -> Result<Turn, Status> {
        let principal = self.service.flow(caller).await?.principal;
        Ok(self.key_turns.take(principal, key.clone()).await)
    }
}

#[tonic::async_trait]
impl Election for ElectionService {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let caller = self.service.caller_of(&request);
        let CampaignRequest { name, lease, value } = request.into_inner();
        let lease = lease_for(&self.service, &caller, lease).await?;
        let (won, header) = acquire(&self.service, &caller, &name, lease, value).await?;
        let leader = LeaderKey { name, key: won.key, rev: won.create_revision, lease };
        Ok(Response::new(CampaignResponse { header: Some(header), leader: Some(leader) }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let caller = self.service.caller_of(&request);
        let ProclaimRequest { leader, value } = request.into_inner();
        let LeaderKey { key, rev, .. } = leader.ok_or_else(no_key)?;
        let _turn = self.take_turn(&caller, &key).await?;
        let (replaced, header) = run(&self.service, &caller, QueueCall::proclaim(key, rev, value)).await?;
        if !replaced.succeeded {
            return Err(not_leader());
        }
        Ok(Response::new(ProclaimResponse { header: Some(header) }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let caller = self.service.caller_of(&request);
        let queue = WaitQueue::new(&request.into_inner().name);
        let (RangeResponse { kvs, revision, .. }, header) =
            read(&self.service, &caller, queue.first()).await?;
        // The code and the text are those of etcd.
        let kv = kvs.into_iter().next().ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(Response::new(LeaderResponse { header: Some(header.at(revision)), kv: Some(kv.into()) }))
    }

    type ObserveStream = BoxStream<'static, Result<LeaderResponse, Status>>;

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let caller = self.service.caller_of(&request);
        let holder = StreamHolder::new(self.service.flow(&caller).await?);
        let permit = self.service.admission.streams.observers.take(&holder)?;
        let queue = WaitQueue::new(&request.into_inner().name);
        let subscriber = self.service.upstream.subscribe().await?;
        let (responses, stream) = mpsc::channel(1);
        let service = Arc::clone(&self.service);
        tokio::spawn(async move {
            tokio::select! {
                Err(status) = observe(&service, &caller, &queue, subscriber, &responses) => {
                    // The client may be gone.
                    let _ = responses.send(Err(status)).await;
                }
                () = responses.closed() => {}
            }
            drop(permit);
        });
        Ok(Response::new(holder.serve(ReceiverStream::new(stream))))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let caller = self.service.caller_of(&request);
        let LeaderKey { key, rev, .. } = request.into_inner().leader.ok_or_else(no_key)?;
        let _turn = self.take_turn(&caller, &key).await?;
        let (_, header) = run(&self.service, &caller, QueueCall::resign(key, rev)).await?;
        Ok(Response::new(ResignResponse { header: Some(header) }))
    }
}

/// Serves the `Observe` call of etcd's election API: sends a response whenever the election's leader or its value
/// changes.
///
/// Runs until an error occurs or the caller is gone. The leader is read at the revision of each change, so a change is skipped
/// only if the caller falls behind the latest changes, or behind a compaction.
async fn observe(
    service: &SharedService,
    caller: &Caller,
    queue: &WaitQueue,
    subscriber: Subscriber,
    responses: &mpsc::Sender<Result<LeaderResponse, Status>>,
) -> Result<(), Status> {
    let _followed = subscriber.follow(queue.keys().clone());
    let mut reported = 0;
    let mut next_change = None;
    let mut held = caller.hold(0);
    let mut queued_bytes = 0;
    loop {
        let request = RangeRequest { revision: next_change.unwrap_or_default(), ..queue.first() };
        let (RangeResponse { kvs, revision, .. }, header) = match read(service, caller, request).await {
            Err(status)
                if matches!(store_error_of(&status), Some(KvError::Compacted | KvError::FutureRevision)) =>
            {
                next_change = None;
                continue;
            }
            answer => answer?,
        };
        let revision = next_change.unwrap_or(revision);
        // The stream keeps this leader while it waits, and the last response may still be queued.
        let bytes = kvs.first().map_or(0, consensusctl_kv::KeyValue::bytes);
        if let Some(held) = &mut held {
            held.set(bytes + queued_bytes);
        }
        if let Some(kv) = kvs.first().filter(|kv| kv.mod_revision != reported) {
            queued_bytes = bytes;
            reported = kv.mod_revision;
            let response = LeaderResponse { header: Some(header.at(revision)), kv: Some(kv.clone().into()) };
            if responses.send(Ok(response)).await.is_err() {
                return Ok(());
            }
        }
        let mut wakeup = queue.after_first(kvs.first(), revision);
        loop {
            let (events, quiet) = subscriber.look();
            wakeup.skip(quiet);
            next_change = wakeup.first_change(&events);
            if wakeup.is_due(&events) {
                break;
            }
            drop(events);
            subscriber.changed().await;
        }
    }
}

/// The error for a caller that does not lead the election, with etcd's code and text.
fn not_leader() -> Status {
    Status::unknown("election: not leader")
}

/// The error for a request without the leader's key, with etcd's code and text.
fn no_key() -> Status {
    Status::unknown("\"leader\" field must be provided")
}
