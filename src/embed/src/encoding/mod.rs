//! The encoding of the user's types: `MessagePack`, with the names of fields and variants.
//!
//! serde promises neither that a type reads what it has written, nor that it reports what it ignores. So both sides
//! check:
//!
//! - [`encode`] reads its result back, and fails unless it gets the same value.
//! - [`decode`] fails if the type drops a part of the bytes, as the type of another version may.

mod loss;
#[cfg(test)]
mod tests;
mod values;
mod writer;

use std::mem::discriminant;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::loss::check_complete;
use self::values::check_depth;
use self::writer::{Flattened, Style, Written, write};

/// How deep the values in a command or a query may nest. A state that stores such values has room to spare.
const MAX_CALL_DEPTH: usize = 32;

/// How deep the values in a state or a reply may nest. Decoding is recursive, and must not overflow the stack.
const MAX_DEPTH: usize = 256;

/// Precedes a value that must be read in the human-readable style. `MessagePack` never uses this byte.
const HUMAN_READABLE_MARK: u8 = 0xc1;

/// How often a flattened map must keep its order to prove that it is no hash map. A hash map passes each round with a
/// probability of about one half at most.
const ORDER_ROUNDS: usize = 48;

/// The styles in which a value is written and read.
///
/// Types such as `IpAddr` have a compact and a human-readable style. Within a tagged enum, an untagged enum or a
/// flattened field, serde reads only the human-readable style, whatever the format asks for.
#[derive(Clone, Copy)]
struct Form {
    writer: Style,
    reader: Style,
}

const COMPACT: Form = Form { writer: Style::Compact, reader: Style::Compact };
/// For a value that has such types only where serde reads the human-readable style anyway. It needs no mark.
const UNMARKED: Form = Form { writer: Style::HumanReadable, reader: Style::Compact };
const HUMAN_READABLE: Form = Form { writer: Style::HumanReadable, reader: Style::HumanReadable };

/// A value that is known to read back.
pub(crate) struct Encoded {
    pub(crate) bytes: Bytes,
    /// Whether the copy that was read back has the same bytes, and not just the same parts in another order.
    pub(crate) is_canonical: bool,
}

/// Encodes a value in the first form that reads back. Equal hash maps and hash sets get equal bytes.
pub(crate) fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Result<Encoded, String> {
    encode_as(value, COMPACT)
        .or_else(|_| encode_as(value, UNMARKED))
        .or_else(|_| encode_as(value, HUMAN_READABLE))
}

/// Encodes a command or a query.
pub(crate) fn encode_call<T: Serialize + DeserializeOwned>(call: &T) -> Result<Bytes, String> {
    let bytes = encode(call)?.bytes;
    decode_call::<T>(&bytes, Checks::All)?;
    Ok(bytes)
}

/// Encodes the reply to a call that asks for these `checks`.
pub(crate) fn encode_reply<T: Serialize + DeserializeOwned>(
    reply: &T,
    checks: Checks,
) -> Result<Bytes, String> {
    match checks {
        Checks::All => Ok(encode(reply)?.bytes),
        Checks::Basic => match encode_as(reply, COMPACT) {
            Ok(encoded) => Ok(encoded.bytes),
            Err(_) => Ok(write(reply, Style::Compact, Flattened::AsGiven)?.bytes.into()),
        },
    }
}

fn encode_as<T: Serialize + DeserializeOwned>(value: &T, form: Form) -> Result<Encoded, String> {
    let mut written = write(value, form.writer, Flattened::Sorted)?;
    let mut order = Flattened::Sorted;
    if written.has_sorted_flattened {
        // serde hides the type of a flattened map. If that type keeps its order, the order is part of the value.
        let as_given = write(value, form.writer, Flattened::AsGiven)?;
        let keeps_order = |_| read_back::<T>(&as_given, form, Flattened::AsGiven).as_ref() == Ok(&as_given);
        if (0..ORDER_ROUNDS).all(keeps_order) {
            written = as_given;
            order = Flattened::AsGiven;
        }
    }
    check_depth(&written.bytes, MAX_DEPTH)?;
    let value_read = read::<T>(&written.bytes, form.reader)?;
    let copy = write(&value_read, form.writer, order)?;
    if copy.empty_options != written.empty_options {
        return Err("`Some(None)` or `Some(())` is read back as `None`: use an enum instead".to_owned());
    }
    let is_same_variant = discriminant(&value_read) == discriminant(value);
    let is_canonical = copy.bytes == written.bytes;
    if !is_canonical {
        // The same check as at every later reading.
        complete(value_read, &written.bytes, form.reader)?;
        if !loss::differ_only_in_order(&written.bytes, &copy.bytes) {
            return Err("it is read back as another value".to_owned());
        }
    }
    if !is_same_variant {
        return Err("it is read back as another variant: give the enum a tag".to_owned());
    }
    if form.reader == Style::HumanReadable {
        written.bytes.insert(0, HUMAN_READABLE_MARK);
    }
    Ok(Encoded { bytes: written.bytes.into(), is_canonical })
}

