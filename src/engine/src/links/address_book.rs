//! [`AddressBook`]: the peers that a node calls, and where.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::transport::Lane;
use consensusctl_core::{Configuration, NodeId, probe};

/// The peers that a node connects to, and their addresses.
///
/// The peers come from the replicated configuration. The node's local cluster file is only a fallback. It supplies the
/// peers until the node knows any members, and a second address for each peer in case the cluster has moved.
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

    /// Replaces the peers that this node connects to with the members of `configuration`. If it has no members, the
    /// address hints are used instead.
    pub fn follow(&mut self, configuration: &Configuration) {
        let members = configuration.members().map(|(id, member)| (id, member.address.clone()));
        let members = if configuration.is_empty() { self.hints.clone() } else { members.collect() };
        self.peers.clear();
        for (id, address) in members {
            self.add(id, address);
        }
    }

    /// Removes a peer whose addresses are unusable.
    ///
    /// If the peer contacts this node, it can still be [called back](Self::call_back).
    pub fn forget(&mut self, id: NodeId) {
        self.peers.remove(&id);
    }

    /// Permanently removes the former members `removed` from the peers that this node connects to.
    pub fn cut_off(&mut self, removed: &BTreeSet<NodeId>) {
        self.peers.retain(|id, _| !removed.contains(id));
        self.removed.extend(removed);
    }

    /// Adds the unknown node `to` to the address book, so that a request can be sent to it. Returns whether it was
    /// added.
    ///
    /// This is needed when a new member connects before it appears in this node's configuration. `named` returns the
    /// address that `to` gave in its handshake. The entry lasts until the configuration changes.
    ///
    /// Does nothing if `to` is already known, or if `lane` carries responses.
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

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_node_calls_back_strangers_but_neither_itself_nor_former_members() {
        let mut book = AddressBook::new(NodeId(1), [(NodeId(2), "hint".to_owned())].into());
        book.follow(&Configuration::bootstrap((1..=4).map(|id| (NodeId(id), "member".to_owned()))));
        book.cut_off(&[NodeId(3)].into());
        book.forget(NodeId(4));
        assert_eq!(book.peers().values().collect::<Vec<_>>(), [&["member", "hint"]]);
        let mut calls_back = |id, lane| book.call_back(NodeId(id), lane, || Some("named".to_owned()));
        assert!(!calls_back(4, Lane::Response(0)));
        assert_eq!([1, 2, 3, 4].map(|id| calls_back(id, Lane::Request(0))), [false, false, false, true]);
    }
}
