//! [`Overtime`]: lets the calls of a replica's own clients outlast a slow transfer.

use std::time::Duration;

use consensusctl_core::Time;

/// When a link last reported a transfer. A faulty peer can thereby delay only the rejection of a call.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Overtime(Option<Time>);

impl Overtime {
    pub(crate) fn on_transfer(&mut self, now: Time) {
        self.0 = Some(now);
    }

    /// Postpones a call's `deadline` until the links have been quiet for half a `timeout`, by at most one `timeout`.
    pub(crate) fn extend(self, deadline: Time, timeout: Duration) -> Time {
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
