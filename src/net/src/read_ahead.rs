//! [`ReadAhead`]: takes the frames of an HTTP/2 stream while its reader is busy.
//!
//! Flow control does not bound the memory of a stream that is not read. It counts only the data in a frame, but each frame
//! that waits in the HTTP/2 library keeps a whole buffer of the connection alive. A sender that puts frames of one byte
//! between other traffic takes 16 KiB with each byte of its window.
//!
//! So wherever an untrusted sender can make a reader wait, the data is copied to a *backlog*, which has a limit. A
//! sender that exceeds the limit loses its stream, because taking a frame also gives the sender its window back.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use http_body::{Body as _, Frame};
use tonic::Status;
use tonic::body::Body;

/// The size of the chunks in which unread data is buffered, in bytes.
const CHUNK_BYTES: usize = 16 << 10;

/// The maximum number of bytes to buffer from an HTTP body before yielding to the task that reads it.
const TURN_BYTES: usize = 1 << 20;

/// The result of polling an HTTP body: a frame, an error, or `None` at the end of the body.
type NextFrame = Option<Result<Frame<Bytes>, Status>>;

/// Wraps `body` so that its data is moved to a buffer, the *backlog*, while the reader is busy. Returns the new body,
/// and the future that fills the backlog.
///
/// `resize` is told the size of the backlog in bytes whenever that changes, and returns whether the size is allowed. After
/// a refusal, the reader gets the backlog and then `ResourceExhausted`.
pub fn read_ahead(body: Body, resize: impl FnMut(usize) -> bool + Send + 'static) -> (Body, ReadAhead) {
    let stream = Arc::new(Mutex::new(SharedStream {
        source: Source::Open(body),
        backlog: VecDeque::new(),
        backlog_bytes: 0,
        resize: Box::new(resize),
        reader: None,
        read_ahead: None,
    }));
    let read_ahead = ReadAhead(Arc::downgrade(&stream));
    (Body::new(BackloggedBody(stream)), read_ahead)
}

/// A future that buffers the incoming data of an HTTP body while the body's reader is busy. It runs until the body ends
/// or is dropped.
#[derive(Debug)]
#[must_use = "nothing is read ahead unless this is polled"]
pub struct ReadAhead(Weak<Mutex<SharedStream>>);

impl ReadAhead {
    /// Awaits `reader`, the future that consumes the HTTP body, and reads ahead in the body whenever that future is
    /// pending.
    ///
    /// No data is copied as long as `reader` keeps up with the body.
    pub async fn during<T>(mut self, reader: impl Future<Output = T>) -> T {
        let mut reader = pin!(reader);
        poll_fn(|context| {
            let result = reader.as_mut().poll(context);
            if result.is_pending() {
                let _ = Pin::new(&mut self).poll(context);
            }
            result
        })
        .await
    }
}

impl Future for ReadAhead {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.0.upgrade().map_or(Poll::Ready(()), |stream| lock(&stream).poll_ahead(context))
    }
}

struct BackloggedBody(Arc<Mutex<SharedStream>>);

impl http_body::Body for BackloggedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<NextFrame> {
        lock(&self.0).poll_frame(context)
    }
}

struct SharedStream {
    source: Source,
    backlog: VecDeque<Vec<u8>>,
    backlog_bytes: usize,
    resize: Box<dyn FnMut(usize) -> bool + Send>,
    /// The waker of the task that is waiting for the stream's next frame, if any.
    reader: Option<Waker>,
    /// Wakes the [`ReadAhead`], once that has been polled.
    read_ahead: Option<Waker>,
}

enum Source {
    Open(Body),
    /// The body has no more data. The value is its trailers or its error, which the reader gets after the buffered
    /// data.
    Ended(NextFrame),
}

