//! [`ForwardedCalls`]: bounds the calls that a gateway has passed on to the cluster.

use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::Status;

use crate::api::errors::too_many_requests;

/// The limit on a gateway's concurrent calls to the cluster, in units of [`UNIT_BYTES`]. A small call takes one unit.
///
/// At the limit, commands wait, and other calls are refused. The limit is several times the number of requests that a
/// replica keeps for one client.
pub(crate) const MAX_UNITS: usize = 4096;

/// The number of request bytes that count as one unit towards a gateway's limit on concurrent calls.
///
/// A call costs `1 + bytes / UNIT_BYTES` units. As a result, at most 64 MiB of requests are in progress at a time.
pub(crate) const UNIT_BYTES: usize = 16 * 1024;

/// The calls that wait for an answer of the cluster, limited by number and by bytes.
pub(crate) struct ForwardedCalls(Semaphore);

impl ForwardedCalls {
    pub(super) fn new() -> Self {
        Self(Semaphore::new(MAX_UNITS))
    }

    /// Waits until the limit on forwarded calls has room for a command of `bytes` bytes, and reserves that room.
    pub(crate) async fn acquire(&self, bytes: usize) -> SemaphorePermit<'_> {
        self.0.acquire_many(units_of(bytes)).await.expect("the semaphore is never closed")
    }

    /// Reserves capacity for forwarding a call of `bytes` bytes. Fails with "too many requests" if not enough capacity
    /// is left.
    pub(crate) fn try_acquire(&self, bytes: usize) -> Result<SemaphorePermit<'_>, Status> {
        self.0.try_acquire_many(units_of(bytes)).map_err(|_| too_many_requests())
    }
}

fn units_of(bytes: usize) -> u32 {
    1 + (bytes / UNIT_BYTES) as u32
}
