//! [`ConnectionInfo`]: who is at the other end of a connection, and the accounts that its calls are charged to.

use std::sync::Arc;

use consensusctl_core::transport::Subject;
use consensusctl_net::tls::PeerIdentity;

use super::connection_slots::ConnectionMemory;
use super::throttle::Throttle;
use crate::api::flow::Flow;

/// Information about the connection on which a request arrived. Services read it from the request's extensions.
#[derive(Clone)]
pub(crate) struct ConnectionInfo {
    pub(crate) caller: PeerIdentity,
    pub(crate) memory: ConnectionMemory,
    pub(crate) flow: Flow,
    pub(crate) throttle: Arc<Throttle>,
}

impl ConnectionInfo {
    /// Returns the [`Flow`] under which this connection's calls wait in fair queues; `None` for the operator, whose
    /// calls do not queue. Members are treated like any other client.
    pub(crate) fn client_flow(&self) -> Option<Flow> {
        (self.caller.subject() != Some(Subject::Operator)).then(|| self.flow.clone())
    }
}
