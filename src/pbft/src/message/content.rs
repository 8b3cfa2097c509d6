//! The contents of the messages.

use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::{
    Configuration, Decode, Digest, Encode, NodeId, Outcome, Proposal, RequestId, Signature, WallTime,
};

/// A PBFT view number, which determines the primary (TOCS §4.1). Each view belongs to exactly one membership
/// configuration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Encode, Decode)]
pub struct View(pub u64);

/// A sequence number: a position in the order of execution. Zero is before the first one. `Protocol` calls it the
/// index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Encode, Decode)]
pub struct Sequence(pub u64);

/// A statement with the signature of the replica or client that it names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Signed<T> {
    pub body: T,
    /// The signature. It covers a fixed protocol prefix, the cluster's id, the kind of message and the canonical
    /// encoding of `body`.
    pub signature: Signature,
}

/// Content that can be signed.
pub trait Statement: Encode {
    /// Distinguishes kinds of content signed with the same key: a signature for one kind is invalid for all others.
    const KIND: u8;

    /// The replica or client that must have signed the statement.
    fn signer(&self) -> NodeId;
}

/// A client's request: <REQUEST, o, t, c> in TOCS §4.2.
///
/// A request contains one or more commands, which are executed in order. Each command has its own id, which serves as
/// the paper's timestamp t and ensures that the command is executed at most once.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Request {
    /// c: the client.
    pub client: NodeId,
    /// The client's incarnation, which changes with each restart.
    pub incarnation: u64,
    /// The client's wall-clock time, for display.
    pub time: WallTime,
    /// The operations with their counters, which strictly ascend; at least one.
    pub commands: Vec<(u64, Bytes)>,
}

impl Request {
    pub fn ids(&self) -> impl Iterator<Item = RequestId> + '_ {
        let origin = self.client;
        let incarnation = self.incarnation;
        self.commands.iter().map(move |(counter, _)| RequestId { origin, incarnation, counter: *counter })
    }

    /// The commands as the state machine gets them.
    pub(crate) fn proposals(&self) -> impl Iterator<Item = Proposal> + '_ {
        let commands = self.ids().zip(&self.commands);
        commands.map(|(id, (_, command))| Proposal { id, time: self.time, command: command.clone() })
    }
}

/// Requests that are ordered together under one sequence number. A batch is named by the digest of the signed requests,
/// in order. An empty batch is the *null request* of a view change (TOCS §4.5). A primary also closes its turn with
/// a null request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Batch(pub Vec<Signed<Request>>);

/// <PRE-PREPARE, v, n, d> from the primary (TOCS §4.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PrePrepare {
    pub view: View,
    pub sequence: Sequence,
    /// d: the digest of the batch.
    pub digest: Digest,
    /// The primary of the view, which signs the PRE-PREPARE.
    pub replica: NodeId,
}

/// <PREPARE, v, n, d, i> from a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Prepare {
    /// v: the view of the PRE-PREPARE.
    pub view: View,
    /// n: the sequence number that the primary assigned.
    pub sequence: Sequence,
    /// d: the digest of the batch.
    pub digest: Digest,
    /// i: the backup that signs.
    pub replica: NodeId,
}

/// <COMMIT, v, n, d, i>: the batch with digest d has prepared at replica i, in view v under sequence number n.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Commit {
    pub view: View,
    pub sequence: Sequence,
    pub digest: Digest,
    pub replica: NodeId,
}

/// <CHECKPOINT, n, d, i> (TOCS §4.4): the state of replica i after sequence number n has the digest d.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Checkpoint {
    /// n: the last sequence number whose execution is part of the state.
    pub sequence: Sequence,
    /// d: the digest of the state.
    pub digest: Digest,
    /// The digest of the configuration that applies after the checkpoint; zero for the bootstrap members.
    pub configuration: Digest,
    pub replica: NodeId,
}

/// A prepared certificate: a PRE-PREPARE and matching PREPAREs from Q - 1 backups, where Q is the quorum size. It
/// proves that no other batch can prepare for that view and sequence number.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Prepared {
    /// The PRE-PREPARE, without its batch.
    pub pre_prepare: Signed<PrePrepare>,
    /// The matching PREPAREs, in ascending order of replicas.
    pub prepares: Vec<Signed<Prepare>>,
}

/// The proof that a checkpoint is stable: CHECKPOINTs with the same sequence number and digest from a quorum of
/// replicas. Empty for the state before the first request, which needs no proof.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Stable {
    /// The matching CHECKPOINTs, in ascending order of replicas.
    pub checkpoints: Vec<Signed<Checkpoint>>,
}

