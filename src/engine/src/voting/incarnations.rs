//! [`Incarnations`]: the numbers of a client's incarnations.

use std::time::Duration;

use consensusctl_core::probe;

/// How many of the low bits of an incarnation's number contain the process id: enough for the largest process id.
const PROCESS_BITS: u32 = 22;

/// One hour in ticks. A tick is the unit of the time in the high bits of an incarnation number: about four
/// milliseconds.
const TICKS_IN_AN_HOUR: u64 = 3_600_000_000_000 >> PROCESS_BITS;

/// Generates incarnation numbers for the clients in a process. These numbers distinguish client instances that share a
/// signing key.
///
/// A number is the wall-clock time in nanoseconds, with the low bits (about four milliseconds) replaced by the process
/// id. Within a process, the numbers increase.
///
/// Processes on the same host never get the same number. Processes on different hosts do only if they have the same
/// process id and start within the same four milliseconds.
#[derive(Debug)]
pub struct Incarnations {
    process: u64,
    last: u64,
}

impl Incarnations {
    /// Creates a generator of incarnation numbers for the client process with the id `process`.
    pub fn new(process: u32) -> Self {
        Self { process: u64::from(process) & ((1 << PROCESS_BITS) - 1), last: 0 }
    }

    /// Returns a new incarnation number, normally derived from the wall-clock time `since_epoch`.
    ///
    /// The result exceeds `above`, the highest incarnation that the replicas are known to refuse (0 if none). If the
    /// clock gives too low a number, `random` picks one up to an hour's worth past `above`, so that different clients
    /// are unlikely to collide.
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

    #[test]
    fn a_number_follows_the_clock_unless_the_replicas_refuse_that_tick() {
        let number = |tick: u64| (tick << PROCESS_BITS) + 7;
        let next = |above, random| Incarnations::new(7).next(Duration::from_nanos(number(50)), above, random);
        assert_eq!(next(number(49), 5), number(50));
        assert_eq!(next(number(50), 0), number(51));
        assert_eq!(next(number(50), TICKS_IN_AN_HOUR + 5), number(56));
        assert!(Duration::from_nanos(next(number(50), u64::MAX) - number(50)) <= Duration::from_hours(1));
    }
}
