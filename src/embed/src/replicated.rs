//! [`Replicated`]: what the engine replicates, which is the user's state machine together with its active version.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::machine::{ClientTable, Context, Restore, RestoreError, Snapshot};
use consensusctl_core::{
    self as core, Configuration, Decode, DecodeError, Digest, Encode, FaultModel, Index, MembershipChange,
    NodeId, Proposal, SimpleStateMachine, State, UnknownCommand,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::encoding::{Checks, decode, encode_call};
use crate::error::{CallError, Error};
use crate::machine::{
    AnyMachine, MAX_COMMAND_BYTES, MAX_REPLY_BYTES, NoReply, StateMachine, Version, versions_of,
};

/// How many bytes the large replies of one slot may have together. Under BFT, each replica holds all of them at once.
const MAX_SLOT_REPLY_BYTES: usize = 32 << 20;

/// The size up to which a reply is delivered whatever else its slot contains, in bytes.
const SMALL_REPLY_BYTES: usize = 16 << 10;

/// How many bytes of state a node may check for each command, in addition to the command's own size.
///
/// A check encodes the whole state. So a small state is checked after every slot, and a larger one less often, at a
/// constant cost for each command.
const CHECKED_BYTES_PER_COMMAND: usize = 512;

/// An encoded command or query of the user's state machine.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct Call {
    /// The version of the state machine in the caller's program, for those who inspect a log. The active version
    /// decodes the call by its names. The highest bit is [`Call::ALL_CHECKS`].
    version: u32,
    bytes: Bytes,
}

impl Call {
    /// Asks for [`Checks::All`].
    const ALL_CHECKS: u32 = 1 << 31;

    pub(crate) fn new<M: StateMachine>(
        call: &(impl Serialize + DeserializeOwned),
    ) -> Result<Self, CallError> {
        let unreadable = |why| format!("the call does not read back as it was written: {why}");
        let bytes = encode_call(call).map_err(|why| CallError::NotExecuted(unreadable(why)))?;
        if bytes.len() > MAX_COMMAND_BYTES {
            let why = format!("the call has {} bytes, but the limit is {MAX_COMMAND_BYTES}", bytes.len());
            return Err(CallError::NotExecuted(why));
        }
        Ok(Self { version: M::VERSION | Self::ALL_CHECKS, bytes })
    }

    fn checks(&self) -> Checks {
        if self.version & Self::ALL_CHECKS == 0 { Checks::Basic } else { Checks::All }
    }
}

/// What the log contains, apart from empty commands.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) enum Command {
    Apply(Call),
    /// A query. Only a voting client has its queries ordered.
    Query(Call),
    /// Migrates the state to this version, unless that version or a later one is active.
    Upgrade(u32),
    /// A membership change, which the protocol carries out. The tag is [`MembershipChange::COMMAND`].
    #[codec(tag = 11)]
    Members(MembershipChange),
}

/// The result of a [`Command`] or of a read.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Outcome {
    /// The encoded reply of the user's state machine.
    Reply(Bytes),
    /// The command has no reply.
    Done,
    /// The command was not applied, because this active version cannot decode it, or its sender may not send it.
    ///
    /// This is a result like any other, also on Raft. The proposing node cannot know which version will be active at the
    /// command's slot, and stopping instead would let one caller with other types stop all nodes. A program that refuses
    /// what another one has applied gets a different result, which the engine notices.
    Unsupported(u32),
    /// The command was applied, but its reply is too large or does not read back.
    Undeliverable,
    /// The query has panicked. The message is left out, because it may differ between replicas.
    QueryPanicked,
}

impl Outcome {
    /// The reply for the caller.
    pub(crate) fn into_reply<R: Serialize + DeserializeOwned>(self) -> Result<R, CallError> {
        match self {
            Self::Reply(bytes) => decode(&bytes).map_err(CallError::UnusableReply),
            Self::Unsupported(active_version) => Err(CallError::Unsupported { active_version }),
            Self::QueryPanicked => Err(CallError::QueryPanicked),
            Self::Done | Self::Undeliverable => {
                let why = "it is too large, or does not read back as it was written";
                Err(CallError::UnusableReply(why.to_owned()))
            }
        }
    }
}

/// The user's state machine in the version that the cluster runs.
pub(crate) struct Replicated {
    /// The versions in this program, beginning with version 1.
    versions: Arc<[Version]>,
    active_version: u32,
    machine: Box<dyn AnyMachine>,
    fault_model: FaultModel,
    /// The size of the state at its last check, less what commands have earned since: see
    /// [`CHECKED_BYTES_PER_COMMAND`]. It is not replicated.
    bytes_until_check: usize,
}