/// A new cluster configuration, with proof that the previous members agreed to it. The proof is their last stable
/// checkpoint, which contains the digest of the new configuration.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ConfigurationCertificate {
    /// The new configuration. Its index is the sequence number of the checkpoint.
    pub configuration: Arc<Configuration>,
    pub stable: Stable,
}

/// <VIEW-CHANGE, v, n, C, P, i> (OSDI'99 §4.4): replica i asks for view v, and shows its last stable checkpoint and
/// what has prepared since.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ViewChange {
    /// v: the view that the replica wants to enter.
    pub view: View,
    /// n and C: the replica's last stable checkpoint, with the proof.
    pub stable: Stable,
    /// P in the paper: the newest prepared certificate for each sequence number above the replica's stable checkpoint.
    /// In ascending order of sequence numbers.
    pub prepared: Vec<Prepared>,
    pub replica: NodeId,
}

/// The message with which the primary of view v starts that view: `<NEW-VIEW, v, V, O>` in the PBFT paper.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NewView {
    pub view: View,
    /// V in the paper: VIEW-CHANGEs for the new view from a quorum of replicas, sorted by replica id.
    pub view_changes: Vec<Signed<ViewChange>>,
    /// O in the paper: the PRE-PREPAREs that the new view starts with. They cover each sequence number after the latest
    /// stable checkpoint in `view_changes`, up to the highest prepared one.
    pub pre_prepares: Vec<Signed<PrePrepare>>,
    /// The primary of the new view, which signs the NEW-VIEW.
    pub replica: NodeId,
}

/// A replica's reply to a client: <REPLY, v, t, c, i, r> (TOCS §4.2).
///
/// One reply covers all of the client's commands that were executed together.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Reply {
    /// v: the view, which shows the client who the primary is. The client does not compare this field between replies.
    pub view: View,
    pub client: NodeId,
    pub incarnation: u64,
    /// The counter and the outcome of each command (t and r in the paper), sorted by counter.
    pub results: Vec<(u64, Outcome)>,
    pub replica: NodeId,
    /// The digest of the membership history up to this reply's configuration. It lets a client reject replies from an
    /// honest replica that was tricked into following a forged history.
    pub history: Digest,
}

/// A replica's progress, so that others can resend what it lacks (TOCS §5.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Status {
    /// The view that the replica is in, or wants to enter.
    pub view: View,
    /// Whether the replica has entered `view`. If not, the replica is waiting for the NEW-VIEW.
    pub active: bool,
    /// If the sender is waiting for a NEW-VIEW: the replicas whose VIEW-CHANGEs for `view` it has. Bit i stands for the
    /// i-th replica.
    pub view_changes: u64,
    /// h: the replica's last stable checkpoint.
    pub stable: Sequence,
    /// The last sequence number that the replica has committed together with all numbers before it.
    pub committed: Sequence,
    /// The stable checkpoint whose state the replica is fetching, so that the others keep this state; 0 if there is
    /// none.
    pub fetching: Sequence,
    pub replica: NodeId,
}

/// READ: asks a voter for its highest prepared slot. The sender uses the answers to tell when its own state is recent
/// enough to serve linearizable reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct ReadRound {
    /// The sender's incarnation.
    pub incarnation: u64,
    /// The number of the round within the sender's incarnation.
    pub number: u64,
}

/// READ-REPORT: the answer to a READ. It is not signed, because only its receiver relies on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ReadReport {
    pub round: ReadRound,
    /// Identifies the sender's membership configuration by the sequence number after which it takes effect.
    pub configuration: Sequence,
    /// An upper bound on the slots for which the sender has sent a COMMIT in its current configuration.
    pub prepared: Sequence,
}

/// Requests the configurations that are newer than the sender's newest configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FetchMembers {
    /// The index of the sender's newest configuration: the slot after which that configuration begins.
    pub after: Sequence,
}

/// Requests a batch by its digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FetchBatch {
    /// The sequence number under which the batch is ordered.
    pub sequence: Sequence,
    pub digest: Digest,
}

/// Requests a piece of the state at a stable checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FetchState {
    pub sequence: Sequence,
    /// The number of the requested piece. Piece 0 is the manifest, against which the other pieces are verified.
    pub number: u32,
    /// The parts of the requested state which the sender
    /// [has already](consensusctl_core::machine::Snapshot::shared_with).
    pub shared: Bytes,
}

/// A piece of a snapshot, in answer to [`FetchState`]. It needs no signature, because the receiver verifies it against
/// the digest of the stable checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct State {
    pub sequence: Sequence,
    /// The number of pieces into which the sender divides the state.
    pub pieces: u32,
    pub number: u32,
    /// The content of the piece; `None` if the sender no longer keeps the requested state.
    pub data: Option<Bytes>,
}
