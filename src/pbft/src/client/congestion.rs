//! [`Congestion`]: keeps a client from adding to an overload.
//!
//! A retry goes to all replicas, which relay it to the primary. If requests are late because the cluster is busy,
//! retries make the cluster busier. So the retry timer follows the latency, retries have a budget, and commands wait in
//! the client instead of at the primary, where backups would take their delay for a fault. None of this lets a faulty
//! primary stay much longer: the timer of small requests follows only requests that the backups have timed, and the
//! oldest request is exempt from the budget.

use std::collections::VecDeque;
use std::time::Duration;

use consensusctl_core::transport::TRANSFER_PATIENCE;
use consensusctl_core::{Backoff, Time};

use crate::message::REQUEST_BYTES;

/// The longest retry interval of a request, as a multiple of the shortest.
const MAX_RETRY_FACTOR: u32 = 8;

/// The number of recent request latencies that are kept. The retry timeout is derived from their median.
const LATENCY_SAMPLES: usize = 5;

/// The upper limit of the congestion window: the bytes of requests that may be unanswered at once.
const MAX_WINDOW: usize = 16 * REQUEST_BYTES;

/// The budget for the retries of one interval while the links report slow transfers, in bytes.
const CONGESTED_RETRY_BYTES: usize = 2048;

/// Bulk commands should be answered within this fraction of a call's timeout, because other calls wait behind them.
const TARGET_DIVISOR: u32 = 8;

/// A client's congestion control: adapts the retry timeout and the bytes in flight to the measured latency.
#[derive(Debug)]
pub(super) struct Congestion {
    /// The minimum time before the client resends a request.
    retry: Duration,
    /// The latencies of the last requests, the oldest first.
    latencies: VecDeque<Duration>,
    /// The shortest latency of a small request, which shows the distance between the hosts.
    shortest: Option<Duration>,
    /// The latency of recent large requests, for each KiB. The value rises at once, and falls in steps.
    time_per_kib: Option<Duration>,
    /// The limit for the outstanding requests, in bytes. While the limit is reached, no other request is sent.
    window: usize,
    outstanding: usize,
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
            time_per_kib: None,
            window: 4 * REQUEST_BYTES,
            outstanding: 0,
            retried: (Time::ZERO, 0),
        }
    }

    pub(super) fn retry(&self) -> Duration {
        self.retry
    }

    pub(super) fn has_room(&self) -> bool {
        self.outstanding < self.window
    }

    pub(super) fn on_sent(&mut self, bytes: usize) {
        self.outstanding += bytes;
    }

    /// Records that a request of size `bytes` has ended.
    pub(super) fn on_ended(&mut self, bytes: usize) {
        self.outstanding -= bytes;
    }

    /// Records the latency of a small request that was first sent to all replicas, and was answered in the same view.
    pub(super) fn on_small_latency(&mut self, latency: Duration) {
        self.latencies.pop_front();
        self.latencies.push_back(latency);
        self.adapt_window(latency);
        self.shortest = Some(self.shortest.map_or(latency, |shortest| shortest.min(latency)));
    }

    /// Records how long a large request of size `bytes` has taken.
    pub(super) fn on_large_latency(&mut self, bytes: usize, latency: Duration) {
        let earlier = self.time_per_kib.unwrap_or_default();
        self.time_per_kib = Some((latency / kibibytes(bytes)).max(earlier / 2));
        self.adapt_window(latency);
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

    /// The latency above which bulk commands should wait in the client. Distance alone is no reason to wait.
    pub(super) fn target_latency(&self, call_timeout: Duration) -> Duration {
        let distance = self.shortest.unwrap_or_default();
        distance.saturating_mul(2).clamp(call_timeout / TARGET_DIVISOR, call_timeout / 2)
    }

    /// Halves the window if `latency` indicates a queue, and grows the window otherwise.
    ///
    /// A long but steady round trip does not indicate a queue.
    fn adapt_window(&mut self, latency: Duration) {
        let limit = (self.retry / 2).max(self.shortest.unwrap_or_default().saturating_mul(2));
        let window = if latency > limit { self.window / 2 } else { self.window + REQUEST_BYTES / 2 };
        self.window = window.clamp(REQUEST_BYTES, MAX_WINDOW);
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
    fn the_window_halves_after_a_slow_answer_and_grows_after_a_fast_one_within_limits() {
        let mut congestion = Congestion::new(RETRY);
        for (latency, answers, requests) in
            [(RETRY, 1, 2), (RETRY, 5, 1), (RETRY / 2, 4, 3), (RETRY / 4, 40, 16)]
        {
            (0..answers).for_each(|_| congestion.on_large_latency(REQUEST_BYTES, latency));
            assert_eq!(congestion.window, requests * REQUEST_BYTES, "{answers} answers after {latency:?}");
        }
    }

    #[test]
    fn distance_alone_does_not_shrink_the_window() {
        let mut congestion = Congestion::new(RETRY);
        (0..40).for_each(|_| congestion.on_small_latency(2 * RETRY));
        assert_eq!(congestion.window, MAX_WINDOW);
        congestion.on_small_latency(5 * RETRY);
        assert_eq!(congestion.window, MAX_WINDOW / 2);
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
