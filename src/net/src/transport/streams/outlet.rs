//! [`Outlet`]: passes the encoded messages of a lane to HTTP/2, and notices when they do not leave.
//!
//! Messages are encoded in *chunks* of one or more. The HTTP/2 library drops a chunk once it has written the chunk to
//! the connection, so the age of a lane's oldest chunk shows whether the lane is held up. The lane's queue needs no
//! watching, because the queue backs up only behind such a chunk.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use consensusctl_core::transport::{Lane, LinkEvent, TRANSFER_REPORT_INTERVAL};
use futures_util::stream::try_unfold;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::body::Body;

use crate::transport::endpoint::FRAME_BYTES;
use crate::transport::faults::filter::LinkContext;
use crate::transport::faults::pacer::Pacer;

/// A chunk above this size is preceded by its [`Head`].
const ANNOUNCED_BYTES: usize = 4 * FRAME_BYTES;
/// The size of a [`Head`]: the length of the first message, and a few of its bytes.
const HEAD_BYTES: usize = 64;

/// The chunks for one peer that are not yet written to a connection.
#[derive(Default)]
pub(crate) struct UnsentChunks {
    /// When each chunk was encoded, the oldest of each lane first.
    lanes: Mutex<BTreeMap<Lane, VecDeque<Instant>>>,
    /// Notified when a chunk may have to wait. Small chunks on a fast link therefore start no timer.
    may_wait: Notify,
}

impl UnsentChunks {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Lane, VecDeque<Instant>>> {
        self.lanes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reports the lanes that are held up, until the future is dropped.
    ///
    /// A frozen peer looks like a stalled connection. Its reports end when the keep-alive closes the connection.
    pub(crate) async fn watch(&self, link: &LinkContext) -> ! {
        loop {
            if !self.report(link) {
                self.may_wait.notified().await;
            }
            sleep(TRANSFER_REPORT_INTERVAL).await;
        }
    }

    /// Reports the lanes that are held up now. Returns whether any chunk is unsent.
    fn report(&self, link: &LinkContext) -> bool {
        let lanes = self.lock();
        for (lane, _) in lanes.iter().filter(|(_, chunks)| is_held_up(chunks)) {
            link.report(LinkEvent::Queued { lane: *lane });
        }
        lanes.values().any(|chunks| !chunks.is_empty())
    }
}

fn is_held_up(chunks: &VecDeque<Instant>) -> bool {
    chunks.front().is_some_and(|oldest| oldest.elapsed() >= TRANSFER_REPORT_INTERVAL)
}

/// A chunk that counts as unsent until it is dropped.
struct TrackedChunk {
    bytes: Bytes,
    lane: Lane,
    unsent: Arc<UnsentChunks>,
}

impl AsRef<[u8]> for TrackedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for TrackedChunk {
    fn drop(&mut self) {
        self.unsent.lock().entry(self.lane).or_default().pop_front();
    }
}

/// The first bytes of a large chunk, which travel in a TLS record of their own.
///
/// On a crowded uplink, TCP can starve a connection for seconds, down to a few packets. A full record would not get
/// through in that time, so the receiver would not learn that a message has begun.
struct Head {
    bytes: Bytes,
    /// Dropped when the bytes are written to the connection.
    _unwritten: oneshot::Sender<()>,
}

impl AsRef<[u8]> for Head {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The last stage of one lane to a peer.
#[derive(Clone)]
pub(crate) struct Outlet {
    pub(super) link: LinkContext,
    pub(super) lane: Lane,
    pub(super) unsent: Arc<UnsentChunks>,
}

impl Outlet {
    /// Tracks the chunks of `body`, and applies injected throttles. The links of clients need neither.
    pub(crate) fn wrap(self, body: Body) -> Body {
        if self.link.events.is_none() {
            return body;
        }
        let outflow = Box::new(Outflow {
            outlet: self,
            body,
            pacer: Pacer::new(),
            throttled: Bytes::new(),
            tail: None,
        });
        Body::new(StreamBody::new(try_unfold(outflow, |mut outflow| async move {
            let frame = outflow.next_frame().await?;
            Ok::<_, Status>(frame.map(|frame| (frame, outflow)))
        })))
    }

    fn track(&self, bytes: Bytes, is_throttled: bool) -> Bytes {
        let mut lanes = self.unsent.lock();
        if is_throttled || bytes.len() >= FRAME_BYTES || lanes.values().any(is_held_up) {
            self.unsent.may_wait.notify_one();
        }
        lanes.entry(self.lane).or_default().push_back(Instant::now());
        drop(lanes);
        Bytes::from_owner(TrackedChunk { bytes, lane: self.lane, unsent: Arc::clone(&self.unsent) })
    }
}

/// The state of a body that passes through an [`Outlet`].
struct Outflow {
    outlet: Outlet,
    body: Body,
    pacer: Pacer,
    /// The part of the current chunk that a throttle still holds.
    throttled: Bytes,
    /// The rest of a large chunk, and the signal that its [`Head`] is written.
    tail: Option<(Bytes, oneshot::Receiver<()>)>,
}

impl Outflow {
    fn split_head(&mut self, chunk: &Bytes) -> Frame<Bytes> {
        let (unwritten, written) = oneshot::channel();
        self.tail = Some((chunk.slice(HEAD_BYTES..), written));
        Frame::data(Bytes::from_owner(Head { bytes: chunk.slice(..HEAD_BYTES), _unwritten: unwritten }))
    }

    async fn next_frame(&mut self) -> Result<Option<Frame<Bytes>>, Status> {
        if let Some((tail, head_written)) = self.tail.take() {
            // The sender is only ever dropped.
            let _ = head_written.await;
            return Ok(Some(Frame::data(tail)));
        }
        if self.throttled.is_empty() {
            let Some(frame) = self.body.frame().await.transpose()? else { return Ok(None) };
            let is_throttled = self.outlet.link.faults.paced_rate(self.outlet.link.peer).is_some();
            let frame = frame.map_data(|chunk| self.outlet.track(chunk, is_throttled));
            match frame.data_ref() {
                Some(chunk) if is_throttled => self.throttled = chunk.clone(),
                Some(chunk) if chunk.len() > ANNOUNCED_BYTES => return Ok(Some(self.split_head(chunk))),
                _ => return Ok(Some(frame)),
            }
        }
        let length = self.pacer.admit(&self.outlet.link, self.throttled.len()).await?;
        let part = self.throttled.split_to(length);
        if self.throttled.is_empty() {
            // An empty slice must not keep its chunk alive.
            self.throttled = Bytes::new();
        }
        Ok(Some(Frame::data(part)))
    }
}
