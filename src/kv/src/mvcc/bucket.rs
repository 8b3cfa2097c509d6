//! [`Bucket`]: the histories of the keys whose hashes begin alike.

use std::ops::Range;
use std::sync::OnceLock;

use consensusctl_core::Digest;

use super::history::{Compaction, History, Size};
use super::version::{Content, Moment, Version};
use crate::hash::{Domain, EMPTY, Hasher};
use crate::types::key::Key;

/// How many histories of a bucket are hashed together. A snapshot transfers such a block as a whole, unless it is too
/// large.
pub(crate) const HISTORIES_PER_BLOCK: usize = 64;

/// The number of low bits in a [`HashPrefix`] that give a key's position within its bucket. The remaining high bits
/// select the bucket.
const PLACE_BITS: u32 = 52;

/// The first bytes of a key's hash, also called the key's *name*. The prefix determines the key's place in the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HashPrefix(u64);

impl HashPrefix {
    /// Returns the full hash of `key`. The hash chain over the key's versions starts from this value.
    pub(crate) fn hash(key: &[u8]) -> Digest {
        Hasher::new(Domain::Key).bytes(key).finish()
    }

    pub(crate) fn from_hash(hash: &Digest) -> Self {
        let mut front = [0; 8];
        front.copy_from_slice(&hash.0[..8]);
        Self(u64::from_be_bytes(front))
    }

    pub(crate) fn of(key: &[u8]) -> Self {
        Self::from_hash(&Self::hash(key))
    }

    pub(crate) fn bucket(self) -> usize {
        (self.0 >> PLACE_BITS) as usize
    }

    /// How many of a bucket's `count` hash prefixes are expected to sort before this prefix.
    fn expected_position(self, count: usize) -> usize {
        let place = self.0 & ((1 << PLACE_BITS) - 1);
        ((u128::from(place) * count as u128) >> PLACE_BITS) as usize
    }
}

/// The result of compacting one bucket: the work done, and the data freed.
#[derive(Debug)]
pub(crate) struct Reclaimed {
    /// The effort spent on compacting the bucket, in abstract units.
    ///
    /// The bucket itself, each of its keys, and each version of a compacted key count as one unit.
    pub(crate) work: usize,
    /// The keys that no longer have a history.
    pub(crate) removed: Vec<Key>,
    /// The size of the data that compaction removed from the bucket.
    pub(crate) freed: Size,
}

/// A bucket's entry for one key: the key's history, its hash prefix (`name`), and the hash of its versions (`chain`).
///
/// The hashes are cached here to avoid following pointers to the key and the history.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct BucketSlot {
    name: HashPrefix,
    /// The hash of all the key's versions: see [`History::chain`].
    chain: Digest,
    /// Whether the key's last version is a tombstone.
    is_deleted: bool,
    pub(crate) history: History,
}

impl BucketSlot {
    /// Creates the entry for a history. `key_hash` is the [hash](HashPrefix::hash) of the history's key.
    pub(crate) fn new(key_hash: &Digest, history: History) -> Self {
        let chain = history.chain(key_hash);
        Self::with_chain(key_hash, history, chain)
    }

    /// Creates the entry for a history whose hash, `chain`, is already known.
    pub(crate) fn with_chain(key_hash: &Digest, history: History, chain: Digest) -> Self {
        let is_deleted = history.last().value().is_none();
        Self { name: HashPrefix::from_hash(key_hash), chain, is_deleted, history }
    }

    /// The hash of all the key's versions.
    pub(crate) fn chain(&self) -> &Digest {
        &self.chain
    }

    /// Whether the key and its versions still have the hash that was computed when they were written.
    pub(crate) fn is_intact(&self) -> bool {
        *self.chain() == self.history.chain(&HashPrefix::hash(self.history.key()))
    }

    fn push(&mut self, content: &Content<&[u8]>) {
        self.chain = content.link(&self.chain);
        self.is_deleted = content.value.is_none();
        self.history.push(Version::new(self.history.key().clone(), content));
    }

    /// Which versions a compaction at `revision` would remove.
    fn compaction(&self, revision: i64) -> Compaction {
        // This is true of most keys, and reading their versions would miss the processor's cache.
        if self.history.len() == 1 && !self.is_deleted {
            return Compaction::Nothing;
        }
        self.history.compaction(revision)
    }

    /// Drops the oldest `count` versions, but never all of them.
    fn drop_oldest(&mut self, count: usize) {
        self.history.drop_oldest(count);
        self.chain = self.history.chain(&HashPrefix::hash(self.history.key()));
    }
}

/// A leaf of the Merkle tree: the histories of all keys whose hashes begin with the same bits. The histories are sorted
/// by hash prefix, then by key.
#[derive(Clone, Debug)]
pub(crate) struct Bucket {
    /// The bucket's digest. Computed when it is needed, by whichever clone of the store needs it first.
    digest: OnceLock<Digest>,
    slots: Vec<BucketSlot>,
}

impl Bucket {
    pub(crate) fn new() -> Self {
        Self { digest: EMPTY.into(), slots: Vec::new() }
    }

