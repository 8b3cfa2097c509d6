//! [`Protocol`], its inputs and its outputs.

pub(crate) mod client;
pub(crate) mod fault_model;
pub(crate) mod inspection;
pub(crate) mod link;
pub(crate) mod log;
pub(crate) mod message;
pub(crate) mod optional;
pub(crate) mod pressure;
pub(crate) mod salvage;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod vocabulary;

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fault_model::FaultModel;
use link::LinkEvent;
use log::{ReadRecords, RecordRequest, Recovered, SnapshotSize};
use message::{Message, Refused};
use pressure::Pressure;
use salvage::Incomplete;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use snapshot::{Install, InstallProgress, PieceRequest, Release, SnapshotMeta, SnapshotPiece, StoredAction};
use status::{Status, TraceEvent};

use crate::{
    Configuration, DataId, Decode, Digest, Encode, Epoch, Index, Keys, Lsn, MembershipError, NodeId, ReadId,
    RequestId, Time, WallTime,
};

/// The core of a consensus protocol, written as a deterministic state machine.
///
/// See the [crate docs](crate) for an example, for the optional traits that a protocol can implement, and for the rules
/// that callers must follow.
pub trait Protocol: Sized + Send + 'static {
    /// The messages between replicas.
    type Message: Message;

    /// The records that must survive a crash.
    type Record: Encode + Decode + Clone + Debug + Send + 'static;

    /// The protocol's own settings: its section of `cluster.toml`. [`NoOptions`] if it has none.
    type Options: Clone + Debug + Default + Serialize + DeserializeOwned + Send + Sync + 'static;

    /// What is needed to check a message: the members, limits and public keys. Cheap to clone, and usable from any
    /// thread. `()` if [`check`](Self::check) needs nothing.
    type Checker: Clone + Send + Sync + 'static;

    /// The protocol's name on the command line and in data directories.
    const NAME: &'static str;

    /// The faults that the protocol tolerates.
    const FAULT_MODEL: FaultModel = FaultModel::Crash;

    /// Rebuilds the replica from the contents of its disk.
    fn recover(
        setup: Setup<Self::Options>,
        recovered: Recovered<'_, Self::Record>,
    ) -> Result<Self, RecoverError>;

    /// The checker for [`check`](Self::check). It remains valid across membership changes.
    fn checker(&self) -> Self::Checker;

    /// Validates a message from `from`, and returns the message to pass to [`handle`](Self::handle).
    ///
    /// This function may be called from any thread. The default accepts everything, so `handle` must
    /// then cope with any message that can be decoded.
    fn check(
        _checker: &Self::Checker,
        _from: NodeId,
        message: Self::Message,
    ) -> Result<Self::Message, Refused> {
        Ok(message)
    }

    /// Handles one input and appends the results to `out`.
    fn handle(
        &mut self,
        now: Time,
        input: Input<Self::Message>,
        out: &mut Output<Self::Message, Self::Record>,
    );

    /// Whether the replica may be waiting for `record` to become durable.
    ///
    /// If not, the log delays the record for a few milliseconds, in the hope of sharing a sync with later records.
    fn is_awaited(_record: &Self::Record) -> bool {
        true
    }

    /// When [`Input::Timeout`] is due. An early timeout does nothing.
    fn deadline(&self) -> Option<Time>;

    /// Returns this replica's current view of the membership, which determines the peers that it needs links to.
    ///
    /// The same [`Arc`] is returned until the configuration changes.
    fn configuration(&self) -> &Arc<Configuration>;

    /// How the replica sees itself and the cluster, in terms that are the same for all protocols.
    fn status(&self) -> Status;
}

/// The settings of a protocol that has none: an empty section.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NoOptions {}

/// Everything that a replica needs to know in addition to the contents of its disk. `O` is [`Protocol::Options`].
#[derive(Clone, Debug)]
pub struct Setup<O> {
    /// The id of this replica among the members.
    pub id: NodeId,
    /// The id of the replica's cluster, which is part of everything that is signed.
    pub cluster_id: u64,
    /// This replica's secret key and the public keys of all members and clients. The ids of clients are above the
    /// members'. Empty if the protocol does not use signatures.
    pub keys: Keys,
    /// The bootstrap configuration. Empty on a node that joined later, which learns the members from the others.
    pub configuration: Configuration,
    /// The id of this replica's data directory.
    pub data: DataId,
    /// The node's incarnation, which grows with every start of the node.
    pub incarnation: u64,
    /// Whether the replica has forgotten some of what it signed with its key. Then it must not use the key again.
    pub key_is_spent: bool,
    /// Seeds the replica's own random numbers, for example for its election timeout.
    pub seed: u64,
    /// The node's clock at startup.
    pub now: Time,
    /// How long a proposal or read may wait for an answer before it is rejected.
    pub request_timeout: Duration,
    /// The protocol's own settings.
    pub options: O,
}

