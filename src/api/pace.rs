//! [`Pace`]: slows down connections that make more calls than can be executed, or send frames that no client needs.
//!
//! It takes less time to read a call than to execute it. So if a client makes thousands of calls at once, and all of them
//! are read, everyone else has to wait for them. Instead, the connection rests until most of them have begun.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use tokio::time::Instant;

use super::probation::Probation;

/// With how many pending calls a connection has to rest, and with how many it may continue.
const MANY_PENDING: usize = 16;
const FEW_PENDING: usize = 8;

/// A connection is busy if it has had more calls than this in progress during the last second.
const FEW_CALLS: usize = 16;
const BUSY_MS: u64 = 1000;

/// How many control frames a connection may send in each [`INTERVAL`] before it has to rest. Clients send far fewer, but
/// each takes as much time as a part of a call.
const MAX_CONTROL_FRAMES: usize = 300;

/// This many more control frames than calls in one read are a flood.
const FLOOD: usize = 200;

/// The longest rest. A connection has to be read now and then, because there the client also says how much room it has
/// for responses, and which calls it has given up.
const INTERVAL: Duration = Duration::from_millis(100);

/// Roughly what it costs to read from a socket, and to process a byte, a control frame and a call.
const READ: Duration = Duration::from_micros(20);
const BYTE: Duration = Duration::from_nanos(20);
const CONTROL_FRAME: Duration = Duration::from_micros(2);
const CALL: Duration = Duration::from_micros(50);

/// How much work a connection on probation may cause before its first rest: enough for a client's first calls.
const ALLOWANCE: Duration = Duration::from_micros(400);

/// The calls of a connection that have been read and have not begun. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct PendingCalls {
    /// The number of the connection.
    pub(super) connection: u64,
    start: Instant,
    counts: Arc<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    /// Calls that have not reached their service.
    arriving: AtomicUsize,
    /// Calls that wait for their turn.
    waiting: AtomicUsize,
    /// Calls that wait for their turn or are executed.
    in_progress: AtomicUsize,
    /// When there were last many of them, in milliseconds since the connection began.
    busy_at: AtomicU64,
    /// The connection, while it rests.
    resting: AtomicWaker,
}

/// A call that is in progress while this exists.
#[derive(Debug)]
pub(super) struct CallInProgress {
    is_busy: bool,
    counts: Arc<Counts>,
}

/// A call that waits for its turn while this exists.
#[derive(Debug)]
pub(super) struct WaitingCall(Arc<Counts>);

impl PendingCalls {
    /// Those of the connection with this number.
    pub(super) fn new(connection: u64) -> Self {
        Self { connection, start: Instant::now(), counts: Arc::default() }
    }

    /// Notes that a call begins, which may have to wait for its turn.
    pub(super) fn begin(&self, now: Instant) -> CallInProgress {
        if self.counts.in_progress.fetch_add(1, Ordering::Relaxed) >= FEW_CALLS {
            self.counts.busy_at.store(self.millis(now), Ordering::Relaxed);
        }
        CallInProgress { is_busy: self.is_busy(now), counts: Arc::clone(&self.counts) }
    }

    /// Holds a call of a throttled connection back for a moment. Returns whether it may be executed: not if it has come with
    /// many others. A call can cost the cluster far more than it costs to read it, above all if every replica signs its result.
    pub(super) async fn admit(&self, probation: &Probation) -> bool {
        let _call = self.begin(Instant::now());
        probation.admit().await;
        !(probation.is_throttled() && self.is_busy(Instant::now()))
    }

    /// The time as `busy_at` has it, where zero means never.
    fn millis(&self, now: Instant) -> u64 {
        BUSY_MS + now.duration_since(self.start).as_millis() as u64
    }

    fn is_busy(&self, now: Instant) -> bool {
        self.millis(now) < self.counts.busy_at.load(Ordering::Relaxed) + BUSY_MS
    }

    /// Notes that a call has reached its service.
    pub(super) fn arrived(&self) {
        // Never below zero, because some calls are forgotten.
        let less = |arriving: usize| arriving.checked_sub(1);
        let _ = self.counts.arriving.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less);
        self.counts.wake_if_few();
    }

    /// Notes that a call waits for its turn.
    pub(super) fn wait(&self) -> WaitingCall {
        self.counts.waiting.fetch_add(1, Ordering::Relaxed);
        WaitingCall(Arc::clone(&self.counts))
    }
}

impl CallInProgress {
    /// Whether its connection is busy.
    pub(super) fn is_busy(&self) -> bool {
        self.is_busy
    }
}

impl Drop for CallInProgress {
    fn drop(&mut self) {
        self.counts.in_progress.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Drop for WaitingCall {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
        self.0.wake_if_few();
    }
}

impl Counts {
    fn pending(&self) -> usize {
        self.arriving.load(Ordering::Relaxed) + self.waiting.load(Ordering::Relaxed)
    }

