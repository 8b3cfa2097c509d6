//! [`Throttle`]: bounds the processor time for work that leads to no answer.
//!
//! Handshakes, floods of frames and requests without an end never reach the queue for calls. So the work for a *new*
//! connection is paid from a [`CpuBudget`], a token bucket that all connections share, and is refunded when a call on
//! the connection is answered. Clients therefore leave the budget full, however many there are. While the budget is
//! empty, new connections wait for it in a [`FairQueue`]. No call is refused, and nothing is remembered about an
//! address.
//!
//! A connection is new until it has taken an answer and has nothing more to send, and again after a flood of control
//! frames.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until, timeout};

use super::fair_queue::FairQueue;
use crate::api::flow::Flow;

/// The refill rate of the [`CpuBudget`], as a divisor of real time. New connections get 1/50 of a core, and can save up
/// at most [`FULL_BUDGET`].
const SLOWDOWN: u32 = 50;

/// The capacity of the [`CpuBudget`].
///
/// It is enough for a thousand clients that connect at the same time, or for reading as many bytes as all connections
/// may hold in memory.
const FULL_BUDGET: Duration = Duration::from_secs(1);

/// How much processor time a new connection may use before it has to take that time from the shared [`CpuBudget`]. This
/// is enough for a client's first calls.
const MAX_DEBT: Duration = Duration::from_micros(500);

/// The longest time that a new connection waits for the shared [`CpuBudget`] before it is read again.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// The longest time that a newly accepted connection waits for the shared [`CpuBudget`] before it is served.
///
/// This also applies to connections from cluster members, because a connection is not yet authenticated at that point.
const MAX_FIRST_WAIT: Duration = Duration::from_millis(300);

/// The estimated processor time for opening a connection.
const OPENING_COST: Duration = Duration::from_micros(500);
/// The estimated processor time for one read from a connection.
const READ_COST: Duration = Duration::from_micros(5);
/// The estimated processor time for each byte that is read.
const BYTE_COST: Duration = Duration::from_nanos(1);
/// The estimated processor time for each byte of a call's headers.
const HEADER_BYTE_COST: Duration = Duration::from_nanos(20);
/// The estimated processor time for a control frame.
const CONTROL_FRAME_COST: Duration = Duration::from_micros(2);
/// The estimated processor time for beginning a call.
const CALL_COST: Duration = Duration::from_micros(50);
/// The estimated processor time for decompressing the messages of a call.
const DECOMPRESSION_COST: Duration = Duration::from_millis(2);

/// The number of excess HTTP/2 control frames above which a connection is throttled again, as if it were new.
///
/// Frames that normal traffic explains are not excess: one for each call, four for each write to the connection, and
/// one for each KiB written.
const FLOOD_FRAMES: usize = 256;

/// How many range reads a new connection may have in progress. Such reads are limited because a request of a few bytes
/// can cause a response of megabytes.
const FIRST_RANGES: usize = 2;

/// Counts of the HTTP/2 frames that a connection has sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Frames {
    /// The number of frames that begin a call.
    pub(crate) calls: usize,
    /// The total size of the frames that begin a call.
    pub(crate) header_bytes: usize,
    /// The number of frames that neither begin a call nor carry data. Long frames count several times.
    pub(crate) control: usize,
}

/// A token bucket of processor time, shared by all new connections. It limits the work for connections on which no call
/// has been answered yet.
#[derive(Debug)]
pub(crate) struct CpuBudget {
    /// When the budget's token bucket will be full again.
    full_at: Mutex<Instant>,
    queue: FairQueue,
}

impl CpuBudget {
    pub(crate) fn new() -> Self {
        Self { full_at: Mutex::new(Instant::now()), queue: FairQueue::new(1) }
    }

    fn lock(&self) -> MutexGuard<'_, Instant> {
        self.full_at.lock().expect("no panic while the lock is held")
    }

    /// The time until which the budget is empty; `None` if it is not empty.
    fn empty_until(&self) -> Option<Instant> {
        let now = Instant::now();
        let left = self.lock().saturating_duration_since(now).checked_sub(FULL_BUDGET * SLOWDOWN)?;
        Some(now + left)
    }

    /// Charges the processor time `work` to the budget. If the budget is exhausted, first waits for it to recover.
    async fn take(&self, flow: &Flow, work: Duration) {
        let mut _permit = None;
        if self.empty_until().is_some() {
            _permit = Some(self.queue.acquire(flow).await);
            if let Some(end) = self.empty_until() {
                sleep_until(end).await;
            }
        }
        let mut full_at = self.lock();
        *full_at = Instant::now().max(*full_at) + work * SLOWDOWN;
    }

    fn refund(&self, work: Duration) {
        let mut full_at = self.lock();
        *full_at = full_at.checked_sub(work * SLOWDOWN).unwrap_or_else(Instant::now);
    }
}

/// Throttles one connection while it is new, by charging its estimated processor time to the shared [`CpuBudget`].
#[derive(Debug)]
pub(crate) struct Throttle {
    budget: Arc<CpuBudget>,
    flow: Flow,
    account: Mutex<CpuAccount>,
    /// Limits the number of concurrent range reads while the connection is new.
    ///
    /// The semaphore is closed, which lifts the limit, when the connection first reaches `ThrottleStage::Established`.
    first_ranges: Arc<Semaphore>,
}

