//! [`RecordingClient`]: a client whose calls are recorded.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_check as check;
use consensusctl_check::{Invocation, Ticket};
use consensusctl_client::{Client, Consistency, Error, HeldLock, NodeClient};
use consensusctl_core::NodeId;
use consensusctl_core::text::lease_name;
use consensusctl_kv::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, LeaseOp, LeaseResult, Op, PutRequest,
    PutResponse, RangeRequest, RangeResponse, Response, TxnRequest, TxnResponse,
};

use super::{Journal, Watcher, one};

/// A client that makes one call at a time and records each in the journal.
#[derive(Clone, Debug)]
pub(crate) struct RecordingClient {
    id: u64,
    /// The node that the client uses, if it uses only one.
    node: Option<NodeId>,
    client: Client,
    journal: Arc<Journal>,
    counting: Counting,
}

/// What a client's writes count towards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Counting {
    Nothing,
    /// The steps that wait for writes, and the expectation of availability.
    Progress,
    /// Progress, and also the scenario's goodput and latency.
    Performance,
}

impl RecordingClient {
    /// Records the calls of `client`, which uses only `node` if that is set.
    pub(super) fn new(id: u64, node: Option<NodeId>, client: Client, journal: &Arc<Journal>) -> Self {
        Self { id, node, client, journal: Arc::clone(journal), counting: Counting::Progress }
    }

    /// Makes the client's writes count towards the scenario's goodput and latency.
    pub(super) fn measured(self) -> Self {
        Self { counting: Counting::Performance, ..self }
    }

    /// Keeps the client's writes from counting as progress, so that they cannot hide that the workload is stuck.
    pub(super) fn uncounted(self) -> Self {
        Self { counting: Counting::Nothing, ..self }
    }

    /// Returns the store key for `name`, by prepending the scenario's key prefix.
    pub(crate) fn key(&self, name: &str) -> Bytes {
        self.journal.key(name)
    }

    /// The number by which the history knows this client.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// The journal, which all clients share.
    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Reads a key or a range.
    pub(crate) async fn get(
        &self,
        range: RangeRequest,
        consistency: Consistency,
    ) -> Result<RangeResponse, Error> {
        let recorded = match consistency {
            Consistency::Linearizable => check::Consistency::Linearizable,
            Consistency::Serializable => check::Consistency::Serializable,
        };
        let asked = self.client.get(range.clone(), consistency);
        self.call(Op::Range(range), recorded, asked, Response::Range).await
    }

    /// Writes a key.
    pub(crate) async fn put(&self, put: PutRequest) -> Result<PutResponse, Error> {
        let asked = self.client.put(put.clone());
        self.call(Op::Put(put), check::Consistency::Linearizable, asked, Response::Put).await
    }

    /// Deletes a key or a range.
    pub(crate) async fn delete(&self, delete: DeleteRangeRequest) -> Result<DeleteRangeResponse, Error> {
        let asked = self.client.delete(delete.clone());
        let linearizable = check::Consistency::Linearizable;
        self.call(Op::DeleteRange(delete), linearizable, asked, Response::DeleteRange).await
    }

    /// Executes a transaction.
    pub(crate) async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Error> {
        let asked = self.client.txn(txn.clone());
        self.call(Op::Txn(txn), check::Consistency::Linearizable, asked, Response::Txn).await
    }

    /// Discards the history before a revision.
    pub(crate) async fn compact(&self, revision: i64) -> Result<(), Error> {
        let request = CompactionRequest { revision };
        let asked = self.client.compact(request);
        let linearizable = check::Consistency::Linearizable;
        self.call(Op::Compact(request), linearizable, asked, Response::Compact).await.map(drop)
    }

    /// Creates a lease.
    pub(crate) async fn grant(&self, ttl: Duration) -> Result<i64, Error> {
        let id = rand::random_range(1..=i64::MAX);
        self.client.lease(LeaseOp::Grant { id, ttl: ttl.as_secs() as i64 }).await?;
        Ok(id)
    }

