//! What calls of all services for clients have in common: checks, sessions, deadlines and spans.

use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;

use bytes::Bytes;
use consensusctl_client::proto::{max_result_of, session_of};
use consensusctl_kv::{Command, KvError, Op, validate};
use consensusctl_net::spans::RequestSpan;
use opentelemetry::KeyValue;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::SharedService;
use super::caller::Caller;
use super::large_results::{is_large, room_for_read};
use crate::api::deadline::Deadline;
use crate::api::errors::{CallKind, ExecuteResult, deadline_exceeded, malformed, store_error, too_large};
use crate::observe::operation_name;

impl SharedService {
    /// Checks and proposes a write, and waits for its execution.
    pub(crate) async fn propose(
        &self,
        caller: &Caller,
        op: Op,
        bytes: usize,
        metadata: &MetadataMap,
    ) -> ExecuteResult {
        let session = session_of(metadata).map_err(malformed)?;
        self.propose_command(caller, Command { session, op }, bytes, metadata).await
    }

    /// Validates and proposes a write, and waits for its result. `bytes` is the size of the request.
    ///
    /// The client session, if any, is taken from `command` and not from `metadata`.
    pub(crate) async fn propose_command(
        &self,
        caller: &Caller,
        command: Command,
        bytes: usize,
        metadata: &MetadataMap,
    ) -> ExecuteResult {
        if bytes > self.settings.max_request_bytes {
            self.identify(caller).await?;
            // etcd reports any other mistake first.
            validate(&command.op, &self.settings.limits()).map_err(store_error)?;
            return Err(too_large());
        }
        let _call = CallInProgress::begin(self, caller, &command.op);
        let span = self.span(&command.op, metadata);
        // Passing pinned references keeps this future small: a future passed by value would be stored twice.
        let answer = pin!(async {
            let answer = self.execute(caller, command, bytes).await?;
            if is_large(&answer) {
                Box::pin(self.room_for_write(caller, answer, metadata)).await
            } else {
                Ok(answer)
            }
        });
        within(span, pin!(self.until_deadline(metadata, CallKind::Write, answer))).await
    }

    /// Checks a read and serves it, linearizably or from state that may be old.
    pub(crate) async fn query(
        &self,
        caller: &Caller,
        op: &Op,
        bytes: usize,
        serializable: bool,
        metadata: &MetadataMap,
    ) -> ExecuteResult {
        let _call = CallInProgress::begin(self, caller, op);
        let _held = caller.hold_decoded(op);
        let span = self.span(op, metadata);
        let read = || async {
            if serializable {
                self.read_serializable(caller, op, bytes).await
            } else {
                self.read(caller, op, bytes).await
            }
        };
        let answer = pin!(async {
            let answer = read().await?;
            if !is_large(&answer) {
                return Ok(answer);
            }
            if max_result_of(metadata).is_some_and(|most| answer.0.bytes() > most) {
                return Err(store_error(KvError::ResultTooLarge));
            }
            Box::pin(room_for_read(caller.room_slot(), answer, read)).await
        });
        within(span, pin!(self.until_deadline(metadata, CallKind::Read, answer))).await
    }

    /// Awaits `answer`, but fails if the caller's deadline in `metadata` passes first.
    ///
    /// `kind` chooses the error, because a write may still be executed after the deadline.
    pub(crate) async fn until_deadline<T>(
        &self,
        metadata: &MetadataMap,
        kind: CallKind,
        answer: Pin<&mut impl Future<Output = Result<T, Status>>>,
    ) -> Result<T, Status> {
        let Some(time_left) = Deadline::of(metadata).time_left() else { return answer.await };
        if let Ok(answer) = timeout(time_left, answer).await {
            return answer;
        }
        // At a gateway, that there is no leader would only be one replica's claim.
        let Some(replica) = &self.upstream.replica else { return Err(deadline_exceeded(false, kind)) };
        Err(deadline_exceeded(Box::pin(replica.blames_timeout_on_leader()).await, kind))
    }

    /// Begins the span of a call, if spans are exported.
    fn span(&self, op: &Op, metadata: &MetadataMap) -> Option<Box<RequestSpan>> {
        RequestSpan::begin(metadata, || {
            let cluster_id = format!("{:016x}", self.upstream.cluster_id);
            let cluster = KeyValue::new("consensusctl.cluster.id", cluster_id);
            let server = KeyValue::new("consensusctl.server", self.upstream.name.clone());
            (operation_name(op), vec![cluster, server])
        })
    }
}

/// A guard that records a call in the port's statistics, even if the call is cancelled.
struct CallInProgress<'a> {
    service: &'a SharedService,
    caller: &'a Caller,
    began: Instant,
    kind: &'static str,
    key: Option<Bytes>,
}

impl<'a> CallInProgress<'a> {
    fn begin(service: &'a SharedService, caller: &'a Caller, op: &Op) -> Self {
        service.activity.in_progress.fetch_add(1, Ordering::Relaxed);
        Self {
            service,
            caller,
            began: Instant::now(),
            kind: operation_name(op),
            key: op.first_key().cloned(),
        }
    }
}

impl Drop for CallInProgress<'_> {
    fn drop(&mut self) {
        let Self { service, caller, began, kind, key } = self;
        service.activity.record(began.elapsed(), || Some((*kind, key.take(), service.describe(caller))));
        service.activity.in_progress.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Awaits `answer`, inside the request's tracing `span` if one is given.
async fn within(
    span: Option<Box<RequestSpan>>,
    answer: impl Future<Output = ExecuteResult>,
) -> ExecuteResult {
    match span {
        // In a box, because space for it would make every call larger.
        Some(span) => Box::pin(span.run(answer)).await,
        None => answer.await,
    }
}