#[derive(Debug, Default)]
struct CpuAccount {
    stage: ThrottleStage,
    owed: Duration,
    /// The processor time that the connection has taken from the shared budget. It is refunded when a call on the
    /// connection is answered.
    paid: Duration,
    /// The number of HTTP/2 control frames that count towards the limit [`FLOOD_FRAMES`].
    control_frames: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ThrottleStage {
    #[default]
    Unanswered,
    Answered,
    Established,
}

impl Throttle {
    pub(crate) fn new(budget: Arc<CpuBudget>, flow: Flow) -> Self {
        Self { budget, flow, account: Mutex::default(), first_ranges: Arc::new(Semaphore::new(FIRST_RANGES)) }
    }

    fn lock(&self) -> MutexGuard<'_, CpuAccount> {
        self.account.lock().expect("no panic while the lock is held")
    }

    pub(crate) fn is_new(&self) -> bool {
        self.lock().stage != ThrottleStage::Established
    }

    /// Charges the cost of opening a connection to the throttle, and waits until the throttle allows it.
    pub(crate) async fn open(&self) {
        self.pay_within(OPENING_COST, MAX_FIRST_WAIT).await;
    }

    /// Charges the processor time that the connection has used to the shared [`CpuBudget`]. Waits for a limited time if
    /// the budget is empty.
    pub(crate) async fn pay(&self) {
        let owed = std::mem::take(&mut self.lock().owed);
        self.pay_within(owed, MAX_WAIT).await;
    }

    async fn pay_within(&self, work: Duration, limit: Duration) {
        if timeout(limit, self.budget.take(&self.flow, work)).await.is_ok() {
            self.lock().paid += work;
        }
    }

    /// Waits until a read of keys may begin. The permit must be kept until the read's response has been sent.
    pub(crate) async fn begin_range(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.first_ranges).acquire_owned().await.ok()
    }

    /// Charges the connection the estimated CPU time for the data that was just read from it. Established connections
    /// are exempt, unless they flood the server with control frames.
    ///
    /// Returns whether the connection must [pay](Self::pay) its accumulated charges before more data is read.
    pub(crate) fn on_read(&self, frames: Frames, bytes: usize) -> bool {
        let mut account = self.lock();
        account.control_frames = (account.control_frames + frames.control).saturating_sub(frames.calls);
        if account.control_frames > FLOOD_FRAMES {
            account.stage = ThrottleStage::Unanswered;
            account.control_frames = 0;
        }
        if account.stage == ThrottleStage::Established {
            return false;
        }
        account.owed += READ_COST
            + BYTE_COST * bytes as u32
            + HEADER_BYTE_COST * frames.header_bytes as u32
            + CONTROL_FRAME_COST * frames.control as u32
            + CALL_COST * frames.calls as u32;
        account.owed > MAX_DEBT
    }

    /// Charges the CPU cost of decompressing a call, unless the connection has reached the stage `Established`.
    pub(crate) fn on_compressed_call(&self) {
        let mut account = self.lock();
        if account.stage != ThrottleStage::Established {
            account.owed += DECOMPRESSION_COST;
        }
    }

    /// Notes a write, to which the client may respond with control frames.
    pub(crate) fn on_written(&self, bytes: usize) {
        let mut account = self.lock();
        account.control_frames = account.control_frames.saturating_sub(4 + (bytes >> 10));
    }

    /// Refunds the connection's processor time to the shared budget. Called when the client has received an answer, or
    /// has proved to be a member.
    pub(crate) fn on_answer(&self) {
        let mut account = self.lock();
        if account.stage != ThrottleStage::Established {
            account.stage = ThrottleStage::Answered;
            self.budget.refund(std::mem::take(&mut account.paid));
        }
    }

    /// Called when the connection has nothing left to read. If a call has been answered before, the connection is now
    /// established, and is no longer throttled.
    pub(crate) fn on_drained(&self) {
        let mut account = self.lock();
        if account.stage == ThrottleStage::Answered {
            self.budget.refund(account.paid);
            *account = CpuAccount { stage: ThrottleStage::Established, ..CpuAccount::default() };
            self.first_ranges.close();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const FLOODING: Frames = Frames { calls: 0, header_bytes: 0, control: FLOOD_FRAMES + 1 };

    #[tokio::test]
    async fn only_work_without_an_answer_empties_the_budget() {
        let budget = Arc::new(CpuBudget::new());
        let [client, attacker] = [(); 2].map(|()| Throttle::new(Arc::clone(&budget), Flow::default()));
        let calls = Frames { calls: 1_000_000, ..Frames::default() };
        assert!(client.on_read(calls, 0));
        client.pay().await;
        client.on_answer();
        assert!(budget.empty_until().is_none());
        assert!(attacker.on_read(calls, 0));
        attacker.pay().await;
        assert!(attacker.open().now_or_never().is_none(), "the budget is empty");
        // No wait is without end.
        attacker.open().await;
    }

    #[test]
    fn a_client_that_waits_for_its_answers_pays_nothing_unless_it_floods() {
        let throttle = Throttle::new(Arc::new(CpuBudget::new()), Flow::default());
        throttle.on_drained();
        throttle.on_answer();
        assert!(throttle.is_new(), "it may be sending calls without end");
        throttle.on_drained();
        for _ in 0..1000 {
            throttle.on_written(100);
            assert!(!throttle.on_read(Frames { calls: 100, header_bytes: 10_000, control: 102 }, 1 << 20));
        }
        assert!(throttle.on_read(FLOODING, 0) && throttle.is_new());
    }
}
