//! The Merkle tree of histories: 64 groups of 64 buckets. A key's hash determines its bucket.
//!
//! Every node keeps its digest until something below it changes. Clones share all nodes, and a node is copied when it
//! is written. So a clone costs 64 reference counts, and the first write after it copies one path.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use consensusctl_core::{Digest, probe};

use super::bucket::{Bucket, BucketSlot, HashPrefix, Reclaimed};
use super::history::{History, Size};
use super::leaf::Deleted;
use super::version::{Content, Version};
use crate::hash::{Domain, EMPTY, Hasher};
use crate::types::key::Key;

/// The number of children of the root and of each group. With a million keys, a bucket holds 250 keys. This is few
/// enough to rehash the bucket for a single write (8 KB of digests), and to copy it for the first write after a
/// snapshot.
const FANOUT: usize = 64;

/// The number of buckets (leaves) in the store's Merkle tree. A key's hash determines its bucket.
pub(crate) const BUCKETS: usize = FANOUT * FANOUT;

/// The number of a bucket's keys that can be hashed in the time that one deletion takes.
const HASHED_PER_DELETION: usize = 8;

/// A bucket of keys, together with deletions that have not been applied to it yet.
///
/// Deletions are deferred because one request can delete a million keys. Writing and hashing that many tombstones would
/// block other commands for a second. The deletions are applied later [in steps](Tree::settle), or when the bucket is
/// needed, so readers never notice the delay.
#[derive(Clone, Debug)]
struct LazyBucket {
    bucket: Arc<Bucket>,
    pending: Option<Arc<PendingDeletions>>,
}

#[derive(Clone, Debug, Default)]
struct PendingDeletions {
    /// The deletions that have yet to be applied to this bucket, with one entry per command.
    ///
    /// An entry holds the list of all keys that the command deleted, and the positions in that list of this bucket's
    /// keys.
    deletions: Vec<(Arc<Deletions>, Range<usize>)>,
    /// A cached copy of the bucket with the pending deletions applied, computed on the first read.
    after: OnceLock<Arc<Bucket>>,
}

/// The keys that one command has deleted.
#[derive(Debug)]
struct Deletions {
    leaves: Vec<Arc<Deleted>>,
    /// The deleted keys, sorted by bucket.
    keys: Vec<DeletedKey>,
}

/// The location of a key that a command has deleted.
///
/// The type is kept small because one command can delete millions of keys, and sorting their locations blocks other
/// commands.
#[derive(Clone, Copy, Debug)]
struct DeletedKey {
    bucket: u16,
    leaf: u32,
    position: u8,
}

impl Deletions {
    fn new(leaves: Vec<Arc<Deleted>>) -> Self {
        let mut keys = Vec::with_capacity(leaves.iter().map(|deleted| deleted.keys.count()).sum());
        for (leaf, deleted) in (0..).zip(&leaves) {
            for (position, entry) in deleted.keys.existing() {
                keys.push(DeletedKey { bucket: entry.name.bucket() as u16, leaf, position: position as u8 });
            }
        }
        keys.sort_unstable_by_key(|key| key.bucket);
        Self { leaves, keys }
    }
}

impl PendingDeletions {
    fn count(&self) -> usize {
        self.deletions.iter().map(|(_, part)| part.len()).sum()
    }

    fn carry_out(&self, bucket: &mut Bucket) {
        for (deletions, part) in &self.deletions {
            for key in &deletions.keys[part.clone()] {
                let (entry, at) = deletions.leaves[key.leaf as usize].get(key.position.into());
                bucket.delete(entry.name, &entry.key, at);
            }
        }
    }

    fn after(&self, before: &Bucket) -> &Arc<Bucket> {
        self.after.get_or_init(|| {
            probe!("a bucket is read while deletions are pending");
            let mut bucket = before.clone();
            self.carry_out(&mut bucket);
            Arc::new(bucket)
        })
    }
}

impl LazyBucket {
    fn bucket(&self) -> &Bucket {
        self.pending.as_ref().map_or(&self.bucket, |pending| pending.after(&self.bucket))
    }

