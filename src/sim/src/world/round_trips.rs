//! [`RoundTrips`]: the recent round trips of one link.

use std::collections::VecDeque;
use std::time::Duration;

use consensusctl_core::transport::RoundTrip;

/// For how long a sample counts, in microseconds: about as long as on a real link.
const WINDOW_US: u64 = 2_000_000;

/// A smaller change than this is not reported, because no timer is that exact.
const LEAST_CHANGE: Duration = Duration::from_millis(1);

/// A change is not reported if it is below the reported value divided by this number.
const CHANGE_DIVISOR: u32 = 8;

/// The recent samples of a link's round trip, and what the protocol knows of these samples.
#[derive(Debug, Default)]
pub(super) struct RoundTrips {
    /// Each sample with its time in microseconds of the run, the oldest first.
    samples: VecDeque<(u64, RoundTrip)>,
    reported: RoundTrip,
}

impl RoundTrips {
    /// Adds a sample. Returns the values to report, if they have changed noticeably.
    pub(super) fn add(&mut self, now: u64, sample: RoundTrip) -> Option<RoundTrip> {
        self.samples.retain(|(at, _)| now < at + WINDOW_US);
        let current = self.samples.iter().fold(sample, |all, (_, earlier)| RoundTrip {
            shortest: all.shortest.min(earlier.shortest),
            longest: all.longest.max(earlier.longest),
        });
        self.samples.push_back((now, sample));
        let is_close =
            |old: Duration, new: Duration| old.abs_diff(new) < LEAST_CHANGE.max(old / CHANGE_DIVISOR);
        if is_close(self.reported.shortest, current.shortest)
            && is_close(self.reported.longest, current.longest)
        {
            return None;
        }
        self.reported = current;
        Some(current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn between(shortest: u64, longest: u64) -> RoundTrip {
        RoundTrip { shortest: Duration::from_millis(shortest), longest: Duration::from_millis(longest) }
    }

    #[test]
    fn only_noticeable_changes_are_reported_and_a_peak_expires() {
        let mut link = RoundTrips::default();
        assert_eq!(link.add(0, between(50, 50)), Some(between(50, 50)));
        assert_eq!(link.add(1, between(49, 52)), None);
        assert_eq!(link.add(2, between(300, 300)), Some(between(49, 300)));
        assert_eq!(link.add(WINDOW_US, between(50, 50)), None);
        assert_eq!(link.add(WINDOW_US + 2, between(50, 50)), Some(between(50, 50)));
    }
}
