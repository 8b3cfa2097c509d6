//! [`span`]: the range of keys that a command applies to.

use bytes::Bytes;
use consensusctl_kv::KeyRange;

/// The start and end of the range of a single key, or of all keys that begin with it.
pub(crate) fn span(key: Bytes, prefix: bool) -> (Bytes, Bytes) {
    let KeyRange { key, range_end } =
        if prefix { KeyRange::prefix(key) } else { KeyRange { key, range_end: Bytes::new() } };
    (key, range_end)
}
