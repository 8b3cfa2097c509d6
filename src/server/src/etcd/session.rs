//! `SessionService`: opens sessions, and executes commands in the store's own encoding.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use consensusctl_client::proto::pb::session::session_service_server::SessionService;
use consensusctl_client::proto::pb::session::{
    BatchRequest, BatchResponse, BatchResult, ExecuteRequest, ExecuteResponse, OpenRequest, OpenResponse,
    SummarizeRequest, SummarizeResponse,
};
use consensusctl_client::proto::{Execution, LARGE_RESULT, MAX_BATCH_COMMANDS, outcome_of, session_of};
use consensusctl_core::{Decode, Encode};
use consensusctl_kv::{self as kv, Command, KvError, Op, RangeRequest, ReadSummary, Reply};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::admission::connection_info::ConnectionInfo;
use crate::admission::memory::hold_for_batch;
use crate::admission::work::JOB_UNITS;
use crate::api::errors::{CallKind, malformed, store_error, store_error_of, too_large};
use crate::service::SharedService;
use crate::service::caller::Caller;

/// The size limit for the replies of a batch, in bytes. Beyond the limit, replies to reads are left out. Otherwise, a
/// small request for many ranges could take gigabytes.
const MAX_REPLY_BYTES: usize = 4 << 20;

/// Serves `SessionService`.
#[derive(Clone)]
pub(crate) struct SessionHandler {
    pub(crate) service: Arc<SharedService>,
}

#[tonic::async_trait]
impl SessionService for SessionHandler {
    async fn open(&self, request: Request<OpenRequest>) -> Result<Response<OpenResponse>, Status> {
        let command = Command { session: None, op: Op::OpenSession };
        let caller = self.service.caller_of(&request);
        let answer = pin!(self.service.execute(&caller, command, 0));
        match self.service.until_deadline(request.metadata(), CallKind::Write, answer).await? {
            (kv::Response::OpenSession(opened), _) => {
                Ok(Response::new(OpenResponse { session: opened.session }))
            }
            (other, _) => unreachable!("opening a session returned {other:?}"),
        }
    }

    async fn execute(&self, request: Request<ExecuteRequest>) -> Result<Response<ExecuteResponse>, Status> {
        let caller = self.service.caller_of(&request);
        let (metadata, _, ExecuteRequest { command }) = request.into_parts();
        let bytes = command.len();
        let op = Op::from_bytes(command).map_err(|_| store_error(KvError::Malformed))?;
        let session = session_of(&metadata).map_err(malformed)?;
        let response = serve(&self.service, &caller, Command { session, op }, bytes, &metadata).await?;
        Ok(Response::new(ExecuteResponse { reply: Reply::Ok(response).to_bytes() }))
    }

    async fn summarize(
        &self,
        request: Request<SummarizeRequest>,
    ) -> Result<Response<SummarizeResponse>, Status> {
        let caller = self.service.caller_of(&request);
        let (metadata, _, SummarizeRequest { range, limit, nonce }) = request.into_parts();
        // Of a large result, a small limit leaves only the digest.
        let is_small = limit <= ReadSummary::MAX_WHOLE_BYTES as u64;
        let caller = if is_small { caller.with_room_slot(None) } else { caller };
        let Some(replica) = &self.service.upstream.replica else {
            return Err(Status::unimplemented("only replicas summarize their results"));
        };
        let flow = self.service.flow(&caller).await?;
        let request = RangeRequest::from_bytes(range.clone()).map_err(|_| store_error(KvError::Malformed))?;
        let reply =
            match self.service.query(&caller, &Op::Range(request), range.len(), false, &metadata).await {
                Ok((response, _)) => Ok(response),
                Err(status) => Err(store_error_of(&status).ok_or(status)?),
            };
        let kvs = if let Ok(kv::Response::Range(range)) = &reply { &range.kvs[..] } else { &[] };
        // The keys and values are shared with the store.
        let _held = caller.hold(kvs.len() * kv::KeyValue::SHARING_BYTES);
        let bytes = kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum::<usize>();
        let summarize = move || ReadSummary::of(reply, limit as usize).to_bytes();
        let summary = if bytes >= LARGE_RESULT {
            self.service.admission.work.run_job(&flow, JOB_UNITS, summarize).await?
        } else {
            summarize()
        };
        let signature = if is_small { replica.sign_summary(nonce, &range, &summary) } else { None };
        Ok(Response::new(SummarizeResponse { summary, signature: signature.unwrap_or_default() }))
    }

