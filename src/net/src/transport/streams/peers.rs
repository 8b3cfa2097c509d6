//! [`Peers`]: the peers of a replica. They follow membership changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError, RwLock};

use consensusctl_core::NodeId;
use consensusctl_core::transport::Wire;

use super::inbox::InboxSender;
use super::peer::Peer;
use crate::transport::faults::filter::LinkContext;
use crate::transport::handshake::refusals::Refusals;

/// A replica's table of peers, and the state that their links share.
pub(crate) struct Peers<P: Wire> {
    /// The peers by id. Locked only for a look-up, and to add or remove peers.
    known: RwLock<BTreeMap<NodeId, Arc<Peer<P>>>>,
    /// The former members.
    removed: RwLock<BTreeSet<NodeId>>,
    /// The template from which the `LinkContext` of each peer is cloned.
    pub(crate) context: LinkContext,
    pub(crate) refusals: Arc<Refusals>,
    pub(crate) checker: P::Checker,
    pub(crate) inbox: InboxSender<P::Message>,
}

impl<P: Wire> Peers<P> {
    pub(crate) fn new(context: LinkContext, checker: P::Checker, inbox: InboxSender<P::Message>) -> Self {
        Self {
            known: RwLock::default(),
            removed: RwLock::default(),
            context,
            refusals: Arc::default(),
            checker,
            inbox,
        }
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<Arc<Peer<P>>> {
        self.known.read().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()
    }

    /// The peer with this id, which is added if it is new.
    pub(crate) fn add(&self, id: NodeId) -> Arc<Peer<P>> {
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
        let peer = known.entry(id).or_insert_with(|| {
            let context = LinkContext { peer: id, ..self.context.clone() };
            let lanes = (0..P::LANES.len()).collect();
            let checker = self.checker.clone();
            let inbox = self.inbox.clone();
            Arc::new(Peer::new(context, lanes, checker, inbox, Arc::clone(&self.refusals)))
        });
        Arc::clone(peer)
    }

    pub(crate) fn is_removed(&self, id: NodeId) -> bool {
        self.removed.read().unwrap_or_else(PoisonError::into_inner).contains(&id)
    }

    /// Records the ids of former members, and frees their queues and measurements.
    pub(crate) fn note_removed(&self, ids: &BTreeSet<NodeId>) {
        self.removed.write().unwrap_or_else(PoisonError::into_inner).extend(ids);
        self.known.write().unwrap_or_else(PoisonError::into_inner).retain(|id, _| !ids.contains(id));
        self.inbox.forget(ids);
    }

    /// The peers that have said that this replica was removed.
    pub(crate) fn reporting_removal(&self) -> BTreeSet<NodeId> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        known
            .iter()
            .filter(|(_, peer)| peer.reports_removal.load(Ordering::Relaxed))
            .map(|(id, _)| *id)
            .collect()
    }

    /// The peers to which all of this replica's streams are open, in ascending order.
    pub(crate) fn connected(&self) -> Vec<NodeId> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        known.iter().filter(|(_, peer)| peer.is_connected()).map(|(id, _)| *id).collect()
    }
}
