//! [`Message`]: everything that replicas and clients send.

use consensusctl_core::{Decode, Encode};

use super::content::{
    Batch, Checkpoint, Commit, ConfigurationCertificate, FetchBatch, FetchMembers, FetchState, NewView,
    PrePrepare, Prepare, ReadReport, ReadRound, Reply, Request, Sequence, Signed, Stable, State, Status,
    ViewChange,
};
use super::evidence::Evidence;

/// A message between replicas, or between a replica and a client.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Message {
    /// A request, sent by a client or relayed by a replica.
    #[codec(tag = 1)]
    Request(Signed<Request>),
    /// The primary's proposal for a slot. Includes the batch, unless the receiver is known to have it.
    PrePrepare {
        pre_prepare: Signed<PrePrepare>,
        batch: Batch,
    },
    Prepare(Signed<Prepare>),
    Commit(Signed<Commit>),
    /// A replica's reply to a client.
    Reply(Signed<Reply>),
    /// A client's report of a wrong REPLY: f + 1 other replicas gave the client a different result.
    #[codec(tag = 16)]
    Disputed(Signed<Reply>),
    #[codec(tag = 6)]
    Checkpoint(Signed<Checkpoint>),
    /// The complete proof of a stable checkpoint, for a replica that missed it.
    Stable(Stable),
    ViewChange(Signed<ViewChange>),
    NewView(Signed<NewView>),
    Status(Signed<Status>),
    FetchBatch(FetchBatch),
    /// The answer to [`FetchBatch`]. It is not signed, because the receiver already knows the digest that the batch
    /// must have.
    Batch {
        /// The sequence number under which the batch is ordered.
        sequence: Sequence,
        batch: Batch,
    },
    FetchState(FetchState),
    State(State),
    /// Proof that a replica is Byzantine. The receiver can verify it without trusting the sender.
    Evidence(Evidence),
    #[codec(tag = 17)]
    FetchMembers(FetchMembers),
    /// The answer to [`FetchMembers`]: the next configurations, in order.
    Members(Vec<ConfigurationCertificate>),
    /// Certificates for the configurations that follow the receiver's, in order.
    ///
    /// They are sent without a request, because the receiver may not yet know that the sender is a member.
    Successors(Vec<ConfigurationCertificate>),
    Read(ReadRound),
    ReadReport(ReadReport),
}
