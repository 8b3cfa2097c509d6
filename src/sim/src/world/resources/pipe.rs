//! [`Pipe`]: a device with a throughput, such as a disk or a network interface.

const NANOS_PER_MICRO: u64 = 1000;
const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// A device that carries bytes at a limited rate, in the order in which they come.
///
/// The methods take and return microseconds of the run. The fields count nanoseconds, so that small transfers add up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pipe {
    /// The bytes per second without a fault.
    usual_rate: u64,
    /// The bytes per second before `narrow_until_ns`.
    narrow_rate: u64,
    narrow_until_ns: u64,
    busy_until_ns: u64,
}

impl Pipe {
    /// An idle pipe that carries `rate` bytes per second.
    pub(super) const fn new(rate: u64) -> Self {
        Self { usual_rate: rate, narrow_rate: rate, narrow_until_ns: 0, busy_until_ns: 0 }
    }

    /// Limits the pipe to `rate` bytes per second before the time `until`. Replaces any earlier limit.
    pub(super) const fn narrow(&mut self, rate: u64, until: u64) {
        self.narrow_rate = rate;
        self.narrow_until_ns = until.saturating_mul(NANOS_PER_MICRO);
    }

    /// Gives the pipe its usual rate for all further bytes.
    pub(super) const fn widen(&mut self) {
        self.narrow_until_ns = 0;
    }

    /// When the pipe has carried all bytes so far.
    pub(super) const fn busy_until(&self) -> u64 {
        self.busy_until_ns / NANOS_PER_MICRO
    }

    /// Adds bytes that are ready at `ready_at`, and returns when the last byte has passed.
    pub(crate) fn carry(&mut self, ready_at: u64, bytes: u64) -> u64 {
        let start = self.busy_until_ns.max(ready_at * NANOS_PER_MICRO);
        let work = bytes * NANOS_PER_SECOND;
        let narrow_ns = self.narrow_until_ns.saturating_sub(start);
        let narrow_work = narrow_ns.saturating_mul(self.narrow_rate);
        let duration = if work <= narrow_work {
            work / self.narrow_rate
        } else {
            narrow_ns + (work - narrow_work) / self.usual_rate
        };
        self.busy_until_ns = start + duration;
        self.busy_until()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_wait_for_earlier_bytes_and_idle_time_is_not_saved_up() {
        let mut pipe = Pipe::new(1_000_000);
        assert_eq!(pipe.carry(10, 100), 110);
        assert_eq!(pipe.carry(20, 100), 210);
        assert_eq!(pipe.carry(1000, 100), 1100);
    }

    #[test]
    fn transfers_of_less_than_a_microsecond_add_up() {
        let mut pipe = Pipe::new(1_000_000_000);
        assert_eq!([400, 400, 400].map(|bytes| pipe.carry(0, bytes)), [0, 0, 1]);
    }

    #[test]
    fn a_limit_ends_in_the_middle_of_a_transfer() {
        let mut pipe = Pipe::new(1_000_000);
        pipe.narrow(1000, 50_000);
        assert_eq!(pipe.carry(0, 10), 10_000);
        assert_eq!(pipe.carry(0, 100), 50_060);
        pipe.narrow(1000, u64::MAX);
        assert_eq!(pipe.carry(60_000, 1), 61_000);
        pipe.widen();
        assert_eq!(pipe.carry(60_000, 1), 61_001);
    }
}
