//! [`Histogram`]: how long something takes, for metrics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The upper bounds of the buckets, in microseconds: each is twice the one before. They include the bounds of etcd's
/// histograms, which begin at a millisecond.
const BOUNDS_US: [u64; 17] = [
    125, 250, 500, 1000, 2000, 4000, 8000, 16_000, 32_000, 64_000, 128_000, 256_000, 512_000, 1_024_000,
    2_048_000, 4_096_000, 8_192_000,
];

/// Counts durations in buckets. Adding a duration takes no lock.
#[derive(Debug, Default)]
pub struct Histogram {
    /// A counter for each bound, and a last counter for all longer durations.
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

    /// The upper bound of each bucket, in seconds, and the number of durations in it. The last bound is infinite.
    pub fn buckets(&self) -> Vec<(f64, u64)> {
        let bounds = BOUNDS_US.iter().map(|us| *us as f64 / 1e6).chain([f64::INFINITY]);
        bounds.zip(self.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_includes_its_upper_bound() {
        let histogram = Histogram::default();
        for us in [0, 125, 126, 8_192_001] {
            histogram.add(Duration::from_micros(us));
        }
        let buckets = histogram.buckets();
        assert_eq!(
            (buckets[0], buckets[1], buckets[17]),
            ((0.000_125, 2), (0.000_25, 1), (f64::INFINITY, 1))
        );
        assert_eq!(histogram.total(), (4, 8_192_252));
    }
}
