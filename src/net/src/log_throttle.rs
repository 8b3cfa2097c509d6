//! [`RepeatedWarning`]: keeps a problem that recurs all the time from filling the log.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// The shortest time between two warnings about the same problem.
pub(crate) const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Decides when to log a problem that can occur many times a second.
#[derive(Clone, Debug, Default)]
pub struct RepeatedWarning {
    last: Option<Instant>,
    /// How many times the problem has occurred since the last warning.
    occurrences: u64,
}

impl RepeatedWarning {
    /// Records that the problem has occurred. If it is time for a warning, returns how many times the problem has
    /// occurred since the last warning.
    pub fn record(&mut self, now: Instant) -> Option<u64> {
        self.occurrences += 1;
        if self.last.is_some_and(|last| now - last < WARNING_INTERVAL) {
            return None;
        }
        self.last = Some(now);
        Some(std::mem::take(&mut self.occurrences))
    }
}

/// A rate limit for one kind of log line: [`Self::LINES`] in ten seconds. Use it for lines that remote callers can
/// trigger, and whose text differs each time.
#[derive(Debug, Default)]
pub struct LogBudget(Mutex<(RepeatedWarning, u64)>);

impl LogBudget {
    /// How many lines a budget allows in ten seconds.
    pub const LINES: u64 = 10;

    /// Returns `None` if a line must be left out. Otherwise returns how many lines were left out before it.
    pub fn admit(&self) -> Option<u64> {
        let (period, lines) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let left_out =
            period.record(Instant::now()).map_or(0, |_| std::mem::take(lines).saturating_sub(Self::LINES));
        *lines += 1;
        (*lines <= Self::LINES).then_some(left_out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_is_repeated_after_a_while_with_the_number_of_occurrences() {
        let mut warning = RepeatedWarning::default();
        let now = Instant::now();
        assert_eq!(warning.record(now), Some(1));
        assert_eq!(warning.record(now), None);
        assert_eq!(warning.record(now + WARNING_INTERVAL / 2), None);
        assert_eq!(warning.record(now + WARNING_INTERVAL), Some(3));
        assert_eq!(warning.record(now + WARNING_INTERVAL), None);
    }
}
