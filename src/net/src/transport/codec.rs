//! Connects a protocol's [`Wire`] to tonic's framing.

use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Poll, ready};

use bytes::{Buf as _, Bytes};
use consensusctl_core::Message as _;
use consensusctl_core::transport::{Lane, Wire};
use futures_util::stream::{Stream, StreamExt as _, poll_fn};
use http_body::Body as _;
use http_body_util::StreamBody;
use tonic::Status;
use tonic::body::Body;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBody, EncodeBuf, Encoder};

use super::counters::TransportCounters;

/// How many bytes of ready messages tonic collects before it passes them to HTTP/2. This makes for few large writes
/// under load, and no waiting otherwise.
const COALESCED_BYTES: usize = 64 * 1024;

/// The increment by which gRPC's encoding and decoding buffers grow, in bytes.
const BUFFER_BYTES: usize = 16 * 1024;

/// The number of bytes by which an encoded message may exceed twice its decoded size.
///
/// Beyond that, the message is copied out of its receive buffer, so that a small message cannot keep a large buffer
/// alive.
const PADDING_BYTES: usize = 256;

/// The codec of one stream.
pub(super) struct LaneCodec<P> {
    incoming: Lane,
    counters: Arc<TransportCounters>,
    protocol: PhantomData<fn() -> P>,
}

impl<P: Wire> LaneCodec<P> {
    /// A codec for a stream whose incoming messages belong to `incoming`. Malformed messages are counted in `counters`.
    pub(super) fn new(incoming: Lane, counters: Arc<TransportCounters>) -> Self {
        Self { incoming, counters, protocol: PhantomData }
    }

    /// Encodes `messages` as the body that this side sends: the response at a server, and the request at a client.
    ///
    /// tonic's body keeps its largest buffer until the stream ends, and each peer has streams of its own. So after a large
    /// chunk, a new body takes over. No message is lost, because tonic yields a large chunk before it polls again.
    pub(super) fn body(
        mut self,
        messages: impl Stream<Item = Result<P::Message, Status>> + Send + 'static,
    ) -> Body {
        let messages = Arc::new(Mutex::new(messages.boxed()));
        let mut new_body = move || {
            let messages = Arc::clone(&messages);
            let rest = poll_fn(move |context| {
                messages.lock().expect("no panic while the lock is held").poll_next_unpin(context)
            });
            #[expect(clippy::default_trait_access, reason = "tonic hides the name of this type")]
            let compression = Default::default();
            Body::new(match self.incoming {
                Lane::Request(_) => EncodeBody::new_server(self.encoder(), rest, None, compression, None),
                Lane::Response(_) => EncodeBody::new_client(self.encoder(), rest, None, None),
            })
        };
        let mut body = new_body();
        Body::new(StreamBody::new(poll_fn(move |context| {
            let frame = ready!(Pin::new(&mut body).poll_frame(context));
            if let Some(Ok(frame)) = &frame
                && frame.data_ref().is_some_and(|chunk| chunk.len() >= COALESCED_BYTES)
            {
                body = new_body();
            }
            Poll::Ready(frame)
        })))
    }

    /// Decodes a message. If the encoding is much larger than the message, copies the message out of it.
    ///
    /// A decoded message shares the buffer of `encoded`. Without the copy, a tiny message could keep megabytes of
    /// padding in memory, which no queue limit would count.
    pub(super) fn decode_message(&self, encoded: Bytes) -> Result<P::Message, Status> {
        let length = encoded.len();
        let message = self.decode_shared(encoded)?;
        if length <= 2 * message.size() + PADDING_BYTES {
            return Ok(message);
        }
        // A command of one byte would keep megabytes of unknown fields in memory, which no queue counts.
        let mut unpadded = Vec::new();
        P::encode(message, &mut unpadded);
        self.decode_shared(unpadded.into())
    }

    /// Decodes a message whose byte strings are slices of `encoded`.
    fn decode_shared(&self, encoded: Bytes) -> Result<P::Message, Status> {
        P::decode(self.incoming, encoded).map_err(|malformed| {
            self.counters.refused();
            Status::invalid_argument(format!("{}: {malformed}", P::LANES[self.incoming.number()]))
        })
    }
}

impl<P: Wire> Codec for LaneCodec<P> {
    type Encode = P::Message;
    type Decode = P::Message;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        Self::new(self.incoming, Arc::clone(&self.counters))
    }

    fn decoder(&mut self) -> Self::Decoder {
        Self::new(self.incoming, Arc::clone(&self.counters))
    }
}

impl<P: Wire> Encoder for LaneCodec<P> {
    type Item = P::Message;
    type Error = Status;

    fn encode(&mut self, message: P::Message, buf: &mut EncodeBuf<'_>) -> Result<(), Status> {
        P::encode(message, buf);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, COALESCED_BYTES)
    }
}

impl<P: Wire> Decoder for LaneCodec<P> {
    type Item = P::Message;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<P::Message>, Status> {
        self.decode_message(buf.copy_to_bytes(buf.remaining())).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, COALESCED_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::testing::{Toy, ToyMessage};
    use http_body_util::BodyExt as _;

    use super::*;

    #[tokio::test]
    async fn a_response_frees_the_buffer_of_a_large_message_and_loses_nothing_after_it() {
        let large = ToyMessage::Ask { number: 1, payload: vec![0; COALESCED_BYTES].into() };
        let messages =
            [Ok(large.clone()), Ok(ToyMessage::ask(2)), Ok(large), Err(Status::aborted("the end"))];
        let codec = LaneCodec::<Toy>::new(Lane::Request(0), Arc::default());
        let mut body = codec.body(tokio_stream::iter(messages));
        let mut next = async || body.frame().await.unwrap().unwrap();
        let first = next().await.into_data().unwrap();
        assert!(first.is_unique());
        assert!(next().await.into_data().unwrap().len() > first.len(), "the small message is included");
        let trailers = next().await.into_trailers().unwrap();
        assert_eq!(Status::from_header_map(&trailers).unwrap().message(), "the end");
    }

    #[tokio::test]
    async fn a_request_frees_the_buffer_of_a_large_message_and_ends_without_trailers() {
        let large = ToyMessage::Ask { number: 1, payload: vec![0; COALESCED_BYTES].into() };
        let codec = LaneCodec::<Toy>::new(Lane::Response(0), Arc::default());
        let mut body = codec.body(tokio_stream::once(Ok(large)));
        assert!(body.frame().await.unwrap().unwrap().into_data().unwrap().is_unique());
        assert!(body.frame().await.is_none());
    }

    #[test]
    fn a_small_message_does_not_keep_its_padding_in_memory() {
        let mut padded = Vec::new();
        Toy::encode(ToyMessage::ask(1), &mut padded);
        prost::encoding::bytes::encode(99, &vec![0; 1 << 20], &mut padded);
        let padded = Bytes::from(padded);
        let codec = LaneCodec::<Toy>::new(Lane::Request(0), Arc::default());
        let message = codec.decode_message(padded.clone()).unwrap();
        assert!(padded.is_unique());
        assert_eq!(message, ToyMessage::ask(1));
    }
}
