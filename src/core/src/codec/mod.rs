//! The canonical binary encoding, used on disk and on the network.
//!
//! Integers are little-endian and have a fixed width; a byte string is its length as a `u32`, then its bytes; an enum
//! is a tag byte, then its fields. Each value has exactly one encoding, so that signed or hashed values can be compared
//! byte by byte. Decoding copies no payload: a [`Bytes`] is a slice of the input buffer.
//!
//! This is not a library such as borsh, because those copy byte strings out of the input, and because existing logs and
//! signatures fix the tags and the limits.

mod impls;

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};
pub use consensusctl_derive::{Decode, Encode};

use crate::text::counted;

/// How deep lists, maps and pointers may nest. Every recursive type recurses through one of them, so no input can
/// overflow the stack.
const MAX_DEPTH: usize = 128;

/// The maximum size of an encoded value that is returned as a copy, so that the encoder's scratch buffer can be reused,
/// in bytes.
const MAX_SCRATCH_BYTES: usize = 16 << 10;

/// The least number of items for which the standard library allocates a list.
const MIN_LIST_CAPACITY: usize = 4;
const MIN_MAP_CAPACITY: usize = 11;

thread_local! {
    /// An empty buffer in which values are encoded before their size is known.
    static SCRATCH: Cell<BytesMut> = Cell::new(BytesMut::new());
}

/// Writes a value in the canonical encoding. Usually derived, together with [`Decode`]:
///
/// ```
/// use std::collections::VecDeque;
///
/// use consensusctl_core::{Decode, Encode};
///
/// #[derive(Debug, PartialEq, Encode, Decode)]
/// struct Queue(VecDeque<String>);
///
/// let queue = Queue(["first".to_owned()].into());
/// assert_eq!(Queue::from_bytes(queue.to_bytes()), Ok(queue));
/// ```
#[diagnostic::on_unimplemented(
    note = "derive `Encode` and `Decode`; floats and hash maps have no canonical encoding, but `BTreeMap` has"
)]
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

    /// Appends the items of a list. `u8` overrides this with a single copy.
    #[doc(hidden)]
    fn encode_items(items: &[Self], buf: &mut BytesMut)
    where
        Self: Sized,
    {
        for item in items {
            item.encode(buf);
        }
    }
}

/// Reads a value in the canonical encoding.
///
/// The input need not be trusted, so two kinds of values are refused even though they can be encoded: those whose
/// lists, maps and pointers nest more than 128 levels deep, and lists of items that take no bytes, such as `vec![()]`.
#[diagnostic::on_unimplemented(
    note = "derive `Encode` and `Decode`; floats and hash maps have no canonical encoding, but `BTreeMap` has"
)]
pub trait Decode: Sized {
    /// Reads the value from the front of `reader`. Arbitrary bytes cause an error, never a panic.
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError>;

    /// Reads a value that must take up all of `bytes`.
    fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        Self::from_bytes_within(bytes, usize::MAX)
    }

    /// Like [`from_bytes`](Self::from_bytes), but refuses a value whose lists and maps would take more than about
    /// `max_memory` bytes. A list of small maps takes dozens of times the size of its encoding.
    fn from_bytes_within(bytes: Bytes, max_memory: usize) -> Result<Self, DecodeError> {
        let mut reader = Reader::within(bytes, max_memory);
        let value = Self::decode(&mut reader)?;
        reader.finish()?;
        Ok(value)
    }

    /// Reads a list with its length. `u8` overrides this with a single copy.
    #[doc(hidden)]
    fn decode_list(reader: &mut Reader) -> Result<Vec<Self>, DecodeError> {
        reader.list()
    }
}

/// An enum whose encoding begins with a tag below 255. A `Result` of such an enum needs no tag of its own: 255 marks an
/// error. Deriving [`Encode`] for an enum implements this trait, too.
pub trait Tagged {}

/// Why bytes are not a value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum DecodeError {
    /// The bytes end before the value does.
    #[error("ends after {}, in the middle of a value", counted(*.0 as u64, "byte", "bytes"))]
    Truncated(usize),
    /// There are extra bytes after the value.
    #[error("{} too many", counted(*.0 as u64, "byte", "bytes"))]
    Trailing(usize),
    /// The tag or field `what` has an invalid `value`.
    #[error("{what} cannot be {value}")]
    Invalid { what: &'static str, value: u64 },
}

/// Reads fields from the front of a buffer.
#[derive(Debug)]
pub struct Reader {
    rest: Bytes,
    total: usize,
    /// The current nesting depth of lists, maps and pointers: see [`container`](Self::container).
    containers: usize,
    /// The current nesting depth of calls to [`recursive`](Self::recursive).
    recursions: usize,
    /// The remaining memory budget for decoded lists, maps and pointers, in bytes.
    memory_left: usize,
}

