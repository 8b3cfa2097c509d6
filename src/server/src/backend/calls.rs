//! What calls of all services for clients have in common: checks, sessions, deadlines and spans.

use std::pin::pin;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use consensusctl_client::proto::{LARGE_RESULT, ONLY_SMALL, session_of};
use consensusctl_kv::{self as kv, Command, KvError, Op, Response, validate};
use consensusctl_net::spans::RequestSpan;
use opentelemetry::KeyValue;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

use super::Backend;
use super::deadline::Deadline;
use super::upstream::Upstream;
use crate::api::errors::{ExecuteResult, malformed, store_error, too_large};

impl Backend {
    /// Checks and proposes a write, and waits for its execution.
    pub(crate) async fn propose(&self, op: Op, bytes: usize, metadata: &MetadataMap) -> ExecuteResult {
        let session = session_of(metadata).map_err(malformed)?;
        self.propose_command(Command { session, op }, bytes, metadata).await
    }

    /// Checks and proposes a write whose session is not in the metadata, and waits for its execution.
    pub(crate) async fn propose_command(
        &self,
        command: Command,
        bytes: usize,
        metadata: &MetadataMap,
    ) -> ExecuteResult {
        if bytes > self.settings.max_request_bytes {
            self.identify().await?;
            // etcd reports any other mistake first.
            validate(&command.op, &self.settings.limits()).map_err(store_error)?;
            return Err(too_large());
        }
        let _call = CallInProgress::begin(self, &command.op);
        let span = self.span(&command.op, metadata);
        let answer = pin!(self.execute(command, bytes));
        within(span, pin!(Deadline::of(metadata).enforce(self, true, answer))).await
    }

    /// Checks a read and serves it, linearizably or from state that may be old.
    pub(crate) async fn query(
        &self,
        op: Op,
        bytes: usize,
        serializable: bool,
        metadata: &MetadataMap,
    ) -> ExecuteResult {
        let _call = CallInProgress::begin(self, &op);
        let span = self.span(&op, metadata);
        let answer = pin!(async {
            if serializable { self.read_serializable(op, bytes).await } else { self.read(op, bytes).await }
        });
        let answer = within(span, pin!(Deadline::of(metadata).enforce(self, false, answer))).await?;
        if let (Response::Range(range), _) = &answer
            && range.kvs.iter().map(kv::KeyValue::bytes).sum::<usize>() >= LARGE_RESULT
            && metadata.contains_key(ONLY_SMALL)
        {
            return Err(store_error(KvError::ResultTooLarge));
        }
        Ok(answer)
    }

    /// Begins the span of a call, if spans are exported.
    fn span(&self, op: &Op, metadata: &MetadataMap) -> Option<Box<RequestSpan>> {
        RequestSpan::begin(metadata, || {
            let upstream = match self.upstream() {
                Upstream::Node(node) => format!("node {}", node.id()),
                Upstream::Gateway(_) => "gateway".to_owned(),
            };
            let cluster = KeyValue::new("consensusctl.cluster.id", format!("{:016x}", self.cluster_id()));
            (span_name(op), vec![cluster, KeyValue::new("consensusctl.server", upstream)])
        })
    }
}

/// Counts a call, even if its caller gives up.
struct CallInProgress<'a> {
    backend: &'a Backend,
    began: Instant,
    kind: &'static str,
    key: Option<Bytes>,
}

impl<'a> CallInProgress<'a> {
    fn begin(backend: &'a Backend, op: &Op) -> Self {
        backend.activity.in_progress.fetch_add(1, Ordering::Relaxed);
        Self { backend, began: Instant::now(), kind: span_name(op), key: op.first_key().cloned() }
    }
}

impl Drop for CallInProgress<'_> {
    fn drop(&mut self) {
        let Self { backend, began, kind, key } = self;
        backend.activity.record(began.elapsed(), || Some((*kind, key.take(), backend.client())));
        backend.activity.in_progress.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Waits for an answer, within the span if there is one.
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

pub(crate) fn span_name(op: &Op) -> &'static str {
    match op {
        Op::Range(_) => "range",
        Op::Put(_) => "put",
        Op::DeleteRange(_) => "delete",
        Op::Txn(_) => "txn",
        Op::Compact(_) => "compact",
        Op::Lease(_) => "lease",
        Op::Alarm(_) => "alarm",
        Op::Auth(_) => "auth",
        _ => "command",
    }
}
