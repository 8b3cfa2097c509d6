//! Makes calls count towards their connection's memory, from their first byte until their response has been sent.
//!
//! A message can be many megabytes long, and a connection can have thousands of messages on their way. Without a limit,
//! a client could take all memory by beginning requests that it never ends, or, with a few bytes for each, by asking
//! for large values that it never reads.
//!
//! A message takes up to a hundred times its size once it is decoded. So a large message is passed on only after its
//! caller has been authenticated.

use std::io::{self, Write};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderMap, Uri, Version};
use axum::response::Response;
use consensusctl_net::{ReadAhead, read_ahead};
use flate2::write::GzDecoder;
use futures_util::stream::{self, StreamExt as _};
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::rt::Executor;
use tokio::task::JoinSet;
use tonic::Status;

use super::connection_info::ConnectionInfo;
use super::connection_slots::{ConnectionMemory, HeldMemory};
use super::result_queue::{Room, Transfer};
use super::throttle::Throttle;
use crate::api::frames::PREFIX;
use crate::api::is_for_peers;

/// The size limit for a message of an unauthenticated caller, in bytes after decompression. Equals the size of the
/// largest HTTP/2 frame.
pub(crate) const MAX_UNAUTHENTICATED_BYTES: usize = 16 << 10;

/// The size in bytes from which a chunk of a response counts towards the memory limit. For smaller chunks, the
/// bookkeeping would cost more than the chunk itself.
const MIN_COUNTED_BYTES: usize = 1024;

/// The size of the parts in which a large result is sent, in bytes.
const PART_BYTES: usize = 64 << 10;

/// The bytes of memory that a call takes until its response has been sent, apart from its headers and messages:
/// its future, and the state of its stream in the HTTP libraries.
const CALL_BYTES: usize = 6 << 10;

/// The memory that the gRPC library's send and receive buffers take for one call, in bytes.
const BUFFER_BYTES: usize = 9 << 10;

/// The memory in bytes of the gzip decoder that measures the decompressed size of an arriving message.
const INFLATER_BYTES: usize = 80 << 10;

/// The bytes of memory that a header takes apart from its name and value, in a request and in the copies of its
/// metadata.
const HEADER_BYTES: usize = 256;

/// The number of headers that [`CALL_BYTES`] covers.
const USUAL_HEADERS: usize = 6;

/// Whether a call must [be admitted](ConnectionMemory::admit_call). With HTTP/1, a connection has only one.
pub(crate) fn may_be_shed(request: &Request) -> bool {
    request.version() == Version::HTTP_2 && !is_for_peers(request.uri().path())
}

/// The memory that a call takes with its headers, in bytes. Its messages are counted separately.
pub(crate) fn call_bytes(uri: &Uri, headers: &HeaderMap) -> usize {
    let path = uri.path_and_query().map_or(0, |path| path.as_str().len());
    let authority = uri.authority().map_or(0, |authority| authority.as_str().len());
    let text: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    let further_headers = headers.len().saturating_sub(USUAL_HEADERS);
    CALL_BYTES + path + authority + text + further_headers * HEADER_BYTES
}

/// Buffers the request data that arrives while the service is not reading, and counts the buffer towards `memory`. The
/// request fails if the buffer exceeds `max_bytes`.
pub(crate) fn count_backlog(
    request: Request,
    max_bytes: usize,
    memory: &ConnectionMemory,
    executor: &impl Executor<ReadAhead>,
) -> Request {
    // With HTTP/1, nothing is read until the service asks.
    if request.version() != Version::HTTP_2 || request.body().is_end_stream() {
        return request;
    }
    let mut held = memory.hold(0);
    let resize = move |bytes| {
        held.set(bytes);
        bytes <= max_bytes
    };
    request.map(|body| {
        let (body, ahead) = read_ahead(tonic::body::Body::new(body), resize);
        // A service that cannot send its responses is not polled, so this has to run by itself.
        executor.execute(ahead);
        Body::new(body)
    })
}

/// Counts the commands of a batch towards `memory`, until the returned guard is dropped. Each command counts as its own
/// size plus roughly the overhead of a call.
pub(crate) fn hold_for_batch(commands: &[Bytes], memory: &ConnectionMemory) -> HeldMemory {
    memory.hold(commands.iter().map(|command| CALL_BYTES + command.len()).sum())
}