    /// Returns this bucket's entries, one for each key, in the order in which they are hashed.
    pub(crate) fn slots(&self) -> &[BucketSlot] {
        &self.slots
    }

    /// For each block of [`HISTORIES_PER_BLOCK`] histories, the digest of all earlier blocks in the bucket.
    pub(crate) fn before_blocks(&self) -> Vec<Digest> {
        // The digest after the last block is that of the bucket, and is not needed.
        let blocks = self.slots.len().div_ceil(HISTORIES_PER_BLOCK);
        let later = self.slots.chunks(HISTORIES_PER_BLOCK).scan(EMPTY, |before, block| {
            *before = block_digest(before, chains(block));
            Some(*before)
        });
        std::iter::once(EMPTY).chain(later).take(blocks).collect()
    }

    pub(crate) fn histories(&self) -> impl ExactSizeIterator<Item = (HashPrefix, &History)> {
        self.slots.iter().map(|slot| (slot.name, &slot.history))
    }

    pub(crate) fn digest(&self) -> &Digest {
        self.digest.get_or_init(|| digest_of(&self.slots))
    }

    fn find(&self, name: HashPrefix, key: &[u8]) -> Result<usize, usize> {
        let Range { start, end } = self.around(name);
        let order = |slot: &BucketSlot| slot.name.cmp(&name).then_with(|| slot.history.key()[..].cmp(key));
        self.slots[start..end].binary_search_by(order).map(|at| start + at).map_err(|at| start + at)
    }

    /// Narrows the search for the hash prefix `name` to a short range of slots. Slots before the range have lower
    /// prefixes, and slots after it have higher ones.
    ///
    /// This uses interpolation, because in a large store nearly every step of a binary search would miss the cache.
    /// Three steps normally get close, because hashes are evenly distributed. Even with maliciously chosen keys, the
    /// time is logarithmic.
    fn around(&self, name: HashPrefix) -> Range<usize> {
        let count = self.slots.len();
        let expected = name.expected_position(count);
        let correct = |at: usize| {
            let expected_there = self.slots.get(at).map_or(count, |slot| slot.name.expected_position(count));
            (at + expected).saturating_sub(expected_there).min(count)
        };
        let guess = correct(correct(expected));
        let mut start = guess;
        let mut end = guess;
        while start > 0 && self.slots[start - 1].name >= name {
            start = start.saturating_sub(guess - start + 2);
        }
        while end < count && self.slots[end].name <= name {
            end = count.min(end + (end - guess + 2));
        }
        start..end
    }

    /// The history of a key.
    pub(crate) fn get(&self, name: HashPrefix, key: &[u8]) -> Option<&History> {
        self.find(name, key).ok().map(|at| &self.slots[at].history)
    }

    /// Whether the digest has been computed.
    pub(crate) fn is_hashed(&self) -> bool {
        self.digest.get().is_some()
    }

    /// Prepends `slots`, which were read from a snapshot, to this bucket.
    ///
    /// Their order is not checked here, because a wrong order gives a wrong digest.
    pub(crate) fn restore(&mut self, slots: Vec<BucketSlot>) {
        self.digest.take();
        self.make_room(slots.len());
        self.slots.splice(0..0, slots);
    }

    /// Makes room for more slots, growing the bucket in small steps. All buckets have about the same size, so doubling
    /// would waste half of all their memory at once.
    fn make_room(&mut self, slots: usize) {
        if self.slots.capacity() - self.slots.len() < slots {
            self.slots.reserve_exact(slots.max(self.slots.len() / 16));
        }
    }

    /// Appends a version to the history of `key`, creating the history if necessary.
    ///
    /// `hash` is the hash of `key`. `version` builds the new version from the previous one, if any. Returns a `Key` that
    /// shares its allocation with the stored key, and the size by which the bucket grew.
    pub(crate) fn push<'a>(
        &mut self,
        hash: &Digest,
        key: &[u8],
        version: impl FnOnce(Option<&Version>) -> Content<&'a [u8]>,
    ) -> (Key, Size) {
        self.digest.take();
        let name = HashPrefix::from_hash(hash);
        match self.find(name, key) {
            Ok(at) => {
                let slot = &mut self.slots[at];
                slot.push(&version(Some(slot.history.last())));
                (slot.history.key().clone(), Size::of(slot.history.last()))
            }
            Err(at) => {
                let key = Key::from(key);
                let history = History::new(Version::new(key.clone(), &version(None)));
                let added = history.size();
                self.make_room(1);
                self.slots.insert(at, BucketSlot::new(hash, history));
                (key, added)
            }
        }
    }

    /// Appends a tombstone to the history of a key that exists.
    pub(crate) fn delete(&mut self, name: HashPrefix, key: &[u8], at: Moment) {
        self.digest.take();
        let found = self.find(name, key).expect("a key that exists has a history");
        self.slots[found].push(&Content { at, create: 0, count: 0, value: None, lease: 0 });
    }

    /// Whether a compaction at `revision` would drop any version from this bucket.
    pub(crate) fn can_compact(&self, revision: i64) -> bool {
        self.slots.iter().any(|slot| slot.compaction(revision) != Compaction::Nothing)
    }

    /// Discards the key versions in this bucket that are not needed for reads at `revision` or later.
    pub(crate) fn compact(&mut self, revision: i64) -> Reclaimed {
        self.digest.take();
        let mut compacted =
            Reclaimed { work: 1 + self.slots.len(), removed: Vec::new(), freed: Size::default() };
        self.slots.retain_mut(|slot| {
            let compaction = slot.compaction(revision);
            if compaction == Compaction::Nothing {
                return true;
            }
            // The versions that stay are copied and hashed again.
            compacted.work += slot.history.len();
            compacted.freed += slot.history.size();
            if let Compaction::Oldest(count) = compaction {
                slot.drop_oldest(count);
                compacted.freed -= slot.history.size();
                return true;
            }
            compacted.removed.push(Key::clone(slot.history.key()));
            false
        });
        compacted
    }
}

