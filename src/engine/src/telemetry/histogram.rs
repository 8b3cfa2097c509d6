//! [`Histogram`]: how long something takes, for metrics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The upper bounds of the buckets, in microseconds: each is twice the one before. They include those of etcd's histograms,
/// which begin at a millisecond.
const BOUNDS_US: [u64; 17] = [
    125, 250, 500, 1000, 2000, 4000, 8000, 16_000, 32_000, 64_000, 128_000, 256_000, 512_000, 1_024_000,
    2_048_000, 4_096_000, 8_192_000,
];

/// Counts durations in buckets. Adding one takes no lock.
#[derive(Debug, Default)]
pub struct Histogram {
    /// One for each bound, and one for everything above.
    buckets: [AtomicU64; BOUNDS_US.len() + 1],
    sum_us: AtomicU64,
}

impl Histogram {
    /// Adds a duration.
    pub fn add(&self, duration: Duration) {
        let us = duration.as_micros() as u64;
        let bucket = BOUNDS_US.partition_point(|bound| *bound < us);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_us.fetch_add(us, Ordering::Relaxed);
    }

    /// The number of durations, and their sum in microseconds.
    pub fn total(&self) -> (u64, u64) {
        let count = self.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed)).sum();
        (count, self.sum_us.load(Ordering::Relaxed))
    }

    /// For each bound, in seconds, how many durations were not above it; then the total, and the sum in seconds.
    pub fn read(&self) -> (Vec<(f64, u64)>, u64, f64) {
        let mut total = 0;
        let mut up_to = |bucket: &AtomicU64| {
            total += bucket.load(Ordering::Relaxed);
            total
        };
        let counts: Vec<u64> = self.buckets.iter().map(&mut up_to).collect();
        let bounds = BOUNDS_US.iter().map(|us| *us as f64 / 1e6);
        (bounds.zip(counts).collect(), total, self.sum_us.load(Ordering::Relaxed) as f64 / 1e6)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_counts_everything_up_to_its_bound() {
        let histogram = Histogram::default();
        for us in [0, 125, 126, 8_192_001] {
            histogram.add(Duration::from_micros(us));
        }
        let (buckets, total, sum) = histogram.read();
        assert_eq!((buckets[0], buckets[1], buckets[16]), ((0.000_125, 2), (0.000_25, 3), (8.192, 3)));
        assert_eq!((total, sum), (4, 8.192_252));
    }
}
