//! The services on a node's port: etcd's v3 API and sessions for clients, control, and the services for peers. A
//! gateway offers the client services too: it is a process next to an application, and itself a client of the cluster.
//!
//! A service turns a message into the store's own request, refuses what etcd's API layer would refuse, executes the
//! request, and turns the result back into a message. On a node the request is executed through its
//! [`Handle`](crate::Handle), on a gateway through its [`Client`](consensusctl_client::Client). Both therefore have the
//! same semantics, limits, codes and texts.
//!
//! # Semantics
//!
//! Codes and texts are those of etcd 3.4, exactly so where clients may match on them. Extensions use metadata
//! ([`consensusctl_client::proto`]) that other clients ignore: sessions, and on errors whether the command may have been executed.
//!
//! 1. A request is checked before it is proposed: an invalid one takes no entry in the log.
//! 2. Reads and read-only transactions are served from a linearizable read point. If all their ranges are serializable,
//!    a node serves them immediately; a gateway still serves them linearizably.
//! 3. Every error says whether the command may have been executed.
//! 4. A watch is served by the node that was asked, from its own store. A gateway returns what its client accepts.
//! 5. Calls over plain HTTP become gRPC calls to the same services.
//! 6. The store decides who may do what. A command is checked when it is executed, and everything else at a read point, or
//!    at least against the state of a node that has caught up once since its start.
//!
//! # What a caller has to trust
//!
//! A caller of a gateway trusts that gateway, which belongs to the caller, and through it what the gateway's client
//! accepts.
//!
//! A caller of a node trusts only that node. If the protocol tolerates only crashes, there is nothing else to trust. If
//! its replicas may lie, the replica behind this API acts as a client on behalf of its caller: it has the command
//! ordered under its own key, and responds once enough replicas have executed it with the same result. An honest
//! replica therefore returns correct results even if others lie. A lying replica can return anything, since nothing in
//! an etcd response proves it, and a serializable read always relies on a single replica.
//!
//! To avoid trusting a single replica, use a gateway, `consensusctl kv` with a client's key, or
//! [`Client::connect_as`](consensusctl_client::Client::connect_as). These ask all replicas themselves, with signed requests,
//! and accept only results that f + 1 replicas (one more than may lie) have signed. Replicas do not sign the changes
//! that a watch returns, so f + 1 of them must have sent the same changes.
//!
//! # Left out
//!
//! Changes of the members work on Raft. The leader completes them, and promotes new members by itself.

mod admin;
mod admission;
mod backend;
mod etcd;
mod listener;
mod node;
pub mod registry;
#[cfg(test)]
mod tests;

pub use admin::exposition::Metrics;
pub use backend::gateway::GatewayConfig;
pub use etcd::lock::HeldLock;
pub use listener::{ServeError, serve, serve_gateway};
pub use node::{Handle, Node, StoreLimits, version};
