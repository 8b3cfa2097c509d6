//! The messages between Raft servers: the RPCs of the dissertation as one-way messages, and messages that forward
//! clients' requests to the leader.

pub(crate) mod check;
pub(crate) mod lanes;

use bytes::Bytes;
use consensusctl_core::{
    DataId, EpochStart, Heartbeat, Index, MessageKind, MessagePhase, Outline, Proposal, RejectReason,
    RequestId, Scope, SnapshotMeta,
};

use crate::storage::record::{Entry, HEADER_BYTES, Term, proposal_size};

/// A message between Raft servers.
///
/// Every message carries its sender's current term, so that all servers learn of the highest term. This includes
/// pre-vote requests, which carry the current term rather than the term of the planned election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub(crate) term: Term,
    pub(crate) body: Body,
}

/// The content of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Body {
    /// A candidate asks for a vote, or a pre-candidate asks whether it would get one.
    RequestVote(RequestVote),
    RequestVoteResponse(RequestVoteResponse),
    /// The response to a [`RequestVote`] whose sender is no longer a member. Holds the index of a configuration without
    /// that sender.
    Removed(Index),
    /// The leader replicates entries, sends its commit index, and shows that it is alive.
    AppendEntries(AppendEntries),
    AppendEntriesResponse(AppendEntriesResponse),
    /// The leader sends a piece of its snapshot.
    InstallSnapshot(InstallSnapshot),
    InstallSnapshotResponse(InstallSnapshotResponse),
    /// The leader asks the receiver to start an election immediately (Diss. §3.10).
    TimeoutNow,
    /// A follower forwards its clients' proposals to the leader.
    Forward(Forward),
    /// The leader refused some of the forwarded proposals.
    ForwardRejected(ForwardRejected),
    /// A follower asks the leader for the index that it must apply before serving linearizable reads (Diss. §6.4).
    ReadIndex(ReadIndex),
    ReadIndexResponse(ReadIndexResponse),
    /// Rejects a request from an earlier term (§5.1). The enclosing message carries the responder's current term.
    ///
    /// Only the kind of the request is included. The response may arrive when the requester is the leader again in a
    /// later term, and must not be mistaken for the answer to a newer request.
    TermOver(Rpc),
}

/// The kinds of requests that get a response even if they are from an outdated term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rpc {
    /// [`RequestVote`], including pre-votes.
    RequestVote,
    AppendEntries,
    InstallSnapshot,
}

/// Asks for a vote (§5.2, §5.4.1; pre-vote: Diss. §9.6).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RequestVote {
    /// Whether the request only asks if a vote in the next term would be granted.
    pub(crate) pre_vote: bool,
    /// Whether the old leader requested this election. If so, recent contact with the old leader is no reason to
    /// refuse.
    pub(crate) transfer: bool,
    /// The index of the candidate's last entry.
    pub(crate) last_index: Index,
    pub(crate) last_term: Term,
}

/// The response to [`RequestVote`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RequestVoteResponse {
    /// Whether the request was for a pre-vote.
    pub(crate) pre_vote: bool,
    pub(crate) granted: bool,
    /// The id of the voter's data directory, which shows whether the voter has lost its data.
    pub(crate) data: DataId,
}

/// Replicates entries (§5.3).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AppendEntries {
    /// The index of the entry before the first of `entries`.
    pub(crate) prev_index: Index,
    pub(crate) prev_term: Term,
    /// The leader's commit index, capped at the last entry in this message, or at `prev_index` if there are no entries.
    pub(crate) commit: Index,
    /// The number of the leader's latest leadership check for linearizable reads. The follower echoes it in its
    /// response. It increases within a term.
    pub(crate) round: u64,
    /// Whether the leader wants a response. A message that only announces a higher commit index needs no response.
    pub(crate) reply: bool,
    /// The entries, with consecutive indices from `prev_index + 1`.
    pub(crate) entries: Vec<Entry>,
}

/// The response to [`AppendEntries`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AppendEntriesResponse {
    /// The request's [`AppendEntries::round`], echoed. It confirms for the leader's waiting reads that the sender still
    /// followed that leader.
    pub(crate) round: u64,
    /// The id of the follower's data directory. A new id tells the leader that the follower may have lost acknowledged
    /// entries.
    pub(crate) data: DataId,
    pub(crate) outcome: AppendOutcome,
}

