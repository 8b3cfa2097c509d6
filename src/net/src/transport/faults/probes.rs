//! The effect of injected faults on probes and heartbeats, which do not travel on a protocol's streams.

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::filter::LinkContext;
use super::{Direction, FaultState, MessageInfo};

/// Applies the injected link faults to a handshake message: sleeps for any delay, and fails if the message is to be
/// dropped.
pub(crate) async fn apply_faults(link: &LinkContext, direction: Direction) -> Result<(), Status> {
    if link.faults.are_clear() {
        return Ok(());
    }
    let info = MessageInfo { peer: link.peer, direction, kind: "Probe", size: 0 };
    let now = Instant::now();
    let mut state = FaultState::new(ChaCha8Rng::seed_from_u64(rand::random()));
    let delivery = link.faults.delivery(info, now, &mut state);
    if delivery.copies == 0 {
        return Err(Status::unavailable("lost because of an injected fault"));
    }
    // Timers round up to a millisecond, which is more than many round trips take.
    if delivery.at > now {
        sleep_until(delivery.at).await;
    }
    Ok(())
}