/// Wraps a request so that its memory counts towards its connection, until both the request and the returned guard are
/// dropped.
///
/// The request counts with the size of its largest message so far, because a message may wait in a queue, and a
/// stream's buffer never shrinks. The gRPC library allocates a whole message when it reads the length, so a message counts
/// from then on. Without gRPC, the whole body counts as one message, as it arrives.
///
/// A message above [`MAX_UNAUTHENTICATED_BYTES`] is passed on only after `authenticated` has succeeded, and once there is
/// memory for it. If `authenticated` fails, so does the request. A message counts [with its copy](with_copy), and the first
/// one of any size may be refused if the server [sheds calls](ConnectionMemory::admit_call).
pub(crate) fn count_request(
    request: Request,
    is_grpc: bool,
    max_bytes: usize,
    memory: &ConnectionMemory,
    authenticated: impl Future<Output = Result<(), Status>> + Send + 'static,
) -> (Request, Arc<Mutex<HeldMemory>>) {
    let held = memory.hold(call_bytes(request.uri(), request.headers()) + BUFFER_BYTES);
    let fixed = held.bytes();
    let held = Arc::new(Mutex::new(held));
    if request.body().is_end_stream() {
        return (request, held);
    }
    let is_link = is_for_peers(request.uri().path());
    let may_be_shed = may_be_shed(&request);
    let (parts, body) = request.into_parts();
    let messages = ArrivingMessages::new(is_grpc, max_bytes);
    let state = (body, messages, Arc::clone(&held), memory.clone(), Some(authenticated));
    let frames = stream::try_unfold(state, move |state| async move {
        let (mut body, mut messages, held, memory, mut authenticated) = state;
        let Some(frame) = body.frame().await.transpose()? else { return Ok::<_, axum::BoxError>(None) };
        let counted = messages.largest;
        // A refusal would also end what a link or an earlier message of the stream has begun.
        let may_refuse = !is_link && !messages.is_past_first;
        if let Some(data) = frame.data_ref() {
            messages.advance(data);
        }
        let count = |bytes| held.lock().expect("no panic while the lock is held").set(fixed + bytes);
        // While the frame waits, it and the inflater take memory, but the message does not.
        let waiting = messages.largest.min(counted + MAX_UNAUTHENTICATED_BYTES + messages.inflater_bytes());
        count(waiting);
        let is_large = messages.longest > MAX_UNAUTHENTICATED_BYTES;
        if let Some(authenticated) = authenticated.take_if(|_| is_large) {
            // In a task, because a stream that is blocked on sending would keep its permit of the login throttle forever.
            let mut task = JoinSet::new();
            task.spawn(authenticated);
            task.join_next().await.transpose()?.transpose()?;
        }
        let missing = messages.largest - waiting;
        match (is_large, may_refuse) {
            (false, true) if may_be_shed => memory.admit_call(fixed + waiting)?,
            (true, true) if missing > 0 => memory.wait_for_request(missing, fixed + waiting).await?,
            (true, false) if missing > 0 => memory.wait_for_message(missing).await,
            _ => {}
        }
        // Otherwise, all compressed messages that have already arrived would still be inflated.
        if memory.is_evicted() {
            return Err(Status::unavailable("the connection is being closed to make room").into());
        }
        count(messages.largest);
        Ok(Some((frame, (body, messages, held, memory, authenticated))))
    });
    (Request::from_parts(parts, Body::new(StreamBody::new(frames.fuse()))), held)
}

