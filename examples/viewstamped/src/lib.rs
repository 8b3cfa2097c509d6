//! Viewstamped Replication, after Liskov and Cowling, "Viewstamped Replication Revisited" (2012). Section numbers refer
//! to that paper. The tutorial in `README.md` explains how this crate plugs into consensusctl.
//!
//! # The idea
//!
//! The replicas move through numbered *views*. In each view, one replica is the *primary*, and the others are
//! *backups*. The primary gives each operation an *op-number*, and commits it once a quorum has it in its log (§4.1).
//! If the primary fails, the next primary takes over the most recent log of a quorum, which contains every committed
//! operation (§4.2). A replica that lacks operations fetches them, or a checkpoint, by *state transfer* (§5.2).
//!
//! # Invariants
//!
//! 1. A replica sends nothing in a view before its view-number is durable, so it never returns to an earlier view.
//! 2. A view and an op-number, together a *viewstamp*, name one operation and everything before it.
//! 3. A replica drops an operation only if it knows that the log of a later view does not contain it.
//! 4. A replica claims to have been normal in a view only if it has the whole log with which that view began.
//! 5. A replica acknowledges and executes only operations that are durable in its own log.
//!
//! # Deviations from the paper
//!
//! - **Recovery** reads the replica's own log from disk. The diskless protocol of §4.3 cannot survive a crash of all
//!   replicas, and can make one return to an earlier view (Michael et al., "Recovering Shared Objects Without Stable
//!   Storage", 2017).
//! - **State transfer** does not begin by truncating the log to the commit-number, as §5.2 does. That loses committed
//!   operations: see [`Options::truncate_before_transfer`].
//! - **`StartViewChange` is only a vote.** A replica leaves its view once a quorum has voted, so a replica that is cut
//!   off cannot depose the primary. A primary that has no quorum, or no working disk, leaves by itself.
//! - **`DoViewChange` and `StartView` carry no log**, so that messages have a bounded size. Their receivers fetch what
//!   they lack (§5.3).
//! - **Clients** call any replica, which forwards their requests. The engine has the client table.
//!
//! # What is left out
//!
//! Witnesses (§6.1), reads without a write to the log (§6.3), and reconfiguration (§7). A replica that has lost its
//! disk cannot rejoin: that would take §4.3 or §7.

mod log;
mod message;
mod options;
mod protocol;
mod recovery;
mod replica;
mod simulated;

pub use log::{Op, Record};
pub use message::{Body, LogRank, Message};
pub use options::Options;
pub use replica::Replica;

/// A view-number. The first view is 1.
pub type View = consensusctl_core::Epoch;

/// A position in the log. The first operation is 1.
pub type OpNumber = consensusctl_core::Index;

/// What a replica asks the engine to do.
type Out = consensusctl_core::Output<Message, Record>;
