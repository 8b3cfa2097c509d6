//! [`Message`]: everything that replicas and clients send.

use consensusctl_core::{Decode, Encode};

use super::content::{
    Batch, Checkpoint, Commit, ConfigurationCertificate, FetchBatch, FetchMembers, FetchState, NewView,
    PrePrepare, Prepare, Reply, Request, Sequence, Signed, Stable, State, Status, ViewChange,
};
use crate::evidence::Evidence;

/// A message.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Message {
    /// From a client, or relayed by a replica.
    #[codec(tag = 1)]
    Request(Signed<Request>),
    /// Includes the batch, unless the receiver is known to have it.
    PrePrepare {
        /// The signed statement.
        pre_prepare: Signed<PrePrepare>,
        /// The batch.
        batch: Batch,
    },
    /// See [`Prepare`].
    Prepare(Signed<Prepare>),
    /// See [`Commit`].
    Commit(Signed<Commit>),
    /// To a client.
    Reply(Signed<Reply>),
    /// From a client: a REPLY that it got from another replica, and that f + 1 others contradict.
    #[codec(tag = 16)]
    Disputed(Signed<Reply>),
    /// See [`Checkpoint`].
    #[codec(tag = 6)]
    Checkpoint(Signed<Checkpoint>),
    /// The complete proof of a stable checkpoint, for a replica that missed it.
    Stable(Stable),
    /// See [`ViewChange`].
    ViewChange(Signed<ViewChange>),
    /// See [`NewView`].
    NewView(Signed<NewView>),
    /// See [`Status`].
    Status(Signed<Status>),
    /// See [`FetchBatch`].
    FetchBatch(FetchBatch),
    /// The answer to [`FetchBatch`]. It is proved only by its digest, which is in some certificate.
    Batch {
        /// The sequence number under which it is ordered.
        sequence: Sequence,
        /// The batch.
        batch: Batch,
    },
    /// See [`FetchState`].
    FetchState(FetchState),
    /// See [`State`].
    State(State),
    /// Proof that a replica lied. It needs no other proof.
    Evidence(Evidence),
    /// See [`FetchMembers`].
    #[codec(tag = 17)]
    FetchMembers(FetchMembers),
    /// The answer to [`FetchMembers`]: the next generations, in order.
    Members(Vec<ConfigurationCertificate>),
    /// The same, for a replica that has not asked because it may not know this one yet.
    Successors(Vec<ConfigurationCertificate>),
}
