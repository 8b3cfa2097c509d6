//! The one rule for everything that a protocol sends again.
//!
//! A missing answer means that a message was lost, or that the link or the peer is slow. In the second case, another copy
//! makes the answer later still. So requests follow TCP's discipline (RFC 5681 §3.1, RFC 6298 §5):
//!
//! * The unanswered requests to one peer fit into a window of bytes.
//! * The timer is at least twice the link's round trip, and doubles with each timeout.
//! * The timer measures silence. It does not run while a request is queued, or while an answer is arriving.
//!
//! [`SendWindow`] applies the whole rule. [`ResendTimer`] is enough where only one request is unanswered at a time.

use std::collections::VecDeque;
use std::time::Duration;

use super::{Lane, Path};
use crate::{Backoff, Time};

/// For how long a transfer can hold a timer. The limit keeps a peer that trickles bytes from holding a timer forever.
/// The limit doubles with each timeout, so that a transfer also succeeds on the narrowest link.
pub const TRANSFER_PATIENCE: Backoff =
    Backoff { first: Duration::from_secs(10), limit: Duration::from_secs(80) };

/// The least time before a request is sent again, as a multiple of the link's longest recent round trip.
const ROUND_TRIPS_PER_TIMEOUT: u32 = 2;

/// Describes one kind of request that may have to be sent again.
#[derive(Clone, Copy, Debug)]
pub struct ResendRule {
    /// The lane on which the requests leave.
    pub request: Lane,
    /// The lane on which the answers arrive.
    pub answer: Lane,
    /// The shortest and the longest silence after which a request counts as lost.
    pub timeout: Backoff,
}

/// Decides when an unanswered request counts as lost.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResendTimer {
    started: Time,
    timeouts: u32,
}

impl ResendTimer {
    /// The timer of a request that is sent for the first time.
    pub const fn start(now: Time) -> Self {
        Self { started: now, timeouts: 0 }
    }

    /// When the request counts as lost, unless `path` reports more of a transfer before then.
    pub fn deadline(&self, rule: &ResendRule, path: &Path) -> Time {
        let last_activity = path.last_queued(rule.request).max(path.last_arriving(rule.answer));
        let patient_until = self.started + TRANSFER_PATIENCE.delay(self.timeouts);
        let silent_since = last_activity.map_or(self.started, |at| at.clamp(self.started, patient_until));
        let measured = path.round_trip().longest.saturating_mul(ROUND_TRIPS_PER_TIMEOUT);
        let timeout = Backoff { first: rule.timeout.first.max(measured), ..rule.timeout };
        silent_since + timeout.delay(self.timeouts)
    }

    /// Restarts the timer with twice the timeout, because the request is sent again.
    pub const fn back_off(&mut self, now: Time) {
        self.started = now;
        self.timeouts = self.timeouts.saturating_add(1);
    }

    /// Restarts the timer, because an answer has arrived.
    ///
    /// The timeout shrinks in steps, because the answer may belong to an earlier copy of the request (Karn's algorithm).
    pub const fn on_progress(&mut self, now: Time) {
        self.started = now;
        self.timeouts /= 2;
    }

    /// How often the timeout is currently doubled.
    pub const fn timeouts(&self) -> u32 {
        self.timeouts
    }
}

/// The unanswered requests of one kind to one peer. `K` identifies a request.
///
/// Only the oldest request is timed, because the other requests wait behind the oldest.
#[derive(Clone, Debug)]
pub struct SendWindow<K> {
    rule: ResendRule,
    capacity: usize,
    /// Each request with its cost in bytes, the oldest first.
    unanswered: VecDeque<(K, usize)>,
    bytes: usize,
    timer: ResendTimer,
}

impl<K: PartialEq> SendWindow<K> {
    /// An empty window of `capacity` bytes.
    pub fn new(rule: ResendRule, capacity: usize) -> Self {
        Self { rule, capacity, unanswered: VecDeque::new(), bytes: 0, timer: ResendTimer::default() }
    }

    /// Whether another request may be sent. Each timeout halves the window, but an empty window always has room.
    pub fn has_room(&self) -> bool {
        let capacity = self.capacity.checked_shr(self.timer.timeouts).unwrap_or(0);
        self.unanswered.is_empty() || self.bytes < capacity
    }

    /// The unanswered requests, the oldest first.
    pub fn unanswered(&self) -> impl ExactSizeIterator<Item = &K> {
        self.unanswered.iter().map(|(key, _)| key)
    }

    /// Records that a request was sent. `bytes` is the size of the request or of its expected answer, whichever is larger.
    pub fn on_sent(&mut self, now: Time, key: K, bytes: usize) {
        if self.unanswered.is_empty() {
            self.timer.started = now;
        }
        self.unanswered.push_back((key, bytes));
        self.bytes += bytes;
    }