fn lock(stream: &Mutex<SharedStream>) -> MutexGuard<'_, SharedStream> {
    stream.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SharedStream {
    fn poll_frame(&mut self, context: &Context<'_>) -> Poll<NextFrame> {
        if let Some(chunk) = self.backlog.pop_front() {
            self.backlog_bytes -= chunk.len();
            (self.resize)(self.backlog_bytes);
            return Poll::Ready(Some(Ok(Frame::data(chunk.into()))));
        }
        let body = match &mut self.source {
            Source::Open(body) => body,
            Source::Ended(last) => return Poll::Ready(last.take()),
        };
        // A body wakes only one task, and the reader may be busy by the time that a frame arrives.
        let waker = self.read_ahead.as_ref().unwrap_or(context.waker());
        let next = Pin::new(body).poll_frame(&mut Context::from_waker(waker));
        match &next {
            Poll::Pending => self.reader = Some(context.waker().clone()),
            Poll::Ready(Some(Ok(frame))) if frame.is_data() => self.reader = None,
            Poll::Ready(_) => self.source = Source::Ended(None),
        }
        next
    }

    fn poll_ahead(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.read_ahead = Some(context.waker().clone());
        let end_of_turn = self.backlog_bytes + TURN_BYTES;
        while self.backlog_bytes < end_of_turn {
            let Source::Open(body) = &mut self.source else { return Poll::Ready(()) };
            match ready!(Pin::new(body).poll_frame(context)) {
                Some(Ok(ref frame)) if let Some(data) = frame.data_ref() => self.append(data),
                last => self.source = Source::Ended(last),
            }
            if let Some(reader) = self.reader.take() {
                reader.wake();
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    fn append(&mut self, data: &[u8]) {
        if !(self.resize)(self.backlog_bytes + data.len()) {
            let refusal =
                Status::resource_exhausted("the sender of this stream is too far ahead of its reader");
            self.source = Source::Ended(Some(Err(refusal)));
            return;
        }
        self.backlog_bytes += data.len();
        match self.backlog.back_mut() {
            Some(last) if last.len() + data.len() <= CHUNK_BYTES => last.extend_from_slice(data),
            full => {
                if let Some(full) = full {
                    full.shrink_to_fit();
                }
                self.backlog.push_back(data.to_vec());
            }
        }
    }
}

impl Drop for SharedStream {
    fn drop(&mut self) {
        if let Some(read_ahead) = self.read_ahead.take() {
            read_ahead.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use http_body_util::{BodyExt as _, StreamBody};
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
    use tokio_stream::StreamExt as _;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;

    fn stream(max_bytes: usize) -> (UnboundedSender<Bytes>, Body, ReadAhead) {
        let (sender, data) = unbounded_channel();
        let frames = UnboundedReceiverStream::new(data).map(|data| Ok::<_, Status>(Frame::data(data)));
        let (body, ahead) = read_ahead(Body::new(StreamBody::new(frames)), move |bytes| bytes <= max_bytes);
        (sender, body, ahead)
    }

    #[tokio::test]
    async fn an_unread_frame_keeps_no_buffer_alive() {
        let (sender, mut body, ahead) = stream(100);
        let task = tokio::spawn(ahead);
        tokio::task::yield_now().await;
        assert!(body.frame().now_or_never().is_none(), "the reader has asked, and then turns to other work");
        let buffer = Bytes::from(b"a, b".to_vec());
        sender.send(buffer.slice(..1)).unwrap();
        sender.send(buffer.slice(3..)).unwrap();
        drop(sender);
        task.await.unwrap();
        assert!(buffer.is_unique());
        assert_eq!(body.collect().await.unwrap().to_bytes(), "ab");
    }

    #[tokio::test]
    async fn a_sender_that_is_too_far_ahead_loses_its_stream_after_the_backlog() {
        let (sender, mut body, ahead) = stream(3);
        for data in ["ab", "cd", "e"] {
            sender.send(data.into()).unwrap();
        }
        ahead.await;
        assert!(sender.is_closed());
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "ab");
        assert_eq!(body.frame().await.unwrap().unwrap_err().code(), tonic::Code::ResourceExhausted);
    }

    #[tokio::test]
    async fn reading_ahead_ends_with_the_body() {
        let (_sender, body, ahead) = stream(0);
        let task = tokio::spawn(ahead);
        tokio::task::yield_now().await;
        drop(body);
        task.await.unwrap();
    }
}
