//! Locks. One call of these workloads locks and unlocks.

use anyhow::{Result, ensure};
use etcd_client::LockOptions;

use crate::keys::SCRATCH;
use crate::load::Load;
use crate::report::Report;
use crate::setup::grant_leases;

pub(crate) async fn uncontended(load: &Load) -> Result<Report> {
    share_locks(load, load.options.callers).await
}

pub(crate) async fn contended(load: &Load) -> Result<Report> {
    share_locks(load, 1).await
}

/// Spreads the callers over a number of locks. Each caller has its own lease.
async fn share_locks(load: &Load, locks: usize) -> Result<Report> {
    let leases = grant_leases(load, load.options.callers).await?;
    load.measure(async |call| {
        let name = SCRATCH.key(call.caller % locks);
        let lease = leases[call.caller];
        let mut client = call.client.lock_client();
        let lock = client.lock(name.as_str(), Some(LockOptions::new().with_lease(lease))).await?;
        let expected = format!("{name}/{lease:x}");
        let key = lock.key();
        ensure!(key == expected.as_bytes(), "expected the key {expected}, but got {}", key.escape_ascii());
        client.unlock(key).await?;
        Ok(())
    })
    .await
}
