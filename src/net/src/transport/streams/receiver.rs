//! [`MessageReceiver`]: checks the messages of one sender and passes them to the inbox.

use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::Checked;
use consensusctl_core::transport::{Lane, Wire};
use consensusctl_telemetry::{MessageId, MessageRecord, RawEvent};
use futures_util::stream::{BoxStream, try_unfold};
use tokio::sync::{Mutex, Semaphore, SemaphorePermit};
use tokio::time::timeout;
use tokio_stream::{Stream, StreamExt};
use tonic::Status;

use super::inbox::{Closed, InboxSender, Received};
use crate::MessageReader;
use crate::transport::MAX_MESSAGE_BYTES;
use crate::transport::codec::LaneCodec;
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
    /// What is left of [`ARRIVING_BYTES`].
    budget: Semaphore,
}

/// How many bytes of one sender may be on their way to the inbox, on all of its streams and connections: the largest
/// message, and a piece of a snapshot beside it.
const ARRIVING_BYTES: usize = MAX_MESSAGE_BYTES + (16 << 20);

/// Messages up to this size need no budget, so that votes never wait behind data. A stream reads one at a time.
const SMALL_BYTES: usize = 64 << 10;

/// How long a message waits for the budget before its stream ends. Waiting streams can fill the window of their
/// connection, and then the message that holds the budget would never be complete.
const BUDGET_TIMEOUT: Duration = Duration::from_secs(10);

/// After this many messages a stream yields to other tasks, which may have messages of their own. Checking a message
/// takes about 50 microseconds.
const CHECKS_BEFORE_YIELD: u32 = 16;

impl<P: Wire> MessageReceiver<P> {
    pub(crate) fn new(context: LinkContext, checker: P::Checker, inbox: InboxSender<P::Message>) -> Self {
        Self { context, checker, inbox, checking: Mutex::new(()), budget: Semaphore::new(ARRIVING_BYTES) }
    }

    /// The messages of a stream. Each holds a part of the sender's budget until the next message is asked for.
    pub(crate) fn messages(
        &self,
        reader: MessageReader,
        lane: Lane,
    ) -> BoxStream<'_, Result<P::Message, Status>> {
        let codec = LaneCodec::<P>::new(lane, Arc::clone(&self.context.counters));
        Box::pin(try_unfold((reader, codec, None), move |(mut reader, codec, previous)| async move {
            drop(previous);
            let length = reader.next_length(MAX_MESSAGE_BYTES).await?;
            let reserved = self.reserve(length).await?;
            let message = codec.decode_message(reader.read(length).await?)?;
            Ok(Some((message, (reader, codec, reserved))))
        }))
    }

    async fn reserve(&self, length: usize) -> Result<Option<SemaphorePermit<'_>>, Status> {
        if length <= SMALL_BYTES {
            return Ok(None);
        }
        match timeout(BUDGET_TIMEOUT, self.budget.acquire_many(length as u32)).await {
            Ok(permit) => Ok(Some(permit.expect("the budget is never closed"))),
            Err(_) => {
                Err(Status::resource_exhausted("the sender's unfinished messages take too much memory"))
            }
        }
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
