//! Compares the keys of two stores field by field, without digests or snapshots.

use super::Mvcc;
use super::bucket::Bucket;

impl Mvcc {
    /// Names a field in which these keys, their indexes or their leases differ from `other`.
    pub(crate) fn differing_field(&self, other: &Self) -> Option<&'static str> {
        let Self { revision, compacted, tree, leases, sweep, index, last_write, writes } = self;
        let fields = [
            ("revision", *revision == other.revision),
            ("compacted", *compacted == other.compacted),
            ("sweep", *sweep == other.sweep),
            ("tree", *tree == other.tree),
            ("leases", *leases == other.leases),
            ("index", *index == other.index),
            ("writes", writes.since(*compacted).eq(other.writes.since(*compacted))),
            // A restored store knows only an upper bound.
            ("last_write", other.writes.since(last_write + 1).next().is_none()),
        ];
        fields.into_iter().find_map(|(name, is_equal)| (!is_equal).then_some(name))
    }

    /// The number of each filled bucket that is equal in `other`, with the size of its keys and values in bytes.
    pub(crate) fn equal_buckets(&self, other: &Self) -> Vec<(usize, u64)> {
        let filled = self.tree.filled_buckets().map(|(number, bucket)| (number as usize, bucket));
        let equal = filled.filter(|(number, bucket)| *bucket == other.tree.bucket(*number));
        let bytes_of =
            |bucket: &Bucket| bucket.histories().map(|(_, history)| history.size().bytes).sum::<u64>();
        equal.map(|(number, bucket)| (number, bytes_of(bucket))).collect()
    }
}
