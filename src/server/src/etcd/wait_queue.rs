//! [`WaitQueue`]: what etcd's `Lock` and `Election` services have in common.
//!
//! Each caller has a key below the queue's name. The key is named after the caller's lease and attached to it, so it
//! disappears with the lease. The caller with the oldest key holds the lock, or is the leader. Everyone else waits for
//! the key that was created just before their own. etcd's client libraries create the same keys by themselves, so such
//! clients and callers of these services can compete for the same lock.

use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::proto::Header;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_core::text::lease_name;
use consensusctl_kv::{
    Command, Compare, CompareResult, CompareTarget, DeleteRangeRequest, KeyRange, KeyValue, KvError, LeaseOp,
    LeaseResult, Op, PutRequest, PutResponse, RangeRequest, Response, SortOrder, SortTarget, TxnOp,
    TxnOpResponse, TxnRequest, TxnResponse,
};
use tonic::Status;

use super::errors::{mismatch, store_error, too_large};
use crate::backend::Backend;
use crate::backend::calls::MAX_REQUEST_BYTES;
use crate::backend::subscription::Subscription;

/// The time to live of leases that are created for callers without one, in seconds; the same as in etcd.
const LEASE_TTL: i64 = 60;

/// The keys of the callers that compete for a lock or for leadership.
#[derive(Clone)]
pub(crate) struct WaitQueue {
    backend: Backend,
    keys: KeyRange,
}

/// How many times, and at which interval, to try to delete the key of a caller that has given up.
const ATTEMPTS: usize = 60;
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(1);

/// A caller's key. When this is dropped, the key is deleted, unless the caller [keeps](Self::keep) it, or has called
/// again in the meantime.
pub(crate) struct QueueEntry {
    pub(crate) key: Bytes,
    /// The revision that created the key.
    pub(crate) revision: i64,
    pub(crate) lease: i64,
    /// The revision at which this call wrote the key.
    written: i64,
    /// The queue; `None` once the key is to be kept.
    queue: Option<WaitQueue>,
}

impl QueueEntry {
    /// Leaves the key in the queue.
    pub(crate) fn keep(&mut self) {
        self.queue = None;
    }
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        if let Some(queue) = self.queue.take() {
            let (key, written) = (self.key.clone(), CompareTarget::Mod(self.written));
            tokio::spawn(async move {
                for _ in 0..ATTEMPTS {
                    if queue.delete(key.clone(), written.clone()).await.is_ok() {
                        return;
                    }
                    tokio::time::sleep(ATTEMPT_INTERVAL).await;
                }
            });
        }
    }
}

impl WaitQueue {
    pub(crate) fn new(backend: &Backend, name: &[u8]) -> Self {
        let key = Bytes::from([name, b"/"].concat());
        let range_end = Bytes::from([name, b"0"].concat()); // The character after the slash.
        Self { backend: backend.clone(), keys: KeyRange { key, range_end } }
    }

    /// Creates the caller's key, or gives it this value if it exists.
    pub(crate) async fn enter(&self, lease: i64, value: Bytes) -> Result<QueueEntry, Status> {
        // The transaction has the key three times.
        if 3 * self.keys.key.len() + value.len() > MAX_REQUEST_BYTES {
            return Err(too_large());
        }
        let permit = self.backend.detach().await?;
        // If the caller gives up in the meantime, its place is dropped with the result of the task.
        let queue = self.clone();
        let entered = tokio::spawn(async move {
            let _permit = permit;
            queue.write_key(lease, value).await
        });
        entered.await.map_err(|error| Status::internal(error.to_string()))?
    }

    async fn write_key(self, lease: i64, value: Bytes) -> Result<QueueEntry, Status> {
        let lease = if lease == 0 { self.grant().await? } else { lease };
        let key = [&self.keys.key[..], lease_name(lease).as_bytes()].concat();
        let key = Bytes::from(key);
        let create = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let change = PutRequest { lease: 0, ignore_lease: true, prev_kv: true, ..create.clone() };
        let is_new = CompareTarget::Create(0);
        let (txn, _) = self.if_equal(&key, is_new, TxnOp::Put(create), Some(TxnOp::Put(change))).await?;
        let written = txn.revision;
        let revision = match txn.responses.first() {
            Some(TxnOpResponse::Put(PutResponse { prev_kv: Some(before), .. })) => before.create_revision,
            _ => written,
        };
        Ok(QueueEntry { key, revision, lease, written, queue: Some(self) })
    }

    /// Waits until the caller's key is the oldest one.
    pub(crate) async fn wait_until_first(&self, entry: &QueueEntry) -> Result<pb::ResponseHeader, Status> {
        let mut subscription = Subscription::start(&self.backend).await?;
        loop {
            let before = RangeRequest {
                sort_order: SortOrder::Descend,
                max_create_revision: entry.revision - 1,
                ..self.by_age()
            };
            let (found, revision, _) = self.find(before).await?;
            let Some(previous) = found else { break };
            until_written(&mut subscription, &one(previous.key), revision).await?;
        }
        let own = RangeRequest { key: entry.key.clone(), ..RangeRequest::default() };
        match self.find(own).await? {
            (Some(kv), revision, header) if kv.create_revision == entry.revision => Ok(header.at(revision)),
            _ => Err(store_error(KvError::LeaseNotFound)),
        }
    }

