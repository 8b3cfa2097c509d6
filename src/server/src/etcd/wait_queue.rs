//! [`Queue`]: carries out the requests of a [`WaitQueue`], for etcd's `Lock` and `Election` services.

use std::ops::Deref;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::proto::Header;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_coordination::{QueueEntry, Turn, WaitQueue, Waiter, Wakeup};
use consensusctl_kv::{
    Command, LeaseOp, LeaseResult, Op, RangeRequest, RangeResponse, Response, TxnRequest, TxnResponse,
};
use tonic::Status;

use super::errors::{mismatch, store_error, too_large};
use crate::backend::Backend;
use crate::backend::subscription::Subscription;

/// The time to live of leases that are created for callers without one, in seconds; the same as in etcd.
const LEASE_TTL: i64 = 60;

/// How many times, and at which interval, to try to delete the key of a caller that has given up.
const ATTEMPTS: usize = 60;
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(1);

/// A wait queue, as one caller uses it.
#[derive(Clone)]
pub(crate) struct Queue {
    backend: Backend,
    pub(crate) requests: WaitQueue,
}

/// A caller's key. When this is dropped, the key is [withdrawn](QueueEntry::withdraw), unless the caller
/// [keeps](Self::keep) it.
pub(crate) struct EntryGuard {
    entry: QueueEntry,
    /// `None` once the key is to be kept.
    queue: Option<Queue>,
}

impl EntryGuard {
    /// Leaves the key in the queue.
    pub(crate) fn keep(&mut self) {
        self.queue = None;
    }
}

impl Deref for EntryGuard {
    type Target = QueueEntry;

    fn deref(&self) -> &QueueEntry {
        &self.entry
    }
}

impl Drop for EntryGuard {
    fn drop(&mut self) {
        if let Some(queue) = self.queue.take() {
            let withdraw = self.entry.withdraw();
            tokio::spawn(async move {
                for _ in 0..ATTEMPTS {
                    if queue.txn(withdraw.clone()).await.is_ok() {
                        return;
                    }
                    tokio::time::sleep(ATTEMPT_INTERVAL).await;
                }
            });
        }
    }
}

impl Queue {
    pub(crate) fn new(backend: &Backend, name: &[u8]) -> Self {
        Self { backend: backend.clone(), requests: WaitQueue::new(name) }
    }

    /// Creates the caller's key, or gives it this value if it exists.
    pub(crate) async fn enter(&self, lease: i64, value: Bytes) -> Result<EntryGuard, Status> {
        // The transaction has the key three times.
        if 3 * self.requests.keys().key.len() + value.len() > self.backend.settings.max_request_bytes {
            return Err(too_large());
        }
        let permit = self.backend.detach().await?;
        // If the caller gives up in the meantime, its place is dropped with the result of the task.
        let queue = self.clone();
        let entered = tokio::spawn(async move {
            let _permit = permit;
            let lease = if lease == 0 { queue.grant().await? } else { lease };
            let (entered, _) = queue.txn(queue.requests.enter(lease, value)).await?;
            Ok(EntryGuard { entry: queue.requests.entry(lease, &entered), queue: Some(queue) })
        });
        entered.await.map_err(|error| Status::internal(error.to_string()))?
    }

    /// Waits until the caller's key is the oldest one.
    pub(crate) async fn wait_until_first(&self, entry: &QueueEntry) -> Result<pb::ResponseHeader, Status> {
        let mut subscription = Subscription::start(&self.backend).await?;
        let mut waiter = Waiter::new(&self.requests, entry);
        loop {
            let (range, header) = self.read(waiter.read()).await?;
            let header = header.at(range.revision);
            match waiter.on_read(range).map_err(store_error)? {
                Turn::Read => {}
                Turn::Wait(wakeup) => wait(wakeup, &mut subscription).await?,
                Turn::First => return Ok(header),
            }
        }
    }

    pub(crate) async fn txn(&self, txn: TxnRequest) -> Result<(TxnResponse, pb::ResponseHeader), Status> {
        match self.execute(Op::Txn(txn)).await? {
            (Response::Txn(txn), header) => {
                let header = header.at(txn.revision);
                Ok((txn, header))
            }
            (other, _) => Err(mismatch(&other)),
        }
    }

    pub(crate) async fn read(&self, range: RangeRequest) -> Result<(RangeResponse, Header), Status> {
        match self.backend.read(Op::Range(range), 0).await? {
            (Response::Range(range), header) => Ok((range, header)),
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
}

pub(crate) async fn wait(mut wakeup: Wakeup, subscription: &mut Subscription) -> Result<(), Status> {
    while !wakeup.is_due(&subscription.events()) {
        subscription.changed().await?;
    }
    Ok(())
}