/// Computes the digest of a bucket that consists of `slots`.
///
/// The digests of the keys' histories are hashed in order. Summing them would let an attacker who chooses keys forge
/// another state with the same digest.
///
/// The slots are hashed in blocks, each starting from the digest of the preceding blocks. A block can therefore be
/// verified without the contents of the others.
fn digest_of(slots: &[BucketSlot]) -> Digest {
    slots.chunks(HISTORIES_PER_BLOCK).fold(EMPTY, |before, block| block_digest(&before, chains(block)))
}

fn chains(slots: &[BucketSlot]) -> impl Iterator<Item = &Digest> {
    slots.iter().map(BucketSlot::chain)
}

/// Extends a bucket's digest by one block of keys.
///
/// `before` is the digest of all preceding blocks. `chains` yields the digest of each key's history in this block.
pub(crate) fn block_digest<'a>(before: &Digest, chains: impl Iterator<Item = &'a Digest>) -> Digest {
    let hasher = Hasher::new(Domain::Bucket).digest(before);
    chains.fold(hasher, Hasher::digest).finish()
}

/// Ignores the cached digest.
impl PartialEq for Bucket {
    fn eq(&self, other: &Self) -> bool {
        let Self { slots, digest: _ } = self;
        *slots == other.slots
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// `bits` controls the spread of the hash prefixes: many bits spread them evenly, and few bits make them
        /// cluster and collide.
        #[test]
        fn keys_are_found_however_their_names_are_spread(
            numbers in proptest::collection::vec(any::<u64>(), 0..300),
            bits in prop_oneof![Just(PLACE_BITS), 0..PLACE_BITS],
            base in any::<u64>(),
        ) {
            let mut bucket = Bucket::new();
            let mut expected: Vec<(HashPrefix, [u8; 8])> = Vec::new();
            for number in numbers {
                let (name, key) = (HashPrefix(base ^ (number & ((1 << bits) - 1))), number.to_be_bytes());
                let found = expected.binary_search(&(name, key));
                prop_assert_eq!(bucket.find(name, &key), found);
                let Err(at) = found else { continue };
                let mut hash = Digest::default();
                hash.0[..8].copy_from_slice(&name.0.to_be_bytes());
                let first = Moment { revision: 1, sub: 0 };
                let content = Content { at: first, create: 1, count: 1, value: Some(&[][..]), lease: 0 };
                bucket.push(&hash, &key, |_| content);
                expected.insert(at, (name, key));
            }
            for (at, (name, key)) in expected.iter().enumerate() {
                prop_assert_eq!(bucket.find(*name, key), Ok(at));
            }
        }
    }

    #[test]
    fn a_value_that_changes_under_its_hash_is_noticed() {
        let history = |value: &[u8]| {
            let content = Content {
                at: Moment { revision: 1, sub: 0 },
                create: 1,
                count: 1,
                value: Some(value),
                lease: 0,
            };
            let mut bucket = Bucket::new();
            bucket.push(&HashPrefix::hash(b"key"), b"key", |_| content);
            bucket.slots()[0].clone()
        };
        let mut slot = history(b"1000");
        assert!(slot.is_intact());
        slot.history = history(b"9000").history;
        assert!(!slot.is_intact());
    }

    #[test]
    fn interpolation_leaves_only_a_few_slots_to_search() {
        let mut bucket = Bucket::new();
        let content =
            Content { at: Moment { revision: 1, sub: 0 }, create: 1, count: 1, value: None, lease: 0 };
        for key in (0..1100_u32).map(u32::to_be_bytes) {
            let mut hash = HashPrefix::hash(&key);
            hash.0[0] = 7;
            hash.0[1] &= 0x0f;
            bucket.push(&hash, &key, |_| content);
            assert!(bucket.slots.capacity() <= bucket.slots.len() * 17 / 16, "the bucket wastes memory");
        }
        let searched: usize = bucket.slots.iter().map(|slot| bucket.around(slot.name).len()).sum();
        assert!(searched < 5 * bucket.slots.len(), "{searched}");
    }
}
