//! Membership changes, on behalf of an operator or of a node that has a new address.

use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::{
    Configuration, DesiredMember, Goal, InvalidMembershipRequest, MembershipError, MembershipRequest,
    RejectReason, Rejection, StateMachine,
};
use tokio::time::Instant;

use crate::handle::Handle;
use crate::reply::NodeError;

/// How long to wait before a membership change is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// How often a node tries to tell the others its new address.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(500);

/// Why a membership change failed.
#[derive(Debug, thiserror::Error)]
pub enum MembershipRequestError {
    /// The request does not fit the current configuration.
    #[error(transparent)]
    Unsuitable(#[from] InvalidMembershipRequest),
    /// The nodes are not trusted to change the members themselves.
    #[error("membership changes in a {0} cluster need the operator's signature: use `consensusctl member`")]
    NeedsSignature(&'static str),
    /// The node or the leader refused.
    #[error(transparent)]
    Node(#[from] NodeError),
}

impl<M: StateMachine> Handle<M> {
    /// Starts a membership change, and returns the configuration after the change's first step.
    ///
    /// The leader carries out any remaining steps by itself. Poll [`configuration`](Self::configuration) to see when it
    /// has finished.
    pub async fn change_members(
        &self,
        request: &MembershipRequest,
    ) -> Result<Arc<Configuration>, MembershipRequestError> {
        if !self.reconfigurable() {
            return Err(MembershipRequestError::NeedsSignature(self.protocol()));
        }
        let limit = Instant::now() + self.request_timeout();
        loop {
            let change = request.from(&self.configuration())?;
            let Err(refused) = self.propose(change.to_command()).await else {
                return Ok(self.configuration());
            };
            if !is_temporary(&refused) || Instant::now() >= limit {
                return Err(refused.into());
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Tells the other members this node's address. Retries until the members know the address, or the node stops.
    pub(crate) async fn publish_address(self, address: String) {
        while !self.try_to_publish(&address).await && self.inspect(|_| ()).await.is_ok() {
            tokio::time::sleep(PUBLISH_INTERVAL).await;
        }
    }

    /// Returns `true` if the cluster's configuration needs no change. Otherwise, tries once to change this node's
    /// address to `address`, and returns `false`.
    async fn try_to_publish(&self, address: &str) -> bool {
        let configuration = self.configuration();
        // A node that has not joined yet is not among the members.
        let Some(member) = configuration.get(self.id()) else { return false };
        // Fixed flags may be older than the last change of the address.
        if member.address == address || (self.has_fixed_flags() && configuration.ids().count() > 1) {
            return true;
        }
        let votes = member.goal == Goal::Voter;
        let set = vec![DesiredMember { id: self.id(), address: Some(address.to_owned()), votes }];
        let change =
            MembershipRequest { set, if_index: Some(configuration.index), ..MembershipRequest::default() };
        match self.change_members(&change).await {
            Ok(_) => tracing::info!("told the other members the new address {address}"),
            Err(error) => tracing::debug!("cannot tell the other members the new address {address}: {error}"),
        }
        false
    }
}

/// Whether a membership change that failed with this error may succeed soon.
fn is_temporary(error: &NodeError) -> bool {
    let NodeError::Rejected(Rejection { reason, never_executed: true, .. }) = error else { return false };
    let temporary = [MembershipError::Outdated, MembershipError::InProgress, MembershipError::NewLeader];
    temporary.into_iter().any(|why| *reason == RejectReason::MembershipChange(why))
}
