//! The fast path for the calls that clients make most: reads and writes whose message arrives in one piece.
//!
//! The router and the gRPC library are made for streams, and wrap each call in a dozen layers. For a small message,
//! these take longer than consensus does. The fast path decodes the message and executes it. It handles nothing
//! unusual: a compressed, long or malformed message takes the general path, so that each error is produced in one place
//! only.

use axum::body::Bytes;
use axum::response::Response;
use bytes::{BufMut as _, BytesMut};
use futures_util::stream::{self, BoxStream, Stream, StreamExt as _};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use prost::Message;
use tonic::Status;

use crate::admission::connection_info::ConnectionInfo;
use crate::admission::connection_slots::HeldMemory;
use crate::admission::memory::{MAX_UNAUTHENTICATED_BYTES, count_response, with_copy};
use crate::admission::result_queue::Room;
use crate::api::errors::stopped;
use crate::api::frames::{PREFIX, failure, prefix, response_of, success};

/// The body of a request, as the gRPC library passes it on.
pub(crate) type RequestBody = tonic::body::Body;

/// Decodes a request body that consists of a single frame with one small, uncompressed message.
///
/// Any other body is returned unchanged in `Err`, and so is one for which there is no memory.
///
/// The message's size is charged to `held` while this function waits for the end of the body, because the client can
/// delay that end and so tie up the memory.
pub(crate) async fn read_message<M: Message + Default>(
    mut body: RequestBody,
    held: &mut HeldMemory,
) -> Result<M, RequestBody> {
    if !held.is_admitted() {
        return Err(body);
    }
    let mut read: Option<Bytes> = None;
    while !body.is_end_stream()
        && let Some(frame) = body.frame().await
    {
        match frame.as_ref().ok().and_then(Frame::data_ref) {
            Some(data) if data.is_empty() => {}
            Some(data)
                if read.is_none()
                    && data.len() <= MAX_UNAUTHENTICATED_BYTES
                    && is_one_message(data)
                    && held.is_admitted() =>
            {
                held.add(with_copy(data.len()));
                // A slice would keep the connection's whole buffer in memory.
                read = Some(Bytes::copy_from_slice(data));
            }
            _ => return Err(put_back(read, Some(frame), body)),
        }
    }
    let message = read.as_ref().and_then(|data| M::decode(data.slice(PREFIX..)).ok());
    message.ok_or_else(|| put_back(read, None, RequestBody::empty()))
}

/// Whether `data` is exactly one uncompressed gRPC message, including its five-byte prefix.
fn is_one_message(data: &[u8]) -> bool {
    matches!(data, [0, a, b, c, d, rest @ ..] if u32::from_be_bytes([*a, *b, *c, *d]) as usize == rest.len())
}

/// Reassembles a partly read request body. The result yields `data`, then `next`, and then the unread `rest`.
fn put_back(
    data: Option<Bytes>,
    next: Option<Result<Frame<Bytes>, Status>>,
    rest: RequestBody,
) -> RequestBody {
    let read = data.map(Frame::data).map(Ok).into_iter().chain(next);
    RequestBody::new(StreamBody::new(stream::iter(read).chain(BodyStream::new(rest))))
}

/// Returns the length of `message`, and its encoding with gRPC's prefix.
pub(crate) fn encode(message: &impl Message) -> (usize, Bytes) {
    let length = message.encoded_len();
    let mut data = BytesMut::with_capacity(PREFIX + length);
    data.put_slice(&prefix(length));
    message.encode_raw(&mut data);
    (length, data.freeze())
}

/// Encodes a large message in a task of its own, so that the large results of one connection can use several cores. The
/// message keeps its `room` meanwhile, even if the call is cancelled.
pub(crate) async fn encode_apart(
    message: impl Message + 'static,
    room: Option<Room>,
) -> Result<((usize, Bytes), Option<Room>), Status> {
    // The task fails only if the runtime is shutting down.
    tokio::spawn(async move { (encode(&message), room) }).await.map_err(|_| stopped())
}

/// Builds the gRPC response with the [encoded](encode) message `data`. The memory guards `call` and `room` are held until
/// the response has been sent.
pub(crate) fn respond(
    data: Bytes,
    room: Option<Room>,
    call: impl Send + Unpin + 'static,
    connection: &ConnectionInfo,
) -> Response {
    grpc_response(stream::iter([Frame::data(data), success()]), room, call, connection)
}

/// Builds a gRPC response that streams one message of `length` bytes in parts. If a part is an error, the response ends
/// in the middle of the message. `room` is held until the response has been sent.
pub(crate) fn respond_in_parts(
    length: usize,
    parts: BoxStream<'static, Result<Bytes, Status>>,
    room: Option<Room>,
    call: impl Send + Unpin + 'static,
    connection: &ConnectionInfo,
) -> Response {
    let parts = parts.map(|part| part.map_or_else(|status| failure(&status), Frame::data));
    let first = Frame::data(Bytes::copy_from_slice(&prefix(length)));
    // Nothing is read after the first trailers.
    grpc_response(stream::iter([first]).chain(parts).chain(stream::iter([success()])), room, call, connection)
}

fn grpc_response(
    frames: impl Stream<Item = Frame<Bytes>> + Send + Unpin + 'static,
    room: Option<Room>,
    call: impl Send + Unpin + 'static,
    connection: &ConnectionInfo,
) -> Response {
    response_of(count_response(StreamBody::new(frames.map(Ok::<_, !>)), room, call, connection))
}

#[cfg(test)]
mod tests {
    use consensusctl_client::proto::pb::etcdserverpb::PutRequest;

    use super::*;
    use crate::admission::connection_slots::ConnectionSlots;

    /// Calls `read_message` on a request body made of `frames`. If it hands the body back undecoded, the error holds
    /// the body's bytes.
    async fn read(frames: &[&[u8]]) -> Result<PutRequest, Vec<u8>> {
        let frames: Vec<_> = frames.iter().map(|data| Frame::data(Bytes::copy_from_slice(data))).collect();
        let body = RequestBody::new(StreamBody::new(stream::iter(frames).map(Ok::<_, Status>)));
        let slot = ConnectionSlots::of_this_process().take([127, 0, 0, 1].into()).await;
        match read_message(body, &mut slot.memory().hold(0)).await {
            Ok(message) => Ok(message),
            Err(body) => Err(body.collect().await.unwrap().to_bytes().to_vec()),
        }
    }

    #[tokio::test]
    async fn only_one_whole_message_takes_the_fast_path_and_nothing_else_is_changed() {
        let message = [0, 0, 0, 0, 3, 0x0a, 1, b'k'];
        let put = PutRequest { key: "k".into(), ..PutRequest::default() };
        assert_eq!(read(&[&message]).await, Ok(put.clone()));
        assert_eq!(read(&[&[], &message, &[]]).await, Ok(put));
        let compressed = [1, 0, 0, 0, 3, 0x0a, 1, b'k'];
        let malformed = [0, 0, 0, 0, 3, 0x0a, 2, b'k'];
        let others: [&[&[u8]]; 7] = [
            &[],
            &[&compressed],
            &[&malformed],
            &[&message[..3], &message[3..]],
            &[&message[..7]],
            &[&message, &message, &message],
            &[&[message, message].concat()],
        ];
        for frames in others {
            assert_eq!(read(frames).await, Err(frames.concat()));
        }
    }
}
