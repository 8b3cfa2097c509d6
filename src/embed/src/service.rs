//! [`Service`]: answers the calls of the operator and of clients at a node.

use consensusctl_core::transport::Subject;
use consensusctl_core::{Configuration, Decode as _, Encode as _, FaultModel, NodeId};
use consensusctl_net::tls::PeerIdentity;
use consensusctl_node::{Handle, NodeError};
use tonic::{Request, Response, Status};

use crate::error::CallError;
use crate::machine::MAX_COMMAND_BYTES;
use crate::pb::embedded_service_server::{EmbeddedService, EmbeddedServiceServer};
use crate::pb::{self, execute_response};
use crate::replicated::{Command, Outcome, Replicated};

/// The room for what a request has in addition to the user's call, in bytes.
pub(crate) const ENVELOPE_BYTES: usize = 64;

/// How many calls a node may have in progress, from its own program and from clients together.
const MAX_CALLS: usize = 16_384;

/// Refuses a call at once if the node has too many. Calls whose callers have given up count until the node has finished them.
pub(crate) fn admit(node: &Handle<Replicated>) -> Result<(), CallError> {
    if node.pending() < MAX_CALLS {
        return Ok(());
    }
    Err(CallError::NotExecuted("too many calls are in progress".to_owned()))
}

pub(crate) struct Service {
    node: Handle<Replicated>,
}

/// The holders of certificates from the cluster's CA.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Caller {
    Operator,
    Client,
}

impl Caller {
    /// Identifies the caller. Members are refused, so that a former member's certificate is of no use.
    fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        let identity =
            request.extensions().get::<PeerIdentity>().filter(|identity| identity.has_certificate());
        match identity.map(PeerIdentity::subject) {
            Some(Some(Subject::Operator)) => Ok(Self::Operator),
            Some(None) => Ok(Self::Client),
            Some(Some(Subject::Node(_))) | None => {
                Err(Status::permission_denied("this needs a client's certificate"))
            }
        }
    }

    fn must_be_operator(self) -> Result<(), Status> {
        if self == Self::Operator {
            Ok(())
        } else {
            Err(Status::permission_denied("only the operator may do this"))
        }
    }
}

impl Service {
    pub(crate) fn server(node: Handle<Replicated>) -> EmbeddedServiceServer<Self> {
        // Under BFT, callers may be hostile, and no request contains a command.
        let command_bytes = if node.fault_model() == FaultModel::Crash { MAX_COMMAND_BYTES } else { 0 };
        EmbeddedServiceServer::new(Self { node }).max_decoding_message_size(command_bytes + ENVELOPE_BYTES)
    }

    async fn outcome(&self, command: Command) -> Result<Outcome, CallError> {
        let id = self.node.id();
        // An invited node hears from no leader, and a learner may be far behind. Either would hold the call, while a
        // voter could answer.
        if !self.node.configuration().is_voter(id) {
            return Err(CallError::NotExecuted(format!("node {id} is not known to vote")));
        }
        admit(&self.node)?;
        let answer = match command {
            Command::Query(query) => self.node.read(Some(query)).await?,
            command => self.node.execute(&command).await?,
        };
        Ok(answer.reply)
    }

    async fn description(&self) -> Result<pb::DescribeResponse, NodeError> {
        let status = self.node.status(false).await?;
        let configuration = self.node.configuration();
        let versions = self.node.inspect(|state| (state.active_version(), state.newest_version()));
        let (active_version, newest_version) = versions.await?;
        Ok(pb::DescribeResponse {
            configuration: configuration.to_bytes(),
            proofs: self.node.evidence().await?.members,
            adopted: status.replica.adopted.unwrap_or(configuration.index.0),
            applied: status.replica.applied,
            can_vote: !status.replica.needs_key && !status.disk_full && status.quarantine.is_none(),
            active_version,
            newest_version,
        })
    }
}

#[tonic::async_trait]
impl EmbeddedService for Service {
    async fn describe(
        &self,
        request: Request<pb::DescribeRequest>,
    ) -> Result<Response<pb::DescribeResponse>, Status> {
        Caller::of(&request)?.must_be_operator()?;
        self.description().await.map(Response::new).map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn execute(
        &self,
        request: Request<pb::ExecuteRequest>,
    ) -> Result<Response<pb::ExecuteResponse>, Status> {
        let caller = Caller::of(&request)?;
        if self.node.fault_model() != FaultModel::Crash {
            return Err(Status::permission_denied("on PBFT, requests must be signed"));
        }
        let pb::ExecuteRequest { command, configuration_index } = request.into_inner();
        let command =
            Command::from_bytes(command).map_err(|error| Status::invalid_argument(error.to_string()))?;
        if matches!(command, Command::Upgrade(_) | Command::Members(_)) {
            caller.must_be_operator()?;
        }
        let result = match self.outcome(command).await {
            Ok(outcome) => execute_response::Result::Outcome(outcome.to_bytes()),
            Err(CallError::NotExecuted(why)) => execute_response::Result::NotExecuted(why),
            Err(CallError::OutcomeUnknown(why)) => execute_response::Result::Unknown(why),
            Err(other) => execute_response::Result::Unknown(other.to_string()),
        };
        let members = self.node.configuration();
        let is_news = has_joined(self.node.id(), &members) && members.index.0 > configuration_index;
        let configuration = is_news.then(|| members.to_bytes());
        Ok(Response::new(pb::ExecuteResponse { result: Some(result), configuration }))
    }
}

/// Whether node `id` votes in `members`, or has been removed from them.
///
/// Only such a node tells clients about the members. A new member replays configurations from before its time, whose
/// voters may all be gone.
pub(crate) fn has_joined(id: NodeId, members: &Configuration) -> bool {
    members.is_voter(id) || members.removed().contains(&id)
}