impl<O> Setup<O> {
    /// Creates the setup for the first start of node `id` in a new cluster of `members`, without signing keys.
    ///
    /// This is meant for tests and examples that drive a replica by hand.
    pub fn new(id: NodeId, members: impl IntoIterator<Item = NodeId>, options: O) -> Self {
        Self {
            id,
            cluster_id: 1,
            keys: Keys::default(),
            configuration: Configuration::without_addresses(members),
            data: DataId::BOOTSTRAP,
            incarnation: 1,
            key_is_spent: false,
            seed: id.0,
            now: Time::ZERO,
            request_timeout: Duration::from_secs(5),
            options,
        }
    }
}

/// A bootstrap member of a new cluster.
#[derive(Clone, Debug)]
pub struct BootstrapMember {
    /// The member whose log is being written.
    pub id: NodeId,
    /// The id of the cluster, as in [`Setup::cluster_id`].
    pub cluster_id: u64,
    /// The member's secret key and everyone's public keys, as in [`Setup::keys`].
    pub keys: Keys,
}

/// The slots that disaster recovery has salvaged for a stopped node, starting after that node's snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Salvaged {
    /// The slots, in order and without a gap, exactly as a running replica would hand them to its state machine.
    pub slots: Vec<Committed>,
    /// The last slot that is known to be committed.
    pub committed: Index,
    /// Why an acknowledged slot may be missing; `None` if that is impossible within the fault model.
    pub incomplete: Option<Incomplete>,
}

/// Why a replica cannot be rebuilt: its log contradicts itself or its snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("record {lsn} of the log: {why}")]
pub struct RecoverError {
    /// The number of the log record at which recovery found an inconsistency.
    pub lsn: Lsn,
    /// The contradiction, as a sentence for the operator.
    pub why: String,
}

/// A command on its way to the state machine. The protocol does not interpret it, unless it is a [membership
/// change](crate::MembershipChange).
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Proposal {
    /// The key for deduplication: it stays the same across retries.
    pub id: RequestId,
    /// The proposer's wall-clock time, for display.
    pub time: WallTime,
    /// An encoded command of the state machine.
    pub command: Bytes,
}

/// A decoded message that has passed the protocol's checks of limits, sender and signatures. The only constructor calls
/// [`Protocol::check`], so unchecked messages cannot reach [`Protocol::handle`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checked<M>(M);

impl<M> Checked<M> {
    /// Checks a message from `from` with [`Protocol::check`].
    pub fn new<P: Protocol<Message = M>>(
        checker: &P::Checker,
        from: NodeId,
        message: M,
    ) -> Result<Self, Refused> {
        P::check(checker, from, message).map(Self)
    }

    /// Unwraps the message, for a handler.
    pub fn into_inner(self) -> M {
        self.0
    }

    /// Borrows the message, for traces and counters.
    pub fn get(&self) -> &M {
        &self.0
    }
}

/// An input to a replica.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Input<M> {
    /// A checked message arrived.
    Message { from: NodeId, message: Checked<M> },
    /// The link to another replica reports a slow transfer or its round trip. Timers need these reports to tell a slow
    /// peer from a dead one: see [`Paths`](crate::transport::Paths).
    Link { peer: NodeId, event: LinkEvent },
    /// A batch of all commands that this node's clients are waiting to have ordered.
    ///
    /// Each command must eventually be either executed or rejected.
    Propose(Vec<Proposal>),
    /// Clients of this node have begun these linearizable reads. The protocol answers in [`Output::reads`] with the
    /// index that must be applied before the reads are served.
    Read(Vec<ReadId>),
    /// The protocol should check its timers, because one of them may have expired.
    Timeout,
    /// All records up to this number are on disk. The number may be the same as before, if the input only answers
    /// [`Output::probe`].
    Durable(Lsn),
    /// The state machine has applied all slots up to `index`. Under BFT, `outcomes` has its reply to each proposal
    /// applied since the last report, in order.
    Applied { index: Index, outcomes: Vec<(RequestId, Outcome)> },
    /// What the client table knows about the requests in [`Output::request_status`].
    RequestStatuses(Vec<(RequestId, RequestStatus)>),
    /// The digest of the requested checkpoint at `index` is ready, and its state is kept in memory.
    Checkpointed { index: Index, digest: Digest },
    /// The state of a checkpoint has been saved to disk as a snapshot, as requested by [`Output::save`].
    Saved(SnapshotMeta),
    /// The size of a snapshot that has become durable. This input precedes the report of that snapshot.
    SnapshotSize(SnapshotSize),
    /// Records that the protocol requested with [`Output::read_records`].
    Records(ReadRecords),
    /// A piece of a snapshot that the protocol requested.
    Piece(SnapshotPiece),
    /// The progress of a snapshot that is being received.
    Install(InstallProgress),
    /// The state of the disk has changed.
    Storage(Pressure),
    /// The operator requests another leader; `None` leaves the choice to the protocol.
    TransferLeadership(Option<NodeId>),
}

