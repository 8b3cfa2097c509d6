//! [`Backoff`]: exponential backoff.

use std::time::Duration;

/// A delay that doubles with each failure, up to a limit. The caller counts the failures.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    /// The initial delay.
    pub first: Duration,
    /// The longest delay.
    pub limit: Duration,
}

impl Backoff {
    /// The delay after this number of doublings. Only the first 16 doublings count, which is far beyond the usual
    /// limits.
    pub fn delay(self, doublings: u32) -> Duration {
        self.first.saturating_mul(1 << doublings.min(16)).min(self.limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_the_limit() {
        let backoff = Backoff { first: Duration::from_millis(10), limit: Duration::from_millis(50) };
        let delays = [0, 1, 2, 3, u32::MAX].map(|doublings| backoff.delay(doublings).as_millis());
        assert_eq!(delays, [10, 20, 40, 50, 50]);
    }
}
