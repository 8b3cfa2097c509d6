//! The Merkle tree of histories: 64 groups of 64 buckets. A key's hash determines its bucket.
//!
//! Every node keeps its digest until something below it changes. Clones share all nodes, and a node is copied when it
//! is written. So a clone costs up to 64 reference counts, and the first write after it copies one path. A node is
//! *vacant*, and takes no memory, until it is first written.

use std::ops::Range;
use std::sync::{Arc, LazyLock, OnceLock};

use consensusctl_core::{Digest, probe};

use super::bucket::{Bucket, BucketSlot, HashPrefix, Reclaimed};
use super::children::{Children, FANOUT};
use super::history::{History, Size};
use super::leaf::Deleted;
use super::version::{Content, Version};
use crate::hash::{Domain, EMPTY, Hasher};
use crate::types::key::Key;

/// The number of buckets (leaves) in the store's Merkle tree. A key's hash determines its bucket.
pub(crate) const BUCKETS: usize = FANOUT * FANOUT;

/// The number of a bucket's keys that can be hashed in the time that one deletion takes.
const HASHED_PER_DELETION: usize = 8;

/// What readers see in place of a vacant bucket.
static EMPTY_BUCKET: LazyLock<Bucket> = LazyLock::new(Bucket::new);

/// When the tombstones of deleted keys are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tombstones {
    Now,
    /// In [`Tree::settle`]. A read before that copies the key's bucket.
    Later,
}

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
    fn new() -> Self {
        Self { bucket: Arc::new(Bucket::new()), pending: None }
    }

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

#[derive(Clone, Debug, Default)]
struct Group {
    digest: OnceLock<Digest>,
    places: Children<LazyBucket>,
}

impl Group {
    /// The buckets that are not vacant, with their positions in the group.
    fn buckets(&self) -> impl Iterator<Item = (usize, &Bucket)> {
        self.places.iter().map(|(position, place)| (position, place.bucket()))
    }

    fn digest(&self) -> Digest {
        let buckets = self.buckets().map(|(position, bucket)| (position, *bucket.digest()));
        *self.digest.get_or_init(|| group_digest(buckets))
    }
}

fn group_digest(buckets: impl Iterator<Item = (usize, Digest)>) -> Digest {
    let mut filled = buckets.filter(|(_, digest)| *digest != EMPTY).peekable();
    if filled.peek().is_none() { EMPTY } else { node_digest(Domain::Group, filled) }
}

/// Hashes an inner node, given the positions and digests of its children. Children that are left out are empty.
fn node_digest(domain: Domain, children: impl Iterator<Item = (usize, Digest)>) -> Digest {
    let mut digests = [EMPTY.0; FANOUT];
    for (position, digest) in children {
        digests[position] = digest.0;
    }
    Hasher::new(domain).bytes(digests.as_flattened()).finish()
}

/// Computes the digest of a tree from the digests of all its buckets.
pub(crate) fn digest_from_buckets(buckets: &[Digest]) -> Digest {
    let groups = buckets.chunks(FANOUT).map(|group| group_digest(group.iter().copied().enumerate()));
    node_digest(Domain::Root, groups.enumerate())
}

/// The Merkle tree that holds the version histories of all keys.
#[derive(Clone, Debug)]
pub(crate) struct Tree {
    /// Shared as a whole, because most kinds of reads begin with a clone of the store.
    groups: Arc<Children<Arc<Group>>>,
    /// The size of all histories. Not part of the digest, because the size follows from the histories.
    size: Size,
    /// The numbers of the buckets that may have deleted keys whose tombstones are not written yet.
    unsettled: Vec<usize>,
}

impl Tree {
    pub(crate) fn new() -> Self {
        Self { groups: Arc::default(), size: Size::default(), unsettled: Vec::new() }
    }

    /// Returns the total size of the version histories of all keys in the tree.
    pub(crate) fn size(&self) -> Size {
        self.size
    }

    /// The bucket with this number; `None` if the bucket is vacant.
    fn place(&self, number: usize) -> Option<&LazyBucket> {
        self.groups.get(number / FANOUT)?.places.get(number % FANOUT)
    }

    pub(crate) fn bucket(&self, number: usize) -> &Bucket {
        self.place(number).map_or(&*EMPTY_BUCKET, LazyBucket::bucket)
    }

    /// The number of consecutive vacant buckets from bucket `number` on, within that bucket's group.
    pub(crate) fn vacant_from(&self, number: usize) -> usize {
        let position = number % FANOUT;
        self.groups.get(number / FANOUT).map_or(FANOUT - position, |group| group.places.vacant_from(position))
    }

    /// The buckets that are not empty, with their numbers.
    pub(crate) fn filled_buckets(&self) -> impl Iterator<Item = (u32, &Bucket)> {
        let buckets = self.groups.iter().flat_map(|(number, group)| {
            group.buckets().map(move |(position, bucket)| ((number * FANOUT + position) as u32, bucket))
        });
        buckets.filter(|(_, bucket)| !bucket.slots().is_empty())
    }

    /// Returns the bucket with this number for writing, and invalidates the cached digest of its group.
    fn place_mut(&mut self, number: usize) -> &mut LazyBucket {
        let groups = Arc::make_mut(&mut self.groups);
        let group = Arc::make_mut(groups.get_or_insert_with(number / FANOUT, Arc::default));
        group.digest.take();
        group.places.get_or_insert_with(number % FANOUT, LazyBucket::new)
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

    /// How many histories are in a bucket. Pending deletions do not change that number.
    pub(crate) fn bucket_size(&self, number: usize) -> usize {
        self.place(number).map_or(0, |place| place.bucket.slots().len())
    }

    /// Drops what is not needed to read the keys of a bucket at `revision` or later.
    pub(crate) fn compact(&mut self, number: usize, revision: i64) -> Reclaimed {
        if self.place(number).is_some_and(|place| place.pending.is_some()) {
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

    /// Deletes keys that exist. Takes effect at once, whenever the tombstones are written.
    pub(crate) fn delete(&mut self, leaves: Vec<Arc<Deleted>>, tombstones: Tombstones) {
        let deletions = Arc::new(Deletions::new(leaves));
        let mut start = 0;
        for part in deletions.keys.chunk_by(|a, b| a.bucket == b.bucket) {
            let number = part[0].bucket.into();
            let place = self.place_mut(number);
            let is_first = place.note(&deletions, start..start + part.len());
            if tombstones == Tombstones::Now {
                place.settle();
            } else if is_first {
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
        for (_, group) in self.groups.iter().filter(|(_, group)| group.digest.get().is_none()) {
            for position in 0..FANOUT {
                if work == 0 {
                    return false;
                }
                work = work.saturating_sub(group.places.get(position).map_or(0, LazyBucket::hash));
            }
            group.digest();
        }
        true
    }

    /// Updates all digests, and returns the digest of the root.
    pub(crate) fn rehash(&mut self) -> Digest {
        self.settle(usize::MAX);
        node_digest(Domain::Root, self.groups.iter().map(|(position, group)| (position, group.digest())))
    }
}

/// Ignores the cached digests, and whether deletions are still deferred.
impl PartialEq for Tree {
    fn eq(&self, other: &Self) -> bool {
        let Self { size, groups: _, unsettled: _ } = self;
        *size == other.size && self.filled_buckets().eq(other.filled_buckets())
    }
}