impl Replicated {
    /// The state before the first command of a cluster that was created with `first_version`.
    pub(crate) fn new<M: StateMachine>(first_version: u32) -> Result<Self, Error> {
        let versions: Arc<[Version]> = versions_of::<M>().map_err(Error::Invalid)?.into();
        let Some(first) = version(&versions, first_version) else {
            return Err(Error::Invalid(format!(
                "the cluster began with version {first_version} of the state machine, but this program has version {}",
                M::VERSION
            )));
        };
        let machine = (first.empty)();
        Ok(Self {
            versions,
            active_version: first_version,
            machine,
            fault_model: FaultModel::Crash,
            bytes_until_check: 0,
        })
    }

    pub(crate) fn active_version(&self) -> u32 {
        self.active_version
    }

    pub(crate) fn newest_version(&self) -> u32 {
        self.versions.len() as u32
    }

    /// Whether the operator has sent this proposal. Under crash faults, the proposing node has checked that.
    fn is_from_operator(&self, proposal: &Proposal) -> bool {
        self.fault_model == FaultModel::Crash || proposal.id.origin == NodeId::OPERATOR
    }

    fn upgrade(&mut self, target: u32) {
        while self.active_version < target {
            self.active_version += 1;
            let next = version(&self.versions, self.active_version).and_then(|next| next.migrate.as_ref());
            let migrate = next.expect("a node stops before an upgrade to a version that it lacks");
            self.machine = migrate(self.machine.duplicate());
            self.bytes_until_check = 0;
        }
    }

    /// Runs a query. `room` is the number of bytes that its reply may have.
    fn answer(&self, query: &Call, room: usize) -> Outcome {
        // A query cannot change the state, so the state is intact after a panic.
        match catch_unwind(AssertUnwindSafe(|| self.machine.query_encoded(&query.bytes, query.checks()))) {
            Ok(reply) => self.outcome(reply, room),
            Err(_) => Outcome::QueryPanicked,
        }
    }

    fn outcome(&self, reply: Result<Bytes, NoReply>, room: usize) -> Outcome {
        match reply {
            Ok(reply) if reply.len() <= room => Outcome::Reply(reply),
            Ok(_) | Err(NoReply::UnencodableReply) => Outcome::Undeliverable,
            Err(NoReply::UnknownCall) => Outcome::Unsupported(self.active_version),
        }
    }

    /// Encodes the state for a snapshot.
    ///
    /// Panics if the state has no usable encoding. The node then stops with that reason, and keeps its log, so a program
    /// with mended types recovers every command.
    fn image(&self) -> Image {
        let state = self.machine.encode_state().unwrap_or_else(|why| panic!("{why}"));
        Image { version: self.active_version, state }
    }
}

fn version(versions: &[Version], number: u32) -> Option<&Version> {
    versions.get(number.checked_sub(1)? as usize)
}

impl core::StateMachine for Replicated {
    type Command = Command;
    /// `None` only waits for the read point.
    type Query = Option<Call>;
    type Reply = Outcome;
    type Restore = ImageRestore;

    const SNAPSHOT_FORMAT: u32 = <Image as core::StateMachine>::SNAPSHOT_FORMAT;
    /// Each digest encodes the whole state, and a user's machine is likelier to diverge than the store is.
    const DIGEST_PERIOD_PER_COST: u32 = 8;

    fn encode_command(command: &Command) -> Bytes {
        command.to_bytes()
    }

    fn check_command(bytes: &Bytes) -> Result<(), UnknownCommand> {
        if bytes.is_empty() || Command::from_bytes(bytes.clone()).is_ok() {
            Ok(())
        } else {
            Err(UnknownCommand)
        }
    }

    fn needs_newer_program(&self, proposal: &Proposal) -> bool {
        let Ok(Command::Upgrade(target)) = Command::from_bytes(proposal.command.clone()) else {
            return false;
        };
        self.is_from_operator(proposal) && target > self.newest_version()
    }

    fn apply(&mut self, proposal: &Proposal, context: &mut Context<'_>) -> Outcome {
        let room = MAX_SLOT_REPLY_BYTES.saturating_sub(context.reply_bytes);
        let room = room.clamp(SMALL_REPLY_BYTES, MAX_REPLY_BYTES);
        match Command::from_bytes(proposal.command.clone()) {
            Ok(Command::Apply(call)) => {
                let earned = CHECKED_BYTES_PER_COMMAND + call.bytes.len();
                self.bytes_until_check = self.bytes_until_check.saturating_sub(earned);
                let reply = self.machine.apply_encoded(&call.bytes, call.checks());
                self.outcome(reply, room)
            }
            Ok(Command::Query(query)) => self.answer(&query, room),
            Ok(Command::Upgrade(target)) if self.is_from_operator(proposal) => {
                self.upgrade(target);
                Outcome::Done
            }
            Ok(Command::Members(_)) => Outcome::Done,
            Err(_) if proposal.command.is_empty() => Outcome::Done,
            Ok(Command::Upgrade(_)) | Err(_) => Outcome::Unsupported(self.active_version),
        }
    }

