//! [`Overtime`]: lets the calls of a replica's own clients outlast a slow transfer.

use std::time::Duration;

use crate::Time;

/// When a link last reported a transfer. A faulty peer can thereby delay only the rejection of a call.
#[derive(Clone, Copy, Debug, Default)]
pub struct Overtime(Option<Time>);

impl Overtime {
    /// Notes that a link has reported a transfer that may hold up calls.
    pub const fn on_transfer(&mut self, now: Time) {
        self.0 = Some(now);
    }

    /// Whether a link has reported a transfer within the last `period`.
    pub fn has_transfer_within(self, now: Time, period: Duration) -> bool {
        self.0.is_some_and(|at| now.since(at) < period)
    }

    /// Postpones a call's `deadline` until the links have been quiet for half a `timeout`, by at most one `timeout`.
    pub fn extend(self, deadline: Time, timeout: Duration) -> Time {
        self.0.map_or(deadline, |at| (at + timeout / 2).clamp(deadline, deadline + timeout))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_transfer_extends_a_deadline_and_by_at_most_one_timeout() {
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        for (transfer, expected) in [(None, 4), (Some(1), 4), (Some(3), 5), (Some(7), 8)] {
            assert_eq!(Overtime(transfer.map(at)).extend(at(4), Duration::from_secs(4)), at(expected));
        }
    }
}
