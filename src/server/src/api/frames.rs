//! gRPC's framing, for the responses that are encoded without the gRPC library.

use axum::body::{Body, Bytes};
use axum::http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use axum::response::Response;
use http_body::Frame;
use tonic::Status;

/// The header that names the compression of a request's messages.
pub(crate) const ENCODING: &str = "grpc-encoding";

/// The length of the prefix of a gRPC message: a flag and the length of the rest.
pub(crate) const PREFIX: usize = 5;

/// The prefix of an uncompressed message of `length` bytes.
pub(crate) fn prefix(length: usize) -> [u8; PREFIX] {
    let [a, b, c, d] = u32::try_from(length).expect("the size of responses is limited").to_be_bytes();
    [0, a, b, c, d]
}

/// The trailers that end a response with the error `status`.
pub(crate) fn failure(status: &Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    // Without a status, the client reports an error, too.
    let _ = status.add_header(&mut trailers);
    Frame::trailers(trailers)
}

/// The trailers that end a successful response.
pub(crate) fn success() -> Frame<Bytes> {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
    Frame::trailers(trailers)
}

/// The response whose `body` has the messages and the trailers.
pub(crate) fn response_of(body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}
