//! [`SequenceNumbers`]: the client's side of a session.

use std::collections::BTreeSet;
use std::ops::Range;

use consensusctl_core::probe;

/// Allocates the sequence numbers of a client's session, and tracks the numbers of commands that may still be retried.
#[derive(Clone, Debug)]
pub struct SequenceNumbers {
    span: u64,
    last: u64,
    in_use: BTreeSet<u64>,
}

impl SequenceNumbers {
    /// Creates the sequence number allocator for a new session.
    ///
    /// `window` is the store's [session window](crate::StoreConfig::session_window).
    pub const fn new(window: u64) -> Self {
        Self { span: Self::span(window), last: 0, in_use: BTreeSet::new() }
    }

    /// The largest range of sequence numbers that a client uses at a time: half of the store's deduplication `window`,
    /// so that retries never fall out of that window.
    pub const fn span(window: u64) -> u64 {
        window / 2
    }

    /// Reserves the next `count` sequence numbers.
    ///
    /// Returns `None` if they would be too far ahead of the oldest number that is still in use.
    pub fn allocate(&mut self, count: u64) -> Option<Range<u64>> {
        let next = self.last + 1..self.last + 1 + count;
        let oldest = self.in_use.first().copied().unwrap_or(next.start);
        if next.end - oldest > self.span {
            probe!("a write waits for a sequence number");
            return None;
        }
        self.last += count;
        self.in_use.extend(next.clone());
        Some(next)
    }

    /// Releases the number of a command that will not be sent again.
    pub fn release(&mut self, sequence: u64) {
        self.in_use.remove(&sequence);
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn the_oldest_open_command_keeps_the_others_within_half_a_window() {
        let mut numbers = SequenceNumbers::new(10);
        assert_eq!([6, 2, 3, 1].map(|count| numbers.allocate(count)), [None, Some(1..3), Some(3..6), None]);
        numbers.release(2);
        assert_eq!(numbers.allocate(1), None);
        numbers.release(1);
        assert_eq!([3, 2].map(|count| numbers.allocate(count)), [None, Some(6..8)]);
    }
}
