//! The numbers of a client's incarnations, and its clock.

use std::sync::atomic::{AtomicU64, Ordering};

use consensusctl_core::WallTime;

use crate::login::since_epoch;

/// How many of the low bits of an incarnation's number contain the process id: enough for the largest one.
const PROCESS_BITS: u32 = 22;

/// How many numbers one process can take in an hour.
const TICKS_IN_AN_HOUR: u64 = 3_600_000_000_000 >> PROCESS_BITS;

/// Returns the number of a new incarnation of the client: the wall clock in nanoseconds, with the process id in place
/// of the lowest bits, which span four milliseconds.
///
/// Within a process, the number increases with every call. Two processes with the same key never get the same number on
/// one host. On different hosts they do only if they start within the same four milliseconds and have the same process
/// id.
///
/// Replicas refuse incarnations up to the highest one that they have dropped: `above`, or 0 if they have not refused
/// any. If the clock is behind that, the number is a random one within the hour after `above`, so that no other client
/// takes the same one.
pub(super) fn new_incarnation(above: u64) -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(0);
    let mut ticks = (since_epoch().as_nanos() as u64) >> PROCESS_BITS;
    if ticks <= above >> PROCESS_BITS {
        ticks = (above >> PROCESS_BITS) + 1 + rand::random_range(0..TICKS_IN_AN_HOUR);
    }
    let last = LAST
        .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(ticks.max(last + 1)))
        .unwrap_or_default();
    let process = u64::from(std::process::id()) & ((1 << PROCESS_BITS) - 1);
    (ticks.max(last + 1) << PROCESS_BITS) | process
}

/// The wall clock, for people who read the log.
pub(super) fn wall_time() -> WallTime {
    WallTime(since_epoch().as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_incarnation_has_a_higher_number_than_the_last() {
        let lives: Vec<u64> = (0..100).map(|_| new_incarnation(0)).collect();
        assert!(lives.is_sorted_by(|earlier, later| earlier < later), "{lives:?}");
    }

    #[test]
    fn the_number_of_an_incarnation_contains_the_process_id() {
        let process = u64::from(std::process::id()) & ((1 << PROCESS_BITS) - 1);
        assert_eq!(new_incarnation(0) & ((1 << PROCESS_BITS) - 1), process);
    }

    #[test]
    fn a_new_incarnation_is_above_a_refused_one_however_far_ahead_that_is() {
        let ahead = new_incarnation(0) + (1 << 60);
        let current = new_incarnation(ahead);
        assert!(
            current > ahead && current - ahead < 2 * (TICKS_IN_AN_HOUR << PROCESS_BITS),
            "{ahead} {current}"
        );
    }
}
