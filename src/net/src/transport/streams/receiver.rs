//! [`MessageReceiver`]: checks the messages of one sender and passes them to the inbox.

use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::Checked;
use consensusctl_core::transport::{CHECKS_PER_TURN, Lane, Wire};
use consensusctl_telemetry::{MessageId, MessageRecord, RawEvent};
use futures_util::stream::{BoxStream, TryStreamExt, try_unfold};
use tokio::sync::{Mutex, Semaphore, SemaphorePermit};
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::{Extensions, Status};

use super::arrival::read_message;
use super::inbox::{Closed, InboxSender, Received};
use crate::MessageReader;
use crate::socket::SocketStatistics;
use crate::tls::PeerIdentity;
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
    /// Limits the total size of the sender's partly received messages, across all of its streams and connections, with
    /// one permit per byte. It fits the largest message plus a quarter, such as a piece of a snapshot.
    budget: Semaphore,
    /// The free space for [buffering](crate::read_ahead()) the sender's data while its streams wait for memory, or for
    /// room in the inbox: one permit per byte, for half of the largest message.
    backlog: Arc<Semaphore>,
}

/// The size in bytes up to which a message does not count towards its sender's budget, so that votes never wait behind
/// bulk data. Memory stays bounded, because a stream reads one message at a time.
const SMALL_BYTES: usize = 64 << 10;

/// How long an incoming message may wait for memory from its sender's budget before its stream is closed.
///
/// The wait is limited because the memory may be held by another message, on a connection that has broken unnoticed.
const BUDGET_TIMEOUT: Duration = Duration::from_secs(10);

impl<P: Wire> MessageReceiver<P> {
    pub(crate) fn new(context: LinkContext, checker: P::Checker, inbox: InboxSender<P::Message>) -> Self {
        let max_bytes = inbox.max_message_bytes();
        Self {
            context,
            checker,
            inbox,
            checking: Mutex::new(()),
            budget: Semaphore::new(max_bytes + max_bytes / 4),
            backlog: Arc::new(Semaphore::new(max_bytes / 2)),
        }
    }

    /// The size of the largest message that is not skipped, in bytes.
    pub(crate) fn max_message_bytes(&self) -> usize {
        self.inbox.max_message_bytes()
    }

    /// Reads and delivers a stream's messages until it ends, and returns the reason why it ended.
    ///
    /// `extensions` must come from the HTTP request or response that carries the stream. `inspect` is called with each
    /// message before it is validated.
    pub(crate) async fn read_stream(
        &self,
        extensions: &Extensions,
        lane: Lane,
        stream: u32,
        inspect: impl FnMut(&P::Message) + Send,
    ) -> Status {
        let (reader, ahead) = MessageReader::take(extensions, self.share_of_backlog());
        let accepted = extensions.get::<PeerIdentity>().map(|caller| &caller.socket);
        let dialed = extensions.get::<SocketStatistics>();
        let socket = accepted.or(dialed).cloned().unwrap_or_default();
        let arriving = Box::pin(TryStreamExt::inspect_ok(self.messages(reader, lane, &socket), inspect));
        ahead.during(self.deliver_all(arriving, lane, stream)).await
    }

    /// Returns a callback that sets one stream's share of the backlog, and reports whether that many bytes were
    /// available. Dropping the callback frees the share.
    fn share_of_backlog(&self) -> impl FnMut(usize) -> bool + use<P> {
        let backlog = Arc::clone(&self.backlog);
        let acquire = move |bytes: usize| Arc::clone(&backlog).try_acquire_many_owned(bytes as u32);
        let mut share = acquire(0).expect("the semaphore is never closed");
        move |bytes| {
            let held = share.num_permits();
            if bytes <= held {
                drop(share.split(held - bytes));
                return true;
            }
            acquire(bytes - held).map(|more| share.merge(more)).is_ok()
        }
    }

    /// Returns the decoded messages of a stream. A large message counts towards the sender's budget until the next
    /// message is requested.
    fn messages<'a>(
        &'a self,
        reader: MessageReader,
        lane: Lane,
        socket: &'a SocketStatistics,
    ) -> BoxStream<'a, Result<P::Message, Status>> {
        let codec = LaneCodec::<P>::new(lane, Arc::clone(&self.context.counters));
        Box::pin(try_unfold((reader, codec, None), move |(mut reader, codec, previous)| async move {
            drop(previous);
            let mut length = reader.next_length(MAX_MESSAGE_BYTES).await?;
            while length > self.max_message_bytes() {
                tracing::debug!(target: crate::transport::LOG, peer = %self.context.peer, length, "message skipped");
                self.inbox.count_skipped();
                reader.skip(length).await?;
                length = reader.next_length(MAX_MESSAGE_BYTES).await?;
            }
            let reserved = self.reserve(length).await?;
            let encoded = read_message(&mut reader, length, &self.context, lane, socket).await?;
            let message = codec.decode_message(encoded)?;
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

    async fn deliver_all(
        &self,
        arriving: BoxStream<'_, Result<P::Message, Status>>,
        lane: Lane,
        stream: u32,
    ) -> Status {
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
                    if checked % CHECKS_PER_TURN == 0 {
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
