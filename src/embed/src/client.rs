//! [`Client`]: calls a state machine from a process that is no member.

use std::marker::PhantomData;
use std::path::Path;

use consensusctl_core::NodeId;

use crate::connection::Connection;
use crate::error::{CallError, Error};
use crate::files::{self, Identity};
use crate::machine::StateMachine;
use crate::replicated::{Call, Command};

/// A client of a cluster that replicates `M`. It follows membership changes, and tries each call for up to 20 seconds.
///
/// A client that makes no calls while all members that it knows are replaced cannot find the cluster, and needs a new file.
///
/// On Raft, the client believes any member. On PBFT, the client signs its requests, and accepts only a reply on which
/// f + 1 members agree.
///
/// For each file, PBFT's members remember only the 32 `Client`s that have made calls most recently. A forgotten `Client`
/// still works, but its next command ends with [`CallError::OutcomeUnknown`]. So keep one `Client` for all calls of a
/// process, and give each long-running process a file of its own.
#[derive(Debug)]
pub struct Client<M> {
    connection: Connection,
    machine: PhantomData<fn() -> M>,
}

impl<M: StateMachine> Client<M> {
    /// Opens the client whose `file` comes from [`Cluster::add_client`](crate::Cluster::add_client). Must be called
    /// within a tokio runtime.
    ///
    /// The client writes the current members to the file when they change.
    pub fn open(file: impl AsRef<Path>) -> Result<Self, Error> {
        let file = file.as_ref();
        let identity: Identity = files::read(file)?;
        if identity.id < NodeId::FIRST_CLIENT {
            return Err(Error::file(
                file,
                "it belongs to a member: get a client's file from `Cluster::add_client`",
            ));
        }
        Ok(Self { connection: Connection::open(&identity, Some(file.to_owned()))?, machine: PhantomData })
    }

    /// Has the cluster order a command, and returns its reply. The command is applied at most once. Dropping the future
    /// does not cancel the command.
    pub async fn execute(&self, command: &M::Command) -> Result<M::Reply, CallError> {
        let command = Command::Apply(Call::new::<M>(command)?);
        self.connection.execute(&command).await?.into_reply()
    }

    /// Answers a query linearizably: from a state with all commands that were acknowledged anywhere before the call.
    pub async fn query(&self, query: &M::Query) -> Result<M::Reply, CallError> {
        let query = Command::Query(Call::new::<M>(query)?);
        self.connection.execute(&query).await?.into_reply()
    }
}