    /// Queues the range `part` of `deletions` to be applied to this bucket later. The deleted keys must exist.
    ///
    /// Returns `true` if no other deletions are queued.
    fn note(&mut self, deletions: &Arc<Deletions>, part: Range<usize>) -> bool {
        let pending = Arc::make_mut(self.pending.get_or_insert_default());
        // Only now, because a clone on another thread may read the bucket as long as it shares `pending`.
        if let Some(after) = pending.after.take() {
            probe!("deletions meet a bucket that was read since the last ones");
            self.bucket = after;
            pending.deletions.clear();
        }
        pending.deletions.push((Arc::clone(deletions), part));
        pending.deletions.len() == 1
    }

    /// Applies the bucket's deferred key deletions, and returns how many there were.
    fn settle(&mut self) -> usize {
        let Some(pending) = self.pending.take() else { return 0 };
        // Clones share the result, so that the work is done only once.
        if pending.after.get().is_some() || Arc::strong_count(&pending) > 1 {
            self.bucket = Arc::clone(pending.after(&self.bucket));
        } else {
            pending.carry_out(Arc::make_mut(&mut self.bucket));
        }
        pending.count()
    }

    /// Computes the bucket's digest. Returns the cost, in units of the time that deleting one key takes.
    fn hash(&self) -> usize {
        let bucket = self.bucket();
        if bucket.is_hashed() {
            return 0;
        }
        bucket.digest();
        let deletions = self.pending.as_ref().map_or(0, |pending| pending.count());
        deletions + bucket.slots().len().div_ceil(HASHED_PER_DELETION)
    }

    fn bucket_mut(&mut self) -> &mut Bucket {
        self.settle();
        Arc::make_mut(&mut self.bucket)
    }
}

#[derive(Clone, Debug)]
struct Group {
    digest: OnceLock<Digest>,
    places: Vec<LazyBucket>,
}

impl Group {
    fn digest(&self) -> Digest {
        *self.digest.get_or_init(|| group_digest(self.places.iter().map(|place| *place.bucket().digest())))
    }
}

fn group_digest(buckets: impl Iterator<Item = Digest> + Clone) -> Digest {
    if buckets.clone().all(|digest| digest == EMPTY) {
        return EMPTY;
    }
    buckets.fold(Hasher::new(Domain::Group), |hasher, bucket| hasher.digest(&bucket)).finish()
}

fn root_digest(groups: impl Iterator<Item = Digest>) -> Digest {
    groups.fold(Hasher::new(Domain::Root), |hasher, group| hasher.digest(&group)).finish()
}

/// Computes the digest of a tree from the digests of all its buckets.
pub(crate) fn digest_from_buckets(buckets: &[Digest]) -> Digest {
    root_digest(buckets.chunks(FANOUT).map(|group| group_digest(group.iter().copied())))
}

/// The Merkle tree that holds the version histories of all keys.
#[derive(Clone, Debug)]
pub(crate) struct Tree {
    groups: Vec<Arc<Group>>,
    /// The size of all histories. Not part of the digest, because the size follows from the histories.
    size: Size,
    /// The numbers of the buckets that may have deleted keys whose tombstones are not written yet.
    unsettled: Vec<usize>,
}

impl Tree {
    pub(crate) fn new() -> Self {
        // All empty nodes are the same allocation until they are written.
        let place = LazyBucket { bucket: Arc::new(Bucket::new()), pending: None };
        let group = Arc::new(Group { digest: EMPTY.into(), places: vec![place; FANOUT] });
        Self { groups: vec![group; FANOUT], size: Size::default(), unsettled: Vec::new() }
    }

    /// Returns the total size of the version histories of all keys in the tree.
    pub(crate) fn size(&self) -> Size {
        self.size
    }

    pub(crate) fn bucket(&self, number: usize) -> &Bucket {
        self.groups[number / FANOUT].places[number % FANOUT].bucket()
    }

    /// The buckets that are not empty, with their numbers.
    pub(crate) fn filled_buckets(&self) -> impl Iterator<Item = (u32, &Bucket)> {
        let groups = (0..).step_by(FANOUT).zip(&self.groups);
        let filled = groups.filter(|(_, group)| group.digest.get() != Some(&EMPTY));
        let buckets =
            filled.flat_map(|(first, group)| (first..).zip(group.places.iter().map(LazyBucket::bucket)));
        buckets.filter(|(_, bucket)| !bucket.slots().is_empty())
    }