fn read_back<T: Serialize + DeserializeOwned>(
    written: &Written,
    form: Form,
    order: Flattened,
) -> Result<Written, String> {
    check_depth(&written.bytes, MAX_DEPTH)?;
    write(&read::<T>(&written.bytes, form.reader)?, form.writer, order)
}

/// Decodes a state or a reply. Fails if that would drop a part of it.
pub(crate) fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let (bytes, style) = strip_mark(bytes);
    check_depth(bytes, MAX_DEPTH)?;
    complete(read(bytes, style)?, bytes, style)
}

/// How strictly a call is decoded. The call itself says so, because every later replay must have the same result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Checks {
    /// The call is refused only for the ignored fields that serde reports. Logs of version 0.3.0 contain such calls.
    Basic,
    /// The call is refused if any part of it would be dropped, and its reply must read back.
    All,
}

/// Decodes a command or a query.
pub(crate) fn decode_call<T: Serialize + DeserializeOwned>(
    bytes: &[u8],
    checks: Checks,
) -> Result<T, String> {
    let (bytes, style) = if checks == Checks::All { strip_mark(bytes) } else { (bytes, Style::Compact) };
    check_depth(bytes, MAX_CALL_DEPTH)?;
    let mut ignored = None;
    let note = |field: serde_ignored::Path<'_>| {
        ignored.get_or_insert_with(|| field.to_string());
    };
    let mut input = rmp_serde::Deserializer::from_read_ref(bytes);
    let call = match style {
        Style::Compact => serde_ignored::deserialize(&mut input, note),
        Style::HumanReadable => serde_ignored::deserialize(&mut input.with_human_readable(), note),
    };
    let call = call.map_err(|error| error.to_string())?;
    if let Some(field) = ignored {
        return Err(format!("`{field}` is dropped when it is read"));
    }
    if checks == Checks::All { complete(call, bytes, style) } else { Ok(call) }
}

/// Returns `value`, unless it lacks a part of the `bytes` from which it was read in the style `reader`.
fn complete<T: Serialize + DeserializeOwned>(value: T, bytes: &[u8], reader: Style) -> Result<T, String> {
    let kept = write(&value, reader, Flattened::Sorted)?.bytes;
    let is_unmarked_form =
        || write(&value, UNMARKED.writer, Flattened::Sorted).is_ok_and(|written| written.bytes == bytes);
    if kept != bytes && !is_unmarked_form() {
        check_complete(bytes, &kept, &|bytes| rewrite::<T>(bytes, reader))?;
    }
    Ok(value)
}

/// Reads a value and writes it again; `None` if either fails.
fn rewrite<T: Serialize + DeserializeOwned>(bytes: &[u8], style: Style) -> Option<Vec<u8>> {
    let value: T = read(bytes, style).ok()?;
    Some(write(&value, style, Flattened::Sorted).ok()?.bytes)
}

fn read<T: DeserializeOwned>(bytes: &[u8], style: Style) -> Result<T, String> {
    let mut input = rmp_serde::Deserializer::from_read_ref(bytes);
    let value = match style {
        Style::Compact => T::deserialize(&mut input),
        Style::HumanReadable => T::deserialize(&mut input.with_human_readable()),
    };
    value.map_err(|error| error.to_string())
}

/// Returns the bytes of the value itself, and the style in which to read them.
fn strip_mark(bytes: &[u8]) -> (&[u8], Style) {
    match bytes {
        [HUMAN_READABLE_MARK, value @ ..] => (value, Style::HumanReadable),
        value => (value, Style::Compact),
    }
}
