//! [`Version`]: the state of a key from one write to the next.

use bytes::Bytes;
use consensusctl_core::{Decode, Digest, Encode};
use triomphe::ThinArc;

use crate::hash::{Domain, Hasher};
use crate::types::key::Key;
use crate::types::response::KeyValue;

/// When a version was written: the revision, and its position among the writes of that revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) struct Moment {
    pub(crate) revision: i64,
    pub(crate) sub: u32,
}

impl Moment {
    /// The first write of a revision.
    pub(crate) const fn start_of(revision: i64) -> Self {
        Self { revision, sub: 0 }
    }
}

/// What a version consists of, apart from its key. `V` is the value, or a reference to it.
#[derive(Clone, Copy, Debug, PartialEq, Encode, Decode)]
pub(crate) struct Content<V> {
    pub(crate) at: Moment,
    /// The revision that created the key; zero in a tombstone.
    pub(crate) create: i64,
    /// The number of writes since the key was created; zero in a tombstone.
    pub(crate) count: i64,
    /// The value. `None` is a tombstone: the key was deleted.
    pub(crate) value: Option<V>,
    /// The lease that the key was attached to; 0 if there was none.
    pub(crate) lease: i64,
}

/// The size in bytes from which a value gets an allocation of its own. The sizes of large values are often powers of
/// two. A header would push such a value into the allocator's next size class, which is a quarter larger.
const LARGE_VALUE: usize = 1024;

/// One stored version of a key.
///
/// The metadata and the value are in a single allocation, unless the value is large. Clones share the allocation.
#[derive(Clone, Debug)]
pub(crate) struct Version(ThinArc<VersionHeader, u8>);

/// The fields that precede the value in a version's allocation. The two parts of the [`Moment`] are separate fields, so
/// that no space is lost to that struct's padding.
#[derive(Debug)]
struct VersionHeader {
    key: Key,
    revision: i64,
    sub: u32,
    has_value: bool,
    create: i64,
    count: i64,
    extra: Option<Box<Extra>>,
}

/// The fields that most versions do not need: a lease, and a large value.
#[derive(Debug)]
struct Extra {
    lease: i64,
    /// The value if it is large; otherwise empty.
    value: Box<[u8]>,
}

/// Exposes a version's value as bytes, so that a reply can share the value without copying it.
struct Value(Version);

impl AsRef<[u8]> for Value {
    fn as_ref(&self) -> &[u8] {
        self.0.value().unwrap_or_default()
    }
}

impl Version {
    /// Creates a version with a copy of the value. A slice would keep the whole message that contains the value in
    /// memory.
    pub(crate) fn new(key: Key, content: &Content<impl AsRef<[u8]>>) -> Self {
        let Content { at: Moment { revision, sub }, create, count, lease, .. } = *content;
        let (small, large): (&[u8], &[u8]) =
            if content.bytes().len() < LARGE_VALUE { (content.bytes(), &[]) } else { (&[], content.bytes()) };
        let extra = (lease != 0 || !large.is_empty()).then(|| Box::new(Extra { lease, value: large.into() }));
        let header =
            VersionHeader { key, revision, sub, has_value: content.value.is_some(), create, count, extra };
        Self(ThinArc::from_header_and_slice(header, small))
    }

    pub(crate) fn key(&self) -> &Key {
        &self.0.header.header.key
    }

    pub(crate) fn content(&self) -> Content<&[u8]> {
        let VersionHeader { revision, sub, has_value, create, count, ref extra, .. } = self.0.header.header;
        let large = extra.as_ref().map(|extra| &*extra.value).filter(|value| !value.is_empty());
        Content {
            at: Moment { revision, sub },
            create,
            count,
            value: has_value.then_some(large.unwrap_or(&self.0.slice)),
            lease: extra.as_ref().map_or(0, |extra| extra.lease),
        }
    }

    pub(crate) fn at(&self) -> Moment {
        let VersionHeader { revision, sub, .. } = self.0.header.header;
        Moment { revision, sub }
    }

    /// The version's value; `None` for a tombstone.
    pub(crate) fn value(&self) -> Option<&[u8]> {
        self.content().value
    }

    /// The key as of this version; `None` for a tombstone.
    pub(crate) fn key_value(&self) -> Option<KeyValue> {
        let Content { at, create, count, value, lease } = self.content();
        value.map(|_| KeyValue {
            key: self.key().share(),
            create_revision: create,
            mod_revision: at.revision,
            version: count,
            value: Bytes::from_owner(Value(self.clone())),
            lease,
        })
    }

    /// The size of the version in a snapshot, in bytes.
    pub(crate) fn weight(&self) -> usize {
        37 + self.value().map_or(0, |value| 4 + value.len())
    }
}

impl<V: AsRef<[u8]>> Content<V> {
    /// The value, which is empty in a tombstone.
    fn bytes(&self) -> &[u8] {
        self.value.as_ref().map_or(&[], V::as_ref)
    }

    /// Extends a key's hash chain by this version. `chain` is the hash of the earlier versions.
    pub(crate) fn link(&self, chain: &Digest) -> Digest {
        let mut fixed = [0; 37];
        fixed[..8].copy_from_slice(&self.at.revision.to_le_bytes());
        fixed[8..12].copy_from_slice(&self.at.sub.to_le_bytes());
        fixed[12..20].copy_from_slice(&self.create.to_le_bytes());
        fixed[20..28].copy_from_slice(&self.count.to_le_bytes());
        fixed[28] = self.value.is_some().into();
        fixed[29..].copy_from_slice(&self.lease.to_le_bytes());
        Hasher::new(Domain::Version).digest(chain).bytes(&fixed).bytes(self.bytes()).finish()
    }
}
