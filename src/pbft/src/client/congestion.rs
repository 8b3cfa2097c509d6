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

/// The number of latencies whose median the retry timer follows.
const LATENCY_SAMPLES: usize = 5;

/// The largest window, in bytes. The smallest has room for one request.
const MAX_WINDOW: usize = 16 * REQUEST_BYTES;

/// What a client has measured, and what it has sent.
#[derive(Debug)]
pub(super) struct Congestion {
    /// The shortest retry interval.
    retry: Duration,
    /// The latencies of the last requests, the oldest first.
    latencies: VecDeque<Duration>,
    /// The limit for the outstanding requests, in bytes. While the limit is reached, no other request is sent.
    window: usize,
    outstanding: usize,
    /// When the current interval of the budget began, and the bytes of the retries since then.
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

    /// A request is no longer outstanding. The request has a `latency` if it was sent to all replicas at once, and
    /// answered in the same view. The window shrinks while the latency is more than half the shortest retry interval,
    /// and grows otherwise.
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

    /// Whether a retry fits into the budget, which is one large request in each interval. If so, the retry is counted.
    pub(super) fn admit_retry(&mut self, now: Time, bytes: usize, is_oldest: bool) -> bool {
        if now.since(self.retried.0) >= self.retry {
            self.retried = (now, 0);
        }
        let is_admitted = is_oldest || self.retried.1 < REQUEST_BYTES;
        self.retried.1 += if is_admitted { bytes } else { 0 };
        is_admitted
    }
}
