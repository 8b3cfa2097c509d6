//! Clients of a cluster: [`Client`] for its store, [`ControlClient`] for one of its nodes.
//!
//! There are two kinds of [`Client`], which trust different answers:
//!
//! | created by | sends requests to | trusts | for |
//! |---|---|---|---|
//! | [`Client::connect`] | any node, over etcd's API | the node that answers | nodes that crash, but do not lie |
//! | [`Client::connect_as`] | all replicas, signed | what enough replicas agree on | replicas that may lie |
//!
//! Both have the same calls, which fail in the same ways. The [registry](consensusctl_server::registry) defines which kind a protocol
//! needs, and [`consensusctl_cluster::Connector`] creates the right one for a given cluster.
//!
//! [`NodeClient`] sends each call to one node, once. It is for measurements.
//!
//! # How a call to any node works
//!
//! The client knows several nodes. Each can serve every request, since followers forward what only the leader can do.
//! If the client knows the leader, it tries the leader first, which saves a hop. If a node cannot be reached, has no
//! leader or is overloaded, the client immediately tries the next one. After a round without success it pauses, between
//! 10 and 100 ms, until the call's deadline.
//!
//! # How votes are counted
//!
//! A task drives the protocol's own sans-I/O client ([`consensusctl_core::VotingClient`]), which signs requests, resends
//! them, and compares the replies. Its messages use the same kind of links as those between replicas. Linearizable
//! reads are ordered like writes. For a serializable read, the client asks one replica over etcd's API, and trusts its
//! answer.
//!
//! # Invariants
//!
//! 1. A write is executed at most once. With a session (the default), it carries a number under which the cluster
//!    remembers it, so it is safe to repeat. Without a session, it is repeated only while no earlier attempt can have
//!    had an effect; otherwise, the call fails with [`Error::Unknown`]. Clients that count votes number every request,
//!    and need no sessions.
//! 2. All attempts of one write carry the same number, and a number is never used for a second write.
//! 3. [`Error::Refused`] and [`Error::Unreachable`] mean that nothing was executed and nothing will be.
//! 4. A call ends by its deadline. [`Client::execute_all`] makes several calls.
//!
//! # Left out
//!
//! If a read is repeated, a late answer to the earlier attempt is ignored.

mod control;
mod download;
mod error;
mod etcd;
mod login;
mod options;
pub mod proto;
mod quorum;
mod store;
#[cfg(test)]
mod tests;
mod watch;

pub use control::{ControlClient, Ping};
pub use download::{Download, Sources};
pub use error::Error;
pub use etcd::node::{NodeClient, NodeWatch};
pub use login::{hash_password, sign_token, unix_seconds};
pub use options::{Consistency, Options, User};
pub use quorum::{CheckpointStore, DEFAULT_RETRY, EquivocatingClient, QuorumConfig, VARIANT_A, VARIANT_B};
pub use store::Client;
pub use watch::{Watch, WatchEnd};
