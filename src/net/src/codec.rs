//! [`ProstCodec`]: how messages become bytes in calls.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstDecoder, ProstEncoder};

/// The initial size of a call's encoding and decoding buffers, and the step by which they grow, in bytes.
///
/// Most messages are smaller. With tonic's default of 8 KiB, the buffers of a thousand concurrent calls would not fit
/// into the processor's caches.
const BUFFER_BYTES: usize = 512;

/// How many bytes of ready messages a stream sends together.
const COALESCED_BYTES: usize = 32 << 10;

/// tonic's protobuf codec, with smaller buffers than the default.
#[derive(Debug)]
pub struct ProstCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for ProstCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> Codec for ProstCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> ProstEncoder<T> {
        ProstEncoder::new(BufferSettings::new(BUFFER_BYTES, COALESCED_BYTES))
    }

    fn decoder(&mut self) -> ProstDecoder<U> {
        ProstDecoder::new(BufferSettings::new(BUFFER_BYTES, COALESCED_BYTES))
    }
}
