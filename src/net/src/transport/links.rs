//! [`Links`]: a replica's links to its peers and clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::transport::{Identity, Subject, Wire};
use consensusctl_core::{Configuration, Keys, NodeId};
use consensusctl_engine::AddressBook;
use consensusctl_telemetry::{Advertised, Histogram, LinkCounters, LinkReport, Recorder};
use tokio::sync::watch;
use tonic::service::Routes;
use tonic::transport::ClientTlsConfig;

use super::connection::acceptor::Acceptor;
use super::connection::dial::{BadAddress, Dialer, Dialing};
use super::connection::probe::ProbeService;
use super::connection::server::{PeerServer, SharedLinks};
use super::events::LinkEvents;
use super::faults::LinkFaults;
use super::faults::filter::LinkContext;
use super::faults::gate::Gate;
use super::handshake::SharedHandshake;
use super::handshake::heartbeats::Sender;
use super::streams::clients::ClientStreams;
use super::streams::inbox::InboxSender;
use super::streams::peers::Peers;
use crate::tls::Credentials;

/// The settings of [`Links`].
pub struct LinkSetup<P: Wire> {
    /// The id with which this replica opens streams.
    pub me: NodeId,
    /// The cluster's id, as in the nodes' data directories.
    pub cluster_id: u64,
    /// The id of a cluster that this cluster has replaced. Its members are told that they were removed.
    pub replaced_cluster: Option<u64>,
    /// The addresses of members (host and port) according to this replica's own configuration. See
    /// [`AddressBook`].
    pub hints: BTreeMap<NodeId, String>,
    /// This replica's credentials for TLS.
    pub credentials: Credentials,
    /// The keys for signing and verifying streams; empty if the protocol does not use keys.
    pub keys: Keys,
    /// The clients that have a key. Like peers, they may open [`Wire::CLIENT_LANES`].
    pub clients: BTreeSet<NodeId>,
    /// Performs the handshake with each peer.
    pub handshake: Arc<SharedHandshake>,
    /// Checks incoming messages.
    pub checker: P::Checker,
    /// The faults to inject on these links.
    pub faults: LinkFaults,
    /// Records the messages.
    pub recorder: Recorder,
    /// Stops the links while the node is paused.
    pub gate: Gate,
    /// Receives the checked messages. The inbox's limits apply to messages that have arrived but are not yet handled.
    pub inbox: InboxSender<P::Message>,
}

/// A replica's links to its peers and clients. Dropping this value stops all links immediately.
pub struct Links<P: Wire> {
    shared: Arc<SharedLinks<P>>,
    server: PeerServer<P>,
    acceptor: Acceptor,
    events: Arc<LinkEvents>,
    credentials: Credentials,
    addresses: AddressBook,
    sender: watch::Sender<Sender>,
    /// For each peer: its addresses, and the task that connects to it.
    dialers: BTreeMap<NodeId, (Vec<String>, Dialing)>,
}

impl<P: Wire> Links<P> {
    /// Starts accepting links. There are no peers yet: see [`follow`](Self::follow).
    pub fn start(setup: LinkSetup<P>) -> Self {
        let LinkSetup { me, cluster_id, hints, credentials, keys, handshake, checker, inbox, .. } = setup;
        let identity = Identity { cluster_id, me, protocol: P::NAME, instance: rand::random(), keys };
        let events = Arc::new(LinkEvents::default());
        let mut context = LinkContext::new(setup.gate, setup.faults, setup.recorder);
        context.events = Some(Arc::clone(&events));
        let clients = Arc::new(ClientStreams::new(setup.clients, &context, checker.clone(), inbox.clone()));
        let peers = Peers::new(context, checker, inbox);
        let shared = Arc::new(SharedLinks {
            identity,
            replaced_cluster: setup.replaced_cluster,
            peers,
            clients,
            handshake,
        });
        let server = PeerServer::new(Arc::clone(&shared));
        let acceptor = Acceptor::new(credentials.server());
        Self {
            shared,
            server,
            acceptor,
            events,
            credentials,
            addresses: AddressBook::new(me, hints),
            sender: watch::Sender::default(),
            dialers: BTreeMap::new(),
        }
    }

    /// Connects to the members of a configuration, and accepts its clients. Must be called within a tokio runtime.
    /// Peers whose address is not valid get no connection.
    pub fn follow(&mut self, configuration: &Configuration) -> Result<(), BadAddress> {
        self.shared.clients.set_key_changes(&configuration.keys);
        self.addresses.follow(configuration);
        self.shared.handshake.with(|it, _| it.follow(&self.addresses, configuration.removed()));
        self.sender.send_modify(|sender| sender.members = configuration.ids().count() as u32);
        self.update_dialers()
    }

    /// Connects to the peers in the address book, and to no others.
    fn update_dialers(&mut self) -> Result<(), BadAddress> {
        let mut before = std::mem::take(&mut self.dialers);
        let mut result = Ok(());
        for (id, addresses) in &self.addresses.peers().clone() {
            let unchanged = before.remove(id).filter(|(old, _)| old == addresses).map(|(_, dialing)| dialing);
            match unchanged.map_or_else(|| self.dial(*id, addresses), Ok) {
                Ok(dialing) => drop(self.dialers.insert(*id, (addresses.clone(), dialing))),
                Err(error) => {
                    self.addresses.forget(*id);
                    result = Err(error);
                }
            }
        }
        result
    }