/// Serves a peer's call to the protocol's transport, and counts the memory that the transport does not limit itself.
///
/// The overhead of the call always counts. Unsent response data counts once the transport has dropped the request,
/// because that data stays in memory until the peer reads it.
pub(crate) async fn count_link<F: Future<Output = Response>>(
    request: Request,
    memory: &ConnectionMemory,
    serve: impl FnOnce(Request) -> F,
) -> Response {
    let held = memory.hold(call_bytes(request.uri(), request.headers()) + BUFFER_BYTES);
    let call = Arc::new(Mutex::new(LinkCall { fixed: held.bytes(), held, unsent: 0, is_read: true }));
    let reading = LinkPart::Request(Arc::clone(&call));
    let keep_reading = move |frame: Frame<Bytes>| {
        let _dropped_with_the_body = &reading;
        frame
    };
    let response = serve(request.map(|body| Body::new(body.map_frame(keep_reading)))).await;
    let count = move |frame: Frame<Bytes>| {
        frame.map_data(|data| {
            let bytes = data.len();
            if bytes < MIN_COUNTED_BYTES {
                return data;
            }
            LinkCall::update(&call, |call| call.unsent += bytes);
            holding(data, LinkPart::Unsent(Arc::clone(&call), bytes))
        })
    };
    response.map(|body| Body::new(body.map_frame(count)))
}

/// Tracks the memory used by one gRPC call on a connection from another member.
struct LinkCall {
    held: HeldMemory,
    /// The bytes of memory that the call takes apart from its messages.
    fixed: usize,
    /// The bytes of the response that wait to be sent.
    unsent: usize,
    /// Whether the peer transport is still reading this call's request stream. While it is, unsent response bytes are
    /// not charged to the connection.
    is_read: bool,
}

impl LinkCall {
    fn update(call: &Mutex<Self>, change: impl FnOnce(&mut Self)) {
        let call = &mut *call.lock().expect("no panic while the lock is held");
        change(call);
        call.held.set(if call.is_read { call.fixed } else { call.fixed + call.unsent });
    }
}

/// A guard attached to a call's request or to an unsent chunk of its response. Dropping it updates the memory that the
/// [`LinkCall`] accounts for.
enum LinkPart {
    Request(Arc<Mutex<LinkCall>>),
    Unsent(Arc<Mutex<LinkCall>>, usize),
}

impl Drop for LinkPart {
    fn drop(&mut self) {
        match self {
            Self::Request(call) => LinkCall::update(call, |call| call.is_read = false),
            Self::Unsent(call, bytes) => LinkCall::update(call, |call| call.unsent -= *bytes),
        }
    }
}

/// Wraps a response body so that each chunk counts towards the memory use of `connection` until it has been sent.
///
/// `room` is the memory of a large result, and is kept until the result has been sent. `call` is a guard that is kept
/// alive until the body ends.
pub(crate) fn count_response(
    body: impl HttpBody<Data = Bytes, Error: Into<axum::BoxError>> + Send + Unpin + 'static,
    room: Option<Room>,
    call: impl Send + Unpin + 'static,
    connection: &ConnectionInfo,
) -> Body {
    let memory = connection.memory.clone();
    let throttle = Arc::clone(&connection.throttle);
    let Some(room) = room else {
        return Body::new(CountedResponse {
            body,
            _call: call,
            memory,
            throttle,
            buffer: None,
            is_sending: false,
        });
    };
    let body = in_parts(Body::new(body), room, memory.clone());
    Body::new(CountedResponse { body, _call: call, memory, throttle, buffer: None, is_sending: false })
}

/// Splits the chunks of a large result into parts. A part is dropped once it has been written, which shows how fast the
/// client reads.
fn in_parts(body: Body, room: Room, memory: ConnectionMemory) -> Body {
    let transfer = Arc::new(room.begin_sending());
    let split = move |data: Bytes| {
        // The parts that are being sent count by themselves, and there is at least one.
        let held = memory.hold(data.len().saturating_sub(PART_BYTES));
        let data = holding(data, held);
        let transfer = Arc::clone(&transfer);
        (0..data.len()).step_by(PART_BYTES).map(move |start| {
            let part = data.slice(start..data.len().min(start + PART_BYTES));
            let progress = TransferProgress(Arc::clone(&transfer), part.len());
            Ok(Frame::data(holding(part, progress)))
        })
    };
    let parts = BodyStream::new(body).flat_map(move |frame| match frame.map(Frame::into_data) {
        Ok(Ok(data)) => stream::iter(split(data)).boxed(),
        Ok(Err(trailers)) => stream::iter([Ok(trailers)]).boxed(),
        Err(error) => stream::iter([Err(error)]).boxed(),
    });
    Body::new(StreamBody::new(parts))
}

