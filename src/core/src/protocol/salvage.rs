//! Disaster recovery: the types for salvaging slots from the logs of a stopped cluster.

use super::snapshot::SnapshotMeta;
use crate::{DataId, Index, Lsn, NodeId, PublicKey, Tally};

/// What is left on the disk of a stopped node.
#[derive(Clone, Debug)]
pub struct Remains<R> {
    /// The member that the disk belongs to.
    pub id: NodeId,
    /// The id of the node's data directory, unless the directory is known to have lost records. Only intact directories
    /// count towards a quorum.
    pub intact: Option<DataId>,
    /// The public key under which the node signed the messages in its log; `None` in protocols without signatures.
    pub key: Option<PublicKey>,
    /// The newest snapshot.
    pub snapshot: Option<SnapshotMeta>,
    /// The records up to the first damage, in order.
    pub records: Vec<(Lsn, R)>,
}

/// Why salvaged data may lack an acknowledged write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incomplete {
    /// Fewer than a quorum of nodes have intact data directories, so the other nodes may have committed further writes.
    NoQuorum(Tally),
    /// The salvaged data ends at this index, although there is proof that the cluster progressed further.
    After(Index),
    /// The cluster's latest members are unknown, so it is impossible to tell which nodes form a quorum.
    ///
    /// The newest configuration that the logs prove is older, or tolerates fewer faults, than the operator's trusted
    /// checkpoint requires.
    UnprovenMembers,
}
