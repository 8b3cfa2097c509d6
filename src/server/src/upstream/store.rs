//! [`StoreAccess`]: passes requests to the store.
//!
//! The *nearest state* is the state that is cheapest to read. For a node, that is its own replica, which may be
//! behind. For a gateway, that is the current state of the cluster.

use std::sync::Arc;
use std::time::Duration;

use consensusctl_kv::{Action, Command, Op, Renewal};
use futures_util::future::BoxFuture;
use tonic::Status;

use super::identities::UserIdentity;
use crate::admission::fair_queue::Permit;
use crate::api::errors::ExecuteResult;
use crate::api::flow::Flow;

/// The context that accompanies a request to the store: the caller's identity, the request's size, and its fair queue
/// permit.
///
/// The default value describes an anonymous request that the server makes itself.
#[derive(Default)]
pub(crate) struct RequestTicket {
    /// The identity under which the store authorizes the request.
    pub(crate) identity: UserIdentity,
    /// The size of the request.
    pub(crate) bytes: usize,
    /// The request's permit from the fair queue, which is kept for as long as the server works on the request.
    pub(crate) permit: Option<Arc<Permit>>,
}

impl RequestTicket {
    /// Creates a ticket that bypasses the admission queues, for a small request that the server itself makes on behalf
    /// of a user.
    pub(crate) fn unqueued(identity: UserIdentity) -> Self {
        Self { identity, bytes: 0, permit: None }
    }
}

/// Lets an upstream authenticate and authorize the caller on demand. Each method may wait or refuse the caller, so
/// an upstream calls only the methods that it needs.
#[tonic::async_trait]
pub(crate) trait CallerAccess: Sync {
    /// Authenticates the caller, and returns their identity.
    async fn identity(&self) -> Result<UserIdentity, Status>;

    /// Authenticates the caller, and returns the [`Flow`] under which their requests wait in fair queues.
    async fn flow(&self) -> Result<Flow, Status>;

    /// Refuses the caller unless they may perform `action`. A node may allow the action based on its own, possibly
    /// stale, replica.
    async fn authorize(&self, action: Action) -> Result<(), Status>;

    /// Authenticates the caller, validates `op`, and waits in the fair queue for requests to the cluster. `bytes` is
    /// the size of the request.
    async fn admit(&self, op: &Op, bytes: usize) -> Result<RequestTicket, Status>;
}

/// Passes requests to the store. A request costs one boxed future.
#[tonic::async_trait]
pub(crate) trait StoreAccess: Send + Sync {
    /// Orders and executes a command.
    async fn execute(&self, command: Command, ticket: RequestTicket) -> ExecuteResult;

    /// Reads linearizably. `op` must not write.
    async fn read(&self, op: Op, ticket: RequestTicket) -> ExecuteResult;

    /// Reads the *nearest state*: a node's own replica, or for a gateway the cluster's current state. A replica may be
    /// stale; call [`catch_up`](super::Upstream::catch_up) first to limit that.
    async fn read_nearest(&self, op: Op, ticket: RequestTicket) -> ExecuteResult;

    /// Gives the backend the chance to serve a linearizable read with its own admission control.
    ///
    /// A gateway takes over each range read that may return several keys, because it must reserve memory for the
    /// result. A node takes over no read, because its results share their memory with the store.
    ///
    /// The returned future calls [`CallerAccess::admit`] itself, possibly twice. Returns `None` if the request should
    /// go through [`read`](Self::read) as usual.
    fn take_over_read<'a>(
        &'a self,
        caller: &'a dyn CallerAccess,
        op: &'a Op,
        bytes: usize,
    ) -> Option<BoxFuture<'a, ExecuteResult>>;

    /// The remaining time of a lease.
    async fn remaining_time(&self, caller: &dyn CallerAccess, renewal: Renewal) -> Result<Duration, Status>;
}
