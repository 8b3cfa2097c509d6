//! [`Bucket`]: the histories of the keys whose hashes begin alike.

use std::sync::OnceLock;

use super::hash::{Domain, EMPTY, Hasher};
use super::history::{Compaction, History, Size};
use super::key::Key;
use super::version::{Content, Moment, Version};
use crate::consensus::Digest;

/// How many histories of a bucket are hashed together. A snapshot transfers such a block as a whole, unless it is too
/// large.
pub(super) const BLOCK: usize = 64;

/// The first bytes of a key's hash. They determine its place in the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name(u64);

impl Name {
    /// A key's full hash, which is the start of its history's chain.
    pub(super) fn hash(key: &[u8]) -> Digest {
        Hasher::new(Domain::Key).bytes(key).finish()
    }

    pub(super) fn from_hash(hash: &Digest) -> Self {
        let mut front = [0; 8];
        front.copy_from_slice(&hash.0[..8]);
        Self(u64::from_be_bytes(front))
    }

    pub(super) fn of(key: &[u8]) -> Self {
        Self::from_hash(&Self::hash(key))
    }

    pub(super) fn bucket(self) -> usize {
        (self.0 >> 52) as usize
    }
}

/// What was done to compact a bucket.
#[derive(Debug)]
pub(super) struct Compacted {
    /// One for the bucket, one for each key in it, and one for each version of the keys that were compacted.
    pub(super) work: usize,
    /// The keys that no longer have a history.
    pub(super) removed: Vec<Key>,
    /// The size of what was dropped.
    pub(super) freed: Size,
}

/// A history and its place in the bucket. The name and the chain are copies that avoid reading the key and the history,
/// which are elsewhere in memory.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    name: Name,
    /// The history's [chain](History::chain).
    pub(super) chain: Digest,
    pub(super) history: History,
}

impl Slot {
    /// A history from a snapshot.
    pub(super) fn new(history: History) -> Self {
        let hash = Name::hash(history.key());
        let (name, chain) = (Name::from_hash(&hash), history.chain(&hash));
        Self { name, chain, history }
    }

    /// A history whose chain is known.
    pub(super) fn with_chain(history: History, chain: Digest) -> Self {
        Self { name: Name::of(history.key()), chain, history }
    }

    fn push(&mut self, content: &Content<&[u8]>) {
        self.chain = content.link(&self.chain);
        self.history.push(Version::new(self.history.key().clone(), content));
    }
}

/// A part of the histories, sorted by name, or by key if names collide.
#[derive(Clone, Debug)]
pub(super) struct Bucket {
    /// Computed when it is needed, by whichever clone of the store needs it first.
    digest: OnceLock<Digest>,
    slots: Vec<Slot>,
}

impl Bucket {
    pub(super) fn new() -> Self {
        Self { digest: EMPTY.into(), slots: Vec::new() }
    }

    /// The slots, in the order in which they are hashed.
    pub(super) fn slots(&self) -> &[Slot] {
        &self.slots
    }

    /// The digest of everything that precedes each block.
    pub(super) fn before_blocks(&self) -> Vec<Digest> {
        // The digest after the last block is that of the bucket, and is not needed.
        let blocks = self.slots.len().div_ceil(BLOCK);
        let later = self.slots.chunks(BLOCK).scan(EMPTY, |before, block| {
            *before = block_digest(before, chains(block));
            Some(*before)
        });
        std::iter::once(EMPTY).chain(later).take(blocks).collect()
    }

    pub(super) fn histories(&self) -> impl ExactSizeIterator<Item = (Name, &History)> {
        self.slots.iter().map(|slot| (slot.name, &slot.history))
    }

    /// The bucket's digest.
    pub(super) fn digest(&self) -> &Digest {
        self.digest.get_or_init(|| digest_of(&self.slots))
    }

    fn find(&self, name: Name, key: &[u8]) -> Result<usize, usize> {
        self.slots.binary_search_by(|slot| slot.name.cmp(&name).then_with(|| slot.history.key()[..].cmp(key)))
    }

    /// The history of a key.
    pub(super) fn get(&self, name: Name, key: &[u8]) -> Option<&History> {
        self.find(name, key).ok().map(|at| &self.slots[at].history)
    }

