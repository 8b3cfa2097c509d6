//! One key and its past versions.

use std::ops::{AddAssign, SubAssign};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use consensusctl_core::{Decode, DecodeError, Digest, Encode, Reader, probe, put_bytes};

use super::version::{Content, Moment, Version};
use crate::types::key::Key;
use crate::{Change, KeyValue};

/// The number of versions in a full chunk. The versions of a chunk share one allocation.
const VERSIONS_PER_CHUNK: usize = 64;

/// The memory overhead that is counted for each stored value, in bytes.
pub(crate) const VALUE_MEMORY: u64 = 256;

/// All versions of a key except the newest, stored in chunks.
///
/// Full chunks are shared between clones. The first write to a key after a snapshot therefore copies only the versions
/// in the unfinished chunk, however long the history is.
#[derive(Clone, Debug, Default)]
struct Past {
    full: Vec<Arc<[Version]>>,
    open: Vec<Version>,
}

impl Past {
    fn len(&self) -> usize {
        self.full.len() * VERSIONS_PER_CHUNK + self.open.len()
    }

    fn push(&mut self, version: Version) {
        if self.open.capacity() == 0 {
            // Most keys that have a past have a short one.
            self.open.reserve_exact(1);
        }
        self.open.push(version);
        if self.open.len() == VERSIONS_PER_CHUNK {
            probe!("the history of a key fills a chunk");
            self.full.push(self.open.drain(..).collect());
        }
    }

    fn get(&self, number: usize) -> Option<&Version> {
        match self.full.get(number / VERSIONS_PER_CHUNK) {
            Some(chunk) => chunk.get(number % VERSIONS_PER_CHUNK),
            None => self.open.get(number - self.full.len() * VERSIONS_PER_CHUNK),
        }
    }

    fn iter(&self) -> impl Iterator<Item = &Version> {
        self.full.iter().flat_map(|chunk| chunk.iter()).chain(&self.open)
    }
}

/// The versions of one key, oldest first.
///
/// The history starts with a tombstone only if the key was deleted at exactly the revision to which the store is
/// compacted.
#[derive(Clone, Debug)]
pub(crate) struct History {
    last: Version,
    /// The versions before the last: none for most keys.
    older: Option<Arc<Past>>,
}

impl History {
    /// A history of one version.
    pub(crate) fn new(version: Version) -> Self {
        Self { last: version, older: None }
    }

    /// A history of these versions, the oldest first; `None` if there are none.
    pub(crate) fn of(versions: impl IntoIterator<Item = Version>) -> Option<Self> {
        let mut versions = versions.into_iter();
        let mut history = Self::new(versions.next()?);
        versions.for_each(|version| history.push(version));
        Some(history)
    }

    /// Computes the hash chain over all versions, oldest first, starting from the key's hash, `start`. Extending the
    /// chain by a new version costs one hash, however long the history is.
    pub(crate) fn chain(&self, start: &Digest) -> Digest {
        self.versions().fold(*start, |chain, version| version.content().link(&chain))
    }

    pub(crate) fn key(&self) -> &Key {
        self.last.key()
    }

    pub(crate) fn last(&self) -> &Version {
        &self.last
    }

    pub(crate) fn push(&mut self, version: Version) {
        let previous = std::mem::replace(&mut self.last, version);
        Arc::make_mut(self.older.get_or_insert_default()).push(previous);
    }

    pub(crate) fn versions(&self) -> impl Iterator<Item = &Version> {
        self.older.iter().flat_map(|older| older.iter()).chain(std::iter::once(&self.last))
    }

    /// The number of versions.
    pub(crate) fn len(&self) -> usize {
        self.older.as_ref().map_or(0, |older| older.len()) + 1
    }

    /// The version with this number, counted from the oldest.
    pub(crate) fn version(&self, number: usize) -> &Version {
        self.older.as_ref().and_then(|older| older.get(number)).unwrap_or(&self.last)
    }

