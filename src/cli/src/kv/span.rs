//! [`span`]: the range of keys that a command applies to.

use bytes::Bytes;

/// The start and end of the range of a single key, or of all keys that begin with it.
pub(crate) fn span(key: Bytes, prefix: bool) -> (Bytes, Bytes) {
    /// As a start, the smallest key; as an end, no end.
    const NUL: Bytes = Bytes::from_static(b"\0");
    if !prefix {
        return (key, Bytes::new());
    }
    // The first key after all that begin with `key`: increment its last byte that is not 0xff, and drop the bytes after
    // it.
    let Some(last) = key.iter().rposition(|&byte| byte < u8::MAX) else {
        return (if key.is_empty() { NUL } else { key }, NUL);
    };
    let mut end = key[..=last].to_vec();
    end[last] += 1;
    (key, end.into())
}