    /// Ends all links with these former members, for good. When they call, they are told that they were removed.
    pub fn cut_off(&mut self, removed: &BTreeSet<NodeId>) {
        self.addresses.cut_off(removed);
        self.dialers.retain(|id, _| self.addresses.peers().contains_key(id));
        self.server.cut_off(removed);
    }

    /// The peers that have told this replica that it was removed. Each has proved who it is, but may be Byzantine.
    pub fn reporting_removal(&self) -> BTreeSet<NodeId> {
        self.shared.peers.reporting_removal()
    }

    fn dial(&self, id: NodeId, addresses: &[String]) -> Result<Dialing, BadAddress> {
        let addresses: Vec<&str> = addresses.iter().map(String::as_str).collect();
        // Each connection gets the credentials that the node has by then.
        let tls = ClientTlsConfig::new().domain_name(Subject::Node(id).name());
        let dialer =
            Dialer::new(&self.shared.peers.add(id), self.shared.identity.clone(), &addresses, Some(&tls))?;
        Ok(dialer
            .of_replica(Arc::clone(&self.shared.handshake), self.credentials.clone(), self.sender.subscribe())
            .start())
    }

    /// Connects to `to` if `message` is a request and `to` is not a peer yet. Must be called within a tokio runtime.
    ///
    /// This reaches a new member that has called this node, at the address from its handshake. See
    /// [`AddressBook::call_back`].
    pub fn call_back(&mut self, to: NodeId, message: &P::Message) {
        let named = || self.shared.peers.get(to)?.replace_address(None);
        if self.addresses.call_back(to, P::lane(message), named) {
            // The address is the caller's claim.
            let _ = self.update_dialers();
        }
    }

    /// Sends a message without waiting. The message is dropped if the receiver is unknown, is not connected, or does
    /// not read fast enough. A client gets the message on every stream that it has open. Meant for the core task.
    pub fn send(&self, to: NodeId, message: P::Message) {
        match self.shared.peers.get(to) {
            Some(peer) => peer.send(message),
            None => self.shared.clients.send(to, &message),
        }
    }

    /// The services for peers, to be served on this replica's port.
    pub fn routes(&self) -> Routes {
        Routes::new(self.server.clone()).add_service(ProbeService::server(Arc::clone(&self.shared)))
    }

    /// Accepts the connections to this replica's port.
    pub fn acceptor(&self) -> Acceptor {
        self.acceptor.clone()
    }

    /// What the links to peers have observed, for the protocol.
    pub fn events(&self) -> &LinkEvents {
        &self.events
    }

    /// The traffic on these links so far.
    pub fn counters(&self) -> LinkCounters {
        self.shared.peers.context.counters.read()
    }

    /// How long round trips to each peer took. Former members are left out, so the list does not grow.
    pub fn round_trips(&self) -> Vec<(NodeId, Arc<Histogram>)> {
        let of = |id: &NodeId| Some((*id, Arc::clone(&self.shared.peers.get(*id)?.heartbeats.round_trips)));
        self.dialers.keys().filter_map(of).collect()
    }

    /// The measurements of the link from a peer.
    pub fn measure(&self, peer: NodeId) -> Option<LinkReport> {
        Some(self.shared.peers.get(peer)?.heartbeats.report(peer))
    }

    /// Tells the peers this replica's name, and its address for clients.
    pub fn advertise(&self, advertised: Advertised) {
        self.sender.send_modify(|sender| sender.advertised = advertised);
    }

    /// Tells the peers the highest index that this replica has executed.
    pub fn announce_applied(&self, index: u64) {
        self.sender.send_modify(|sender| sender.applied = index);
    }

    /// Tells the peers what this replica's consistency check reports, and whether the check has found a divergence.
    pub fn announce_results(&self, results: Bytes, has_diverged: bool) {
        self.sender.send_modify(|sender| {
            sender.results = results;
            sender.has_diverged = has_diverged;
        });
    }

    /// What each peer has last [announced](Self::announce_results); empty if the peer has announced nothing.
    pub fn results_of_peers(&self) -> Vec<(NodeId, Bytes)> {
        let of = |id: &NodeId| Some((*id, self.shared.peers.get(*id)?.heartbeats.results()));
        self.dialers.keys().filter_map(of).collect()
    }

    /// The links that are currently refused, by a peer or by this replica, and why: one sentence each.
    pub fn refusals(&self) -> Vec<String> {
        self.shared.peers.refusals.descriptions()
    }

    /// The peers to which all of this replica's streams are open, in ascending order. An injected partition does not
    /// affect the result, because it leaves streams open.
    pub fn connected(&self) -> Vec<NodeId> {
        self.shared.peers.connected()
    }
}

impl<P: Wire> Drop for Links<P> {
    fn drop(&mut self) {
        self.server.close();
    }
}
