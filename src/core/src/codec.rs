//! The canonical binary encoding, used on disk and on the network.
//!
//! Integers are little-endian and have a fixed width; a byte string is its length as a `u32`, then its bytes; an enum
//! is a tag byte, then its fields. Each value has exactly one encoding, so that signed or hashed values can be compared
//! byte by byte. Decoding copies no payload: byte strings are slices of the input buffer.

use std::cell::Cell;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::Outcome;
use crate::text::counted;
use crate::types::{DataId, Digest, Epoch, Index, Lsn, NodeId, RequestId, WallTime};

/// Larger encodings are not copied.
const MAX_SCRATCH_BYTES: usize = 16 << 10;

thread_local! {
    /// An empty buffer in which values are encoded before their size is known.
    static SCRATCH: Cell<BytesMut> = Cell::new(BytesMut::new());
}

/// Writes a value in the canonical encoding.
pub trait Encode {
    /// Appends the value to `buf`.
    fn encode(&self, buf: &mut BytesMut);

    /// Returns the value's encoding in a new buffer.
    fn to_bytes(&self) -> Bytes {
        // A new buffer would grow several times while it is filled.
        let mut buf = SCRATCH.take();
        self.encode(&mut buf);
        if buf.len() > MAX_SCRATCH_BYTES {
            return buf.freeze();
        }
        let bytes = Bytes::copy_from_slice(&buf);
        buf.clear();
        SCRATCH.set(buf);
        bytes
    }
}

/// Reads a value in the canonical encoding.
pub trait Decode: Sized {
    /// Reads the value from the front of `reader`. Arbitrary bytes cause an error, never a panic.
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError>;

    /// Reads a value that must take up all of `bytes`.
    fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let value = Self::decode(&mut reader)?;
        reader.finish()?;
        Ok(value)
    }
}

/// Why bytes are not a value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes end before the value does.
    #[error("ends after {}, in the middle of a value", counted(*.0 as u64, "byte", "bytes"))]
    Truncated(usize),
    /// There are extra bytes after the value.
    #[error("{} too many", counted(*.0 as u64, "byte", "bytes"))]
    Trailing(usize),
    /// A tag or a field has a value that does not exist.
    #[error("{what} cannot be {value}")]
    Invalid {
        /// The field.
        what: &'static str,
        /// The invalid value.
        value: u64,
    },
}

/// Reads fields from the front of a buffer.
#[derive(Debug)]
pub struct Reader {
    rest: Bytes,
    total: usize,
}

impl Reader {
    /// Starts at the front of `bytes`.
    pub fn new(bytes: Bytes) -> Self {
        let total = bytes.len();
        Self { rest: bytes, total }
    }

    fn need(&self, count: usize) -> Result<(), DecodeError> {
        if self.rest.len() < count { Err(DecodeError::Truncated(self.total)) } else { Ok(()) }
    }

    /// The number of bytes left. Also an upper bound for the number of items that can follow: check it before
    /// allocating memory for them.
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Fails if there are bytes left.
    pub fn finish(self) -> Result<(), DecodeError> {
        if self.rest.is_empty() { Ok(()) } else { Err(DecodeError::Trailing(self.rest.len())) }
    }

    /// Takes one byte.
    pub fn u8(&mut self) -> Result<u8, DecodeError> {
        self.need(1)?;
        Ok(self.rest.get_u8())
    }

    /// Takes a `u32`.
    pub fn u32(&mut self) -> Result<u32, DecodeError> {
        self.need(4)?;
        Ok(self.rest.get_u32_le())
    }

    /// Takes a `u64`.
    pub fn u64(&mut self) -> Result<u64, DecodeError> {
        self.need(8)?;
        Ok(self.rest.get_u64_le())
    }

