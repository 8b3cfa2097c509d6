//! [`Processor`]: when a node's threads run, and when their work is done.

/// How long the scheduler lets a process run while other processes wait, in microseconds.
pub(super) const SCHEDULER_SLICE_US: u64 = 4000;

/// The time slice of a slow processor, in microseconds. The slice is so short that work appears to advance evenly.
const SLOW_SLICE_US: u64 = 10;

/// The processor of a host. Each thread of the node has a core of its own. All times are microseconds.
///
/// Under a fault, the node runs only during the first `slice` of each `period`. The default has no fault.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Processor {
    slice: u64,
    period: u64,
    /// How much of a period has passed when the run begins. Hosts do not run in step.
    phase: u64,
    /// When the fault ends.
    pub(super) until: u64,
}

impl Processor {
    /// A processor on which work takes `factor` times as long, before the time `until`.
    pub(super) const fn slow(factor: u64, until: u64) -> Self {
        Self { slice: SLOW_SLICE_US, period: SLOW_SLICE_US * factor, phase: 0, until }
    }

    /// A processor on which the node takes turns with other processes, before the time `until`. `phase` is any number.
    pub(super) const fn starved(busy_processes: u64, phase: u64, until: u64) -> Self {
        let period = SCHEDULER_SLICE_US * (busy_processes + 1);
        Self { slice: SCHEDULER_SLICE_US, period, phase: phase % period, until }
    }

    /// When a thread is done with `work` that is ready at `start`. Without work, this is when the thread next runs.
    pub(crate) fn finish(&self, start: u64, work: u64) -> u64 {
        if start >= self.until {
            return start + work;
        }
        let total = self.run_time_before(start) + work;
        let end = total / self.slice * self.period + total % self.slice - self.phase;
        if end <= self.until { end } else { self.until + total - self.run_time_before(self.until) }
    }

    /// The sum of the node's slices before `time`.
    fn run_time_before(&self, time: u64) -> u64 {
        let shifted = time + self.phase;
        shifted / self.period * self.slice + (shifted % self.period).min(self.slice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_processor_stretches_work_until_its_fault_ends() {
        assert_eq!(Processor::default().finish(7, 100), 107);
        let slow = Processor::slow(10, 5000);
        assert_eq!(slow.finish(1000, 100), 2000);
        assert_eq!(slow.finish(4000, 300), 5200);
        assert_eq!(slow.finish(5000, 300), 5300);
    }

    #[test]
    fn a_starved_node_runs_at_full_speed_but_only_in_its_slices() {
        // The slices begin at 10 ms, 50 ms and 90 ms.
        let starved = Processor::starved(9, 30_000, 100_000);
        assert_eq!(starved.finish(0, 0), 10_000);
        assert_eq!(starved.finish(11_000, 0), 11_000);
        assert_eq!(starved.finish(11_000, 1000), 12_000);
        assert_eq!(starved.finish(11_000, 8000), 91_000);
        assert_eq!(starved.finish(95_000, 0), 100_000);
    }
}
