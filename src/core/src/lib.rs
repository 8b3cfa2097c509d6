//! The contract that every consensus protocol implements, and the protocols themselves.
//!
//! A protocol is a **deterministic state machine**: [`Input`]s go in, [`Output`]s come out. It owns no socket, file,
//! thread, clock or source of randomness: each input comes with the time, and [`Setup`] holds a seed. So the same code
//! runs in a real node, in the simulator and in unit tests, and equal inputs give equal outputs, bit for bit.
//!
//! # The caller's duty
//!
//! The code that drives a protocol (in this crate only [`consensusctl_engine`]) must do six things:
//!
//! 1. Start it with [`Protocol::recover`], from the newest durable snapshot and *all* durable records, in order.
//! 2. Call [`Protocol::handle`] with each input and a `now` that never goes backward. When [`Protocol::deadline`] has
//!    passed, call it with [`Input::Timeout`]; an early timeout does nothing.
//! 3. Write `records` to the log in order, and report [`Input::Durable`] when they are on disk, never before.
//! 4. Send each message only when the log is durable up to its `after`. Messages may be lost, repeated or reordered,
//!    but not changed (that is a Byzantine fault).
//! 5. Hand `committed` to the store in order, and report [`Input::Applied`] as it is executed.
//! 6. Serve `reads`, `rejected`, `answers`, `recall`, `checkpoint`, `save`, `pieces` and `install` as each field of
//!    [`Output`] documents.
//!
//! # Invariants
//!
//! 1. A promise leaves a node, and counts on the node itself, only after it is durable.
//! 2. A log sequence number ([`Lsn`]) names one record: a node never uses a number twice between two restarts, and
//!    never reuses the number of a durable record.
//! 3. `committed` has no gaps and never goes back: index `i + 1` follows index `i`.
//! 4. Input from a peer never causes a panic: it is refused and traced, or reported as evidence.

mod backoff;
mod byzantine;
mod codec;
mod keys;
mod membership;
mod protocol;
pub mod simulation;
pub mod testing;
pub mod text;
pub mod transport;
mod types;

pub use backoff::Backoff;
pub use byzantine::evidence::{
    FieldValue, JudgeEvidence, Judgement, Proofs, ProvenMembers, Statement, TrustedCluster, hex,
};
pub use byzantine::misbehaviour::{Behaviour, Misbehaviour, Proof};
pub use codec::{Decode, DecodeError, Encode, Reader, Tagged, put_bytes, put_list};
pub use keys::{BadKey, KeyChanges, KeyUses, Keys, PublicKey, Scheme, SecretKey, Signature, unhex};
pub use membership::configuration::{
    Change, ChangeError, Configuration, Goal, Member, Observed, Seat, Standing, Tally,
};
pub use membership::request::{MemberChange, UnsuitableChange, WantedMember};
pub use membership::trust::{Distrust, TrustedCheckpoint};
pub use protocol::client::{ClientOutput, ClientSetup, VotingClient};
pub use protocol::message::*;
pub use protocol::pressure::{Pressure, Shortage};
pub use protocol::salvage::{Incomplete, Remains};
pub use protocol::snapshot::{Install, InstallProgress, PieceRequest, Release, SnapshotMeta, SnapshotPiece};
pub use protocol::status::{
    Conviction, LostCommit, PeerStatus, Receiving, Role, Status, Suspicion, TraceEvent,
};
pub use protocol::*;
pub use types::*;
