//! The traits that consensus protocols ([`Protocol`]) and replicated state machines ([`machine`]) implement.
//!
//! A protocol is a **deterministic state machine**: [`Input`]s go in, [`Output`]s come out. It owns no socket, file,
//! thread, clock or source of randomness: each input comes with the time, and [`Setup`] holds a seed. So the same code
//! runs in a real node, in the simulator and in unit tests, and equal inputs give equal outputs, bit for bit.
//!
//! # A minimal protocol
//!
//! This protocol orders commands on a single node, and keeps no log.
//!
//! ```
//! use std::sync::Arc;
//!
//! use consensusctl_core::simulation::Simulated;
//! use consensusctl_core::transport::CanonicalWire;
//! use consensusctl_core::*;
//!
//! #[derive(Clone, Debug, PartialEq, Encode, Decode)]
//! struct Ping(u64);
//!
//! impl Message for Ping {
//!     const KINDS: &[MessageKind] = &[MessageKind::new("Ping", MessagePhase::Heartbeat)];
//!
//!     fn kind(&self) -> &'static str { "Ping" }
//! }
//!
//! #[derive(Debug)]
//! struct Solo {
//!     members: Arc<Configuration>,
//!     committed: Index,
//! }
//!
//! impl Protocol for Solo {
//!     type Message = Ping;
//!     type Record = u64;
//!     type Options = NoOptions;
//!     type Checker = ();
//!
//!     const NAME: &str = "solo";
//!
//!     fn recover(setup: Setup<NoOptions>, _: Recovered<'_, u64>) -> Result<Self, RecoverError> {
//!         Ok(Self { members: Arc::new(setup.configuration), committed: Index::ZERO })
//!     }
//!
//!     fn checker(&self) {}
//!
//!     fn handle(&mut self, _now: Time, input: Input<Ping>, out: &mut Output<Ping, u64>) {
//!         match input {
//!             Input::Propose(proposals) => {
//!                 self.committed = self.committed.next();
//!                 out.committed.push(Committed::new(self.committed, Epoch::ZERO, proposals));
//!             }
//!             Input::Read(ids) => out.reads.extend(ids.into_iter().map(|id| (id, Ok(self.committed)))),
//!             _ => {}
//!         }
//!     }
//!
//!     fn deadline(&self) -> Option<Time> { None }
//!
//!     fn configuration(&self) -> &Arc<Configuration> { &self.members }
//!
//!     fn status(&self) -> Status {
//!         let leader = self.members.ids().next();
//!         Status { role: Role::Leader, leader, committed: self.committed.0, ..Status::default() }
//!     }
//! }
//!
//! impl MinimalProtocol for Solo {} // Takes the defaults of all optional traits.
//!
//! impl CanonicalWire for Solo {} // For real nodes. It needs `Encode` and `Decode` for `Ping`.
//!
//! impl Simulated for Solo {
//!     type InvariantChecker = ();
//! }
//!
//! let mut solo = Solo::recover(Setup::new(NodeId(1), [NodeId(1)], NoOptions {}), Recovered::default())?;
//! let proposal = Proposal { id: RequestId::default(), time: WallTime(0), command: "hello".into() };
//! let mut out = Output::default();
//! solo.handle(Time::ZERO, Input::Propose(vec![proposal]), &mut out);
//! assert_eq!(out.committed[0].proposals[0].command, "hello");
//! # Ok::<(), RecoverError>(())
//! ```
//!
//! These are all the required items: thirteen for real nodes, and one more for the simulator. All others have defaults.
//!
//! | trait | required items |
//! |---|---|
//! | [`Protocol`] | `Message`, `Record`, `Options`, `Checker`, `NAME`, `recover`, `checker`, `handle`, `deadline`, `configuration`, `status` |
//! | [`Message`] | `KINDS`, `kind` |
//! | [`MinimalProtocol`] | none |
//! | [`CanonicalWire`](transport::CanonicalWire) | none. A protocol with a proto file of its own implements [`Wire`](transport::Wire) instead |
//! | [`Simulated`](simulation::Simulated) | `InvariantChecker` |
//!
//! # Optional traits
//!
//! To override a default, implement these six traits in place of [`MinimalProtocol`]. An empty implementation keeps the
//! defaults of its trait. Either way, the protocol is a [`FullProtocol`], which the engine can run.
//!
//! | trait | concern |
//! |---|---|
//! | [`OptionRules`] | which settings are valid, and which settings all replicas must share |
//! | [`FailureDetection`] | how soon a replica notices that its leader or its quorum is gone |
//! | [`Presentation`] | the protocol's own terms in commands, logs and the web UI |
//! | [`Reconfiguration`] | membership changes and leadership transfer |
//! | [`DisasterRecovery`] | restoring a backup, recovering without a quorum, and noticing lost writes |
//! | [`ByzantineFaults`] | attacks for tests, and evidence against attackers |
//!
//! # The caller's duty
//!
//! The code that drives a protocol (`consensusctl-engine` in nodes and in the simulator) must do six things:
//!
//! 1. Start the protocol with [`Protocol::recover`], from the newest durable snapshot and *all* durable records, in
//!    order.
//! 2. Call [`Protocol::handle`] with each input and a `now` that never goes backward. When [`Protocol::deadline`] has
//!    passed, call it with [`Input::Timeout`]; an early timeout does nothing.
//! 3. Write `records` to the log in order, and report [`Input::Durable`] when they are on disk, never before.
//! 4. Send each message only when the log is durable up to its `after`. Messages may be lost, repeated or reordered,
//!    but not changed (that is a Byzantine fault).
//! 5. Hand `committed` to the state machine in order, and report [`Input::Applied`] as it is executed.
//! 6. Serve `reads`, `rejected`, `answers`, `request_status`, `checkpoint`, `save`, `pieces`, `install` and
//!    `read_records` as each field of [`Output`] documents.
//!
//! # Vocabulary
//!
//! A protocol's own crate uses the terms of its paper. All other code uses these neutral terms.
//!
//! | shared code | Raft | PBFT |
//! |---|---|---|
//! | epoch | term | view |
//! | leader | leader | primary |
//! | index (slot) | log index | sequence number |
//! | checkpoint | snapshot | checkpoint |
//! | last | last log index | highest accepted sequence number |
//! | committed | `commit_index` | highest committed-local sequence number without a gap |
//!
//! # Invariants
//!
//! 1. A promise leaves a node, and counts on the node itself, only after it is durable.
//! 2. A log sequence number ([`Lsn`]) names one record: a node never uses a number twice between two restarts, and
//!    never reuses the number of a durable record.
//! 3. `committed` has no gaps and never goes back: index `i + 1` follows index `i`.
//! 4. Input from a peer never causes a panic: it is refused and traced, or reported as evidence.