    fn wake_if_few(&self) {
        if self.pending() <= FEW_PENDING {
            self.resting.wake();
        }
    }
}

/// The frames that a connection has sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Frames {
    /// Those that begin a call.
    pub(super) calls: usize,
    /// Those that neither begin a call nor carry data. Long ones count several times.
    pub(super) control: usize,
}

/// Decides when a connection is read.
pub(super) struct Pace {
    calls: PendingCalls,
    /// The control frames of the current interval, and its end.
    control_frames: usize,
    end: Instant,
    rest: Option<Rest>,
    probation: Arc<Probation>,
    /// What is left of the [`ALLOWANCE`].
    allowance: Duration,
}

struct Rest {
    end: Pin<Box<dyn Future<Output = ()> + Send + Sync>>,
    /// Whether the rest ends earlier if few calls are pending.
    is_for_calls: bool,
}

impl Pace {
    pub(super) fn new(calls: PendingCalls, probation: Arc<Probation>) -> Self {
        Self { calls, control_frames: 0, end: Instant::now(), rest: None, probation, allowance: ALLOWANCE }
    }

    /// The calls that it considers.
    pub(super) fn calls(&self) -> &PendingCalls {
        &self.calls
    }

    /// Ready when the connection may be read.
    pub(super) fn poll_rest(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(rest) = &mut self.rest else { return Poll::Ready(()) };
        let counts = &self.calls.counts;
        counts.resting.register(context.waker());
        if !rest.is_for_calls || counts.pending() > FEW_PENDING {
            if rest.end.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
            // The HTTP/2 library has refused some calls, which will never arrive.
            counts.arriving.store(0, Ordering::Relaxed);
        }
        self.rest = None;
        Poll::Ready(())
    }

    /// Notes what was read.
    pub(super) fn record(&mut self, frames: Frames, bytes: usize) {
        self.calls.counts.arriving.fetch_add(frames.calls, Ordering::Relaxed);
        let now = Instant::now();
        if now >= self.end {
            (self.control_frames, self.end) = (0, now + INTERVAL);
        }
        self.control_frames += frames.control;
        if self.control_frames > MAX_CONTROL_FRAMES && frames.control > frames.calls + FLOOD {
            self.probation.offend();
        }
        if self.probation.is_throttled() {
            let work = READ
                + BYTE * bytes as u32
                + CONTROL_FRAME * frames.control as u32
                + CALL * frames.calls as u32;
            self.allowance = self.allowance.saturating_sub(work);
            if self.allowance.is_zero() {
                self.rest = Some(Rest { end: Box::pin(self.probation.rest(work)), is_for_calls: false });
                return;
            }
        }
        let (end, is_for_calls) = if self.control_frames > MAX_CONTROL_FRAMES {
            (self.end, false)
        } else if self.calls.counts.pending() > MANY_PENDING {
            (now + INTERVAL, true)
        } else {
            return;
        };
        self.rest = Some(Rest { end: Box::pin(tokio::time::sleep_until(end)), is_for_calls });
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_connection_rests_until_few_of_its_calls_are_pending() {
        let mut pace = Pace::new(PendingCalls::new(1), Arc::new(Probation::new(Arc::default())));
        let calls = pace.calls().clone();
        pace.record(Frames { calls: MANY_PENDING, control: 0 }, 0);
        assert!(pace.rest.is_none());
        pace.record(Frames { calls: 1, control: 0 }, 0);
        let rest = pace.rest.as_mut().expect("many calls are pending");
        rest.end = Box::pin(tokio::time::sleep(Duration::from_hours(1)));
        for _ in FEW_PENDING..=MANY_PENDING {
            assert!(poll_fn(|context| pace.poll_rest(context)).now_or_never().is_none());
            calls.arrived();
        }
        assert!(poll_fn(|context| pace.poll_rest(context)).now_or_never().is_some());
    }

    #[tokio::test]
    async fn no_rest_is_without_end() {
        let mut pace = Pace::new(PendingCalls::new(1), Arc::new(Probation::new(Arc::default())));
        for frames in [Frames { calls: 1000, control: 0 }, Frames { calls: 0, control: 1000 }] {
            pace.record(frames, 0);
            assert!(pace.rest.is_some());
            poll_fn(|context| pace.poll_rest(context)).await;
        }
    }

    #[tokio::test]
    async fn a_throttled_connection_may_make_only_a_few_calls_at_once() {
        let admitted = async |count| {
            let (calls, probation) = (PendingCalls::new(1), Probation::new(Arc::default()));
            (0..100).for_each(|_| probation.offend());
            futures_util::future::join_all((0..count).map(|_| calls.admit(&probation))).await
        };
        assert_eq!(admitted(FEW_CALLS).await, [true; FEW_CALLS]);
        // If the machine stalls for a second, the connection no longer counts as busy.
        for _ in 0..10 {
            if admitted(FEW_CALLS + 1).await == [false; FEW_CALLS + 1] {
                return;
            }
        }
        panic!("many calls at once are admitted");
    }
}
