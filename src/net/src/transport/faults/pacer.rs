//! [`Pacer`]: lets the bytes of a throttled stream leave in small steps, as on a narrow link.

use std::time::Duration;

use consensusctl_core::transport::{TRANSFER_REPORT_INTERVAL, throttle_time};
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;

use super::Direction;
use super::filter::LinkContext;

/// The time between two parts of a throttled message. The receiver would not report smaller steps.
const STEP: Duration = TRANSFER_REPORT_INTERVAL;

/// A token bucket for one stream. The bucket holds the bytes of one [`STEP`], which makes up for late timers.
pub(crate) struct Pacer {
    /// When the bytes that were admitted so far have had their time.
    free_at: Instant,
}

impl Pacer {
    pub(crate) fn new() -> Self {
        Self { free_at: Instant::now() }
    }

    /// Waits until some of the `waiting` bytes may leave, and returns their number.
    ///
    /// The rest of a message cannot be dropped from a stream. So the bytes wait while the link is cut, as in TCP.
    pub(crate) async fn admit(&mut self, link: &LinkContext, waiting: usize) -> Result<usize, Status> {
        let mut length = waiting;
        if let Some(rate) = link.faults.paced_rate(link.peer) {
            length = waiting.min((rate as f64 * STEP.as_secs_f64()).ceil() as usize);
            let unused = self.free_at.elapsed().saturating_sub(STEP);
            self.free_at += unused + throttle_time(length, rate);
            if self.free_at > Instant::now() {
                sleep_until(self.free_at).await;
            }
        }
        while link.run_state.wait_until_running().await {
            if !link.faults.is_cut(link.peer, Direction::Out) {
                return Ok(length);
            }
            sleep(STEP).await;
        }
        Err(Status::unavailable("the replica has stopped"))
    }
}
