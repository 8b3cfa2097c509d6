//! Drives a [`QueueCall`], for etcd's `Lock` and `Election` services. The call makes all decisions.

use std::sync::Arc;

use bytes::Bytes;
use consensusctl_client::proto::Header;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_kv::{
    Command, KeyRange, KvError, LeaseOp, Op, RangeRequest, RangeResponse, Response, TxnRequest, TxnResponse,
};
use consensusctl_kv::{QueueCall, QueueReply, QueueStep, WaitQueue, Withdrawal};
use tokio::sync::oneshot;
use tonic::Status;

use crate::admission::work::AnsweredBy;
use crate::api::errors::{ExecuteResult, mismatch, stopped, store_error, too_large};
use crate::node::fanout::Subscriber;
use crate::service::SharedService;
use crate::service::caller::Caller;

/// The time to live of leases that are created for callers without one, in seconds; the same as in etcd.
const LEASE_TTL: i64 = 60;

/// The reply to a call with the header for its response, or the error for the caller.
type QueueAnswer = Result<(QueueReply, pb::ResponseHeader), Status>;

/// Returns the lease id `named` from a request, or grants a new lease if that id is 0.
pub(super) async fn lease_for(service: &SharedService, caller: &Caller, named: i64) -> Result<i64, Status> {
    if named != 0 {
        return Ok(named);
    }
    let id = rand::random_range(1..=i64::MAX);
    let op = Op::Lease(LeaseOp::Grant { id, ttl: LEASE_TTL });
    service.execute(caller, Command { session: None, op }, 0).await?;
    Ok(id)
}

/// Acquires the lock or wins the election called `name`.
///
/// Adds a key for `lease` to the queue of waiters, and waits until that key is first in the queue.
pub(super) async fn acquire(
    service: &Arc<SharedService>,
    caller: &Caller,
    name: &[u8],
    lease: i64,
    value: Bytes,
) -> QueueAnswer {
    let (reply, header) =
        run(service, caller, QueueCall::acquire(&WaitQueue::new(name), lease, value)).await?;
    if reply.succeeded { Ok((reply, header)) } else { Err(store_error(KvError::LeaseNotFound)) }
}

/// Runs a lock or election call in a separate task, so that the call can clean up even if the client cancels it.
pub(super) async fn run(service: &Arc<SharedService>, caller: &Caller, call: QueueCall) -> QueueAnswer {
    if call.request_bytes() > service.settings.max_request_bytes {
        return Err(too_large());
    }
    let (reply_to, answer) = oneshot::channel();
    tokio::spawn(serve(Arc::clone(service), caller.clone(), call, reply_to));
    answer.await.map_err(|_| stopped())?
}

async fn serve(
    service: Arc<SharedService>,
    caller: Caller,
    mut call: QueueCall,
    mut reply_to: oneshot::Sender<QueueAnswer>,
) {
    let answer = take_steps(&service, &caller, &mut call, &mut reply_to).await;
    let has_reply = answer.is_ok();
    let is_delivered = reply_to.send(answer).is_ok();
    if has_reply && is_delivered {
        return;
    }
    for attempt in call.abandon().into_iter().flatten() {
        if execute(&service, &caller, attempt).await.is_ok() {
            return;
        }
        tokio::time::sleep(Withdrawal::RETRY_PAUSE).await;
    }
}

async fn take_steps(
    service: &SharedService,
    caller: &Caller,
    call: &mut QueueCall,
    reply_to: &mut oneshot::Sender<QueueAnswer>,
) -> QueueAnswer {
    let mut last_header = None;
    let mut subscriber = None;
    loop {
        match call.step() {
            QueueStep::Enter(txn) => {
                let op = Op::Txn(txn);
                let bytes = call.request_bytes();
                let ticket =
                    while_awaited(reply_to, service.admit(caller, &op, bytes, AnsweredBy::Cluster)).await?;
                // The call must learn whether it has entered the queue, even if its caller has left.
                let answer = service.submit(caller, Command { session: None, op }, ticket)?.await;
                call.on_executed(&txn_response(answer)?);
            }
            QueueStep::Write(txn) => {
                let response = while_awaited(reply_to, execute(service, caller, txn)).await?;
                call.on_executed(&response);
            }
            QueueStep::Read(range) => {
                let (response, header) = while_awaited(reply_to, read(service, caller, range)).await?;
                last_header = Some(header);
                call.on_read(&response);
            }
            QueueStep::Wait(keys) => {
                // Another client has chosen the key.
                let _held = caller.hold(keys.key.len());
                while_awaited(reply_to, wait(service, call, keys, &mut subscriber)).await?;
            }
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

/// Runs `step`. Cancels it and returns an error if the receiver of `reply_to` is dropped first.
async fn while_awaited<T>(
    reply_to: &mut oneshot::Sender<QueueAnswer>,
    step: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    tokio::select! {
        biased;
        () = reply_to.closed() => Err(Status::cancelled("the caller has left")),
        result = step => result,
    }
}

/// Passes the changes of `keys` to a lock or election call until the call can continue. Subscribes to the changes if
/// `subscriber` is still `None`.
async fn wait(
    service: &SharedService,
    call: &mut QueueCall,
    keys: KeyRange,
    subscriber: &mut Option<Subscriber>,
) -> Result<(), Status> {
    let subscriber = match subscriber {
        Some(started) => started,
        None => subscriber.insert(service.upstream.subscribe().await?),
    };
    let _followed = subscriber.follow(keys);
    while !call.on_changes(&subscriber.look().0) {
        subscriber.changed().await;
    }
    Ok(())
}

async fn execute(service: &SharedService, caller: &Caller, txn: TxnRequest) -> Result<TxnResponse, Status> {
    txn_response(service.execute(caller, Command { session: None, op: Op::Txn(txn) }, 0).await)
}

fn txn_response(answer: ExecuteResult) -> Result<TxnResponse, Status> {
    match answer? {
        (Response::Txn(txn), _) => Ok(txn),
        (other, _) => Err(mismatch(&other)),
    }
}

/// Performs a linearizable range read on behalf of `caller`.
pub(super) async fn read(
    service: &SharedService,
    caller: &Caller,
    range: RangeRequest,
) -> Result<(RangeResponse, Header), Status> {
    match service.read(caller, &Op::Range(range), 0).await? {
        (Response::Range(range), header) => Ok((range, header)),
        (other, _) => Err(mismatch(&other)),
    }
}
