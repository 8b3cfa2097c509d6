//! [`CatchUp`]: the changes that were read for a watch that is behind, and the memory that they take.
//!
//! A read returns whole revisions, and one revision can delete millions of keys. So a large read takes its turn with the other
//! large results of the process. A client that reads gets the changes in the end, and a client that does not read loses its
//! connection once others wait.

use consensusctl_client::WatchEnd;
use consensusctl_kv::{Change, Changes};
use futures_util::FutureExt as _;
use tonic::Status;

use crate::admission::connection_slots::{ConnectionMemory, HeldMemory};
use crate::admission::result_queue::Transfer;
use crate::upstream::PastChanges;

/// The size from which changes wait for their turn, in bytes.
const LARGE_BYTES: usize = 1 << 20;

/// The result of a read of past changes.
pub(super) struct CatchUp {
    pub(super) changes: Result<Changes, WatchEnd>,
    /// Must be kept until the changes have been sent.
    pub(super) memory: CatchUpMemory,
}

/// How the changes of a read are counted.
#[derive(Default)]
pub(super) enum CatchUpMemory {
    /// There are no changes, or the caller has no connection.
    #[default]
    None,
    /// Towards the memory of the caller's connection.
    Small { _held: HeldMemory },
    /// In the queue of large results.
    Large(Transfer),
}

impl CatchUp {
    /// Reads the changes with `first`. Changes would take memory while they wait for their turn, so then they are dropped, and
    /// read again with `second`.
    pub(super) async fn read(
        first: PastChanges,
        second: PastChanges,
        memory: Option<ConnectionMemory>,
    ) -> Result<Self, Status> {
        let mut changes = first.await?;
        let bytes = changes.iter().flat_map(|read| &read.changes).map(Change::bytes).sum();
        let Some(memory) = memory else { return Ok(Self { changes, memory: CatchUpMemory::None }) };
        if bytes < LARGE_BYTES {
            return Ok(Self { changes, memory: CatchUpMemory::Small { _held: memory.hold(bytes) } });
        }
        let mut turn = Box::pin(memory.take_turn(bytes));
        let room = if let Some(room) = (&mut turn).now_or_never() {
            room
        } else {
            drop(changes);
            let room = turn.await;
            changes = second.await?;
            room
        };
        Ok(Self { changes, memory: CatchUpMemory::Large(room.begin_sending()) })
    }
}

impl CatchUpMemory {
    /// Notes that the client is being sent these changes.
    pub(super) fn on_sent<'a>(&self, changes: impl Iterator<Item = &'a Change>) {
        if let Self::Large(transfer) = self {
            transfer.advance(changes.map(Change::bytes).sum());
        }
    }
}
