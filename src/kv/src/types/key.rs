//! [`Key`]: a key that all places in the store share.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::Deref;

use bytes::Bytes;
use triomphe::ThinArc;

/// A key, shared by its versions, the index and the list of writes. A key has the size of a single pointer, because the
/// store holds at least three references to each key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Key(ThinArc<(), u8>);

impl Key {
    /// The key as bytes that share its memory. With copies, a reply could take many times the store's memory.
    pub(crate) fn share(&self) -> Bytes {
        Bytes::from_owner(self.clone())
    }
}

impl AsRef<[u8]> for Key {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl From<&[u8]> for Key {
    fn from(key: &[u8]) -> Self {
        Self(ThinArc::from_header_and_slice((), key))
    }
}

impl Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0.slice
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        self[..].cmp(&other[..])
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