    /// The number of versions written at or before `revision`.
    fn count_until(&self, revision: i64) -> usize {
        let older = self.older.as_ref().map_or(0, |older| older.len());
        if self.last.at().revision <= revision {
            return older + 1;
        }
        let mut low = 0;
        let mut high = older;
        while low < high {
            let middle = low.midpoint(high);
            if self.version(middle).at().revision <= revision {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// The version as of `revision`, which may be a tombstone; `None` if the key had not been written yet.
    fn version_at(&self, revision: i64) -> Option<&Version> {
        self.count_until(revision).checked_sub(1).map(|number| self.version(number))
    }

    /// Whether the key existed as of `revision`.
    pub(crate) fn exists_at(&self, revision: i64) -> bool {
        self.version_at(revision).is_some_and(|version| version.value().is_some())
    }

    /// The key as of `revision`; `None` if it did not exist then.
    pub(crate) fn at(&self, revision: i64) -> Option<KeyValue> {
        self.version_at(revision)?.key_value()
    }

    /// When the key was written, from the moment `from` on.
    pub(crate) fn moments_from(&self, from: Moment) -> impl Iterator<Item = Moment> {
        let numbers = self.count_until(from.revision.saturating_sub(1))..self.len();
        numbers.map(|number| self.version(number).at()).skip_while(move |at| *at < from)
    }

    /// The write at `at`, as watches see it.
    pub(crate) fn change(&self, at: Moment) -> Option<Change> {
        let number =
            (0..self.count_until(at.revision)).rev().find(|number| self.version(*number).at() == at)?;
        let version = self.version(number);
        let is_deletion = version.value().is_none();
        let deleted =
            || KeyValue { key: self.key().share(), mod_revision: at.revision, ..KeyValue::default() };
        Some(Change {
            is_deletion,
            kv: version.key_value().unwrap_or_else(deleted),
            // A transaction may write a key several times. The previous value is the one before the transaction.
            prev_kv: if is_deletion || version.content().create < at.revision {
                self.at(at.revision - 1)
            } else {
                None
            },
        })
    }

    /// Returns which versions of this key a compaction at `revision` would remove.
    ///
    /// Versions from `revision` on are kept, because a watch may start at `revision`. An older version is kept only if
    /// it is still the key's value at `revision`.
    pub(crate) fn compaction(&self, revision: i64) -> Compaction {
        let older = self.count_until(revision - 1);
        let Some(newest) = older.checked_sub(1) else { return Compaction::Nothing };
        let is_visible = self.version(newest).value().is_some() && self.count_until(revision) == older;
        let dropped = older - usize::from(is_visible);
        if dropped == 0 {
            Compaction::Nothing
        } else if dropped > self.older.as_ref().map_or(0, |older| older.len()) {
            Compaction::Everything
        } else {
            Compaction::Oldest(dropped)
        }
    }

    /// Drops the oldest `count` versions, but never all of them.
    pub(crate) fn drop_oldest(&mut self, count: usize) {
        let mut rest = Past::default();
        let older = self.older.take().unwrap_or_default();
        older.iter().skip(count).for_each(|version| rest.push(version.clone()));
        self.older = (rest.len() > 0).then(|| Arc::new(rest));
    }

    /// The size of the key and all its values.
    pub(crate) fn size(&self) -> Size {
        let mut size = Size { bytes: self.key().len() as u64, overhead: 0 };
        self.versions().for_each(|version| size += Size::of(version));
        size
    }

    /// The size of the history in a snapshot, in bytes.
    pub(crate) fn weight(&self) -> usize {
        8 + self.key().len() + self.versions().map(Version::weight).sum::<usize>()
    }
}

/// The size of a set of stored keys and values, and their memory overhead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Size {
    /// The size of keys and values, in bytes.
    pub(crate) bytes: u64,
    /// The memory that values take in addition to their content, in bytes.
    overhead: u64,
}

impl Size {
    /// The size of a version's value, if it has one.
    pub(crate) fn of(version: &Version) -> Self {
        version.value().map_or_else(Self::default, |value| Self::of_value(value.len()))
    }

    /// The size of a value of this length, including an estimate of the allocator's overhead.
    ///
    /// The estimate assumes four size classes for each power of two, and that unused pages cost nothing. The formula
    /// must not change, because all replicas must reach the same decisions about the quota.
    pub(crate) fn of_value(length: usize) -> Self {
        let class = (length.next_power_of_two() / 8).clamp(1, 4096);
        Self {
            bytes: length as u64,
            overhead: (length.next_multiple_of(class) - length) as u64 + VALUE_MEMORY,
        }
    }

    pub(crate) fn memory(self) -> u64 {
        self.bytes + self.overhead
    }
}

impl AddAssign for Size {
    fn add_assign(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.overhead += other.overhead;
    }
}

impl SubAssign for Size {
    fn sub_assign(&mut self, other: Self) {
        self.bytes -= other.bytes;
        self.overhead -= other.overhead;
    }
}

/// What a compaction does to a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Compaction {
    /// All versions stay.
    Nothing,
    /// The given number of oldest versions is dropped; the other versions stay.
    Oldest(usize),
    /// All versions are dropped, and the key with them.
    Everything,
}

impl Encode for History {
    fn encode(&self, buf: &mut BytesMut) {
        put_bytes(buf, self.key());
        buf.put_u32_le(self.len() as u32);
        self.versions().for_each(|version| version.content().encode(buf));
    }
}

impl Decode for History {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let key = Key::from(&reader.bytes()?[..]);
        let count = reader.u32()?;
        if count == 0 {
            return Err(DecodeError::Invalid { what: "the number of a key's versions", value: 0 });
        }
        let mut history = Self::new(Version::new(key, &Content::<Bytes>::decode(reader)?));
        for _ in 1..count {
            history.push(Version::new(history.key().clone(), &Content::<Bytes>::decode(reader)?));
        }
        Ok(history)
    }
}

/// Ignores how the versions are divided into chunks.
impl PartialEq for History {
    fn eq(&self, other: &Self) -> bool {
        let own = self.versions().map(|version| (version.key(), version.content()));
        own.eq(other.versions().map(|version| (version.key(), version.content())))
    }
}
