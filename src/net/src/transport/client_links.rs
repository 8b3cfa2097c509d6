//! [`ClientLinks`]: a client's links to the replicas.

use std::collections::BTreeMap;
use std::sync::Arc;

use consensusctl_core::transport::{Identity, Wire};
use consensusctl_core::{Keys, NodeId};
use consensusctl_telemetry::{LinkCounters, Recorder};

use super::connection::dial::{BadAddress, Dialer, Dialing};
use super::faults::LinkFaults;
use super::faults::filter::LinkContext;
use super::faults::gate::Gate;
use super::handshake::refusals::Refusals;
use super::streams::inbox::InboxSender;
use super::streams::peer::Peer;
use crate::tls::ClientTls;

/// The settings of [`ClientLinks`].
pub struct ClientLinkSetup<P: Wire> {
    /// This client's id. The replicas know its key.
    pub me: NodeId,
    /// The cluster id, which the replicas must have.
    pub cluster_id: u64,
    /// The client's secret key, which signs its streams.
    pub keys: Keys,
    /// The cluster's members and their addresses (host and port).
    pub members: Vec<(NodeId, String)>,
    /// Checks incoming messages.
    pub checker: P::Checker,
    /// Receives the checked messages. While the inbox is full, nothing more is read.
    pub inbox: InboxSender<P::Message>,
    /// The TLS settings; `None` for links without TLS.
    pub tls: Option<ClientTls>,
}

/// A client's links to all replicas: one connection to each, with a stream for each of [`Wire::CLIENT_LANES`]. Lost
/// connections are reopened. Dropping the links stops everything immediately.
///
/// Messages may be lost when a connection is. The protocol's client resends requests that got no reply.
pub struct ClientLinks<P: Wire> {
    replicas: BTreeMap<NodeId, ReplicaLink<P>>,
    /// The replicas' addresses from the client's initial configuration, which remain as fallbacks.
    hints: BTreeMap<NodeId, String>,
    identity: Identity,
    /// What the links share.
    context: LinkContext,
    refusals: Arc<Refusals>,
    checker: P::Checker,
    inbox: InboxSender<P::Message>,
    tls: Option<ClientTls>,
}

/// A replica, its address, and the task that connects to it.
struct ReplicaLink<P: Wire> {
    peer: Arc<Peer<P>>,
    address: String,
    _dialing: Dialing,
}

impl<P: Wire> ClientLinks<P> {
    /// Starts connecting to the replicas. Must be called within a tokio runtime.
    pub fn open(setup: ClientLinkSetup<P>) -> Result<Self, BadAddress> {
        let ClientLinkSetup { me, cluster_id, keys, members, checker, inbox, tls } = setup;
        let context = LinkContext::new(Gate::default(), LinkFaults::new(rand::random()), Recorder::default());
        let mut links = Self {
            replicas: BTreeMap::new(),
            hints: members.iter().cloned().collect(),
            identity: Identity { cluster_id, me, protocol: P::NAME, instance: rand::random(), keys },
            context,
            refusals: Arc::default(),
            checker,
            inbox,
            tls,
        };
        members.iter().try_for_each(|(id, address)| links.connect(*id, address))?;
        Ok(links)
    }

    /// Starts connecting to a replica at `address`, unless the client already uses that address. Must be called within
    /// a tokio runtime.
    ///
    /// The replica's initially configured address remains a fallback, in case the cluster has moved.
    pub fn connect(&mut self, id: NodeId, address: &str) -> Result<(), BadAddress> {
        if self.replicas.get(&id).is_some_and(|replica| replica.address == address) {
            return Ok(());
        }
        let context = LinkContext { peer: id, ..self.context.clone() };
        let lanes = P::CLIENT_LANES.to_vec();
        let checker = self.checker.clone();
        let inbox = self.inbox.clone();
        let peer = Arc::new(Peer::new(context, lanes, checker, inbox, Arc::clone(&self.refusals)));
        let hint = self.hints.get(&id).map(String::as_str).filter(|hint| *hint != address);
        let mut addresses: Vec<_> = [address].into_iter().chain(hint).collect();
        if self.replicas.get(&id).is_some_and(|old| Some(&*old.address) == hint && old.peer.is_connected()) {
            addresses.reverse();
        }
        let dialer = Dialer::new(&peer, self.identity.clone(), &addresses, None)?.of_client(self.tls.clone());
        self.replicas.insert(id, ReplicaLink { peer, address: address.to_owned(), _dialing: dialer.start() });
        Ok(())
    }

    /// Closes the links to all replicas that are not wanted.
    pub fn retain(&mut self, is_wanted: impl Fn(NodeId) -> bool) {
        self.replicas.retain(|id, _| is_wanted(*id));
    }

    /// Sends a message to a replica without waiting. The message is dropped if the replica is unknown, has not been
    /// connected for a while, or does not read fast enough.
    pub fn send(&self, to: NodeId, message: P::Message) {
        match self.replicas.get(&to) {
            Some(replica) => replica.peer.send(message),
            None => self.context.counters.dropped_unconnected(1),
        }
    }

    /// The replicas to which all streams are open, in ascending order.
    pub fn connected(&self) -> Vec<NodeId> {
        self.replicas.iter().filter(|(_, replica)| replica.peer.is_connected()).map(|(id, _)| *id).collect()
    }

    /// Whether messages to a connected replica are still queued. Messages that have left the queue reach the network
    /// after at most a few steps of the runtime.
    pub fn is_sending(&self) -> bool {
        self.replicas.values().any(|replica| replica.peer.is_sending())
    }

    /// The traffic on these links so far.
    pub fn counters(&self) -> LinkCounters {
        self.context.counters.read()
    }
}

impl<P: Wire> Drop for ClientLinks<P> {
    fn drop(&mut self) {
        self.context.run_state.stop();
    }
}
