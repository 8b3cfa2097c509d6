//! The messages, how the tools show them, and the checks that they pass before a replica sees them.

use consensusctl_core::bytes::Bytes;
use consensusctl_core::{
    Decode, Encode, Heartbeat, MessageKind, MessagePhase, Outline, Proposal, Scope, SnapshotMeta,
};

use crate::log::{Op, batch_bytes};
use crate::{OpNumber, View};

/// The upper limit for view-numbers and op-numbers in messages. No real number gets this high, and counting on from an
/// accepted number cannot overflow.
const MAX_NUMBER: u64 = 1 << 62;

/// The op-number of a checkpoint, and the position of a piece in it.
pub(crate) type PieceId = (OpNumber, u32);

/// A message between replicas.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Message {
    /// The sender's view-number.
    pub view: View,
    /// What the message says.
    pub body: Body,
}

/// The kinds of messages.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Body {
    /// §4.1: requests of a backup's clients, for the primary.
    Request(Vec<Proposal>),
    /// §4.1: the primary's next operation.
    Prepare { op_number: OpNumber, commit_number: OpNumber, requests: Vec<Proposal> },
    /// §4.1: the backup has the view's log up to this operation on its disk. This message is also the backup's
    /// heartbeat.
    PrepareOk(OpNumber),
    /// §4.1: how far the primary's log reaches, and how much of it is committed. This message is also the primary's
    /// heartbeat.
    Commit { op_number: OpNumber, commit_number: OpNumber },
    /// §4.2: a vote to leave the sender's view for the next one.
    StartViewChange,
    /// §4.2: the sender has entered the new view, and reports how recent its log is so that the new primary can choose
    /// a log.
    DoViewChange(LogRank),
    /// §4.2: the view has begun, with a log that ends at `op_number`.
    StartView { op_number: OpNumber, commit_number: OpNumber },
    /// §5.2: asks for the operations after `after`. If the operations are gone, the message asks for `piece` of a
    /// checkpoint, or else for the first piece of the newest checkpoint.
    GetState { after: OpNumber, piece: Option<PieceId> },
    /// §5.2: some operations that follow `after`.
    NewState { after: OpNumber, commit_number: OpNumber, ops: Vec<Op> },
    /// §5.1: a piece of a checkpoint.
    Checkpoint { meta: Box<SnapshotMeta>, number: u32, data: Bytes },
}

/// How recent a log is. A view change chooses the greatest, comparing the fields in this order (§4.2, step 3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct LogRank {
    /// The latest view in which the replica's status was normal.
    pub last_normal_view: View,
    /// The last operation in the replica's log.
    pub op_number: OpNumber,
}

impl Message {
    /// Validates the message. Returns why it is invalid, or `None` if it is valid.
    pub(crate) fn flaw(&self, max_op_bytes: usize) -> Option<&'static str> {
        let is_too_large = |requests: &[Proposal]| batch_bytes(requests) > max_op_bytes;
        let outline = consensusctl_core::Message::outline(self);
        match &self.body {
            _ if self.view == View::ZERO || self.view.0 > MAX_NUMBER => Some("the view is out of range"),
            _ if outline.slots().is_some_and(|(_, last)| last > MAX_NUMBER) => {
                Some("the op-number is too high")
            }
            Body::Request(requests) | Body::Prepare { requests, .. } if is_too_large(requests) => {
                Some("the operation is too large")
            }
            Body::NewState { ops, .. } if ops.iter().any(|op| is_too_large(&op.requests)) => {
                Some("an operation is too large")
            }
            _ => None,
        }
    }
}

impl consensusctl_core::Message for Message {
    const KINDS: &[MessageKind] = &[
        MessageKind::new("Request", MessagePhase::Client),
        MessageKind::new("Prepare", MessagePhase::Order),
        MessageKind::new("PrepareOk", MessagePhase::Accept).heartbeat(Heartbeat::IfOldSlots),
        MessageKind::new("Commit", MessagePhase::Commit).heartbeat(Heartbeat::IfOldSlots),
        MessageKind::new("StartViewChange", MessagePhase::Election),
        MessageKind::new("DoViewChange", MessagePhase::Election),
        MessageKind::new("StartView", MessagePhase::Election),
        MessageKind::new("GetState", MessagePhase::State),
        MessageKind::new("NewState", MessagePhase::State),
        MessageKind::new("Checkpoint", MessagePhase::State),
    ];

    fn kind(&self) -> &'static str {
        match self.body {
            Body::Request(_) => "Request",
            Body::Prepare { .. } => "Prepare",
            Body::PrepareOk(_) => "PrepareOk",
            Body::Commit { .. } => "Commit",
            Body::StartViewChange => "StartViewChange",
            Body::DoViewChange(_) => "DoViewChange",
            Body::StartView { .. } => "StartView",
            Body::GetState { .. } => "GetState",
            Body::NewState { .. } => "NewState",
            Body::Checkpoint { .. } => "Checkpoint",
        }
    }

    fn size(&self) -> usize {
        let payload = match &self.body {
            Body::Request(requests) | Body::Prepare { requests, .. } => batch_bytes(requests),
            Body::NewState { ops, .. } => ops.iter().map(Op::bytes).sum(),
            Body::Checkpoint { data, .. } => data.len(),
            _ => 0,
        };
        size_of::<Self>() + payload
    }

    fn outline(&self) -> Outline {
        let up_to = |number: &OpNumber| Outline::default().about(Scope::UpTo(number.0));
        let outline = match &self.body {
            Body::Request(requests) => Outline::new("requests").number(requests.len() as u64),
            Body::Prepare { op_number, .. } => {
                Outline::default().about(Scope::Slots(op_number.0, op_number.0))
            }
            Body::PrepareOk(number)
            | Body::Commit { commit_number: number, .. }
            | Body::StartView { op_number: number, .. } => up_to(number),
            Body::StartViewChange => Outline::default(),
            Body::DoViewChange(rank) => {
                Outline { what: "last normal view", ..up_to(&rank.op_number) }.number(rank.last_normal_view.0)
            }
            Body::GetState { after, .. } => Outline::new("after").number(after.0),
            Body::NewState { after, ops, .. } => {
                let [first, last] = [1, ops.len() as u64].map(|count| after.0.saturating_add(count));
                Outline::default().about(Scope::Slots(first, last))
            }
            Body::Checkpoint { meta, number, .. } => {
                Outline { what: "piece", ..up_to(&meta.index) }.number((*number).into())
            }
        };
        outline.of(self.view.0)
    }
}