    /// Whether the digest has been computed.
    pub(super) fn is_hashed(&self) -> bool {
        self.digest.get().is_some()
    }

    /// Inserts slots from a snapshot before the existing ones. Their order is not checked: if it is wrong, so is the
    /// digest.
    pub(super) fn restore(&mut self, slots: Vec<Slot>) {
        self.digest.take();
        self.make_room(slots.len());
        self.slots.splice(0..0, slots);
    }

    /// Grows in small steps. All buckets have about the same size, so doubling would waste half of all their memory at once.
    fn make_room(&mut self, slots: usize) {
        if self.slots.capacity() - self.slots.len() < slots {
            self.slots.reserve_exact(slots.max(self.slots.len() / 16));
        }
    }

    /// Appends a version to a key's history, or starts the history if there is none. `version` creates it from the last
    /// version. Returns the key in the history's own allocation, and the size that was added.
    pub(super) fn push<'a>(
        &mut self,
        hash: &Digest,
        key: &[u8],
        version: impl FnOnce(Option<&Version>) -> Content<&'a [u8]>,
    ) -> (Key, Size) {
        self.digest.take();
        let name = Name::from_hash(hash);
        match self.find(name, key) {
            Ok(at) => {
                let slot = &mut self.slots[at];
                slot.push(&version(Some(slot.history.last())));
                (slot.history.key().clone(), Size::of(slot.history.last()))
            }
            Err(at) => {
                let (key, version) = (Key::from(key), version(None));
                let chain = version.link(hash);
                let history = History::new(Version::new(key.clone(), &version));
                let added = history.size();
                self.make_room(1);
                self.slots.insert(at, Slot { name, chain, history });
                (key, added)
            }
        }
    }

    /// Appends a tombstone to the history of a key that exists.
    pub(super) fn delete(&mut self, name: Name, key: &[u8], at: Moment) {
        self.digest.take();
        let found = self.find(name, key).expect("a key that exists has a history");
        self.slots[found].push(&Content { at, create: 0, count: 0, value: None, lease: 0 });
    }

    /// Whether there is anything that is not needed to read the keys at `revision` or later.
    pub(super) fn can_compact(&self, revision: i64) -> bool {
        self.slots.iter().any(|slot| slot.history.compaction(revision) != Compaction::Nothing)
    }

    /// Drops what is not needed to read the keys at `revision` or later.
    pub(super) fn compact(&mut self, revision: i64) -> Compacted {
        self.digest.take();
        let mut compacted =
            Compacted { work: 1 + self.slots.len(), removed: Vec::new(), freed: Size::default() };
        self.slots.retain_mut(|slot| {
            let compaction = slot.history.compaction(revision);
            if compaction == Compaction::Nothing {
                return true;
            }
            // The versions that stay are copied and hashed again.
            compacted.work += slot.history.len();
            compacted.freed += slot.history.size();
            if let Compaction::Oldest(count) = compaction {
                slot.history.drop_oldest(count);
                slot.chain = slot.history.chain(&Name::hash(slot.history.key()));
                compacted.freed -= slot.history.size();
                return true;
            }
            compacted.removed.push(Key::clone(slot.history.key()));
            false
        });
        compacted
    }
}

/// The digests are hashed in order, not summed, because an attacker who can choose keys could otherwise forge a state
/// with the same digest. Each block is chained to the ones before it, so that any block can be verified without the
/// others.
fn digest_of(slots: &[Slot]) -> Digest {
    slots.chunks(BLOCK).fold(EMPTY, |before, block| block_digest(&before, chains(block)))
}

fn chains(slots: &[Slot]) -> impl Iterator<Item = &Digest> {
    slots.iter().map(|slot| &slot.chain)
}

/// Computes the digest of a bucket up to the end of a block, from the digest of what precedes the block and the chains
/// of its histories.
pub(super) fn block_digest<'a>(before: &Digest, chains: impl Iterator<Item = &'a Digest>) -> Digest {
    let hasher = Hasher::new(Domain::Bucket).digest(before);
    chains.fold(hasher, Hasher::digest).finish()
}
