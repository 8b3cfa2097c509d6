//! [`MessageReceiver`]: checks the messages of one sender and passes them to the inbox.

use consensusctl_core::Checked;
use consensusctl_core::transport::{Lane, Wire};
use consensusctl_telemetry::{MessageId, MessageRecord, RawEvent};
use tokio::sync::Mutex;
use tokio_stream::{Stream, StreamExt};
use tonic::Status;

use super::inbox::{Closed, InboxSender, Received};
use crate::transport::faults::Direction;
use crate::transport::faults::filter::{Filtered, LinkContext};

/// Checks the messages of one sender, on all of its streams, and puts them into the inbox.
pub(crate) struct MessageReceiver<P: Wire> {
    pub(crate) context: LinkContext,
    checker: P::Checker,
    inbox: InboxSender<P::Message>,
    /// Held while a message is checked. The streams of one sender alternate, so that together they get no more
    /// processor time than a single stream would.
    checking: Mutex<()>,
}

/// After this many messages a stream yields to other tasks, which may have messages of their own. Checking a message
/// takes about 50 microseconds.
const CHECKS_BEFORE_YIELD: u32 = 16;

impl<P: Wire> MessageReceiver<P> {
    pub(crate) fn new(context: LinkContext, checker: P::Checker, inbox: InboxSender<P::Message>) -> Self {
        Self { context, checker, inbox, checking: Mutex::new(()) }
    }

    /// Reads the stream with this number until it ends, and returns the reason. While the inbox is full nothing is
    /// read, and HTTP/2 holds the sender back.
    pub(crate) async fn read_stream<S>(&self, arriving: S, lane: Lane, stream: u32) -> Status
    where
        S: Stream<Item = Result<P::Message, Status>> + Unpin,
    {
        let mut arriving =
            Filtered::new(arriving, self.context.clone(), Direction::In, lane.number(), stream);
        let mut checked = 0;
        loop {
            match arriving.next().await {
                Some(Ok(message)) => {
                    if self.deliver(message, arriving.last()).await.is_err() {
                        return Status::unavailable("the replica is stopping");
                    }
                    checked += 1;
                    if checked % CHECKS_BEFORE_YIELD == 0 {
                        tokio::task::yield_now().await;
                    }
                }
                Some(Err(status)) => return status,
                None => return Status::unavailable("the peer ended the stream"),
            }
        }
    }

    /// Checks a message and puts it into the inbox. Fails if the inbox was dropped.
    async fn deliver(&self, message: P::Message, id: MessageId) -> Result<(), Closed> {
        let from = self.context.peer;
        let _checking = self.checking.lock().await;
        let record = MessageRecord::of(from, id, &message);
        match Checked::new::<P>(&self.checker, from, message) {
            Ok(message) => self.inbox.send(Received { from, id, message }).await,
            Err(refused) => {
                self.context.counters.refused();
                self.inbox.refused(from);
                self.context.recorder.record(|| RawEvent::Refused { message: record, why: refused.why });
                tracing::debug!(target: crate::transport::LOG, peer = %from, %refused, "message refused");
                Ok(())
            }
        }
    }
}
