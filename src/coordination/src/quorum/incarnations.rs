//! [`Incarnations`]: the numbers of a client's incarnations.

use std::time::Duration;

use consensusctl_core::probe;

/// How many of the low bits of an incarnation's number contain the process id: enough for the largest process id.
const PROCESS_BITS: u32 = 22;

/// How many incarnation numbers one process can take in an hour.
const TICKS_IN_AN_HOUR: u64 = 3_600_000_000_000 >> PROCESS_BITS;

/// Numbers the incarnations of all clients in a process. A number is the wall clock in nanoseconds, with the process id
/// in place of the lowest bits, which span four milliseconds.
///
/// Within a process, the numbers increase. Two processes with the same key never get the same number on one host. On
/// different hosts the numbers are equal only if the processes start within the same four milliseconds and have the
/// same process id.
#[derive(Debug)]
pub struct Incarnations {
    process: u64,
    last: u64,
}

impl Incarnations {
    /// The numbers of the process with this id.
    pub fn new(process: u32) -> Self {
        Self { process: u64::from(process) & ((1 << PROCESS_BITS) - 1), last: 0 }
    }

    /// Returns a new incarnation number. `since_epoch` is the current wall-clock time since the Unix epoch.
    ///
    /// Replicas refuse incarnations up to the highest one that they have dropped: `above`, or 0 if they have not
    /// refused any. If the clock is behind `above`, `random` selects a number within the hour after `above`, so that no
    /// other client takes the same number.
    pub fn next(&mut self, since_epoch: Duration, above: u64, random: u64) -> u64 {
        let mut ticks = (since_epoch.as_nanos() as u64) >> PROCESS_BITS;
        if ticks <= above >> PROCESS_BITS {
            probe!(Bft, "a client's clock is behind a dropped incarnation", if above > 0);
            ticks = (above >> PROCESS_BITS) + 1 + random % TICKS_IN_AN_HOUR;
        }
        self.last = ticks.max(self.last + 1);
        (self.last << PROCESS_BITS) | self.process
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_hours(500_000);

    #[test]
    fn numbers_increase_within_a_process_and_differ_between_processes() {
        let mut one = Incarnations::new(7);
        let mut other = Incarnations::new(8);
        let numbers: Vec<u64> = (0..100).map(|_| one.next(NOW, 0, 0)).collect();
        assert!(numbers.is_sorted_by(|earlier, later| earlier < later), "{numbers:?}");
        assert!(!numbers.contains(&other.next(NOW, 0, 0)));
    }

    #[test]
    fn a_new_incarnation_is_above_a_refused_one_however_far_ahead_that_is() {
        let mut numbers = Incarnations::new(7);
        let ahead = numbers.next(NOW, 0, 0) + (1 << 60);
        let next = numbers.next(NOW, ahead, u64::MAX);
        assert!(next > ahead && next - ahead < 2 * (TICKS_IN_AN_HOUR << PROCESS_BITS), "{ahead} {next}");
    }
}
