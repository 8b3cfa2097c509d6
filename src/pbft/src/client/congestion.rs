//! [`Congestion`]: keeps a client from adding to an overload.
//!
//! A retry goes to all replicas, which relay it to the primary. If requests are late because the cluster is busy,
//! retries make the cluster busier. So the retry timer follows the latency, and retries have a budget. Neither rule lets
//! a faulty primary stay much longer: the timer of small requests follows only requests that the backups have timed, and
//! the oldest request is exempt from the budget.

use std::collections::VecDeque;
use std::time::Duration;

use consensusctl_core::transport::TRANSFER_PATIENCE;
use consensusctl_core::{Backoff, Time};

use super::window::Targets;
use crate::message::REQUEST_BYTES;

/// The longest retry interval of a request, as a multiple of the shortest.
const MAX_RETRY_FACTOR: u32 = 8;

/// The number of recent request latencies that are kept. The retry timeout is derived from their median.
const LATENCY_SAMPLES: usize = 5;

/// The budget for the retries of one interval while the links report slow transfers, in bytes.
const CONGESTED_RETRY_BYTES: usize = 2048;

/// Bulk commands should be answered within this fraction of a call's timeout, because other calls wait behind them.
const TARGET_DIVISOR: u32 = 8;

/// A client's congestion control: adapts the retries and the targets of its window to the measured latency.
#[derive(Debug)]
pub(super) struct Congestion {
    /// The minimum time before the client resends a request.
    retry: Duration,
    /// The latencies of the last requests, the oldest first.
    latencies: VecDeque<Duration>,
    /// The shortest latency of a small request, which shows the distance between the hosts.
    shortest: Option<Duration>,
    /// The shortest latency of a large request, which also includes the time for the transfer.
    shortest_large: Option<Duration>,
    /// The latency of recent large requests, for each KiB. The value rises at once, and falls in steps.
    time_per_kib: Option<Duration>,
    /// The state of the rate limit for retries: when its current interval began, and how many bytes were resent since.
    retried: (Time, usize),
}

impl Congestion {
    pub(super) fn new(retry: Duration) -> Self {
        let latencies = [Duration::ZERO; LATENCY_SAMPLES].into();
        Self {
            retry,
            latencies,
            shortest: None,
            shortest_large: None,
            time_per_kib: None,
            retried: (Time::ZERO, 0),
        }
    }

    pub(super) fn retry(&self) -> Duration {
        self.retry
    }

    /// Records the latency of a small request that was first sent to all replicas, and was answered in the same view.
    pub(super) fn on_small_latency(&mut self, latency: Duration) {
        self.latencies.pop_front();
        self.latencies.push_back(latency);
        self.shortest = Some(self.shortest.map_or(latency, |shortest| shortest.min(latency)));
    }

    /// Records how long a large request of size `bytes` has taken.
    pub(super) fn on_large_latency(&mut self, bytes: usize, latency: Duration) {
        let earlier = self.time_per_kib.unwrap_or_default();
        self.time_per_kib = Some((latency / kibibytes(bytes)).max(earlier / 2));
        self.shortest_large = Some(self.shortest_large.map_or(latency, |shortest| shortest.min(latency)));
    }

    /// Discards the latency of large requests, because the cluster has fallen silent.
    pub(super) fn forget_large_latency(&mut self) {
        self.time_per_kib = None;
    }

    /// How long a large request of size `bytes` may take, judging by earlier ones; `None` without a measurement.
    pub(super) fn large_timer(&self, bytes: usize) -> Option<Duration> {
        let expected = self.time_per_kib?.saturating_mul(kibibytes(bytes));
        Some(expected.saturating_mul(2).min(TRANSFER_PATIENCE.first))
    }

