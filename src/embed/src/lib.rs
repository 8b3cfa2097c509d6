//! Replicates your own state machine with Raft, which tolerates crashes, or PBFT, which also tolerates nodes that lie.
//!
//! You write a [`StateMachine`] with two methods. This crate adds the log, snapshots, TLS, membership changes and
//! upgrades. Each call is applied at most once, and an acknowledged call exactly once. The tutorial in the project's book,
//! `docs/tutorials/state-machine.md`, builds a whole program.
//!
//! ```
//! use consensusctl_embed::{Cluster, Node, NodeOptions, Protocol, StateMachine};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Clone, Default, Serialize, Deserialize)]
//! struct Counter(u64);
//!
//! impl StateMachine for Counter {
//!     type Command = u64;
//!     type Query = ();
//!     type Reply = u64;
//!
//!     fn apply(&mut self, amount: u64) -> u64 {
//!         self.0 = self.0.saturating_add(amount);
//!         self.0
//!     }
//!
//!     fn query(&self, (): ()) -> u64 {
//!         self.0
//!     }
//! }
//!
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let temp = tempfile::tempdir()?;
//! # let dir = temp.path();
//! # let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
//! let cluster = Cluster::create::<Counter>(dir.join("operator"), Protocol::Raft, &[address])?;
//! let node = Node::<Counter>::join(cluster.invitation(1), dir.join("node"), NodeOptions::default()).await?;
//! # node.ready().await?;
//! node.execute(&42).await?;
//! node.stop().await;
//!
//! let node = Node::<Counter>::open(dir.join("node"), NodeOptions::default()).await?;
//! # node.ready().await?;
//! assert_eq!(node.query(&()).await?, 42);
//! # node.stop().await;
//! # Ok(()) }
//! ```
//!
//! # Who is trusted with what
//!
//! f is the number of faulty members that the cluster tolerates. A *slot* is a position in the log.
//!
//! | party | holds | may | trusts |
//! |---|---|---|---|
//! | the operator, [`Cluster`] | the CA's key; on PBFT, a signing key | invite members and clients, change the members, upgrade | on Raft, the members; on PBFT, only a quorum |
//! | a member, [`Node`] | its certificate and key, next to its data | take part in the protocol, and execute commands | the operator; on Raft, the other members |
//! | an invited node | its certificate and key | on Raft, all that a member may, unless the operator bars it | whom a member trusts |
//! | a [`Client`] | its certificate and key | execute commands and queries | on Raft, any member; on PBFT, f + 1 equal answers |
//! | anybody else | nothing | not even open a connection | |
//!
//! # Invariants
//!
//! 1. A member's identity lives and ends with its data. [`Node::join`] moves the invitation into the node's directory, so
//!    a node that has lost its disk cannot come back under its id and contradict its votes. It is replaced instead.
//! 2. The version of the state machine is replicated. All nodes run the same version at each slot, whichever versions
//!    their programs have, so their states and replies stay equal during a rolling upgrade.
//! 3. Only the operator changes the members or the version. On Raft, this rests on the nodes' honesty. A node whose
//!    program lacks the new version stops.
//! 4. A PBFT cluster has at least four voters, so neither a client nor the operator believes a single node.
//!
//! # Left out
//!
//! - Backups, and the recovery from the loss of a quorum.
//! - Revoking a client, and renewing a certificate. Certificates last five years; replace members and clients before.
//! - Large states. Each snapshot encodes the whole state, and PBFT takes one every 128 slots. For more than a few
//!   megabytes, implement the trait `StateMachine` of `consensusctl-core`, and run it with `consensusctl-node`.

mod client;
mod cluster;
mod connection;
mod encoding;
mod error;
mod files;
mod machine;
mod node;
mod pb;
mod replicated;
mod service;
#[cfg(feature = "sim")]
pub mod sim;

pub use client::Client;
pub use cluster::{Cluster, MemberStatus};
pub use error::{CallError, Error};
pub use files::Protocol;
pub use machine::{MAX_COMMAND_BYTES, MAX_REPLY_BYTES, Migration, StateMachine};
pub use node::{Node, NodeOptions};

#[cfg(test)]
mod tests;
