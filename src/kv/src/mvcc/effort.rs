//! [`Effort`]: how much work a read of the store has done.

use std::cell::Cell;

/// How many bytes take about as long to compare as one key takes to look up.
pub(crate) const BYTES_PER_KEY: usize = 1024;

/// The work of one read, as a number of short keys.
///
/// The work decides whether a transaction is refused. So it must depend only on the replicated state, and not on how a
/// replica has divided its index into leaves.
#[derive(Debug, Default)]
pub(crate) struct Effort(Cell<usize>);

impl Effort {
    /// Counts the lookup of a key, whether the key exists or not.
    pub(crate) fn look_up(&self, key: &[u8]) {
        self.0.update(|keys| keys + 1);
        self.compare(key);
    }

    /// Counts the comparisons of a key or a value.
    pub(crate) fn compare(&self, bytes: &[u8]) {
        self.0.update(|keys| keys + bytes.len() / BYTES_PER_KEY);
    }

    pub(crate) fn keys(&self) -> usize {
        self.0.get()
    }
}