    /// The latencies above which bulk commands should wait in the client. Distance alone is no reason to wait.
    ///
    /// Requests get smaller only if the links `may_be_congested`. That would not help against slow disks or processors.
    pub(super) fn targets(&self, call_timeout: Duration, may_be_congested: bool) -> Targets {
        let distance = self.shortest.unwrap_or_default().saturating_mul(2);
        let overload = if may_be_congested {
            distance.clamp(call_timeout / TARGET_DIVISOR, call_timeout / 2)
        } else {
            call_timeout
        };
        let without_queue = self.shortest.or(self.shortest_large).unwrap_or_default();
        let queueing = without_queue.saturating_mul(2).max(self.retry / 2);
        Targets { queueing: queueing.min(overload), overload }
    }

    /// How long to wait for a request that was already sent again `retries` times.
    pub(super) fn timer(&self, retries: u32) -> Duration {
        let mut latencies: [Duration; LATENCY_SAMPLES] = std::array::from_fn(|at| self.latencies[at]);
        let (_, median, _) = latencies.select_nth_unstable(LATENCY_SAMPLES / 2);
        let first = self.retry.max(median.saturating_mul(2));
        Backoff { first, limit: self.retry.saturating_mul(MAX_RETRY_FACTOR) }.delay(retries)
    }

    /// Returns whether the rate limit allows resending `bytes` now, and counts them if so. The limit is about one large
    /// request per retry interval, and far less if a link `is_congested`. The oldest request may always be resent.
    pub(super) fn admit_retry(
        &mut self,
        now: Time,
        bytes: usize,
        is_oldest: bool,
        is_congested: bool,
    ) -> bool {
        if now.since(self.retried.0) >= self.retry {
            self.retried = (now, 0);
        }
        let budget = if is_congested { CONGESTED_RETRY_BYTES } else { REQUEST_BYTES };
        let is_admitted = is_oldest || self.retried.1 < budget;
        self.retried.1 += if is_admitted { bytes } else { 0 };
        is_admitted
    }
}

/// `bytes` in KiB, but at least 1.
fn kibibytes(bytes: usize) -> u32 {
    u32::try_from(bytes / 1024).unwrap_or(u32::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRY: Duration = Duration::from_millis(100);

    #[test]
    fn the_targets_allow_for_distance_but_leave_half_of_a_calls_time() {
        for (shortest_ms, may_be_congested, targets_ms) in [
            (1, true, [50, 1000]),
            (1, false, [50, 8000]),
            (200, true, [400, 1000]),
            (700, true, [1400, 1400]),
            (3000, true, [4000, 4000]),
        ] {
            let mut congestion = Congestion::new(RETRY);
            congestion.on_small_latency(Duration::from_millis(shortest_ms));
            congestion.on_small_latency(Duration::from_secs(5));
            let targets = congestion.targets(Duration::from_secs(8), may_be_congested);
            assert_eq!([targets.queueing, targets.overload], targets_ms.map(Duration::from_millis));
        }
    }

    #[test]
    fn a_client_that_sends_only_large_requests_does_not_take_distance_for_a_queue() {
        let mut congestion = Congestion::new(RETRY);
        congestion.on_large_latency(REQUEST_BYTES, 2 * RETRY);
        congestion.on_large_latency(REQUEST_BYTES, 9 * RETRY);
        assert_eq!(congestion.targets(Duration::from_secs(8), true).queueing, 4 * RETRY);
    }

    #[test]
    fn the_timer_grows_only_when_most_answers_are_slow() {
        let mut congestion = Congestion::new(RETRY);
        for timer in [RETRY, RETRY, 4 * RETRY] {
            congestion.on_small_latency(2 * RETRY);
            assert_eq!(congestion.timer(0), timer);
        }
    }

    #[test]
    fn each_interval_has_a_budget_for_retries_that_only_the_oldest_request_may_exceed() {
        let mut congestion = Congestion::new(RETRY);
        for (now, is_congested, budget) in
            [(Time::ZERO, false, REQUEST_BYTES), (Time::ZERO + RETRY, true, CONGESTED_RETRY_BYTES)]
        {
            let admit = |is_oldest| congestion.admit_retry(now, budget / 2, is_oldest, is_congested);
            assert_eq!([false, false, false, true].map(admit), [true, true, false, true]);
        }
    }
}
