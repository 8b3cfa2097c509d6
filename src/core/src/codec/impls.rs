//! The encoding of primitive types and containers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{Decode, DecodeError, Encode, Reader, Tagged, put_bytes};

/// Implements `Encode` and `Decode` for types without parameters, with one expression for each direction.
macro_rules! primitives {
    ($($type:ty: |$value:ident, $buf:ident| $encode:expr, |$reader:ident| $decode:expr;)*) => {$(
        impl Encode for $type {
            #[inline]
            fn encode(&self, $buf: &mut BytesMut) {
                let $value = self;
                $encode;
            }
        }

        impl Decode for $type {
            #[inline]
            fn decode($reader: &mut Reader) -> Result<Self, DecodeError> {
                $decode
            }
        }
    )*};
}

primitives! {
    bool: |flag, buf| buf.put_u8((*flag).into()), |reader| reader.bool();
    u16: |number, buf| buf.put_u16_le(*number), |reader| reader.array().map(Self::from_le_bytes);
    u32: |number, buf| buf.put_u32_le(*number), |reader| reader.u32();
    u64: |number, buf| buf.put_u64_le(*number), |reader| reader.u64();
    i32: |number, buf| buf.put_i32_le(*number), |reader| reader.u32().map(u32::cast_signed);
    i64: |number, buf| buf.put_i64_le(*number), |reader| reader.u64().map(u64::cast_signed);
    usize: |number, buf| buf.put_u64_le(*number as u64), |reader| size(reader);
    Bytes: |bytes, buf| put_bytes(buf, bytes), |reader| reader.bytes();
    String: |string, buf| put_bytes(buf, string.as_bytes()), |reader| text(reader);
}

fn size(reader: &mut Reader) -> Result<usize, DecodeError> {
    let value = reader.u64()?;
    value.try_into().map_err(|_| DecodeError::Invalid { what: "a size on this platform", value })
}

fn text(reader: &mut Reader) -> Result<String, DecodeError> {
    String::from_utf8(reader.bytes()?.to_vec()).map_err(|error| DecodeError::Invalid {
        what: "a text, which must be UTF-8",
        value: error.utf8_error().valid_up_to() as u64,
    })
}

impl Encode for () {
    fn encode(&self, _buf: &mut BytesMut) {}
}

impl Decode for () {
    fn decode(_reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(())
    }
}

impl Encode for u8 {
    #[inline]
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_u8(*self);
    }

    #[inline]
    fn encode_items(items: &[Self], buf: &mut BytesMut) {
        buf.put_slice(items);
    }
}

impl Decode for u8 {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.u8()
    }

    fn decode_list(reader: &mut Reader) -> Result<Vec<Self>, DecodeError> {
        Ok(reader.bytes()?.to_vec())
    }
}

/// An array is encoded as its bytes, without a length.
impl<const N: usize> Encode for [u8; N] {
    #[inline]
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_slice(self);
    }
}

impl<const N: usize> Decode for [u8; N] {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.array()
    }
}

impl<T: Encode> Encode for &[T] {
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_u32_le(self.len() as u32);
        T::encode_items(self, buf);
    }
}

impl<T: Encode> Encode for Vec<T> {
    fn encode(&self, buf: &mut BytesMut) {
        self.as_slice().encode(buf);
    }
}

impl<T: Decode> Decode for Vec<T> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        T::decode_list(reader)
    }
}

impl<T: Encode> Encode for VecDeque<T> {
    fn encode(&self, buf: &mut BytesMut) {
        let (front, back) = self.as_slices();
        buf.put_u32_le(self.len() as u32);
        T::encode_items(front, buf);
        T::encode_items(back, buf);
    }
}

impl<T: Decode> Decode for VecDeque<T> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        T::decode_list(reader).map(Self::from)
    }
}

impl<K: Encode, V: Encode> Encode for BTreeMap<K, V> {
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_u32_le(self.len() as u32);
        for (key, value) in self {
            key.encode(buf);
            value.encode(buf);
        }
    }
}

impl<K: Decode + Ord, V: Decode> Decode for BTreeMap<K, V> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = reader.u32()?;
        reader.entries(count)
    }
}

impl<T: Encode> Encode for BTreeSet<T> {
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_u32_le(self.len() as u32);
        for item in self {
            item.encode(buf);
        }
    }
}

impl<T: Decode + Ord> Decode for BTreeSet<T> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = reader.u32()?;
        Ok(reader.entries::<T, ()>(count)?.into_keys().collect())
    }
}

impl<T: Encode> Encode for Option<T> {
    fn encode(&self, buf: &mut BytesMut) {
        self.is_some().encode(buf);
        if let Some(value) = self {
            value.encode(buf);
        }
    }
}

impl<T: Decode> Decode for Option<T> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.bool()?.then(|| T::decode(reader)).transpose()
    }
}

macro_rules! pointers {
    ($($pointer:ident),*) => {$(
        impl<T: Encode> Encode for $pointer<T> {
            fn encode(&self, buf: &mut BytesMut) {
                T::encode(self, buf);
            }
        }

        impl<T: Decode> Decode for $pointer<T> {
            fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
                reader.charge::<T>(1, 1)?;
                reader.container(T::decode).map(Self::new)
            }
        }
    )*};
}

pointers!(Box, Arc);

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
