//! [`MessageReader`]: reads the messages of a gRPC stream whose sender is not trusted.
//!
//! The gRPC library reserves memory for any length that a sender announces, and a stream keeps its largest buffer until
//! it ends. This reader first tells its owner the length, so that the owner can wait for a budget. Each message then
//! gets a buffer of its own. Compressed messages are refused.

use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes};
use futures_util::future::{MapOk, TryFutureExt as _};
use http_body_util::BodyExt as _;
use tonic::body::Body;
use tonic::codegen::{Body as HttpBody, Service, StdError, http};
use tonic::{Code, Extensions, Status};

use crate::{ReadAhead, read_ahead};

/// The length of the prefix of a message: a flag for compression, and the length of the rest.
const PREFIX_BYTES: usize = 5;

/// Reads the messages of a request or a response. Its public methods are not cancel safe.
#[derive(Debug)]
pub struct MessageReader {
    body: Body,
    /// The bytes of the most recently received body frame that have not been consumed yet.
    unread: Bytes,
}

/// An HTTP body that is stored in the extensions of its request or response, so that the gRPC library does not decode
/// it.
#[derive(Clone)]
struct DivertedBody(Arc<Mutex<Body>>);

/// Moves a body into `extensions`, and returns an empty body for the gRPC library.
pub(crate) fn divert(body: Body, extensions: &mut Extensions) -> Body {
    extensions.insert(DivertedBody(Arc::new(Mutex::new(body))));
    Body::empty()
}

impl MessageReader {
    /// Creates a reader for the body that an [`Undecoded`] connection has stored in a response's extensions. `resize`
    /// limits how much unread data is buffered: see [`read_ahead()`].
    pub fn take(
        extensions: &Extensions,
        resize: impl FnMut(usize) -> bool + Send + 'static,
    ) -> (Self, ReadAhead) {
        let DivertedBody(body) = extensions.get().expect("the body was diverted");
        let body = std::mem::take(&mut *body.lock().unwrap_or_else(PoisonError::into_inner));
        let (body, ahead) = read_ahead(body, resize);
        (Self { body, unread: Bytes::new() }, ahead)
    }

    /// Waits until the sender announces a message, and returns its length. The end of the stream is an error, and so is
    /// a length above `max_bytes`.
    pub async fn next_length(&mut self, max_bytes: usize) -> Result<usize, Status> {
        let mut prefix = [0; PREFIX_BYTES];
        self.copy_to(&mut prefix[..], PREFIX_BYTES).await?;
        let [compression, length @ ..] = prefix;
        let length = u32::from_be_bytes(length) as usize;
        if compression != 0 {
            return Err(Status::invalid_argument("the messages of this stream must not be compressed"));
        }
        if length > max_bytes {
            return Err(Status::out_of_range(format!(
                "a message has {length} bytes, but the limit is {max_bytes}"
            )));
        }
        Ok(length)
    }

    /// Reads the next message. `length` is the result of the preceding [`next_length`](Self::next_length).
    pub async fn read(&mut self, length: usize) -> Result<Bytes, Status> {
        let mut message = Vec::with_capacity(length);
        self.copy_to(&mut message, length).await?;
        Ok(message.into())
    }

    /// Discards the next message, which has this `length`, as it arrives.
    pub(crate) async fn skip(&mut self, mut length: usize) -> Result<(), Status> {
        while length > 0 {
            length -= self.next_part(length).await?.len();
        }
        Ok(())
    }

    /// Whether the next `length` bytes are in the current frame, so that reading them cannot wait.
    pub(crate) fn has_buffered(&self, length: usize) -> bool {
        self.unread.len() >= length
    }

    /// Reads until `message` has `length` bytes. Cancel safe: another call continues the message.
    pub(crate) async fn fill(&mut self, message: &mut Vec<u8>, length: usize) -> Result<(), Status> {
        let missing = length - message.len();
        self.copy_to(message, missing).await
    }

    async fn copy_to(&mut self, mut target: impl BufMut, mut missing: usize) -> Result<(), Status> {
        while missing > 0 {
            let part = self.next_part(missing).await?;
            target.put_slice(&part);
            missing -= part.len();
        }
        Ok(())
    }

    async fn next_part(&mut self, max_bytes: usize) -> Result<Bytes, Status> {
        if self.unread.is_empty() {
            self.unread = self.next_data().await?;
        }
        Ok(self.unread.split_to(max_bytes.min(self.unread.len())))
    }

    async fn next_data(&mut self) -> Result<Bytes, Status> {
        let ended = || Status::unavailable("the peer ended the stream");
        let frame = self.body.frame().await.ok_or_else(ended)??;
        frame.into_data().map_err(|frame| {
            let status = frame.trailers_ref().and_then(Status::from_header_map);
            status.filter(|status| status.code() != Code::Ok).unwrap_or_else(ended)
        })
    }
}

/// Wraps a connection for one call, whose request gets a body that is already encoded. The gRPC library's body is dropped.
pub(crate) struct WithBody<S>(pub(crate) S, pub(crate) Body);

impl<S: Service<http::Request<Body>>> Service<http::Request<Body>> for WithBody<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> S::Future {
        let body = std::mem::take(&mut self.1);
        self.0.call(request.map(|_| body))
    }
}

/// Wraps a connection so that response bodies bypass the gRPC library, and can be read with a [`MessageReader`]. The
/// library sees only empty bodies.
#[derive(Clone, Debug)]
pub struct Undecoded<S>(pub S);

impl<S, B> Service<http::Request<Body>> for Undecoded<S>
where
    S: Service<http::Request<Body>, Response = http::Response<B>>,
    B: HttpBody<Data = Bytes, Error: Into<StdError>> + Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = S::Error;
    type Future = MapOk<S::Future, fn(http::Response<B>) -> http::Response<Body>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.0.call(request).map_ok(|response| {
            let (mut parts, body) = response.into_parts();
            let empty = divert(Body::new(body), &mut parts.extensions);
            http::Response::from_parts(parts, empty)
        })
    }
}