    /// Finds a state that has no usable [image](Self::image) long before the next snapshot would.
    fn end_slot(&mut self) {
        if self.bytes_until_check == 0 {
            self.bytes_until_check = self.image().state.len();
        }
    }

    fn reply_size_hint(outcome: &Outcome) -> usize {
        if let Outcome::Reply(bytes) = outcome { bytes.len() } else { 0 }
    }

    fn query(&self, query: &Option<Call>) -> Outcome {
        query.as_ref().map_or(Outcome::Done, |query| self.answer(query, MAX_REPLY_BYTES))
    }

    fn digest(state: &mut State<Self>) -> Digest {
        state.snapshot().digest()
    }

    fn only_reads(command: &Bytes) -> bool {
        matches!(Command::from_bytes(command.clone()), Ok(Command::Query(_)))
    }

    /// Leaves out the client table, in which PBFT stores the replies to queries. PBFT's checkpoints cover that table.
    fn compared_digest(state: &mut State<Self>) -> Digest {
        let machine = state.machine.image();
        State { applied: state.applied, clients: ClientTable::default(), machine }.digest()
    }

    fn snapshot(state: &mut State<Self>, _piece_bytes: usize) -> Arc<dyn Snapshot> {
        let machine = state.machine.image();
        State { applied: state.applied, clients: state.clients.clone(), machine }.snapshot()
    }

    fn restore(empty: State<Self>, index: Index, digest: Digest) -> ImageRestore {
        let image =
            State { applied: empty.applied, clients: empty.clients.clone(), machine: Image::default() };
        ImageRestore { image: <Image as core::StateMachine>::restore(image, index, digest), empty }
    }

    fn reconfigure(&mut self, _configuration: &Configuration, fault_model: FaultModel) {
        self.fault_model = fault_model;
    }
}

impl Clone for Replicated {
    fn clone(&self) -> Self {
        Self { versions: Arc::clone(&self.versions), machine: self.machine.duplicate(), ..*self }
    }
}

impl fmt::Debug for Replicated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replicated").field("active_version", &self.active_version).finish_non_exhaustive()
    }
}

/// The engine's trait demands a default, which no node uses: see [`Replicated::new`].
impl Default for Replicated {
    fn default() -> Self {
        Self::new::<NoMachine>(1).expect("the state machine has version 1")
    }
}

#[derive(Clone, Default, Serialize, serde::Deserialize)]
struct NoMachine;

impl StateMachine for NoMachine {
    type Command = ();
    type Query = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {}

    fn query(&self, (): ()) {}
}

/// The content of a snapshot. As a [`SimpleStateMachine`] without commands, it is divided into verified pieces.
#[derive(Clone, Debug, Default, Encode, Decode)]
struct Image {
    version: u32,
    state: Bytes,
}

impl SimpleStateMachine for Image {
    type Command = ();
    type Query = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {}

    fn query(&self, (): &()) {}
}

/// Restores an [`Image`], and decodes it with the version that it names.
#[derive(Debug)]
pub(crate) struct ImageRestore {
    empty: State<Replicated>,
    image: <Image as core::StateMachine>::Restore,
}

impl Restore<Replicated> for ImageRestore {
    type Piece = (u32, Bytes);

    fn decode(_: &State<Replicated>, number: u32, piece: Bytes) -> Self::Piece {
        (number, piece)
    }

    fn add_decoded(&mut self, (number, piece): Self::Piece) -> Result<(), RestoreError> {
        self.image.add(number, piece)
    }

    fn finish(self) -> Result<State<Replicated>, RestoreError> {
        let State { applied, clients, machine: image } = self.image.finish()?;
        let empty = self.empty.machine;
        let too_new = RestoreError::OtherFormat { found: image.version, expected: empty.newest_version() };
        let version = version(&empty.versions, image.version).ok_or(too_new)?;
        let machine = (version.decode)(&image.state).map_err(|why| {
            tracing::error!("version {} of the state machine has changed its types: {why}", image.version);
            let what = "this program has other types than the one that stored the state, so its `VERSION`";
            RestoreError::Malformed {
                piece: 1,
                error: DecodeError::Invalid { what, value: image.version.into() },
            }
        })?;
        Ok(State {
            applied,
            clients,
            machine: Replicated { active_version: image.version, machine, ..empty },
        })
    }

    fn empty(&self) -> &State<Replicated> {
        &self.empty
    }
}
