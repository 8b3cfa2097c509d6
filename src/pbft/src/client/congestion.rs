//! [`Congestion`]: keeps a client from adding to an overload.
//!
//! A retry goes to all replicas, which relay it to the primary. If requests are late because the cluster is busy,
//! retries make the cluster busier. So the retry timer follows the latency, retries have a budget, and commands wait in
//! the client instead of at the primary, where backups would take their delay for a fault. None of this lets a faulty
//! primary stay much longer: only requests that the backups have timed count, and the oldest request is always sent
//! again.

use std::collections::VecDeque;
use std::time::Duration;

use consensusctl_core::{Backoff, Time};

use crate::message::REQUEST_BYTES;

/// The longest retry interval of a request, as a multiple of the shortest.
const MAX_RETRY_FACTOR: u32 = 8;

/// The number of recent request latencies that are kept. The retry timeout is derived from their median.
const LATENCY_SAMPLES: usize = 5;

/// The upper limit of the congestion window: the bytes of requests that may be unanswered at once.
const MAX_WINDOW: usize = 16 * REQUEST_BYTES;

/// A client's congestion control: adapts the retry timeout and the bytes in flight to the measured latency.
#[derive(Debug)]
pub(super) struct Congestion {
    /// The minimum time before the client resends a request.
    retry: Duration,
    /// The latencies of the last requests, the oldest first.
    latencies: VecDeque<Duration>,
    /// The limit for the outstanding requests, in bytes. While the limit is reached, no other request is sent.
    window: usize,
    outstanding: usize,
    /// The state of the rate limit for retries: when its current interval began, and how many bytes were resent since.
    retried: (Time, usize),
}

impl Congestion {
    pub(super) fn new(retry: Duration) -> Self {
        let latencies = [Duration::ZERO; LATENCY_SAMPLES].into();
        Self { retry, latencies, window: 4 * REQUEST_BYTES, outstanding: 0, retried: (Time::ZERO, 0) }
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

    /// Records that a request of size `bytes` has ended, and adapts the congestion window to its `latency`.
    ///
    /// The window halves if the latency exceeds half the shortest retry interval, and grows otherwise. `latency` is
    /// `None` unless the request was first sent to all replicas and was answered in the same view.
    pub(super) fn on_ended(&mut self, bytes: usize, latency: Option<Duration>) {
        self.outstanding -= bytes;
        let Some(latency) = latency else { return };
        self.latencies.pop_front();
        self.latencies.push_back(latency);
        let window = if latency > self.retry / 2 { self.window / 2 } else { self.window + REQUEST_BYTES / 2 };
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
    /// request per retry interval. The oldest request may always be resent.
    pub(super) fn admit_retry(&mut self, now: Time, bytes: usize, is_oldest: bool) -> bool {
        if now.since(self.retried.0) >= self.retry {
            self.retried = (now, 0);
        }
        let is_admitted = is_oldest || self.retried.1 < REQUEST_BYTES;
        self.retried.1 += if is_admitted { bytes } else { 0 };
        is_admitted
    }
}