/// A guard for one part of a large result. Dropping the guard reports the part's size in bytes to the [`Transfer`] as
/// sent.
struct TransferProgress(Arc<Transfer>, usize);

impl Drop for TransferProgress {
    fn drop(&mut self) {
        self.0.advance(self.1);
    }
}

struct CountedResponse<B, C> {
    body: B,
    _call: C,
    memory: ConnectionMemory,
    throttle: Arc<Throttle>,
    /// The memory of the largest chunk so far. tonic keeps the buffer in which it has encoded that chunk until the body ends.
    buffer: Option<Arc<HeldMemory>>,
    /// Whether the last poll of the body returned a data frame.
    ///
    /// If so, the next poll counts the data as sent, because the HTTP library polls again only once the client has room
    /// for that data.
    is_sending: bool,
}

impl<B, C> CountedResponse<B, C> {
    /// Counts a chunk. The chunk is in the old buffer if no earlier chunk is still using that, and otherwise in a new one.
    fn hold(&mut self, bytes: usize) -> Arc<HeldMemory> {
        if let Some(buffer) = &mut self.buffer
            && let Some(unused) = Arc::get_mut(buffer)
        {
            unused.set(bytes.max(unused.bytes()));
            return Arc::clone(buffer);
        }
        let held = Arc::new(self.memory.hold(bytes));
        if self.buffer.as_ref().is_none_or(|buffer| buffer.bytes() < bytes) {
            self.buffer = Some(Arc::clone(&held));
        }
        held
    }
}

