//! [`NodeClient`]: sends each call to one node over etcd's API, once.

use std::time::Duration;

use bytes::Bytes;
use consensusctl_kv::AttemptFailure;
use consensusctl_kv::{
    Change, Changes, CompactionRequest, CompactionResponse, KeyRange, PutRequest, PutResponse, RangeRequest,
    RangeResponse, TxnRequest, TxnResponse, WatchRequest,
};
use consensusctl_net::tls::ClientTls;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::attempt::classify;
use super::endpoint::{Endpoint, MAX_ANSWER_BYTES, text_of};
use crate::Error;
use crate::options::Consistency;
use crate::proto::UnexpectedResponse;
use crate::proto::pb::etcdserverpb as pb;
use crate::proto::pb::etcdserverpb::kv_client::KvClient;
use crate::proto::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::pb::etcdserverpb::watch_client::WatchClient;
use crate::proto::pb::etcdserverpb::watch_create_request::FilterType;
use crate::proto::pb::etcdserverpb::watch_request::RequestUnion;
use crate::proto::pb::v3lockpb::LockRequest;
use crate::proto::pb::v3lockpb::lock_client::LockClient;

/// A client of one node, for measurements. It neither retries calls nor tries other nodes, so the latency and the
/// errors are those of the node. Clones share the connection, which the first call opens.
#[derive(Clone, Debug)]
pub struct NodeClient {
    endpoint: Endpoint,
    timeout: Duration,
}

impl NodeClient {
    /// Creates a client of the node at `host:port`, with a timeout for each call. Uses TLS if `tls` is given. Sends
    /// nothing yet. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// If the address is invalid.
    pub fn new(address: &str, tls: Option<&ClientTls>, timeout: Duration) -> Result<Self, Error> {
        Ok(Self { endpoint: Endpoint::new(address, tls)?, timeout })
    }

    /// Writes one key.
    pub async fn put(&self, put: PutRequest) -> Result<PutResponse, Error> {
        let mut kv = KvClient::new(self.endpoint.connection());
        self.once(kv.put(pb::PutRequest::from(put))).await.map(Into::into)
    }

    /// Reads a key or a range of keys.
    pub async fn get(&self, range: RangeRequest, consistency: Consistency) -> Result<RangeResponse, Error> {
        let serializable = consistency == Consistency::Serializable;
        let mut kv = KvClient::new(self.endpoint.connection()).max_decoding_message_size(MAX_ANSWER_BYTES);
        let request = pb::RangeRequest { serializable, ..range.into() };
        self.once(kv.range(request)).await.map(Into::into)
    }

    /// Executes a transaction.
    pub async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Error> {
        let mut kv = KvClient::new(self.endpoint.connection());
        let answer = self.once(kv.txn(pb::TxnRequest::from(txn))).await.map_err(Error::of_write)?;
        TxnResponse::try_from(answer).map_err(|error| Error::Unknown { message: error.to_string() })
    }

    /// Discards the history before a revision.
    pub async fn compact(&self, compaction: CompactionRequest) -> Result<CompactionResponse, Error> {
        let mut kv = KvClient::new(self.endpoint.connection());
        self.once(kv.compact(pb::CompactionRequest::from(compaction))).await.map(Into::into)
    }

    /// Waits for a lock of etcd's `Lock` service. Returns the key that exists for as long as the lock is held.
    pub async fn lock(&self, name: Bytes, lease: i64) -> Result<Bytes, Error> {
        let mut locks = LockClient::new(self.endpoint.connection());
        self.once(locks.lock(LockRequest { name, lease })).await.map(|held| held.key)
    }

    /// What the node says about itself and its leader.
    pub async fn status(&self) -> Result<pb::StatusResponse, Error> {
        let mut maintenance = MaintenanceClient::new(self.endpoint.connection());
        self.once(maintenance.status(pb::StatusRequest {})).await
    }

    /// Creates a watch on a new stream, and waits until the node has confirmed it. The watch does not use etcd's
    /// `fragment` option.
    pub async fn watch(&self, request: &WatchRequest) -> Result<NodeWatch, Error> {
        let WatchRequest {
            keys: KeyRange { key, range_end }, start_revision, prev_kv, progress_notify, ..
        } = request.clone();
        let filters =
            [request.no_put.then_some(FilterType::Noput), request.no_delete.then_some(FilterType::Nodelete)];
        let filters = filters.into_iter().flatten().map(i32::from).collect();
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            progress_notify,
            filters,
            prev_kv,
            ..Default::default()
        };
        let (requests, stream) = mpsc::channel(1);
        // The channel is empty and its receiver exists, so this succeeds.
        let _ =
            requests.try_send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
        let mut watch = WatchClient::new(self.endpoint.connection());
        let responses = self.once(watch.watch(ReceiverStream::new(stream))).await?;
        let mut watch = NodeWatch { node: self.clone(), responses, requests, created: 0 };
        watch.created = self.within_timeout(watch.next()).await??.through;
        Ok(watch)
    }

    async fn once<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, Error> {
        let answer = self.within_timeout(call).await?;
        answer.map(tonic::Response::into_inner).map_err(|status| self.error(&status))
    }

    async fn within_timeout<T>(&self, call: impl Future<Output = T>) -> Result<T, Error> {
        tokio::time::timeout(self.timeout, call)
            .await
            .map_err(|_| Error::Unknown { message: format!("{}: no answer in time", self.endpoint.name()) })
    }

    fn error(&self, status: &Status) -> Error {
        let message = || format!("{}: {}", self.endpoint.name(), text_of(status));
        match classify(status) {
            AttemptFailure::Final(_) | AttemptFailure::NotExecuted => self.endpoint.refusal(status),
            AttemptFailure::NotConnected => Error::Unreachable { message: message() },
            AttemptFailure::Unknown | AttemptFailure::TimedOut => Error::Unknown { message: message() },
        }
    }
}

/// A watch at one node. It ends with its connection.
#[derive(Debug)]
pub struct NodeWatch {
    node: NodeClient,
    responses: Streaming<pb::WatchResponse>,
    /// The revision in the response that confirmed the watch.
    pub created: i64,
    requests: mpsc::Sender<pb::WatchRequest>,
}

impl NodeWatch {
    /// Asks the node for a watch progress notification. Does nothing if an earlier request is still waiting to be sent.
    pub fn request_progress(&self) {
        let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        let _ = self.requests.try_send(pb::WatchRequest { request_union: Some(request) });
    }

    /// The changes in the next response, with the revision in its header. A response may have no changes.
    pub async fn next(&mut self) -> Result<Changes, Error> {
        let response = self.responses.message().await.map_err(|status| self.node.error(&status))?;
        let ended = |why: String| self.node.error(&Status::unavailable(why));
        let response = response.ok_or_else(|| ended("the watch has ended".to_owned()))?;
        if response.canceled {
            return Err(ended(format!("the watch was cancelled: {}", response.cancel_reason)));
        }
        let changes = response.events.into_iter().map(Change::try_from).collect::<Result<_, _>>();
        let changes = changes.map_err(|error: UnexpectedResponse| ended(error.to_string()))?;
        Ok(Changes { through: response.header.map_or(0, |header| header.revision), changes })
    }
}
