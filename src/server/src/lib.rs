//! The services on a node's port: etcd's v3 API and sessions for clients, control, and the services for peers. A
//! gateway offers the client services too: it is a process next to an application, and itself a client of the cluster.
//!
//! A service turns a message into the store's own request, refuses what etcd's API layer would refuse, executes the
//! request, and turns the result back into a message. On a node the request is executed through its
//! [`Handle`], on a gateway through its [`Client`](consensusctl_client::Client). Both therefore have the
//! same semantics, limits, codes and texts.
//!
//! ```
//! use consensusctl_client::{Client, Options};
//! use consensusctl_node::NodeConfig;
//! use consensusctl_raft::Raft;
//! use consensusctl_server::{Node, StoreLimits, serve};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let (data, port) = (tempfile::tempdir()?, tokio::net::TcpListener::bind("127.0.0.1:0").await?);
//! let addresses = [port.local_addr()?.to_string()];
//! let config = NodeConfig::bootstrap::<Raft>(&addresses, data.path())?.remove(0);
//! let clients = config.clients;
//! let node = Node::start::<Raft>(config, StoreLimits::default())?;
//! tokio::spawn(serve(&node, clients, port, std::future::pending()));
//!
//! let client = Client::connect(&addresses, Options::default()).await?;
//! assert_eq!(client.revision().await?, node.handle.status(false).await?.revision);
//! # Ok(()) }
//! ```
//!
//! # Layers
//!
//! Each module imports only modules from the rows below its own.
//!
//! | module | contents |
//! |---|---|
//! | `assembly` | [`serve`] and [`serve_gateway`]: the only code that decides between node and gateway |
//! | `listener` | ports, connections, TLS, middleware and routing |
//! | `admin` | the services for operators: control, health, metrics and reflection |
//! | `etcd` | the services for clients, which convert between messages and the store's requests |
//! | `service` | `SharedService`, which authenticates and admits the requests of each `Caller` |
//! | `upstream` | `Upstream`, with a trait for each concern: the way to the store, through a node's replica or a gateway's client |
//! | [`etcd_snapshot`] | etcd's format of snapshots |
//! | [`registry`] | the protocols that a program offers |
//! | `node` | a running [`Node`] of the store, with its background tasks |
//! | `admission` | the sharing of work, memory, and slots for connections and streams |
//! | `api`, `observe` | errors, settings, and the facts about a call; logs and counters |
//!
//! # The path of a put
//!
//! 1. `listener/mod.rs` accepts the connection and does the TLS handshake.
//! 2. `listener/router.rs` checks the port's policy for clients. A small put then takes `listener/fast_path.rs`; others
//!    go through `listener/middleware.rs` and the gRPC library. Both paths reach `UnaryCall::execute` in `etcd/kv.rs`.
//! 3. `service/calls.rs` applies the size limit and the deadline, and calls `execute` in `service/requests.rs`.
//! 4. There the put is **authenticated**: `Authenticator::identify` in `service/authenticator.rs` turns the caller's
//!    token or certificate into a credential. The put is then validated, and waits in `admission/work.rs`.
//! 5. `upstream/node/mod.rs` proposes the put with that credential. [`consensusctl_node`] has it ordered and logged.
//! 6. Each replica **authorizes** it when it applies it: `Store::authenticate_and_authorize` in `src/kv/src/store.rs` verifies the
//!    credential again, and calls `authorize` in `src/kv/src/auth/authorize.rs`. The reply returns the same way.
//!
//! # Semantics
//!
//! Codes and texts are those of etcd 3.4, exactly so where clients may match on them. Extensions use metadata
//! ([`consensusctl_client::proto`]) that other clients ignore: sessions, and on errors whether the command may have
//! been executed.
//!
//! 1. A request is checked before it is proposed: an invalid one takes no entry in the log.
//! 2. Reads and read-only transactions are served from a linearizable read point. If all their ranges are serializable,
//!    a node serves them immediately; a gateway still serves them linearizably.
//! 3. Every error says whether the command may have been executed.
//! 4. A watch is served by the node that was asked, from its own store. A gateway returns what its client accepts.
//! 5. Calls over plain HTTP become gRPC calls to the same services.
//! 6. The store decides who may do what. A command is checked when it is executed, and everything else at a read point,
//!    or at least against the state of a node that has caught up once since its start.
//!
//! # What a caller has to trust
//!
//! A caller of a gateway trusts that gateway, which belongs to the caller, and through it what the gateway's client
//! accepts.
//!
//! A caller of a node trusts only that node. If the protocol tolerates only crashes, there is nothing else to trust.
//! Under BFT, the replica behind this API acts as a client on behalf of its caller: it has the command ordered under
//! its own key, and responds once enough replicas have executed it with the same result. An honest replica therefore
//! returns correct results even if others are Byzantine. A Byzantine replica can return anything, since nothing in an
//! etcd response proves it, and a serializable read always relies on a single replica.
//!
//! To avoid trusting a single replica, use a gateway, `consensusctl kv` with a client's key, or
//! [`Client::connect_as`](consensusctl_client::Client::connect_as). These ask all replicas themselves, with signed
//! requests, and accept only results that f + 1 replicas have signed. Replicas do not sign the changes that a watch
//! returns, so f + 1 of them must have sent the same changes.
//!
//! # Left out
//!
//! Membership changes through etcd's API work only on Raft. The leader completes them, and promotes new members by
//! itself.

mod admin;
mod admission;
mod api;
mod assembly;
mod availability;
mod etcd;
pub mod etcd_snapshot;
#[doc(hidden)]
pub mod fuzzing;
mod listener;
mod node;
mod observe;
pub mod registry;
mod service;
#[cfg(test)]
mod tests;
mod upstream;

pub use admission::budget::{MIN_CALL_MEMORY, memory_budget, usable_memory};
pub use admission::connection_slots::{call_memory, limit_call_memory, wait_for_call_memory_swing};
pub use api::settings::ApiSettings;
pub use api::version::VERSION as ETCD_VERSION;
pub use assembly::{Listeners, PortKind, serve, serve_gateway};
pub use consensusctl_kv::StoreLimits;
pub use node::membership::{ClusterMembers, ask_for_members};
pub use node::{EtcdMode, Handle, LocalSettings, Node, version};
pub use observe::activity::DEFAULT_SLOW_REQUEST;
pub use observe::exposition::Metrics;
pub use observe::{AUDIT, REQUESTS};
pub use upstream::gateway::forwarder::GatewayConfig;
