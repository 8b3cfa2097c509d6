//! [`MaintenanceOps`]: the operations on a server's data and on the cluster's members.

use consensusctl_client::MemberRequest;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_core::{Digest, NodeId};
use tonic::Status;

use super::snapshot::SnapshotResponses;
use crate::admission::fair_queue::Permit;
use crate::admission::stream_limit::Share;

/// What a hash of the store covers.
#[derive(Clone, Copy)]
pub(crate) enum HashScope {
    /// Hash the whole current state.
    ///
    /// On a gateway, the hash covers only the keys.
    Everything,
    /// The keys at a revision; 0 means the current revision.
    KeysAt(i64),
}

impl HashScope {
    /// Returns the revision to hash: the one that this scope names, or else the store's `current` revision.
    pub(super) fn revision(self, current: i64) -> i64 {
        match self {
            Self::KeysAt(revision @ 1..) => revision,
            Self::KeysAt(_) | Self::Everything => current,
        }
    }
}

/// The maintenance operations of an upstream, on behalf of one authorized caller.
#[tonic::async_trait]
pub(crate) trait MaintenanceOps: Send + Sync {
    /// Hashes the store. `permit` is kept for as long as this server works on the hash.
    async fn hash(&self, scope: HashScope, permit: Permit) -> Result<pb::HashKvResponse, Status>;

    /// Waits until a snapshot would include everything in this server's log.
    async fn prepare_snapshot(&self) -> Result<(), Status>;

    /// Streams a snapshot of the store.
    ///
    /// `pinned` is the digest of a state that was retained earlier for a backup; `None` selects the current state.
    /// `slot` counts towards the limit of concurrent snapshots until the client has read everything, or is gone.
    async fn snapshot(&self, pinned: Option<Digest>, slot: Share) -> Result<SnapshotResponses, Status>;

    /// Makes a voter the leader.
    async fn move_leader(&self, to: NodeId) -> Result<(), Status>;

    /// Begins a membership change. Returns the id of the member that is changed.
    async fn change_members(&self, request: &MemberRequest) -> Result<NodeId, Status>;
}