/// The result of an [`AppendEntries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AppendOutcome {
    /// The log matches the leader's and is durable up to this index.
    Matched(Index),
    /// There is no entry at `prev_index` with `prev_term`.
    Conflict {
        /// The `prev_index` of the request that did not match.
        prev_index: Index,
        /// The follower's last index up to `prev_index` whose term is at most the request's `prev_term`. No later entry
        /// can match the leader's log.
        index: Index,
        /// The term of the follower's entry at `index`.
        term: Term,
    },
    /// The disk is full, so no entries are accepted for now.
    Full,
    /// A message of the leader is still arriving. This outcome is only a sign of life, and says nothing about the log.
    Receiving,
}

/// A piece of a snapshot (§7, Diss. §5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InstallSnapshot {
    pub(crate) meta: SnapshotMeta,
    /// The number of the piece, starting at 0.
    pub(crate) number: u32,
    pub(crate) data: Bytes,
    /// In piece 0: where the latest terms start in the snapshot's entries. Raft does not need them. They let the
    /// receiver notice that the snapshot lacks committed entries.
    pub(crate) term_starts: Vec<EpochStart>,
}

/// The number of terms whose starts a server remembers and sends.
pub(crate) const MAX_TERM_STARTS: usize = 256;

/// The response to [`InstallSnapshot`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InstallSnapshotResponse {
    pub(crate) index: Index,
    pub(crate) outcome: InstallOutcome,
}

/// The result of an [`InstallSnapshot`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InstallOutcome {
    /// The follower has stored all pieces with a lower number than this.
    Next(u32),
    /// The follower has durably stored everything up to the snapshot's index, so it needs no more pieces.
    Done,
    /// The snapshot could not be stored or did not match its digest: start again.
    Failed,
}

/// Proposals on their way to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Forward {
    /// The id of this message, which increases with each `Forward` that a server sends.
    ///
    /// A leader accepts a `Forward` only if it is from the leader's own term, and has a higher id than the sender's
    /// earlier ones. A duplicate is therefore never accepted, even if the original was refused.
    pub(crate) attempt: Attempt,
    pub(crate) proposals: Vec<Proposal>,
}

/// Proposals from a [`Forward`] that the leader refused, and will not accept from that message later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ForwardRejected {
    pub(crate) ids: Vec<RequestId>,
    pub(crate) reason: RejectReason,
}

/// The id of a follower's request to the leader: a read index request or forwarded proposals. It is unique across
/// restarts, so a late response is never matched to the wrong request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Attempt {
    /// The server's incarnation, which grows with every start.
    pub(crate) incarnation: u64,
    /// The number of the attempt within the server's incarnation.
    pub(crate) counter: u64,
}

/// A follower's request for a read point. The request also shows that the follower was still in the message's term
/// after the reads had arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadIndex {
    pub(crate) attempt: Attempt,
    /// The id of the sender's data directory, which holds the term.
    pub(crate) data: DataId,
}

/// The response to a [`ReadIndex`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadIndexResponse {
    /// The attempt that this response answers.
    pub(crate) attempt: Attempt,
    pub(crate) index: Index,
}