    async fn batch(&self, request: Request<BatchRequest>) -> Result<Response<BatchResponse>, Status> {
        // The commands run at the same time, so they cannot share one room. `MAX_REPLY_BYTES` bounds their results.
        let caller = self.service.caller_of(&request).with_room_slot(None);
        let (metadata, extensions, BatchRequest { commands }) = request.into_parts();
        if commands.len() > MAX_BATCH_COMMANDS {
            return Err(too_large());
        }
        let connection = extensions.get::<ConnectionInfo>();
        let mut held = connection.map(|connection| hold_for_batch(&commands, &connection.memory));
        let mut results = vec![BatchResult::default(); commands.len()];
        let service = &self.service;
        let caller = &caller;
        let metadata = &metadata;
        let serve =
            |(place, bytes)| async move { (place, serve_in_batch(service, caller, bytes, metadata).await) };
        let mut answers: FuturesUnordered<_> = commands.into_iter().enumerate().map(serve).collect();
        let mut bytes = 0;
        while let Some((place, answer)) = answers.next().await {
            let result = match answer {
                // Encoding a large response would hold up this thread, while further responses pile up.
                BatchAnswer::Read(Ok(response)) if bytes + response.bytes() > MAX_REPLY_BYTES => continue,
                BatchAnswer::Read(answer) | BatchAnswer::Write(answer) => result_of(answer),
                BatchAnswer::Unsuitable => BatchResult { reply: Bytes::new(), never_executed: true },
            };
            bytes += result.reply.len();
            if let Some(held) = &mut held {
                held.add(result.reply.len());
            }
            results[place] = result;
        }
        Ok(Response::new(BatchResponse { results }))
    }
}

/// Executes a client's `command`: as a query if it is read-only, and as a proposal otherwise.
async fn serve(
    service: &SharedService,
    caller: &Caller,
    command: Command,
    bytes: usize,
    metadata: &MetadataMap,
) -> Result<kv::Response, Status> {
    let (response, _) = if command.op.is_read_only() {
        service.query(caller, &command.op, bytes, false, metadata).await?
    } else {
        service.propose_command(caller, command, bytes, metadata).await?
    };
    Ok(response)
}

/// What has become of one command of a batch.
enum BatchAnswer {
    /// The answer to a read-only command. The batch's response may omit it.
    Read(Result<kv::Response, Status>),
    /// The answer to any other command.
    Write(Result<kv::Response, Status>),
    /// The command was not executed, because there may be no room for its reply.
    Unsuitable,
}

/// Executes one command of a batch.
async fn serve_in_batch(
    service: &SharedService,
    caller: &Caller,
    command: Bytes,
    metadata: &MetadataMap,
) -> BatchAnswer {
    let bytes = command.len();
    let Ok(command) = Command::from_bytes(command) else {
        return BatchAnswer::Write(Err(store_error(KvError::Malformed)));
    };
    let op = &command.op;
    if op.may_be_undone() || matches!(op, Op::Put(put) if put.prev_kv) {
        return BatchAnswer::Unsuitable;
    }
    let is_read_only = op.is_read_only();
    let answer = serve(service, caller, command, bytes, metadata).await;
    if is_read_only { BatchAnswer::Read(answer) } else { BatchAnswer::Write(answer) }
}

fn result_of(answer: Result<kv::Response, Status>) -> BatchResult {
    let reply = match answer {
        Ok(response) => Reply::Ok(response),
        Err(status) => {
            let Some(error) = store_error_of(&status) else {
                let never_executed = outcome_of(&status) == Some(Execution::NeverExecuted);
                return BatchResult { reply: Bytes::new(), never_executed };
            };
            Err(error)
        }
    };
    BatchResult { reply: reply.to_bytes(), never_executed: false }
}
