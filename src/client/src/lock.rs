//! [`HeldLock`]: the lock of etcd's `Lock` service, taken with plain transactions, reads and watches.

use std::time::Duration;

use bytes::Bytes;
use consensusctl_kv::{KeyRange, KvError};
use consensusctl_kv::{QueueCall, QueueReply, QueueStep, WaitQueue};
use tokio::time::{sleep, timeout};

use crate::error::THIS_CLIENT;
use crate::proto::Reason;
use crate::{Client, Consistency, Error};

/// How often a client that waits for a lock rereads the lock's keys, even if its watch has reported nothing. A watch of
/// etcd 3.4 can miss a deletion.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a read or a watch has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A lock that this process holds. If this value is dropped, the lock is kept until its lease ends.
#[derive(Debug)]
pub struct HeldLock {
    key: Bytes,
    revision: i64,
}

impl HeldLock {
    /// Acquires the lock `name`, waiting until it is free.
    ///
    /// The lock stays held as long as the caller keeps `lease` alive. Once the call has joined the lock's wait queue,
    /// it keeps waiting through cluster outages. If the call is cancelled or fails, revoke the lease to leave the
    /// queue.
    pub async fn acquire(client: &Client, name: &[u8], lease: i64) -> Result<Self, Error> {
        let mut call = QueueCall::acquire(&WaitQueue::new(name), lease, Bytes::new());
        let mut read_at = 0;
        loop {
            match call.step() {
                QueueStep::Enter(txn) | QueueStep::Write(txn) => call.on_executed(&client.txn(txn).await?),
                QueueStep::Read(range) => match client.get(range, Consistency::Linearizable).await {
                    Ok(response) => {
                        read_at = response.revision;
                        call.on_read(&response);
                    }
                    Err(error @ Error::Refused { reason: None | Some(Reason::Store(_)), .. }) => {
                        return Err(error);
                    }
                    Err(error) if read_at == 0 => return Err(error),
                    Err(_) => sleep(RETRY_PAUSE).await,
                },
                QueueStep::Wait(keys) => {
                    let _ = timeout(RECHECK_INTERVAL, changed(client, &keys, read_at)).await;
                    call.wake();
                }
                QueueStep::Reply(QueueReply { succeeded: true, key, revision, .. }) => {
                    return Ok(Self { key, revision });
                }
                QueueStep::Reply(_) | QueueStep::Conflict => {
                    return Err(Error::refused(THIS_CLIENT, KvError::LeaseNotFound));
                }
            }
        }
    }

    /// The store's revision when the lock was acquired. Each later holder has a higher revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The key that exists for as long as the lock is held.
    pub fn key(&self) -> &[u8] {
        &self.key
    }
}

/// Waits until one of the keys has changed after `revision`, or until the watch has failed.
async fn changed(client: &Client, keys: &KeyRange, revision: i64) {
    let mut watch = client.watch(keys, revision + 1);
    while let Ok(next) = watch.next().await {
        if !next.changes.is_empty() {
            return;
        }
    }
    sleep(RETRY_PAUSE).await;
}
