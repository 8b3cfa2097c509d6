//! Makes messages count towards their connection's memory while they are incomplete or unsent.
//!
//! A message can be many megabytes long, and a connection can have thousands of them on their way. Without a limit, a
//! client could take all memory by beginning requests that it never ends, or, with a few bytes for each, by asking for
//! large values that it never reads.

use axum::BoxError;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::HeaderMap;
use http_body_util::BodyExt as _;

use super::connection_slots::{ConnectionMemory, HeldMemory};

/// The length of the prefix of a gRPC message: a flag and the length of the rest.
pub(super) const PREFIX: usize = 5;

/// Smaller parts of responses do not count, because that would cost more than they do.
const SMALL: usize = 1024;

/// What a call takes until its response has been sent, apart from its headers and messages.
const CALL: usize = 3 << 10;

/// The memory that a request takes until its response has been sent, apart from its messages.
pub(super) fn hold_for_call(headers: &HeaderMap, memory: ConnectionMemory) -> HeldMemory {
    let headers: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    let mut held = HeldMemory::new(memory);
    held.set(CALL + headers);
    held
}

/// The memory that the commands of a batch take while they are executed: each about as much as a call, and its bytes.
pub(super) fn hold_for_batch(commands: &[Bytes], memory: ConnectionMemory) -> HeldMemory {
    let mut held = HeldMemory::new(memory);
    held.set(commands.iter().map(|command| CALL + command.len()).sum());
    held
}

/// Passes on the body of a request. The bytes of its current message count until the message is complete. Without gRPC,
/// the whole body is one message.
pub(super) fn count_request(body: Body, is_grpc: bool, memory: ConnectionMemory) -> Body {
    if body.is_end_stream() {
        return body;
    }
    let (mut message, mut held) = (ArrivingMessage::new(is_grpc), HeldMemory::new(memory));
    Body::new(body.map_frame(move |frame| {
        if let Some(data) = frame.data_ref() {
            message.advance(data);
            held.set(message.arrived);
        }
        frame
    }))
}

/// Passes on the body of a response. Its parts count until they have been sent, and `call` until the body has ended.
pub(super) fn count_response(
    body: impl HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    call: HeldMemory,
    memory: ConnectionMemory,
) -> Body {
    if body.is_end_stream() {
        return Body::new(body);
    }
    Body::new(body.map_frame(move |frame| {
        let _call = &call;
        frame.map_data(|data| {
            if data.len() < SMALL {
                return data;
            }
            let mut held = HeldMemory::new(memory.clone());
            held.set(data.len());
            Bytes::from_owner(UnsentData { data, _held: held })
        })
    }))
}

/// A part of a response, which is dropped when it has been sent.
struct UnsentData {
    data: Bytes,
    _held: HeldMemory,
}

impl AsRef<[u8]> for UnsentData {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// The message that is arriving.
struct ArrivingMessage {
    /// How many of its bytes have arrived, with the prefix.
    arrived: usize,
    /// Its length without the prefix, as far as that has arrived.
    length: usize,
}

impl ArrivingMessage {
    fn new(is_grpc: bool) -> Self {
        if is_grpc {
            Self { arrived: 0, length: 0 }
        } else {
            Self { arrived: PREFIX, length: usize::MAX / 2 }
        }
    }

    fn advance(&mut self, mut data: &[u8]) {
        while let Some((first, rest)) = data.split_first() {
            if self.arrived < PREFIX {
                if self.arrived > 0 {
                    self.length = (self.length << 8) | usize::from(*first);
                }
                self.arrived += 1;
                data = rest;
            } else {
                let more = data.len().min(PREFIX + self.length - self.arrived);
                self.arrived += more;
                data = &data[more..];
            }
            if self.arrived == PREFIX + self.length {
                *self = Self::new(true);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_bytes_of_incomplete_messages_count() {
        // A message of three bytes, an empty one, and the beginning of one with 258 bytes.
        let body = [&[0, 0, 0, 0, 3, 1, 2, 3][..], &[0; 5], &[1, 0, 0, 1, 2, 7]].concat();
        let arrived_after = |pieces: &[&[u8]]| {
            let mut message = ArrivingMessage::new(true);
            for piece in pieces {
                message.advance(piece);
            }
            message.arrived
        };
        assert_eq!(arrived_after(&[&body[..7]]), 7);
        assert_eq!(arrived_after(&[&body[..8]]), 0);
        assert_eq!(arrived_after(&[&body[..13]]), 0);
        assert_eq!(arrived_after(&[&body]), 6);
        assert_eq!(arrived_after(&body.chunks(1).collect::<Vec<_>>()), 6);
        let mut json = ArrivingMessage::new(false);
        json.advance(&body);
        assert_eq!(json.arrived, PREFIX + body.len());
    }
}