// The derive macros name this crate, also when it uses them itself.
extern crate self as consensusctl_core;

mod backoff;
mod byzantine;
mod codec;
mod commit_history;
mod ed25519;
mod keys;
pub mod machine;
mod membership;
mod protocol;
mod sha256;
pub mod simulation;
mod suggested_command;
pub mod testing;
pub mod text;
pub mod transport;
mod trust;
mod types;
pub mod vec_map;

pub use backoff::Backoff;
pub use bytes;
pub use byzantine::attack::{Attack, AttackKind, IsHousekeeping, Proof};
pub use byzantine::evidence::{
    FieldRole, FieldValue, JudgeEvidence, Judgement, Proofs, ProvenMembers, Statement, StatementField,
    TrustedCluster,
};
pub use codec::{Decode, DecodeError, Encode, Reader, Tagged, put_bytes};
pub use commit_history::{CommitHistory, CommitPoint, EpochStart};
pub use keys::{BadKey, KeyChanges, KeyUses, Keys, PublicKey, Scheme, SecretKey, Signature, unhex};
pub use machine::{SimpleStateMachine, State, StateMachine, UnknownCommand};
pub use membership::configuration::diff::ConfigurationDiff;
pub use membership::configuration::{
    Configuration, Goal, Member, MemberRole, MemberSpec, MembershipChange, MembershipError, Observed, Tally,
};
pub use membership::request::{DesiredMember, InvalidMembershipRequest, MembershipRequest};
pub use protocol::client::{ClientOutput, ClientSetup, MessageOf, VotingClient};
pub use protocol::fault_model::FaultModel;
pub use protocol::inspection::{InspectedSlot, InspectedTimer, Inspection};
pub use protocol::log::{ReadRecords, RecordRequest, Recovered, SnapshotSize};
pub use protocol::message::*;
pub use protocol::optional::{
    ByzantineFaults, DisasterRecovery, FailureDetection, FullProtocol, MinimalProtocol, OptionRules,
    Presentation, Reconfiguration,
};
pub use protocol::pressure::{Pressure, Shortage};
pub use protocol::salvage::{Incomplete, Remains};
pub use protocol::snapshot::{
    Install, InstallFailure, InstallProgress, PieceRequest, Release, SnapshotMeta, SnapshotPiece,
    StoredAction,
};
pub use protocol::status::{
    Conviction, LostCommit, PeerStatus, QuorumReached, Receiving, Role, Status, Suspicion, TraceEvent,
};
pub use protocol::vocabulary::Vocabulary;
pub use protocol::*;
pub use sha256::Sha256;
pub use suggested_command::{CommandOption, SuggestedCommand};
pub use trust::{Distrust, TrustedCheckpoint};
pub use types::*;
pub use vec_map::VecMap;
