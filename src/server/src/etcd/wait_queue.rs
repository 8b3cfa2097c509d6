//! Drives a [`QueueCall`], for etcd's `Lock` and `Election` services. The call makes all decisions.

use bytes::Bytes;
use consensusctl_client::proto::Header;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_coordination::{QueueCall, QueueReply, QueueStep, WaitQueue, Withdrawal};
use consensusctl_kv::{
    Command, KvError, LeaseOp, Op, RangeRequest, RangeResponse, Response, TxnRequest, TxnResponse,
};
use tokio::sync::oneshot;
use tonic::Status;

use crate::api::errors::{mismatch, stopped, store_error, too_large};
use crate::backend::Backend;
use crate::backend::subscription::Subscription;

/// The time to live of leases that are created for callers without one, in seconds; the same as in etcd.
const LEASE_TTL: i64 = 60;

/// The reply to a call with the header for its response, or the error for the caller.
type Answer = Result<(QueueReply, pb::ResponseHeader), Status>;

/// The lease that a caller has named, or a new lease if it has named 0.
pub(super) async fn lease_for(backend: &Backend, named: i64) -> Result<i64, Status> {
    if named != 0 {
        return Ok(named);
    }
    let id = rand::random_range(1..=i64::MAX);
    let op = Op::Lease(LeaseOp::Grant { id, ttl: LEASE_TTL });
    backend.execute(Command { session: None, op }, 0).await?;
    Ok(id)
}

/// Waits until the key of `lease` is the first in the queue with this name.
pub(super) async fn acquire(backend: &Backend, name: &[u8], lease: i64, value: Bytes) -> Answer {
    let (reply, header) = run(backend, QueueCall::acquire(&WaitQueue::new(name), lease, value)).await?;
    if reply.succeeded { Ok((reply, header)) } else { Err(store_error(KvError::LeaseNotFound)) }
}

/// Runs a call in a task of its own, which cleans up if the caller leaves.
pub(super) async fn run(backend: &Backend, call: QueueCall) -> Answer {
    if call.request_bytes() > backend.settings.max_request_bytes {
        return Err(too_large());
    }
    let (caller, answer) = oneshot::channel();
    tokio::spawn(serve(backend.clone(), call, caller));
    answer.await.map_err(|_| stopped())?
}

async fn serve(backend: Backend, mut call: QueueCall, mut caller: oneshot::Sender<Answer>) {
    let answer = take_steps(&backend, &mut call, &mut caller).await;
    let has_reply = answer.is_ok();
    let is_delivered = caller.send(answer).is_ok();
    if has_reply && is_delivered {
        return;
    }
    for attempt in call.abandon().into_iter().flatten() {
        if execute(&backend, attempt).await.is_ok() {
            return;
        }
        tokio::time::sleep(Withdrawal::RETRY_PAUSE).await;
    }
}

async fn take_steps(backend: &Backend, call: &mut QueueCall, caller: &mut oneshot::Sender<Answer>) -> Answer {
    let mut last_header = None;
    let mut subscription = None;
    loop {
        match call.step() {
            QueueStep::Enter(txn) => {
                let _permit = while_awaited(caller, backend.detach()).await?;
                let response = execute(backend, txn).await?;
                call.on_executed(&response);
            }
            QueueStep::Write(txn) => {
                let response = while_awaited(caller, execute(backend, txn)).await?;
                call.on_executed(&response);
            }
            QueueStep::Read(range) => {
                let (response, header) = while_awaited(caller, read(backend, range)).await?;
                last_header = Some(header);
                call.on_read(&response);
            }
            QueueStep::Wait(_) => while_awaited(caller, wait(backend, call, &mut subscription)).await?,
            QueueStep::Conflict => {
                return Err(Status::unavailable("another call has just written this key: try again"));
            }
            QueueStep::Reply(reply) => {
                let header = last_header.expect("every call reads before it replies").at(reply.revision);
                return Ok((reply, header));
            }
        }
    }
}

/// Carries out a step, but only for as long as the caller waits.
async fn while_awaited<T>(
    caller: &mut oneshot::Sender<Answer>,
    step: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    tokio::select! {
        biased;
        () = caller.closed() => Err(Status::cancelled("the caller has left")),
        result = step => result,
    }
}

/// Waits until the call wakes up. The first wait of a call starts its subscription.
async fn wait(
    backend: &Backend,
    call: &mut QueueCall,
    subscription: &mut Option<Subscription>,
) -> Result<(), Status> {
    let subscription = match subscription {
        Some(started) => started,
        None => subscription.insert(Subscription::start(backend).await?),
    };
    while !call.on_changes(&subscription.events()) {
        subscription.changed().await?;
    }
    Ok(())
}

async fn execute(backend: &Backend, txn: TxnRequest) -> Result<TxnResponse, Status> {
    match backend.execute(Command { session: None, op: Op::Txn(txn) }, 0).await? {
        (Response::Txn(txn), _) => Ok(txn),
        (other, _) => Err(mismatch(&other)),
    }
}

/// Reads linearizably.
pub(super) async fn read(backend: &Backend, range: RangeRequest) -> Result<(RangeResponse, Header), Status> {
    match backend.read(Op::Range(range), 0).await? {
        (Response::Range(range), header) => Ok((range, header)),
        (other, _) => Err(mismatch(&other)),
    }
}
