//! [`Responder`]: the channel on which the answer to a request returns to its caller, with the request's permit.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use consensusctl_core::{Index, Rejection, RequestId, Ticket};
use consensusctl_engine::ReplyChannel;
use consensusctl_net::Phases;
use consensusctl_telemetry::{RawEvent, Recorder};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::runtime::counters::NodeCounters;

/// A reply of the state machine, with the epoch in which it was sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeReply<R> {
    /// The state machine's reply; an error is a definite answer too.
    pub reply: R,
    /// The replica's epoch when the reply was sent.
    pub epoch: u64,
}

/// Why a request got no answer from the state machine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeError {
    /// The protocol rejected the request. The rejection says whether the request may have been executed.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The node stopped while the request was in progress, so the request may have been executed.
    #[error("the node stopped")]
    Stopped,
}

/// The channel on which a request's answer returns to its caller.
///
/// The responder travels with the request, and holds the request's permit. So a request counts towards its server's limit
/// until it is finished, even if its caller gives up.
#[derive(Debug)]
pub(crate) struct Responder<R> {
    channel: oneshot::Sender<Result<NodeReply<R>, NodeError>>,
    /// The event recorder and the request's id, if this request was selected for the event trace.
    record: Option<(Recorder, Ticket)>,
    /// When the request was accepted.
    began: Instant,
    counters: Arc<NodeCounters>,
    /// The phases of the request, if the request has a tracing span.
    phases: Option<Phases>,
    _pending: Arc<()>,
    _permit: Option<RequestGuard>,
}

/// A value, such as a permit, that is kept for as long as a caller's request is in progress.
pub(crate) type RequestGuard = Arc<dyn std::fmt::Debug + Send + Sync>;

/// The receiving end for the answer.
pub(crate) type ReplyReceiver<R> = oneshot::Receiver<Result<NodeReply<R>, NodeError>>;

impl<R> Responder<R> {
    /// Begins a request, which keeps `permit` until it is finished.
    pub(crate) fn new(
        counters: &Arc<NodeCounters>,
        permit: Option<RequestGuard>,
    ) -> (Self, ReplyReceiver<R>) {
        let (channel, answer) = oneshot::channel();
        let responder = Self {
            channel,
            record: None,
            began: Instant::now(),
            counters: Arc::clone(counters),
            phases: Phases::current().inspect(|phases| phases.end("queue")),
            _pending: Arc::clone(&counters.pending),
            _permit: permit,
        };
        (responder, answer)
    }

    /// Selects this request for the event trace, so that its answer is recorded when it is sent.
    pub(crate) fn record(&mut self, recorder: &Recorder, request: Ticket) {
        self.record = Some((recorder.clone(), request));
    }

    pub(crate) fn send(self, answer: Result<NodeReply<R>, NodeError>) {
        if let Some((recorder, request)) = self.record {
            recorder.record(|| RawEvent::Answered { request, accepted: answer.is_ok() });
        }
        if let (Some(phases), Ok(_)) = (&self.phases, &answer) {
            phases.end("execute");
        }
        match &answer {
            Ok(_) => self.counters.timings.request.add(self.began.elapsed()),
            Err(_) => drop(self.counters.rejected.fetch_add(1, Ordering::Relaxed)),
        }
        // The caller may have given up.
        let _ = self.channel.send(answer);
    }

    /// Calls `work` and sends its result as the reply. Does nothing if the requester has stopped waiting.
    pub(crate) fn send_with(self, work: impl FnOnce() -> NodeReply<R>) {
        if !self.is_abandoned() {
            self.send(Ok(work()));
        }
    }
}

impl<R> ReplyChannel for Responder<R> {
    fn is_abandoned(&self) -> bool {
        self.channel.is_closed()
    }

    fn on_committed(&self, id: RequestId, index: Index) {
        self.counters.timings.commit.add(self.began.elapsed());
        if let Some(phases) = &self.phases {
            phases.end("commit");
        }
        if let Some((recorder, _)) = &self.record {
            recorder.record(|| RawEvent::Ordered { id, index });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer() -> NodeReply<()> {
        NodeReply { reply: (), epoch: 1 }
    }

    #[test]
    fn work_is_not_started_for_a_caller_that_gave_up() {
        let (abandoned, caller) = Responder::<()>::new(&Arc::default(), None);
        drop(caller);
        abandoned.send_with(|| panic!("the work was started"));
        let (awaited, mut caller) = Responder::<()>::new(&Arc::default(), None);
        awaited.send_with(answer);
        assert_eq!(caller.try_recv().unwrap(), Ok(answer()));
    }
}
