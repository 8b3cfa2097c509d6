//! [`LeaseClocks`]: asks the nodes that will end a lease how much time the lease has left.
//!
//! A node's own measure is too long if the node has restarted or was cut off since the last renewal.
//!
//! All waiting questions share one round of calls, and one round is in progress at a time.

use std::time::Duration;

use consensusctl_client::proto::pb::control::{GetLeaseTimeRequest, GetLeaseTimeResponse, LeaseRenewal};
use consensusctl_core::NodeId;
use consensusctl_kv::{LeaseTimePoll, Renewal};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::Handle;
use crate::api::errors::{CallKind, deadline_exceeded, stopped};

/// The maximum number of leases whose remaining time a node asks its peers for in one batch.
const LEASE_QUESTIONS_PER_ROUND: usize = 512;

/// When asking peers for a lease's remaining time, how long to wait for more answers after enough have arrived.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(100);

/// The size limit for a peer's response, in bytes. The response has one remaining time for each requested lease.
const MAX_ANSWER_BYTES: usize = 16 * LEASE_QUESTIONS_PER_ROUND;

/// A handle to the background task that asks peers how much time leases have left. The task ends when the handle is
/// dropped.
#[derive(Debug)]
pub(super) struct LeaseClocks {
    questions: mpsc::Sender<Question>,
}

struct Question {
    node: Handle,
    renewal: Renewal,
    reply: oneshot::Sender<Duration>,
}

impl LeaseClocks {
    /// Starts the task that asks the peers. Must be called within a tokio runtime.
    pub(super) fn start() -> Self {
        let (questions, waiting) = mpsc::channel(LEASE_QUESTIONS_PER_ROUND);
        tokio::spawn(answer(waiting));
        Self { questions }
    }

    /// Returns the time left until a lease expires, according to the nodes that decide on its expiry.
    ///
    /// `renewal` identifies the lease and its latest grant or keep-alive.
    pub(super) async fn remaining_time(&self, node: &Handle, renewal: Renewal) -> Result<Duration, Status> {
        let (reply, remaining) = oneshot::channel();
        self.questions.send(Question { node: node.clone(), renewal, reply }).await.map_err(|_| stopped())?;
        remaining.await.map_err(|_| deadline_exceeded(false, CallKind::Read))
    }
}

/// Answers a request for the remaining times of leases, by this node's own clock.
pub(crate) fn measure_leases(
    node: &Handle,
    request: &GetLeaseTimeRequest,
) -> Result<GetLeaseTimeResponse, Status> {
    if request.renewals.len() > LEASE_QUESTIONS_PER_ROUND {
        return Err(Status::invalid_argument(format!(
            "a request may name at most {LEASE_QUESTIONS_PER_ROUND} leases"
        )));
    }
    let keeper = node.lease_keeper();
    let now = node.now();
    let measure = |&LeaseRenewal { lease, renewal, ttl }| {
        keeper.remaining(Renewal { number: renewal, lease, ttl }, now).as_millis() as u64
    };
    let remaining_ms = request.renewals.iter().map(measure).collect();
    Ok(GetLeaseTimeResponse { remaining_ms })
}

/// Answers requests for the remaining time of leases until the channel closes.
///
/// Requests are handled in batches, with one poll of the nodes per batch. A request is dropped without a reply if
/// too few nodes report a time for its lease.
async fn answer(mut waiting: mpsc::Receiver<Question>) {
    let mut batch = Vec::new();
    while waiting.recv_many(&mut batch, LEASE_QUESTIONS_PER_ROUND).await > 0 {
        let node = batch[0].node.clone();
        let polls = poll(&node, &batch).await;
        for (question, poll) in batch.drain(..).zip(&polls) {
            if let Some(remaining) = poll.remaining() {
                // The caller may have given up.
                let _ = question.reply.send(remaining);
            }
        }
    }
}

/// Asks the nodes that decide on lease expiry for the remaining times of leases. Returns the collected answers for
/// each of `questions`, in order.
async fn poll(node: &Handle, questions: &[Question]) -> Vec<LeaseTimePoll> {
    let leader = node.status(false).await.ok().and_then(|status| status.replica.leader);
    let empty = LeaseTimePoll::new(node.fault_model(), &node.configuration(), leader);
    node.shared.lease_deciders.retain(empty.deciders());
    let renewals = questions.iter().map(|Question { renewal, .. }| LeaseRenewal {
        lease: renewal.lease,
        renewal: renewal.number,
        ttl: renewal.ttl,
    });
    let request = GetLeaseTimeRequest { renewals: renewals.collect() };
    let mut answers: FuturesUnordered<_> =
        empty.deciders().iter().map(|id| ask(node, *id, &request)).collect();
    let mut polls = vec![empty; questions.len()];
    let mut deadline = Instant::now() + node.request_timeout();
    while let Ok(Some(answer)) = timeout_at(deadline, answers.next()).await {
        for (poll, millis) in polls.iter_mut().zip(answer.unwrap_or_default().remaining_ms) {
            poll.on_answer(Duration::from_millis(millis));
        }
        if polls.iter().all(|poll| poll.remaining().is_some()) {
            deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
        }
    }
    polls
}

async fn ask(node: &Handle, id: NodeId, request: &GetLeaseTimeRequest) -> Option<GetLeaseTimeResponse> {
    if id == node.id() {
        return measure_leases(node, request).ok();
    }
    node.shared
        .lease_deciders
        .ask(node, id, |peer| async move {
            peer.max_decoding_message_size(MAX_ANSWER_BYTES).get_lease_time(request.clone()).await
        })
        .await
}
