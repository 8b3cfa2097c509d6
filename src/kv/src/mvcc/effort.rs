//! [`Effort`]: how much work a transaction causes.

use std::cell::Cell;

/// How many bytes take about as long to compare as one key takes to look up.
pub(crate) const BYTES_PER_KEY: usize = 1024;

/// How many keys of a bucket take about as long to copy as one key takes to look up.
pub(crate) const NEIGHBOURS_PER_KEY: usize = 64;

/// The work of one read, or of a transaction's writes, as a number of short keys.
///
/// The work decides whether a transaction is refused. So it must depend only on the replicated state, and not on how a
/// replica has divided its index into leaves.
#[derive(Debug, Default)]
pub(crate) struct Effort(Cell<usize>);

impl Effort {
    /// Counts the lookup of a key that has a history, even if the key is deleted.
    pub(crate) fn look_up(&self, key: &[u8]) {
        self.0.update(|keys| keys + 1);
        self.pass_over(key.len());
    }

    /// Counts a pass over the bytes of a key or a value, to compare, copy or hash them.
    pub(crate) fn pass_over(&self, bytes: usize) {
        self.0.update(|keys| keys + bytes / BYTES_PER_KEY);
    }

    /// Counts a write to a bucket with this many keys, which may have to be copied. Anyone can choose keys that all fall
    /// into one bucket.
    pub(crate) fn write_among(&self, neighbours: usize) {
        self.0.update(|keys| keys + neighbours / NEIGHBOURS_PER_KEY);
    }

    pub(crate) fn keys(&self) -> usize {
        self.0.get()
    }
}
