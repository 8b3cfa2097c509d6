//! The encoding of the user's types: `MessagePack`, with the names of fields and variants.

use bytes::{Buf as _, Bytes};
use rmp::Marker;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// How deep the values in a command or a query may nest. A state that stores such values has room to spare.
pub(crate) const MAX_CALL_DEPTH: usize = 32;

/// How deep the values in a state or a reply may nest. Decoding is recursive, and must not overflow the stack.
const MAX_DEPTH: usize = 256;

pub(crate) fn encode(value: &impl Serialize) -> Result<Bytes, String> {
    rmp_serde::to_vec_named(value).map(Bytes::from).map_err(|error| error.to_string())
}

/// Decodes a state or a reply.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    check_depth(bytes, MAX_DEPTH)?;
    rmp_serde::from_slice(bytes).map_err(|error| error.to_string())
}

/// Decodes a command or a query. Returns `None` if that fails, or would skip a field and so change the call's meaning.
pub(crate) fn decode_call<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    check_depth(bytes, MAX_CALL_DEPTH).ok()?;
    let mut is_complete = true;
    let mut input = rmp_serde::Deserializer::from_read_ref(bytes);
    let call = serde_ignored::deserialize(&mut input, |_field| is_complete = false).ok()?;
    is_complete.then_some(call)
}

/// Fails if lists, maps and variants nest more than `max_depth` levels deep. The library's own limit omits variants.
pub(crate) fn check_depth(mut bytes: &[u8], max_depth: usize) -> Result<(), String> {
    // For each open list or map, the number of its values that have yet to begin.
    let mut open = vec![1_u64];
    while let Some(remaining) = open.last_mut() {
        if *remaining == 0 {
            open.pop();
            continue;
        }
        *remaining -= 1;
        let children = skip_head(&mut bytes).ok_or("it ends in the middle of a value")?;
        if children > 0 {
            if open.len() > max_depth {
                return Err(format!("its values nest more than {max_depth} levels deep"));
            }
            open.push(children);
        }
    }
    Ok(())
}

/// Skips a value, but not the values within it. Returns the number of those values; `None` if the bytes end early.
fn skip_head(bytes: &mut &[u8]) -> Option<u64> {
    let marker = Marker::from_u8(bytes.try_get_u8().ok()?);
    let mut length = |width| bytes.try_get_uint(width).ok();
    let content = match marker {
        Marker::FixArray(items) => return Some(items.into()),
        Marker::Array16 => return length(2),
        Marker::Array32 => return length(4),
        Marker::FixMap(entries) => return Some(2 * u64::from(entries)),
        Marker::Map16 => return Some(2 * length(2)?),
        Marker::Map32 => return Some(2 * length(4)?),
        Marker::FixPos(_)
        | Marker::FixNeg(_)
        | Marker::Null
        | Marker::True
        | Marker::False
        | Marker::Reserved => 0,
        Marker::U8 | Marker::I8 => 1,
        Marker::U16 | Marker::I16 | Marker::FixExt1 => 2,
        Marker::FixExt2 => 3,
        Marker::U32 | Marker::I32 | Marker::F32 => 4,
        Marker::FixExt4 => 5,
        Marker::U64 | Marker::I64 | Marker::F64 => 8,
        Marker::FixExt8 => 9,
        Marker::FixExt16 => 17,
        Marker::FixStr(size) => size.into(),
        Marker::Str8 | Marker::Bin8 => length(1)?,
        Marker::Str16 | Marker::Bin16 => length(2)?,
        Marker::Str32 | Marker::Bin32 => length(4)?,
        Marker::Ext8 => 1 + length(1)?,
        Marker::Ext16 => 1 + length(2)?,
        Marker::Ext32 => 1 + length(4)?,
    };
    *bytes = bytes.get(usize::try_from(content).ok()?..)?;
    Some(0)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;

    #[derive(Serialize, Deserialize)]
    enum Filter {
        Not(Box<Filter>),
        All,
    }

    #[test]
    fn nested_variants_cannot_overflow_the_stack() {
        let nested = |depth| [&b"\x81\0".repeat(depth)[..], b"\x01"].concat();
        assert!(decode_call::<Filter>(&nested(MAX_CALL_DEPTH)).is_some());
        assert!(decode_call::<Filter>(&nested(MAX_CALL_DEPTH + 1)).is_none());
        assert!(decode::<Filter>(&nested(MAX_DEPTH)).is_ok());
        assert!(decode::<Filter>(&nested(500_000)).is_err());
    }

    #[test]
    fn values_of_each_size_are_skipped_exactly() {
        for size in [0, 1, 31, 200, 300, 70_000] {
            let map: BTreeMap<_, _> = (0..size as i64).map(|key| (key, -key << 20)).collect();
            let value =
                ("x".repeat(size), vec![true; size], map, (1_u128 << 100, u64::MAX, 0.5_f32, 0.5_f64, ()));
            let bytes = encode(&value).unwrap();
            assert_eq!(check_depth(&bytes, 2), Ok(()));
            assert!(check_depth(&bytes[..bytes.len() - 1], 2).is_err());
        }
    }
}