    /// Returns the bucket with this number for writing, and invalidates the cached digest of its group.
    fn place_mut(&mut self, number: usize) -> &mut LazyBucket {
        let group = Arc::make_mut(&mut self.groups[number / FANOUT]);
        group.digest.take();
        &mut group.places[number % FANOUT]
    }

    /// Inserts key histories from a snapshot at the front of bucket `number`.
    pub(crate) fn restore(&mut self, number: usize, slots: Vec<BucketSlot>) {
        for slot in &slots {
            self.size += slot.history.size();
        }
        self.place_mut(number).bucket_mut().restore(slots);
    }

    pub(crate) fn get(&self, name: HashPrefix, key: &[u8]) -> Option<&History> {
        self.bucket(name.bucket()).get(name, key)
    }

    /// Drops what is not needed to read the keys of a bucket at `revision` or later.
    pub(crate) fn compact(&mut self, number: usize, revision: i64) -> Reclaimed {
        if self.groups[number / FANOUT].places[number % FANOUT].pending.is_some() {
            self.place_mut(number).settle();
        }
        let bucket = self.bucket(number);
        if !bucket.can_compact(revision) {
            return Reclaimed { work: 1 + bucket.slots().len(), removed: Vec::new(), freed: Size::default() };
        }
        let compacted = self.place_mut(number).bucket_mut().compact(revision);
        self.size -= compacted.freed;
        compacted
    }

    /// Appends a version to the history of `key`, creating the history if necessary.
    ///
    /// `version` builds the new version from the previous one, if any. Returns the key's hash prefix, and a `Key` that
    /// shares its allocation with the stored key.
    pub(crate) fn push<'a>(
        &mut self,
        key: &[u8],
        version: impl FnOnce(Option<&Version>) -> Content<&'a [u8]>,
    ) -> (HashPrefix, Key) {
        let hash = HashPrefix::hash(key);
        let name = HashPrefix::from_hash(&hash);
        let (key, added) = self.place_mut(name.bucket()).bucket_mut().push(&hash, key, version);
        self.size += added;
        (name, key)
    }

    /// Deletes keys that exist. Takes effect at once, but most of the work is left to [`settle`](Self::settle).
    pub(crate) fn delete(&mut self, leaves: Vec<Arc<Deleted>>) {
        let deletions = Arc::new(Deletions::new(leaves));
        let mut start = 0;
        for part in deletions.keys.chunk_by(|a, b| a.bucket == b.bucket) {
            let number = part[0].bucket.into();
            if self.place_mut(number).note(&deletions, start..start + part.len()) {
                self.unsettled.push(number);
            }
            start += part.len();
        }
    }

    /// Whether the tombstones of all deleted keys have been written.
    pub(crate) fn is_settled(&self) -> bool {
        self.unsettled.is_empty()
    }

    /// Writes the pending tombstones of about `keys` deleted keys.
    pub(crate) fn settle(&mut self, mut keys: usize) {
        while keys > 0
            && let Some(number) = self.unsettled.pop()
        {
            keys = keys.saturating_sub(self.place_mut(number).settle());
        }
    }

    /// Computes some of the digests that are not cached, for about as long as deleting `work` keys would take. Returns
    /// `true` once all are computed.
    pub(crate) fn hash_some(&self, mut work: usize) -> bool {
        for group in self.groups.iter().filter(|group| group.digest.get().is_none()) {
            for place in &group.places {
                if work == 0 {
                    return false;
                }
                work = work.saturating_sub(place.hash());
            }
            group.digest();
        }
        true
    }

    /// Updates all digests, and returns the digest of the root.
    pub(crate) fn rehash(&mut self) -> Digest {
        self.settle(usize::MAX);
        root_digest(self.groups.iter().map(|group| group.digest()))
    }
}

/// Ignores the cached digests, and whether deletions are still deferred.
impl PartialEq for Tree {
    fn eq(&self, other: &Self) -> bool {
        let Self { size, groups: _, unsettled: _ } = self;
        *size == other.size && (0..BUCKETS).all(|number| self.bucket(number) == other.bucket(number))
    }
}
