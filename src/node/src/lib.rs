//! The tokio shell around an [engine](consensusctl_engine): the tasks and threads that run its stages in real time.
//!
//! ```text
//!  api ──requests──► core task ──► log thread ──► disk
//!  peers ─messages─► (Sequencer)    (Logger)
//!                     │   ▲  ▲          │
//!                     │   │  └─durable──┘
//!                     ▼   └────applied──┐
//!                  links            store thread ──answers──► api
//!                                    (Executor) ──► query thread ──answers──► api
//!                                   archive thread ──► disk
//!                                    (Archive)
//! ```
//!
//! * The **core task** takes everything that has arrived since its last pass, gives it to the sequencer, and dispatches
//!   the effects. No timer collects batches: whatever is waiting forms the next one. The task never blocks and holds no
//!   lock.
//! * The **log thread** writes and syncs. One sync covers everything that was waiting.
//! * The **store thread** executes commands, replies to this node's clients, and serves reads of a single key.
//! * The **query thread** serves reads that may take a long time, each on a clone of the store, while the store thread
//!   continues. A read whose caller has given up is not started.
//! * The **archive thread** writes and reads snapshots and prepares log segments, all of which may take a long time.
//!
//! A command only moves forward. The channel for its reply travels with it from the core task to the store thread, so
//! no table is shared and no lock is needed. Where clients count votes, the channel stays with the core task instead:
//! the store's outcome goes back to the protocol, and the reply is sent when enough nodes have returned the same
//! outcome. Linearizable reads are commands there.
//!
//! Clients can watch the store: the [changes](Follower) go from the store thread to a task that wakes all followers.
//!
//! One task ends expired leases, another one compacts the history and raises alarms. It also tells the other members this
//! node's address if it has changed. A third one writes down, outside the data directory, how far the node is.
//!
//! [`Node`] owns all of this, and can pause it, stop it, or kill it as SIGKILL would. The API and the supervisor use a
//! [`Handle`].

mod batches;
mod config;
mod core;
mod failure;
mod handle;
mod messages;
mod reply;
mod runtime;
mod shell;
mod tasks;

/// The log target for messages between replicas: one line for each message, from level `debug` on.
const MESSAGES: &str = "consensusctl::messages";
/// The log target for storage; from level `debug` on it includes each write to the log.
const STORAGE: &str = "consensusctl::storage";

pub use config::{DEFAULT_REQUEST_TIMEOUT, Member, NodeConfig, new_data_id, version};
pub use failure::NodeFailure;
pub use handle::Handle;
pub use reply::{NodeError, NodeReply};
pub use runtime::clock::{Clock, unix_micros, wall_time};
pub use runtime::counters::Timings;
pub use runtime::{CLIENT_THREADS, worker_threads};
pub use shell::{Node, StartError};
pub use tasks::membership::MembershipRequestError;

#[cfg(test)]
mod tests;
