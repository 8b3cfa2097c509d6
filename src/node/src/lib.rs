//! The tokio shell around an [engine](consensusctl_engine): the tasks and threads that drive its loops in real time.
//!
//! A [`Node`] replicates any [`StateMachine`](consensusctl_core::StateMachine). This cluster has one member; with more,
//! each must also [listen](Node::listen) at its address. This crate saves no identity and no keys: to deploy a state
//! machine, use `consensusctl-embed`.
//!
//! ```
//! use consensusctl_core::{Decode, Encode, SimpleStateMachine};
//! use consensusctl_node::{Node, NodeConfig};
//! use consensusctl_raft::Raft;
//!
//! #[derive(Clone, Debug, Default, Encode, Decode)]
//! struct Counter(u64);
//!
//! impl SimpleStateMachine for Counter {
//!     type Command = u64;
//!     type Query = ();
//!     type Reply = u64;
//!     fn apply(&mut self, amount: u64) -> u64 { self.0 = self.0.saturating_add(amount); self.0 }
//!     fn query(&self, (): &()) -> u64 { self.0 }
//! }
//!
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let data = tempfile::tempdir()?;
//! let mut config = NodeConfig::bootstrap::<Raft>(&["localhost:1".to_owned()], data.path())?.remove(0);
//! # config.request_timeout = std::time::Duration::from_secs(60);
//! let node = Node::<Counter>::start::<Raft>(config)?;
//! node.handle().execute(&42).await?;
//! assert_eq!(node.handle().read(()).await?.reply?, 42);
//! node.stop().await;
//! # Ok(()) }
//! ```
//!
//! ```text
//!  Handle ─requests─► core task ──► log thread ──► disk
//!  peers ──messages─► (Sequencer)    (Logger)
//!                      │   ▲  ▲          │
//!                      │   │  └─durable──┘
//!                      ▼   └────applied──┐
//!                   links            apply thread ──answers──► Handle
//!                                     (Executor) ──► query thread ──answers──► Handle
//!                                   snapshot thread ──► disk
//!                                   (SnapshotStore)
//! ```
//!
//! * The **core task** takes everything that has arrived since its last pass, gives it to the sequencer, and dispatches
//!   the effects. No timer collects batches: whatever is waiting forms the next one. The task never blocks and holds no
//!   lock.
//! * The **log thread** writes and syncs. One sync covers everything that was waiting.
//! * The **apply thread** executes commands, and replies to this node's clients. It also serves the reads that have
//!   had to wait for it. Other quick reads are served by the threads that serve clients.
//! * The **query thread** serves reads that may take a long time, each on a clone of the state machine, while the apply
//!   thread continues. A read whose caller has given up is not started.
//! * The **segment thread** prepares the segments of the log, and reads records back for peers that are behind.
//! * The **snapshot thread** writes and reads snapshots. It rests between the pieces that it saves.
//! * The **scrub thread** checks the node's files. After a fault of a file, the node is
//!   [quarantined](Handle::is_quarantined).
//!
//! A command only moves forward. The channel for its reply travels with it from the core task to the apply thread, so
//! no table is shared and no lock is needed. Under BFT, the channel stays with the core task instead: the state
//! machine's outcome goes back to the protocol, and the reply is sent when enough nodes have returned the same outcome.
//!
//! After many megabytes of replies, the apply thread and the query thread wait until the threads that serve clients have
//! had a turn. So large replies do not pile up in front of busy calls.
//!
//! An [`Observer`](consensusctl_core::machine::Observer) follows the state machine. In the
//! background, a thread writes the rollback markers, and a task announces the node's address if it has changed.
//!
//! [`Node`] owns all of this, and can pause it, stop it, or kill it as SIGKILL would. Callers use a [`Handle`].

mod batches;
mod config;
mod core;
mod failure;
mod handle;
mod messages;
mod reply;
mod runtime;
mod shell;
mod state_dir;
mod tasks;
mod work_share;

/// The log target for messages between replicas: one line for each message, from level `debug` on.
const MESSAGES: &str = "consensusctl::messages";
/// The log target for storage; from level `debug` on it includes each write to the log.
const STORAGE: &str = "consensusctl::storage";

pub use config::{DEFAULT_REQUEST_TIMEOUT, Member, NodeConfig, new_data_id, version};
pub use consensusctl_engine::{Launch, Objection};
pub use failure::NodeFailure;
pub use handle::Handle;
pub use reply::{NodeError, NodeReply};
pub use runtime::clock::{Clock, unix_micros, wall_time};
pub use runtime::counters::{Timings, free_bytes};
pub use runtime::quarantine::storage_fault;
pub use runtime::{CLIENT_THREADS, worker_threads};
pub use shell::{Node, StartError};
pub use state_dir::{default_marker, default_state_dir, markers_folder};
pub use tasks::membership::MembershipRequestError;

#[cfg(test)]
mod tests;
