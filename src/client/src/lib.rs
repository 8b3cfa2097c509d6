//! Clients of a cluster: [`Client`] for its store, [`ControlClient`] for one of its nodes.
//!
//! There are two kinds of [`Client`], which trust different answers:
//!
//! | created by | sends requests to | trusts | for |
//! |---|---|---|---|
//! | [`Client::connect`] | any node, over etcd's API | the node that answers | crash faults |
//! | [`Client::connect_as`] | all replicas, signed | what enough replicas agree on | BFT |
//!
//! Both have the same calls, which fail in the same ways. `consensusctl_server::registry` defines which kind a protocol
//! needs, and `consensusctl_cluster::Connector` creates the right one for a given cluster.
//!
//! [`NodeClient`] sends each call to one node, once. It is for measurements.
//!
//! ```
//! use consensusctl_client::{Client, Consistency, Options};
//! use consensusctl_kv::{PutRequest, RangeRequest};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let (data, port) = (tempfile::tempdir()?, tokio::net::TcpListener::bind("127.0.0.1:0").await?);
//! # let addresses = [port.local_addr()?.to_string()];
//! # use consensusctl_raft::Raft;
//! # let config = consensusctl_node::NodeConfig::bootstrap::<Raft>(&addresses, data.path())?.remove(0);
//! # let clients = config.clients;
//! # let node = consensusctl_server::Node::start::<Raft>(config, Default::default())?;
//! # tokio::spawn(consensusctl_server::serve(&node, clients, port, std::future::pending()));
//! let client = Client::connect(&addresses, Options::default()).await?;
//! client.put(PutRequest { key: "colour".into(), value: "green".into(), ..PutRequest::default() }).await?;
//! let get = RangeRequest { key: "colour".into(), ..RangeRequest::default() };
//! assert_eq!(client.get(get, Consistency::Linearizable).await?.kvs[0].value, "green");
//! # Ok(()) }
//! ```
//!
//! # How a call to any node works
//!
//! The client knows several nodes. Each can serve every request, since followers forward what only the leader can do.
//! If the client knows the leader, it tries the leader first, which saves a hop. If a node cannot be reached, has no
//! leader or is overloaded, the client immediately tries the next one. After a round without success it pauses, between
//! 10 and 100 ms, until the call's deadline.
//!
//! # How the quorum client works
//!
//! A task drives the protocol's own sans-I/O client ([`consensusctl_core::VotingClient`]), which signs requests,
//! resends them, and compares the replies. Its messages use the same kind of links as those between replicas.
//! Linearizable reads of single keys are ordered like writes. A range comes from one replica, and f + 1 sign its
//! digest. For a serializable read, the client asks one replica over etcd's API, and trusts its answer.
//!
//! # Invariants
//!
//! 1. A write is executed at most once. With a session (the default), it carries a number under which the cluster
//!    remembers it, so it is safe to repeat. Without a session, as on etcd, it is repeated only while no earlier attempt
//!    can have had an effect; otherwise, the call fails with [`Error::Unknown`]. Quorum clients number every request,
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
mod lock;
mod login;
mod options;
pub mod proto;
mod quorum;
mod store;
#[cfg(test)]
mod tests;
mod watch;
mod watch_budget;

pub use control::{ControlClient, ControlFailure, Ping};
pub use download::{Download, Sources};
pub use error::Error;
pub use etcd::node::{NodeClient, NodeWatch};
pub use lock::HeldLock;
pub use login::{hash_password, hash_password_with_salt, is_imported_password, sign_token, unix_seconds};
pub use options::{Consistency, Options, User};
pub use quorum::maintenance::{Maintenance, MemberRequest};
pub use quorum::{
    CheckpointStore, DEFAULT_RETRY_INTERVAL, EquivocatingClient, QuorumConfig, VARIANT_A, VARIANT_B,
};
pub use store::Client;
pub use watch::{Watch, WatchEnd, WatchScope};