/// The actions that a replica requests. Filled by [`Protocol::handle`], emptied by the engine. `M` and `R` are
/// [`Protocol::Message`] and [`Protocol::Record`].
#[derive(Debug)]
pub struct Output<M, R> {
    /// Records for the log, in order. The protocol numbers them consecutively.
    pub records: Vec<(Lsn, R)>,
    /// The log may delete records below this number, once `records` are durable.
    pub retain_from: Option<Lsn>,
    /// Asks the engine to check that an idle disk still responds, and to answer with [`Input::Durable`]. The check
    /// takes no disk space.
    pub probe: bool,
    /// Records to read back. Each request is answered with one [`Input::Records`].
    pub read_records: Vec<RecordRequest>,
    /// Messages to other replicas.
    pub messages: Vec<Outgoing<M>>,
    /// Committed slots for the state machine, in order.
    pub committed: Vec<Committed>,
    /// The answers to [`Input::Read`] requests.
    ///
    /// `Ok(index)` means that the read can be served once the state machine has applied all slots up to `index`.
    pub reads: Vec<(ReadId, Result<Index, Rejection>)>,
    /// Whether the engine should propose a barrier, which is an empty command.
    ///
    /// The protocol sets this when pending reads cannot be served until another command is ordered. No client waits for
    /// the barrier's reply.
    pub barrier: bool,
    /// Proposals of this node that end without an answer from the state machine.
    pub rejected: Vec<(RequestId, Rejection)>,
    /// The answers to this node's proposals, each paired with the proposal's id.
    ///
    /// An answer is added once enough nodes agree on it. Used only with [`FaultModel::Byzantine`].
    pub answers: Vec<(RequestId, Bytes)>,
    /// Requests whose status in the client table the protocol needs. Only with [`FaultModel::Byzantine`].
    pub request_status: Vec<RequestId>,
    /// Asks the engine to take a checkpoint: to compute the digest of the state at this index, and to retain that
    /// state.
    ///
    /// The index is that of the last slot passed in `committed` so far. The state stays in memory until the protocol
    /// releases it, so that it can be read in pieces or saved. Its memory cost grows with the writes that follow.
    pub checkpoint: Option<Index>,
    /// Save the state at this index to disk as a snapshot. An earlier `checkpoint` must have kept the state in memory.
    pub save: Option<Index>,
    /// The checkpoint states that no longer need to be kept in memory.
    pub release: Option<Release>,
    /// Snapshot pieces to read for peers, from a checkpoint state in memory or from the newest durable snapshot.
    pub pieces: Vec<PieceRequest>,
    /// Pieces of a peer's snapshot to store. After the last one, the snapshot replaces the state.
    pub install: Vec<Install>,
    /// What to do with a partly received snapshot. Applies to the pieces that were stored before this output.
    pub stored: Option<StoredAction>,
    /// Events to record in the trace, such as a quorum being reached, a role change or a refusal.
    pub trace: Vec<TraceEvent>,
}

impl<M, R> Default for Output<M, R> {
    fn default() -> Self {
        Self {
            records: Vec::new(),
            retain_from: None,
            probe: false,
            read_records: Vec::new(),
            messages: Vec::new(),
            committed: Vec::new(),
            reads: Vec::new(),
            barrier: false,
            rejected: Vec::new(),
            answers: Vec::new(),
            request_status: Vec::new(),
            checkpoint: None,
            save: None,
            release: None,
            pieces: Vec::new(),
            install: Vec::new(),
            stored: None,
            trace: Vec::new(),
        }
    }
}

/// A message to another replica, or to a client where clients take part in the protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outgoing<M> {
    /// The receiver: a member, or under BFT also a client.
    pub to: NodeId,
    /// The message, which may be lost, repeated or reordered on its way.
    pub message: M,
    /// Send the message once the log is durable up to this record; [`Lsn::ZERO`] if the message need not wait for the
    /// disk.
    pub after: Lsn,
}

/// A committed slot: one position in the replicated log, with its commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The slot's position in the order: one more than the index of the previous slot.
    pub index: Index,
    /// The epoch in which the slot was first proposed.
    pub epoch: Epoch,
    /// The commands to execute; empty for a no-op or a null request.
    pub proposals: Vec<Proposal>,
    /// The configuration that applies from this slot on, if it is a new one.
    pub configuration: Option<Arc<Configuration>>,
}

