//! [`VotingClient`]: the client's side of a protocol in which clients do not trust individual replicas.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{Checked, Proposal, Protocol, Rejection};
use crate::{Configuration, Distrust, Keys, NodeId, RequestId, Time, TrustedCheckpoint};

/// The client's part of a protocol with [`FaultModel::Byzantine`](crate::FaultModel::Byzantine): a deterministic state
/// machine without I/O, like the replica. It signs requests, sends them to the right replicas, retries them, and
/// collects replies until enough are equal.
///
/// The caller has the same duties as a replica's caller: pass a time that never goes backward, call
/// [`on_timeout`](Self::on_timeout) when [`deadline`](Self::deadline) has passed, and pass only replies that have been
/// checked. The client may forget everything but its [checkpoint](Self::checkpoint) at a restart, as long as the next
/// incarnation has a larger number.
pub trait VotingClient: Send + 'static {
    /// The protocol of the replicas that the client talks to.
    type Protocol: Protocol;

    /// Creates the client.
    fn new(setup: ClientSetup) -> Self
    where
        Self: Sized;

    /// Restarts the client under a new incarnation number. Pending commands are discarded. The trusted configurations
    /// and the message checker are kept.
    fn start_incarnation(&mut self, incarnation: u64);

    /// The newest configuration that the client has verified or was given.
    fn checkpoint(&self) -> TrustedCheckpoint {
        TrustedCheckpoint::default()
    }

    /// Adopts a trusted checkpoint, with which the operator names a cluster configuration to trust.
    ///
    /// The checkpoint's `min_faults` always takes effect. Unless the client already knows a later configuration, it
    /// also adopts the named one, and asks `contacts` for its proof.
    fn trust(
        &mut self,
        _now: Time,
        _given: TrustedCheckpoint,
        _contacts: Vec<NodeId>,
        _out: &mut ClientOutput<MessageOf<Self>>,
    ) {
    }

    /// Why the client has stopped accepting answers, if it has.
    fn distrust(&self) -> Option<Distrust> {
        None
    }

    /// The checker for replies. It remains valid across membership changes.
    fn checker(&self) -> <Self::Protocol as Protocol>::Checker;

    /// Returns the cluster configuration that this client currently uses. The client needs a link to each of its
    /// members.
    ///
    /// The same [`Arc`] is returned until the configuration changes.
    fn configuration(&self) -> &Arc<Configuration>;

    /// Proposes these commands. Their ids must contain this client's id and incarnation, and counters that were not
    /// used before. Each command is answered or rejected.
    fn propose(&mut self, now: Time, proposals: Vec<Proposal>, out: &mut ClientOutput<MessageOf<Self>>);

    /// Handles a message from a replica.
    fn on_message(
        &mut self,
        now: Time,
        from: NodeId,
        message: Checked<MessageOf<Self>>,
        out: &mut ClientOutput<MessageOf<Self>>,
    );

    /// Asks the replicas for a newer configuration.
    fn look_for_members(&mut self, _now: Time, _out: &mut ClientOutput<MessageOf<Self>>) {}

    /// Handles a timeout. An early timeout does nothing.
    fn on_timeout(&mut self, now: Time, out: &mut ClientOutput<MessageOf<Self>>);

    /// When a request must be resent or given up.
    fn deadline(&self) -> Option<Time>;
}

/// The parameters for creating a client that signs its requests and compares the replies of several replicas.
#[derive(Clone, Debug)]
pub struct ClientSetup {
    /// The client's id.
    ///
    /// A client that is built into a node uses that node's id. Any other client has an id higher than all member ids.
    pub id: NodeId,
    /// The client's incarnation, which grows with every start of the client.
    pub incarnation: u64,
    /// The id of the cluster, which is part of everything that the client signs.
    pub cluster_id: u64,
    /// The cluster's initial configuration. The client learns later configurations by verifying their certificates.
    pub bootstrap: Configuration,
    /// The replicas that the client has links to, and asks for newer cluster configurations.
    pub contacts: Vec<NodeId>,
    /// The client's secret key, the public keys of the bootstrap members, and its trusted checkpoint.
    pub keys: Keys,
    /// How long to wait for enough replies before a request is resent, to all replicas.
    pub retry: Duration,
    /// How long to wait before a request is given up.
    pub request_timeout: Duration,
    /// The maximum size in bytes of a command that the replicas accept.
    ///
    /// It is passed separately because a client does not have the replicas' options.
    pub max_command_bytes: usize,
    /// The most [work](crate::StateMachine::work_of) that a command has in any state. The commands of one request have at most
    /// [`MAX_WORK`](crate::machine::MAX_WORK) together.
    pub work_of: fn(&Bytes) -> usize,
}

/// The messages of the protocol of the client `C`.
pub type MessageOf<C> = <<C as VotingClient>::Protocol as Protocol>::Message;

/// The actions that a client requests. `M` is [`Protocol::Message`].
#[derive(Debug)]
pub struct ClientOutput<M> {
    /// Messages to replicas.
    pub messages: Vec<(NodeId, M)>,
    /// The completed requests. Each entry holds a request's id and the answer on which enough replicas agreed.
    pub answers: Vec<(RequestId, Bytes)>,
    /// Requests that were executed, but whose answer the client has not received, and the replicas have not kept.
    pub lost: Vec<RequestId>,
    /// Proposals that the client gave up.
    pub rejected: Vec<(RequestId, Rejection)>,
    /// Set if enough replicas report that they have evicted this client's incarnation from their client tables.
    ///
    /// The replicas reject all further proposals of that incarnation. The client must start a new incarnation with a
    /// number above this value.
    pub ended: Option<u64>,
    /// The replicas whose answer differed from the one that the client accepted.
    ///
    /// These replicas are faulty, but the client cannot prove that to anyone else.
    pub dissenters: BTreeSet<NodeId>,
}

impl<M> Default for ClientOutput<M> {
    fn default() -> Self {
        Self {
            messages: Vec::new(),
            answers: Vec::new(),
            lost: Vec::new(),
            rejected: Vec::new(),
            ended: None,
            dissenters: BTreeSet::new(),
        }
    }
}