impl consensusctl_core::Message for Message {
    const KINDS: &'static [MessageKind] = &[
        MessageKind::new("PreVote", MessagePhase::Election),
        MessageKind::new("RequestVote", MessagePhase::Election),
        MessageKind::new("PreVoteResponse", MessagePhase::Election),
        MessageKind::new("RequestVoteResponse", MessagePhase::Election),
        MessageKind::new("AppendEntries", MessagePhase::Order)
            .heartbeat(Heartbeat::IfNoSlots)
            .serving_reads(),
        MessageKind::new("AppendEntriesResponse", MessagePhase::Accept)
            .heartbeat(Heartbeat::IfOldSlots)
            .serving_reads(),
        MessageKind::new("InstallSnapshot", MessagePhase::State),
        MessageKind::new("InstallSnapshotResponse", MessagePhase::State),
        MessageKind::new("TimeoutNow", MessagePhase::Election),
        MessageKind::new("Forward", MessagePhase::Client),
        MessageKind::new("ForwardRejected", MessagePhase::Client),
        MessageKind::new("ReadIndex", MessagePhase::Client).serving_reads(),
        MessageKind::new("ReadIndexResponse", MessagePhase::Client).serving_reads(),
    ];

    fn kind(&self) -> &'static str {
        match &self.body {
            Body::RequestVote(request) if request.pre_vote => "PreVote",
            Body::RequestVote(_) => "RequestVote",
            Body::RequestVoteResponse(response) if response.pre_vote => "PreVoteResponse",
            Body::RequestVoteResponse(_) | Body::Removed(_) | Body::TermOver(Rpc::RequestVote) => {
                "RequestVoteResponse"
            }
            Body::AppendEntries(_) => "AppendEntries",
            Body::AppendEntriesResponse(_) | Body::TermOver(Rpc::AppendEntries) => "AppendEntriesResponse",
            Body::InstallSnapshot(_) => "InstallSnapshot",
            Body::InstallSnapshotResponse(_) | Body::TermOver(Rpc::InstallSnapshot) => {
                "InstallSnapshotResponse"
            }
            Body::TimeoutNow => "TimeoutNow",
            Body::Forward(_) => "Forward",
            Body::ForwardRejected(_) => "ForwardRejected",
            Body::ReadIndex(_) => "ReadIndex",
            Body::ReadIndexResponse(_) => "ReadIndexResponse",
        }
    }

    fn size(&self) -> usize {
        HEADER_BYTES
            + match &self.body {
                Body::AppendEntries(append) => append.entries.iter().map(Entry::size).sum(),
                Body::InstallSnapshot(piece) => {
                    piece.data.len() + piece.meta.configuration.size() + size_of_val(&*piece.term_starts)
                }
                Body::Forward(forward) => forward.proposals.iter().map(proposal_size).sum(),
                Body::ForwardRejected(rejected) => rejected.ids.len() * size_of::<RequestId>(),
                _ => 0,
            }
    }

    fn outline(&self) -> Outline {
        let outline = match &self.body {
            Body::RequestVote(request) => Outline::new("last entry").number(request.last_index.0),
            Body::RequestVoteResponse(response) => {
                if response.granted {
                    Outline::new("granted")
                } else {
                    Outline::declining("refused")
                }
            }
            Body::Removed(index) => Outline::declining("not a member since").number(index.0),
            Body::AppendEntries(append) => match (append.entries.first(), append.entries.last()) {
                (Some(first), Some(last)) => Outline::new("commit")
                    .number(append.commit.0)
                    .about(Scope::Slots(first.index.0, last.index.0)),
                _ => Outline::new("no entries, commit").number(append.commit.0),
            },
            Body::AppendEntriesResponse(response) => match response.outcome {
                AppendOutcome::Matched(index) => Outline::new("stored").about(Scope::UpTo(index.0)),
                AppendOutcome::Conflict { prev_index, .. } => {
                    Outline::declining("conflict at").number(prev_index.0)
                }
                AppendOutcome::Receiving => Outline::new("still receiving"),
                AppendOutcome::Full => Outline::declining("the disk is full"),
            },
            Body::InstallSnapshot(piece) => {
                Outline::new("piece").number(piece.number.into()).about(Scope::UpTo(piece.meta.index.0))
            }
            Body::InstallSnapshotResponse(response) => match response.outcome {
                InstallOutcome::Next(piece) => Outline::new("needs piece").number(piece.into()),
                InstallOutcome::Done => Outline::new("stored").about(Scope::UpTo(response.index.0)),
                InstallOutcome::Failed => Outline::declining("could not be stored"),
            },
            Body::TimeoutNow => Outline::new("start an election now"),
            Body::Forward(forward) => Outline::new("commands:").number(forward.proposals.len() as u64),
            Body::ForwardRejected(_) => Outline::declining("the leader refuses commands"),
            Body::ReadIndex(_) => Outline::new("asks for a read point"),
            Body::ReadIndexResponse(response) => Outline::new("read point").number(response.index.0),
            Body::TermOver(_) => Outline::declining("the request's term is over"),
        };
        outline.of(self.term.0)
    }
}

#[cfg(test)]
mod tests;
