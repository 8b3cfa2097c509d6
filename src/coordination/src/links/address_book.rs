//! [`AddressBook`]: the peers that a node calls, and where.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::transport::Lane;
use consensusctl_core::{Configuration, NodeId, probe};

/// The peers that a node calls. The replicated configuration says who the peers are. The node's cluster file only gives
/// hints: a second address to try, for a cluster that has moved, and the peers of a node that knows no members yet.
#[derive(Debug)]
pub struct AddressBook {
    me: NodeId,
    hints: BTreeMap<NodeId, String>,
    peers: BTreeMap<NodeId, Vec<String>>,
    removed: BTreeSet<NodeId>,
}

impl AddressBook {
    /// Starts without peers. `hints` are the addresses in the cluster file, as `host:port`.
    pub fn new(me: NodeId, hints: BTreeMap<NodeId, String>) -> Self {
        Self { me, hints, peers: BTreeMap::new(), removed: BTreeSet::new() }
    }

    /// The peers to call, each with the addresses to try in turn.
    pub fn peers(&self) -> &BTreeMap<NodeId, Vec<String>> {
        &self.peers
    }

    /// Calls the members of this configuration from now on, and no others.
    pub fn follow(&mut self, configuration: &Configuration) {
        let members = configuration.members().map(|(id, member)| (id, member.address.clone()));
        let members = if configuration.is_empty() { self.hints.clone() } else { members.collect() };
        self.peers.clear();
        for (id, address) in members {
            self.add(id, address);
        }
    }

    /// Forgets a peer whose addresses cannot be used. The peer may still be [called back](Self::call_back).
    pub fn forget(&mut self, id: NodeId) {
        self.peers.remove(&id);
    }

    /// Never calls these former members again.
    pub fn cut_off(&mut self, removed: &BTreeSet<NodeId>) {
        self.peers.retain(|id, _| !removed.contains(id));
        self.removed.extend(removed);
    }

    /// Adds `to` as a peer if that is necessary to send it a request on `lane`. Returns whether the peer was added.
    ///
    /// The receiver may be a new member that has connected to this node, but is not yet in this node's configuration.
    /// `named` returns the address from its handshake. It stays a peer until the configuration changes.
    pub fn call_back(&mut self, to: NodeId, lane: Lane, named: impl FnOnce() -> Option<String>) -> bool {
        if self.peers.contains_key(&to) || matches!(lane, Lane::Response(_)) {
            return false;
        }
        let is_added = named().is_some_and(|address| self.add(to, address));
        probe!("a node calls back a peer that it does not know as a member", if is_added);
        is_added
    }

    fn add(&mut self, id: NodeId, address: String) -> bool {
        if id == self.me || self.removed.contains(&id) {
            return false;
        }
        let hint = self.hints.get(&id).filter(|hint| **hint != address).cloned();
        self.peers.insert(id, [address].into_iter().chain(hint).collect());
        true
    }
}