    /// Renews a lease. Returns whether it still exists.
    pub(crate) async fn keep_alive(&self, lease: i64) -> Result<bool, Error> {
        let result = self.client.lease(LeaseOp::KeepAlive(vec![lease])).await?;
        Ok(!matches!(result, LeaseResult::KeptAlive(ttls) if ttls == [0]))
    }

    /// Ends a lease.
    pub(crate) async fn revoke(&self, lease: i64) -> Result<(), Error> {
        self.client.lease(LeaseOp::Revoke(lease)).await.map(drop)
    }

    /// The number of leases.
    pub(crate) async fn leases(&self) -> Result<usize, Error> {
        match self.client.lease(LeaseOp::List).await? {
            LeaseResult::Listed(ids) => Ok(ids.len()),
            _ => Ok(0),
        }
    }

    /// Waits until this client has the lock, and returns the lock's key, which exists for as long as the lock is held.
    pub(crate) async fn lock(&self, name: &'static str, lease: i64) -> Result<Bytes, Error> {
        let (key, entering) = self.record_entering(name, lease);
        HeldLock::acquire(&self.client, &self.key(name), lease).await?;
        // The key tells when it has entered the queue, which saves the checker a search.
        let found = self.client.get(one(key.clone()), Consistency::Linearizable).await?;
        if let Some(kv) = found.kvs.first() {
            let response = PutResponse { revision: kv.create_revision, prev_kv: None };
            self.journal.confirm(entering, Response::Put(response));
        }
        Ok(key)
    }

    /// Makes one attempt to acquire the lock `name` through the `Lock` service of `node`. Returns the lock's key.
    pub(crate) async fn lock_at(
        &self,
        node: &NodeClient,
        name: &'static str,
        lease: i64,
    ) -> Result<Bytes, Error> {
        let (key, _unknown) = self.record_entering(name, lease);
        // The node may withdraw the key before this client learns that the call has failed.
        let withdrawal =
            self.linearizable(Op::DeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }));
        let ticket = self.journal.attempt(withdrawal);
        let key = node.lock(self.key(name), lease).await?;
        self.journal.rule_out(ticket, "the lock was granted");
        Ok(key)
    }

    /// Records the write with which a call enters the queue of a lock. Returns the key and the attempt.
    fn record_entering(&self, name: &str, lease: i64) -> (Bytes, Ticket) {
        let key = self.key(&format!("{name}/{}", lease_name(lease)));
        let write = PutRequest { key: key.clone(), lease, ..PutRequest::default() };
        (key, self.journal.attempt(self.linearizable(Op::Put(write))))
    }

    fn linearizable(&self, op: Op) -> Invocation {
        Invocation { client: self.id, session: None, op, consistency: check::Consistency::Linearizable }
    }

    /// Watches all keys.
    pub(crate) fn watch(&self) -> Watcher {
        Watcher::start(&self.client)
    }

    async fn call<T: Clone>(
        &self,
        op: Op,
        consistency: check::Consistency,
        response: impl Future<Output = Result<T, Error>>,
        to_recorded: impl FnOnce(T) -> Response,
    ) -> Result<T, Error> {
        let is_write = !op.is_read_only() && !matches!(op, Op::Compact(_));
        let is_measured = is_write && self.counting == Counting::Performance;
        // The history needs no session: to it, all attempts of a call are one call.
        let call = Invocation { client: self.id, session: None, op, consistency };
        let mut answer = None;
        let recorded = async {
            let response =
                if is_measured { self.journal.measure(self.id, response).await? } else { response.await? };
            answer = Some(response.clone());
            Ok(to_recorded(response))
        };
        self.journal.call(call, self.node, recorded).await?;
        if is_write && self.counting != Counting::Nothing {
            self.journal.count_write();
        }
        answer.ok_or_else(|| Error::Unknown { message: "the answer was lost in this process".to_owned() })
    }
}