impl Committed {
    /// A slot that does not change the configuration.
    pub const fn new(index: Index, epoch: Epoch, proposals: Vec<Proposal>) -> Self {
        Self { index, epoch, proposals, configuration: None }
    }
}

/// The state machine's answer to a proposal.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Outcome {
    /// The request was executed, now or earlier, and this is its encoded reply.
    ///
    /// The bytes are identical on all honest replicas.
    #[codec(tag = 1)]
    Answered(Bytes),
    /// The request was executed before, but its answer is no longer kept; or it is too old to tell.
    #[codec(tag = 0)]
    Forgotten,
    /// The request comes from an incarnation (client process) that the client table has evicted, or may have evicted.
    ///
    /// The replica executes nothing more from that incarnation, and cannot tell whether it executed this request
    /// earlier.
    #[codec(tag = 2)]
    IncarnationEnded {
        /// The highest incarnation number of this client that the replica no longer accepts.
        ///
        /// To continue, the client must use a higher number.
        newest: u64,
    },
}

impl Outcome {
    /// The state machine's answer, if it is known.
    pub const fn answer(&self) -> Option<&Bytes> {
        match self {
            Self::Answered(answer) => Some(answer),
            Self::Forgotten | Self::IncarnationEnded { .. } => None,
        }
    }
}

/// What the client table knows about a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestStatus {
    /// The replica has not executed the request yet.
    NotExecuted,
    /// The replica has executed the request, or may have.
    Executed(Outcome),
}

/// Why a proposal or read gets no answer from the state machine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Rejection {
    /// What the client is told.
    pub reason: RejectReason,
    /// If `true`, the request was not executed and never will be. If `false`, it may be executed, now or later.
    pub never_executed: bool,
    /// The leader, as far as this replica knows.
    pub leader: Option<NodeId>,
}

/// The upper limit for protocol options that set how many bytes of commands fit into one message. The transport can
/// always carry a message with this much payload.
pub const MAX_PAYLOAD_BYTES: usize = 16 << 20;

/// A setting with which a protocol cannot work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name} {why}")]
pub struct InvalidOption {
    /// The setting's key in the protocol's section of `cluster.toml`.
    pub name: String,
    /// What is wrong with the setting. The error message consists of the setting's name followed by this text.
    pub why: String,
    /// Another setting that this setting conflicts with.
    pub other: Option<&'static str>,
}

impl InvalidOption {
    /// Creates the error for the setting `name`.
    pub fn new(name: impl Into<String>, why: impl Into<String>) -> Self {
        Self { name: name.into(), why: why.into(), other: None }
    }

    /// Refuses a setting that would lead to messages which other nodes do not accept.
    pub fn check_message_limit(name: &str, value: usize, limit: usize) -> Result<(), Self> {
        if value > limit {
            return Err(Self::new(
                name,
                format!("({value}) must be at most {limit}: no message can hold more"),
            ));
        }
        Ok(())
    }

    /// Adds the `other` setting that the invalid setting conflicts with.
    #[must_use]
    pub fn beside(self, other: &'static str) -> Self {
        Self { other: Some(other), ..self }
    }
}

/// Why a proposal or read was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RejectReason {
    /// There was no leader during the whole request timeout.
    #[error("no leader")]
    NoLeader,
    /// There is or was a leader, but no quorum confirmed the request in time.
    #[error("timed out waiting for a quorum")]
    TimedOut,
    /// The limit of waiting requests on this node is reached.
    #[error("too many requests")]
    TooManyRequests,
    /// The command exceeds the size limit.
    #[error("request is too large")]
    TooLarge,
    /// The disk does not keep up.
    #[error("the disk is too slow: too many writes are waiting")]
    StorageSlow,
    /// The disk is full.
    #[error("the disk is full")]
    StorageFull,
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
    /// The membership change is invalid, or cannot begin now.
    #[error("{0}")]
    MembershipChange(MembershipError),
}

impl RejectReason {
    /// All reasons.
    pub const ALL: [Self; 14] = [
        Self::NoLeader,
        Self::TimedOut,
        Self::TooManyRequests,
        Self::TooLarge,
        Self::StorageSlow,
        Self::StorageFull,
        Self::Stopping,
        Self::MembershipChange(MembershipError::Outdated),
        Self::MembershipChange(MembershipError::InProgress),
        Self::MembershipChange(MembershipError::NoVoters),
        Self::MembershipChange(MembershipError::NoQuorum),
        Self::MembershipChange(MembershipError::NewLeader),
        Self::MembershipChange(MembershipError::Demotion),
        Self::MembershipChange(MembershipError::RemovedId),
    ];
}