impl<B: HttpBody<Data = Bytes> + Unpin, C: Unpin> HttpBody for CountedResponse<B, C> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        if std::mem::take(&mut self.is_sending) {
            self.throttle.on_answer();
        }
        let frame = Pin::new(&mut self.body).poll_frame(context);
        frame.map_ok(|frame| {
            frame.map_data(|data| {
                self.is_sending = true;
                if data.len() < MIN_COUNTED_BYTES {
                    return data;
                }
                let held = self.hold(data.len());
                holding(data, held)
            })
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Wraps a chunk of a response so that the guard `held` is dropped only when the whole chunk has been sent.
pub(crate) fn holding(data: Bytes, held: impl Send + 'static) -> Bytes {
    Bytes::from_owner(UnsentData { data, _held: held })
}

struct UnsentData<H> {
    data: Bytes,
    _held: H,
}

impl<H> AsRef<[u8]> for UnsentData<H> {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Tracks the size of the gRPC messages in a request body while the body is being received.
#[derive(Default)]
struct ArrivingMessages {
    /// How many bytes of the current message have arrived, with the prefix.
    arrived: usize,
    /// The length of the current message without its prefix, as far as the prefix has arrived.
    length: usize,
    /// Decompresses the message that is being received, only to count its bytes. `None` if it is not compressed.
    ///
    /// The size in the gzip trailer is not used, because the sender could forge it.
    inflater: Option<GzDecoder<ByteCounter>>,
    /// The most memory that any message so far can have taken.
    largest: usize,
    /// The length in bytes of the longest message so far, as announced or as decompressed.
    longest: usize,
    /// Whether the first message has arrived completely.
    is_past_first: bool,
    /// The size above which the gRPC library refuses a message, in bytes.
    max_bytes: usize,
}

/// Counts the bytes of a message, and fails once they exceed `max_bytes`.
struct ByteCounter {
    bytes: usize,
    max_bytes: usize,
}

impl Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.bytes > self.max_bytes {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.bytes += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The memory that a message of `bytes` takes. It counts with the copy that goes into the log or to another server.
pub(crate) fn with_copy(bytes: usize) -> usize {
    // Up to a size that still lets the largest request into the least memory.
    const MAX_COPY_BYTES: usize = 2 << 20;
    bytes + bytes.min(MAX_COPY_BYTES)
}

impl ArrivingMessages {
    fn new(is_grpc: bool, max_bytes: usize) -> Self {
        if is_grpc {
            Self { max_bytes, ..Self::default() }
        } else {
            Self { arrived: PREFIX, length: usize::MAX / 2, max_bytes, ..Self::default() }
        }
    }

    /// The memory that measuring the current message takes.
    fn inflater_bytes(&self) -> usize {
        if self.inflater.is_some() { INFLATER_BYTES } else { 0 }
    }

    fn advance(&mut self, mut data: &[u8]) {
        while let Some((first, rest)) = data.split_first() {
            if self.arrived < PREFIX {
                if self.arrived == 0 {
                    self.inflater = (*first != 0)
                        .then(|| GzDecoder::new(ByteCounter { bytes: 0, max_bytes: self.max_bytes }));
                } else {
                    self.length = (self.length << 8) | usize::from(*first);
                }
                self.arrived += 1;
                data = rest;
            } else {
                let more = data.len().min(PREFIX + self.length - self.arrived);
                self.arrived += more;
                if let Some(inflater) = &mut self.inflater {
                    // The gRPC library reports what is wrong with the message.
                    let _ = inflater.write_all(&data[..more]);
                }
                data = &data[more..];
            }
            let is_allocated = self.arrived >= PREFIX && self.length <= self.max_bytes;
            let bytes = if is_allocated { PREFIX + self.length } else { self.arrived };
            self.largest = self.largest.max(with_copy(bytes) + self.inflater_bytes());
            self.longest = self.longest.max(bytes);
            if self.arrived == PREFIX + self.length {
                let inflated = self.inflater.as_mut().map_or(0, |inflater| {
                    let _ = inflater.try_finish();
                    inflater.get_ref().bytes
                });
                let largest = self.largest.max(self.arrived + with_copy(inflated.min(self.max_bytes)));
                let longest = self.longest.max(inflated);
                *self = Self { largest, longest, is_past_first: true, ..Self::new(true, self.max_bytes) };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::admission::connection_slots::ConnectionSlots;
    use crate::admission::members::MemberAccounts;

    #[tokio::test]
    async fn the_unsent_response_of_a_link_counts_once_its_stream_is_given_up() {
        let slot = ConnectionSlots::of_this_process().take([127, 0, 0, 1].into()).await;
        slot.charge_to(MemberAccounts::default().of(consensusctl_core::NodeId(1)));
        let memory = slot.memory();
        let mut reading = None;
        let serve = |request| {
            reading = Some(request);
            std::future::ready(Response::new(Body::from(vec![0; 60 << 20])))
        };
        let mut response = count_link(Request::default(), &memory, serve).await;
        let _unsent = response.frame().await;
        assert!(!memory.is_evicted());
        drop(reading);
        assert!(memory.is_evicted());
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_message_is_passed_on_only_when_there_is_memory_for_all_of_it() {
        const LENGTH: usize = 1 << 20;
        let slots = ConnectionSlots::new(2);
        let hoarder = slots.take([10, 0, 0, 1].into()).await;
        let hoard = hoarder.memory().hold(slots.limit() - LENGTH / 2);
        let caller = slots.take([10, 0, 0, 2].into()).await;
        let request = Request::new(Body::from(crate::api::frames::prefix(LENGTH).to_vec()));
        let (request, _held) = count_request(request, true, LENGTH, &caller.memory(), async { Ok(()) });
        let mut body = request.into_body();
        let mut frame = body.frame();
        assert!((&mut frame).now_or_never().is_none());
        assert!(!hoarder.memory().is_evicted(), "its calls may be about to end");
        tokio::select! {
            biased;
            _ = &mut frame => panic!("the library would allocate the message"),
            () = hoarder.evicted() => {}
        }
        drop((hoard, hoarder));
        assert!(frame.await.unwrap().is_ok());
    }

    /// Whether the frames of a call pass, wait or are refused, while the memory and the room for waiting are full.
    async fn outcome_without_memory(path: &str, frames: Vec<Vec<u8>>) -> &'static str {
        let slots = ConnectionSlots::new(2);
        let memory = slots.take([10, 0, 0, 1].into()).await.memory();
        let hoarder = slots.take([10, 0, 0, 1].into()).await.memory();
        let frames = stream::iter(frames).map(|data| Ok::<_, Status>(Frame::data(Bytes::from(data))));
        let request = Request::builder().uri(path).body(Body::new(StreamBody::new(frames))).unwrap();
        let (request, _held) = count_request(request, true, 1 << 20, &memory, async { Ok(()) });
        let _hoard = hoarder.hold(slots.limit() / 8 * 7);
        let wait = || memory.wait_for_request(slots.limit(), 0);
        let mut waiting = Box::pin(futures_util::future::join(wait(), wait()));
        assert!(waiting.as_mut().now_or_never().is_none());
        match tokio::time::timeout(Duration::from_millis(100), request.into_body().collect()).await {
            Ok(Ok(_)) => "passes",
            Ok(Err(_)) => "is refused",
            Err(_) => "waits",
        }
    }

    #[tokio::test(start_paused = true)]
    async fn without_memory_only_a_large_message_that_begins_a_call_is_refused() {
        const PUT: &str = "/etcdserverpb.KV/Put";
        const LINK: &str = "/consensusctl.link.v1.LinkService/Hello";
        let plain = |bytes| [&crate::api::frames::prefix(bytes)[..], &vec![0; bytes]].concat();
        for message in [plain, compressed] {
            let large = message(100_000);
            let (start, rest) = large.split_at(10);
            assert_eq!(outcome_without_memory(PUT, vec![message(100)]).await, "passes");
            assert_eq!(outcome_without_memory(PUT, vec![large.clone()]).await, "is refused");
            assert_eq!(outcome_without_memory(PUT, vec![start.to_vec(), rest.to_vec()]).await, "is refused");
            assert_eq!(outcome_without_memory(PUT, vec![message(100), large.clone()]).await, "waits");
            assert_eq!(outcome_without_memory(LINK, vec![large]).await, "waits");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_arrives_in_pieces_waits_for_no_memory_that_it_holds_already() {
        const PIECES: usize = 20;
        let slots = ConnectionSlots::new(2);
        let memory = slots.take([10, 0, 0, 1].into()).await.memory();
        let body_bytes = with_copy(PIECES * PART_BYTES);
        let _hoard = memory.hold(slots.limit() / 8 * 7 - body_bytes - PART_BYTES);
        let piece = || Ok::<_, Status>(Frame::data(Bytes::from(vec![b' '; PART_BYTES])));
        let body = Body::new(StreamBody::new(stream::repeat_with(piece).take(PIECES)));
        let (request, _held) = count_request(Request::new(body), false, 2 << 20, &memory, async { Ok(()) });
        assert!(
            tokio::time::timeout(Duration::from_secs(3), request.into_body().collect())
                .await
                .unwrap()
                .is_ok()
        );
    }

    fn compressed(bytes: usize) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(&vec![0; bytes]).unwrap();
        // What follows the trailer looks like the size of a small message.
        let message = [encoder.finish().unwrap(), vec![1, 0, 0, 0]].concat();
        [&[1][..], &(message.len() as u32).to_be_bytes(), &message].concat()
    }

    #[test]
    fn the_largest_message_counts_with_what_it_inflates_to() {
        let largest = |is_grpc, body: &[u8], piece| {
            let mut messages = ArrivingMessages::new(is_grpc, 2 << 20);
            body.chunks(piece).for_each(|piece| messages.advance(piece));
            messages.largest
        };
        // A message of three bytes, and an empty one.
        let plain = [0, 0, 0, 0, 3, 1, 2, 3, 0, 0, 0, 0, 0];
        for piece in [1, 100] {
            assert_eq!([4, 5, 8, 13].map(|bytes| largest(true, &plain[..bytes], piece)), [8, 16, 16, 16]);
            assert_eq!(largest(true, &[0, 1, 0, 0, 0, 9], piece), 12, "the library refuses this message");
            assert_eq!(largest(false, &plain, piece), 2 * (PREFIX + 13));
            let small = compressed(10_000);
            assert_eq!(largest(true, &small, piece), 2 * small.len() + INFLATER_BYTES);
            for (size, counted) in [(1 << 20, 2 << 20), (3 << 20, 4 << 20)] {
                let body = compressed(size);
                assert_eq!(largest(true, &body, piece), body.len() + counted);
            }
        }
    }
}