    /// The oldest key with its value, the store's revision, and the header for the response.
    pub(crate) async fn first(&self) -> Result<(Option<KeyValue>, i64, Header), Status> {
        self.find(RangeRequest { sort_order: SortOrder::Ascend, ..self.by_age() }).await
    }

    /// Waits until another key may be the oldest one, or its value may have changed since `revision`.
    pub(crate) async fn changed(
        &self,
        subscription: &mut Subscription,
        first: Option<&KeyValue>,
        revision: i64,
    ) -> Result<(), Status> {
        let keys = first.map_or_else(|| self.keys.clone(), |kv| one(kv.key.clone()));
        until_written(subscription, &keys, revision).await
    }

    /// Replaces the value of a key, if it is still the one that was created at `revision`. Returns whether it is.
    pub(crate) async fn replace(
        &self,
        key: Bytes,
        revision: i64,
        value: Bytes,
    ) -> Result<(bool, pb::ResponseHeader), Status> {
        let put = PutRequest { key: key.clone(), value, ignore_lease: true, ..PutRequest::default() };
        let created = CompareTarget::Create(revision);
        let (txn, header) = self.if_equal(&key, created, TxnOp::Put(put), None).await?;
        Ok((txn.succeeded, header.at(txn.revision)))
    }

    /// Deletes a key, if it is still the one that was created at `revision`.
    pub(crate) async fn leave(&self, key: Bytes, revision: i64) -> Result<pb::ResponseHeader, Status> {
        self.delete(key, CompareTarget::Create(revision)).await
    }

    async fn delete(&self, key: Bytes, expected: CompareTarget) -> Result<pb::ResponseHeader, Status> {
        let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
        let (txn, header) = self.if_equal(&key, expected, TxnOp::DeleteRange(delete), None).await?;
        Ok(header.at(txn.revision))
    }

    /// Executes `then` if the key is as expected, and `otherwise` if not.
    async fn if_equal(
        &self,
        key: &Bytes,
        target: CompareTarget,
        then: TxnOp,
        otherwise: Option<TxnOp>,
    ) -> Result<(TxnResponse, Header), Status> {
        let compare =
            Compare { result: CompareResult::Equal, target, key: key.clone(), range_end: Bytes::new() };
        let txn = TxnRequest {
            compare: vec![compare],
            success: vec![then],
            failure: otherwise.into_iter().collect(),
        };
        match self.execute(Op::Txn(txn)).await? {
            (Response::Txn(txn), header) => Ok((txn, header)),
            (other, _) => Err(mismatch(&other)),
        }
    }

    async fn grant(&self) -> Result<i64, Status> {
        let id = rand::random_range(1..=i64::MAX);
        match self.execute(Op::Lease(LeaseOp::Grant { id, ttl: LEASE_TTL })).await? {
            (Response::Lease(lease), _) if matches!(lease.result, LeaseResult::Granted { .. }) => Ok(id),
            (other, _) => Err(mismatch(&other)),
        }
    }

    async fn execute(&self, op: Op) -> Result<(Response, Header), Status> {
        self.backend.execute(Command { session: None, op }, 0).await
    }

    /// One key of the queue, selected by its age.
    fn by_age(&self) -> RangeRequest {
        let KeyRange { key, range_end } = self.keys.clone();
        RangeRequest { key, range_end, limit: 1, sort_target: SortTarget::Create, ..RangeRequest::default() }
    }

    /// The first key that a read returns, with the store's revision and the header for the response.
    async fn find(&self, range: RangeRequest) -> Result<(Option<KeyValue>, i64, Header), Status> {
        match self.backend.read(Op::Range(range), 0).await? {
            (Response::Range(range), header) => Ok((range.kvs.into_iter().next(), range.revision, header)),
            (other, _) => Err(mismatch(&other)),
        }
    }
}

fn one(key: Bytes) -> KeyRange {
    KeyRange { key, range_end: Bytes::new() }
}

/// Waits until one of the keys may have been written after revision `seen`.
async fn until_written(
    subscription: &mut Subscription,
    keys: &KeyRange,
    mut seen: i64,
) -> Result<(), Status> {
    let mut through = 0;
    loop {
        let events = subscription.events();
        let is_written = || events.from(seen + 1).any(|change| keys.contains(&change.kv.key));
        // The store goes back if its state was found to be wrong.
        let has_gone_back = std::mem::replace(&mut through, events.through()) > events.through();
        if has_gone_back || !events.has_all_from(seen + 1) || is_written() {
            return Ok(());
        }
        seen = seen.max(events.through());
        subscription.changed().await?;
    }
}