impl Reader {
    /// Starts at the front of `bytes`.
    pub fn new(bytes: Bytes) -> Self {
        Self::within(bytes, usize::MAX)
    }

    /// Like [`new`](Self::new), but limits the total memory of all decoded values to `max_memory` bytes.
    ///
    /// See [`Decode::from_bytes_within`].
    pub fn within(bytes: Bytes, max_memory: usize) -> Self {
        let total = bytes.len();
        Self { rest: bytes, total, containers: 0, recursions: 0, memory_left: max_memory }
    }

    /// Deducts a collection of `count` items from the memory budget, and fails if the budget is exceeded. A collection
    /// that is not empty is charged for at least `min_count` items.
    fn charge<T>(&mut self, count: usize, min_count: usize) -> Result<(), DecodeError> {
        let capacity = if count == 0 { 0 } else { count.max(min_count) };
        let left = self.memory_left.checked_sub(capacity.saturating_mul(size_of::<T>()));
        self.memory_left =
            left.ok_or(DecodeError::Invalid { what: "the number of items", value: count as u64 })?;
        Ok(())
    }

    #[inline]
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
    #[inline]
    pub fn u8(&mut self) -> Result<u8, DecodeError> {
        self.need(1)?;
        Ok(self.rest.get_u8())
    }

    /// Takes a `u32`.
    #[inline]
    pub fn u32(&mut self) -> Result<u32, DecodeError> {
        self.need(4)?;
        Ok(self.rest.get_u32_le())
    }

    /// Takes a `u64`.
    #[inline]
    pub fn u64(&mut self) -> Result<u64, DecodeError> {
        self.need(8)?;
        Ok(self.rest.get_u64_le())
    }

    /// Takes a byte that must be 0 or 1.
    #[inline]
    pub fn bool(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(DecodeError::Invalid { what: "a flag", value: other.into() }),
        }
    }

    /// Takes a byte string, without copying it.
    #[inline]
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
        self.charge::<T>(count, MIN_LIST_CAPACITY)?;
        self.container(|reader| (0..count).map(|_| reader.item()).collect())
    }

    /// Decodes one item of a list.
    ///
    /// Fails if the item consumes no bytes, because a short input could otherwise describe a list that takes unbounded
    /// time and memory to decode.
    fn item<T: Decode>(&mut self) -> Result<T, DecodeError> {
        let before = self.remaining();
        let item = T::decode(self)?;
        if self.remaining() == before {
            return Err(DecodeError::Invalid { what: "the size of a list item", value: 0 });
        }
        Ok(item)
    }

    /// Takes the entries of a map. Their keys must strictly ascend, so that each map has only one encoding.
    pub(crate) fn entries<K: Decode + Ord, V: Decode>(
        &mut self,
        count: u32,
    ) -> Result<BTreeMap<K, V>, DecodeError> {
        // The nodes of a map are about half full.
        self.charge::<(K, V)>((count as usize).saturating_mul(2), MIN_MAP_CAPACITY)?;
        self.container(|reader| {
            let mut entries = BTreeMap::new();
            for number in 0..count {
                let key = K::decode(reader)?;
                if entries.last_key_value().is_some_and(|(last, _)| *last >= key) {
                    return Err(DecodeError::Invalid {
                        what: "the position of a key in a map",
                        value: number.into(),
                    });
                }
                entries.insert(key, V::decode(reader)?);
            }
            Ok(entries)
        })
    }

    /// Calls `decode` to read the content of a list, map or pointer. Fails if the nesting exceeds [`MAX_DEPTH`].
    fn container<T>(
        &mut self,
        decode: impl FnOnce(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<T, DecodeError> {
        if self.containers >= MAX_DEPTH {
            return Err(DecodeError::Invalid { what: "the depth of a value", value: MAX_DEPTH as u64 + 1 });
        }
        self.containers += 1;
        let value = decode(self);
        self.containers -= 1;
        value
    }

    /// Calls `decode` to read one level of a recursive type.
    ///
    /// Fails if calls to this method, including this call, are nested more than `max_depth` deep. `what` is the name of
    /// the depth in the error message.
    pub fn recursive<T>(
        &mut self,
        what: &'static str,
        max_depth: usize,
        decode: impl FnOnce(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<T, DecodeError> {
        if self.recursions >= max_depth {
            return Err(DecodeError::Invalid { what, value: max_depth as u64 + 1 });
        }
        self.recursions += 1;
        let value = decode(self);
        self.recursions -= 1;
        value
    }
}

/// Appends a byte string with its length.
#[inline]
pub fn put_bytes(buf: &mut BytesMut, bytes: &[u8]) {
    buf.put_u32_le(bytes.len() as u32);
    buf.put_slice(bytes);
}

#[cfg(test)]
mod tests;