    /// Records the answer to a request. Returns `false` if the request is not in the window.
    pub fn on_answered(&mut self, now: Time, key: &K) -> bool {
        let Some(position) = self.unanswered().position(|sent| sent == key) else { return false };
        self.bytes -= self.unanswered[position].1;
        self.unanswered.remove(position);
        if position == 0 {
            self.timer.on_progress(now);
        }
        true
    }

    /// Forgets the requests whose answers are no longer needed.
    pub fn retain(&mut self, mut is_needed: impl FnMut(&K) -> bool) {
        self.unanswered.retain(|(key, _)| is_needed(key));
        self.bytes = self.unanswered.iter().map(|(_, bytes)| bytes).sum();
    }

    /// When the oldest request counts as lost; `None` if the window is empty.
    pub fn deadline(&self, path: &Path) -> Option<Time> {
        (!self.unanswered.is_empty()).then(|| self.timer.deadline(&self.rule, path))
    }

    /// Empties the window if its deadline has passed, and returns the requests that the caller may now send again.
    pub fn take_lost(&mut self, now: Time, path: &Path) -> Vec<K> {
        if self.deadline(path).is_none_or(|deadline| now < deadline) {
            return Vec::new();
        }
        self.timer.back_off(now);
        self.bytes = 0;
        self.unanswered.drain(..).map(|(key, _)| key).collect()
    }

    /// How often the timeout is currently doubled. A peer that answers well has 0.
    pub const fn timeouts(&self) -> u32 {
        self.timer.timeouts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;
    use crate::transport::{LinkEvent, Paths, RoundTrip};

    const PEER: NodeId = NodeId(2);
    const RULE: ResendRule = ResendRule {
        request: Lane::Request(0),
        answer: Lane::Response(0),
        timeout: Backoff { first: Duration::from_millis(100), limit: Duration::from_secs(2) },
    };

    fn at(milliseconds: u64) -> Time {
        Time::ZERO + Duration::from_millis(milliseconds)
    }

    #[test]
    fn the_timer_measures_silence_within_limits() {
        let arriving = |lane| LinkEvent::Arriving { lane, bytes: 1 };
        let round_trip = |longest| LinkEvent::RoundTrip(RoundTrip { longest, ..RoundTrip::default() });
        for (case, when, event, deadline) in [
            ("the request is queued", 1500, LinkEvent::Queued { lane: RULE.request }, 1600),
            ("the answer is arriving", 1500, arriving(RULE.answer), 1600),
            ("another message is arriving", 1500, arriving(RULE.request), 1100),
            ("an earlier answer was arriving", 500, arriving(RULE.answer), 1100),
            ("the peer trickles", 60_000, arriving(RULE.answer), 11_100),
            ("the peer is far away", 0, round_trip(Duration::from_millis(300)), 1600),
            ("the peer forges its distance", 0, round_trip(Duration::MAX), 3000),
        ] {
            let mut paths = Paths::default();
            paths.on_event(at(when), PEER, event);
            assert_eq!(ResendTimer::start(at(1000)).deadline(&RULE, paths.to(PEER)), at(deadline), "{case}");
        }
    }

    #[test]
    fn only_the_answer_to_the_oldest_request_restarts_the_timer() {
        let mut window = SendWindow::new(RULE, 100);
        (1..=3).for_each(|key| window.on_sent(at(10 * key), key, 40));
        assert!(!window.has_room());
        assert!(window.on_answered(at(50), &2));
        assert!(!window.on_answered(at(50), &2));
        assert!(window.has_room());
        assert_eq!(window.deadline(&Path::default()), Some(at(110)));
        window.on_answered(at(60), &1);
        assert_eq!(window.deadline(&Path::default()), Some(at(160)));
        window.retain(|key| *key != 3);
        assert_eq!(window.deadline(&Path::default()), None);
    }

    #[test]
    fn a_timeout_doubles_the_timer_and_halves_the_window_until_answers_return() {
        let path = Path::default();
        let mut window = SendWindow::new(RULE, 100);
        window.on_sent(at(0), 1, 60);
        assert_eq!(window.take_lost(at(99), &path), [] as [i32; 0]);
        assert_eq!(window.take_lost(at(100), &path), [1]);
        window.on_sent(at(100), 1, 60);
        assert_eq!((window.has_room(), window.deadline(&path)), (false, Some(at(300))));
        window.on_answered(at(200), &1);
        window.on_sent(at(200), 2, 60);
        assert_eq!((window.has_room(), window.deadline(&path)), (true, Some(at(300))));
    }
}