    /// Takes a byte that must be 0 or 1.
    pub fn bool(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(DecodeError::Invalid { what: "a flag", value: other.into() }),
        }
    }

    /// Takes a byte string, without copying it.
    pub fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        let length = self.u32()? as usize;
        self.need(length)?;
        Ok(self.rest.split_to(length))
    }

    /// Takes `N` bytes.
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        self.need(N)?;
        let mut bytes = [0; N];
        self.rest.copy_to_slice(&mut bytes);
        Ok(bytes)
    }

    /// Takes a list with its length. The length is checked against the remaining bytes before any memory is allocated.
    pub fn list<T: Decode>(&mut self) -> Result<Vec<T>, DecodeError> {
        let count = self.u32()? as usize;
        self.need(count)?;
        (0..count).map(|_| T::decode(self)).collect()
    }
}

/// Appends a byte string with its length.
pub fn put_bytes(buf: &mut BytesMut, bytes: &[u8]) {
    buf.put_u32_le(bytes.len() as u32);
    buf.put_slice(bytes);
}

/// Appends a list with its length.
pub fn put_list<T: Encode>(buf: &mut BytesMut, items: &[T]) {
    buf.put_u32_le(items.len() as u32);
    for item in items {
        item.encode(buf);
    }
}

macro_rules! counters_as_u64 {
    ($($name:ident),*) => {$(
        impl Encode for $name {
            fn encode(&self, buf: &mut BytesMut) {
                buf.put_u64_le(self.0);
            }
        }

        impl Decode for $name {
            fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
                reader.u64().map(Self)
            }
        }
    )*};
}

counters_as_u64!(NodeId, DataId, Index, Epoch, Lsn, WallTime);

impl Encode for Digest {
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_slice(&self.0);
    }
}

impl Decode for Digest {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.array().map(Self)
    }
}

impl Encode for RequestId {
    fn encode(&self, buf: &mut BytesMut) {
        self.origin.encode(buf);
        buf.put_u64_le(self.incarnation);
        buf.put_u64_le(self.counter);
    }
}

impl Decode for RequestId {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { origin: NodeId::decode(reader)?, incarnation: reader.u64()?, counter: reader.u64()? })
    }
}

impl Encode for u64 {
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_u64_le(*self);
    }
}

impl Decode for u64 {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.u64()
    }
}

impl Encode for Bytes {
    fn encode(&self, buf: &mut BytesMut) {
        put_bytes(buf, self);
    }
}

impl Decode for Bytes {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.bytes()
    }
}

impl<A: Encode, B: Encode> Encode for (A, B) {
    fn encode(&self, buf: &mut BytesMut) {
        self.0.encode(buf);
        self.1.encode(buf);
    }
}

impl<A: Decode, B: Decode> Decode for (A, B) {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok((A::decode(reader)?, B::decode(reader)?))
    }
}

/// An enum whose encoding begins with a tag below 255. A `Result` of it needs no tag of its own: 255 marks an error.
pub trait Tagged {}

const ERROR_TAG: u8 = 255;

impl<T: Encode + Tagged, E: Encode> Encode for Result<T, E> {
    fn encode(&self, buf: &mut BytesMut) {
        match self {
            Ok(value) => value.encode(buf),
            Err(error) => {
                buf.put_u8(ERROR_TAG);
                error.encode(buf);
            }
        }
    }
}

impl<T: Decode + Tagged, E: Decode> Decode for Result<T, E> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        if reader.rest.first() != Some(&ERROR_TAG) {
            return T::decode(reader).map(Ok);
        }
        reader.rest.advance(1);
        E::decode(reader).map(Err)
    }
}

impl Encode for Outcome {
    fn encode(&self, buf: &mut BytesMut) {
        match self {
            Self::Forgotten => buf.put_u8(0),
            Self::Answered(answer) => {
                buf.put_u8(1);
                put_bytes(buf, answer);
            }
            Self::LifeEnded { newest } => {
                buf.put_u8(2);
                buf.put_u64_le(*newest);
            }
        }
    }
}

impl Decode for Outcome {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::Forgotten,
            1 => Self::Answered(reader.bytes()?),
            2 => Self::LifeEnded { newest: reader.u64()? },
            other => return Err(DecodeError::Invalid { what: "an outcome", value: other.into() }),
        })
    }
}
