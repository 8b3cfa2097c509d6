//! etcd's `KV` service.
//!
//! **A put normally bypasses [`KvService`]**, because it is a [`UnaryCall`]. So do `Range`, `Txn` and `DeleteRange`. Puts
//! in a batch of the [session service](super::session) join at [`SharedService::propose_command`].

use std::pin::pin;
use std::sync::Arc;

use consensusctl_client::proto::Header;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::etcdserverpb::kv_server::Kv;
use consensusctl_client::proto::pb::etcdserverpb::request_op;
use consensusctl_kv::{self as kv, Command, CompactionResponse, Op};
use futures_util::stream::BoxStream;
use prost::Message;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::large_reads::{LargeRead, needs_pages, read_txn};
use super::unary::{UnaryCall, serve};
use crate::api::errors::{CallKind, ExecuteResult, deadline_exceeded, malformed, mismatch};
use crate::service::SharedService;
use crate::service::caller::Caller;

/// Serves etcd's `KV`.
#[derive(Clone)]
pub(crate) struct KvService {
    pub(crate) service: Arc<SharedService>,
}

impl UnaryCall for pb::RangeRequest {
    type Response = pb::RangeResponse;

    async fn execute(
        self,
        service: &Arc<SharedService>,
        caller: &Caller,
        metadata: &MetadataMap,
    ) -> Result<Self::Response, Status> {
        let serializable = self.serializable;
        let bytes = self.encoded_len();
        let op = Op::Range(self.try_into().map_err(malformed)?);
        match service.query(caller, &op, bytes, serializable, metadata).await? {
            (kv::Response::Range(range), header) => Ok(header.range(range)),
            (other, _) => Err(mismatch(&other)),
        }
    }

    fn as_range(&self) -> Option<&Self> {
        Some(self)
    }
}

impl UnaryCall for pb::PutRequest {
    type Response = pb::PutResponse;

    async fn execute(
        self,
        service: &Arc<SharedService>,
        caller: &Caller,
        metadata: &MetadataMap,
    ) -> Result<Self::Response, Status> {
        let bytes = self.encoded_len();
        let op = Op::Put(self.try_into().map_err(malformed)?);
        match service.propose(caller, op, bytes, metadata).await? {
            (kv::Response::Put(put), header) => Ok(header.put(put)),
            (other, _) => Err(mismatch(&other)),
        }
    }
}

impl UnaryCall for pb::DeleteRangeRequest {
    type Response = pb::DeleteRangeResponse;

    async fn execute(
        self,
        service: &Arc<SharedService>,
        caller: &Caller,
        metadata: &MetadataMap,
    ) -> Result<Self::Response, Status> {
        let bytes = self.encoded_len();
        match service.propose(caller, Op::DeleteRange(self.into()), bytes, metadata).await? {
            (kv::Response::DeleteRange(delete), header) => Ok(header.delete(delete)),
            (other, _) => Err(mismatch(&other)),
        }
    }
}

impl UnaryCall for pb::TxnRequest {
    type Response = pb::TxnResponse;

    async fn execute(
        self,
        service: &Arc<SharedService>,
        caller: &Caller,
        metadata: &MetadataMap,
    ) -> Result<Self::Response, Status> {
        let serializable = is_serializable(&self);
        let bytes = self.encoded_len();
        let op = Op::Txn(self.try_into().map_err(malformed)?);
        let answer = if op.is_read_only() {
            match (service.query(caller, &op, bytes, serializable, metadata).await, op) {
                (Err(status), Op::Txn(txn)) if needs_pages(&status, metadata) => {
                    Box::pin(read_txn(txn, bytes, serializable, service, caller, metadata)).await?
                }
                (answer, _) => answer?,
            }
        } else {
            service.propose(caller, op, bytes, metadata).await?
        };
        match answer {
            (kv::Response::Txn(txn), header) => Ok(header.txn(txn)),
            (other, _) => Err(mismatch(&other)),
        }
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(&self, request: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
        let caller = self.service.caller_of(&request);
        let (metadata, _, range) = request.into_parts();
        let response = match range.clone().execute(&self.service, &caller, &metadata).await {
            Err(status) if needs_pages(&status, &metadata) => {
                LargeRead::new(range, &self.service, &caller, &metadata)?.whole().await
            }
            response => response,
        };
        response.map(Response::new)
    }

    type RangeStreamStream = BoxStream<'static, Result<pb::RangeStreamResponse, Status>>;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let caller = self.service.caller_of(&request);
        let (metadata, _, range) = request.into_parts();
        LargeRead::new(range, &self.service, &caller, &metadata)?.stream().map(Response::new)
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        serve(&self.service, request).await
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        serve(&self.service, request).await
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        serve(&self.service, request).await
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let caller = self.service.caller_of(&request);
        let (metadata, _, message) = request.into_parts();
        let physical = message.physical;
        let bytes = message.encoded_len();
        let mut answer = self.service.propose(&caller, Op::Compact(message.into()), bytes, &metadata).await?;
        if physical {
            let complete = pin!(complete(&self.service, &caller, answer));
            answer = self.service.until_deadline(&metadata, CallKind::Write, complete).await?;
        }
        match answer {
            (kv::Response::Compact(compaction), header) => Ok(Response::new(header.compact(compaction))),
            (other, _) => Err(mismatch(&other)),
        }
    }
}

/// Sends `ContinueCompaction` commands until the compaction that returned `answer` has finished, and returns the final
/// response.
async fn complete(
    service: &SharedService,
    caller: &Caller,
    mut answer: (kv::Response, Header),
) -> ExecuteResult {
    while let (kv::Response::Compact(CompactionResponse { pending: true, .. }), _) = answer {
        let next = Command { session: None, op: Op::ContinueCompaction };
        // The compaction has already taken effect.
        answer =
            service.execute(caller, next, 0).await.map_err(|_| deadline_exceeded(false, CallKind::Write))?;
    }
    Ok(answer)
}

/// Whether a read-only transaction may be served from state that may be old. This is so if every read in it, including
/// nested ones, is serializable. A transaction that only compares is linearizable.
fn is_serializable(txn: &pb::TxnRequest) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure).peekable();
    ops.peek().is_some()
        && ops.all(|op| match &op.request {
            Some(request_op::Request::RequestRange(range)) => range.serializable,
            Some(request_op::Request::RequestTxn(nested)) => is_serializable(nested),
            _ => false,
        })
}
