//! Walks over encoded values without knowing their types.

use bytes::Buf as _;
use rmp::Marker;

/// The outermost level of an encoded value. The values within it stay encoded.
pub(super) enum Shape<'a> {
    Scalar,
    List(Vec<&'a [u8]>),
    Map(Vec<(&'a [u8], &'a [u8])>),
}

impl<'a> Shape<'a> {
    /// The shape of a `value` that has passed [`check_depth`].
    pub(super) fn of(value: &'a [u8]) -> Self {
        let mut rest = value;
        let count = skip_head(&mut rest).unwrap_or_default();
        let children = (0..count).map_while(|_| take_value(&mut rest));
        match value.first().copied().map(Marker::from_u8) {
            Some(Marker::FixArray(_) | Marker::Array16 | Marker::Array32) => Self::List(children.collect()),
            Some(Marker::FixMap(_) | Marker::Map16 | Marker::Map32) => {
                let children: Vec<_> = children.collect();
                Self::Map(children.as_chunks().0.iter().map(|&[key, value]| (key, value)).collect())
            }
            _ => Self::Scalar,
        }
    }
}

/// The string with which `bytes` begin; `None` if they begin with another kind of value.
pub(super) fn text(bytes: &[u8]) -> Option<&str> {
    let (text, _rest) = rmp::decode::read_str_from_slice(bytes).ok()?;
    Some(text)
}

/// Splits off the first value, with all values within it; `None` if the bytes end early.
fn take_value<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let all = *bytes;
    let mut remaining = 1;
    while remaining > 0 {
        remaining = remaining - 1 + skip_head(bytes)?;
    }
    Some(&all[..all.len() - bytes.len()])
}

/// Fails if lists, maps and variants nest more than `max_depth` levels deep. The library's own limit omits variants.
pub(super) fn check_depth(mut bytes: &[u8], max_depth: usize) -> Result<(), String> {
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
