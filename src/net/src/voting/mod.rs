//! The task of a client that signs its requests, and trusts only answers on which enough replicas agree.
//!
//! ```text
//!   call ─▶ queue ─▶ drive ─▶ sans-I/O client ─▶ links ─▶ replicas
//!   call ◀─ oneshot ◀──────── agreed answer ◀─── checked replies
//! ```
//!
//! One task, [`drive`], owns the sans-I/O client, its links and its timer, so no locks are needed. All calls that are in
//! the queue when the task reads it form one batch. Commands and answers are bytes, so the task serves any state machine.
//!
//! [`QuorumCalls`](consensusctl_engine::QuorumCalls) decides what is sent, and how each call ends.

mod calls;
mod checkpoints;
mod driver;
mod links;

pub use calls::{Calls, QuorumCall, ThisProcess};
pub use checkpoints::CheckpointStore;
pub use driver::{INBOX_CAPACITY, MAX_CALLS, Refresh, Replicas, drive};
