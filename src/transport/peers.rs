//! [`Peers`]: the peers of a replica. They change with the members of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError, RwLock};

use super::counters::Counters;
use super::faults::LinkFaults;
use super::filter::LinkContext;
use super::inbox::InboxSender;
use super::peer::Peer;
use super::refusals::Refusals;
use super::run_state::RunState;
use super::wire::Wire;
use crate::consensus::NodeId;
use crate::telemetry::Recorder;

/// Everyone who is or was a peer since the replica started, and what their links share.
pub(super) struct Peers<P: Wire> {
    /// Locked only for a look-up, and to add a peer.
    known: RwLock<BTreeMap<NodeId, Arc<Peer<P>>>>,
    /// The former members.
    removed: RwLock<BTreeSet<NodeId>>,
    pub(super) run_state: RunState,
    pub(super) faults: LinkFaults,
    pub(super) counters: Arc<Counters>,
    pub(super) recorder: Recorder,
    pub(super) refusals: Arc<Refusals>,
    pub(super) checker: P::Checker,
    pub(super) inbox: InboxSender<P::Message>,
}

impl<P: Wire> Peers<P> {
    pub(super) fn new(
        run_state: RunState,
        faults: LinkFaults,
        (counters, recorder): (Arc<Counters>, Recorder),
        checker: P::Checker,
        inbox: InboxSender<P::Message>,
    ) -> Self {
        let (known, removed, refusals) = (RwLock::default(), RwLock::default(), Arc::default());
        Self { known, removed, run_state, faults, counters, recorder, refusals, checker, inbox }
    }

    pub(super) fn get(&self, id: NodeId) -> Option<Arc<Peer<P>>> {
        self.known.read().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()
    }

    /// The peer with this id, which is added if it is new.
    pub(super) fn add(&self, id: NodeId) -> Arc<Peer<P>> {
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
        let peer = known.entry(id).or_insert_with(|| {
            let context = LinkContext {
                peer: id,
                run_state: self.run_state.clone(),
                faults: self.faults.clone(),
                counters: Arc::clone(&self.counters),
                recorder: self.recorder.clone(),
            };
            let lanes = (0..P::LANES.len()).collect();
            let (checker, inbox) = (self.checker.clone(), self.inbox.clone());
            Arc::new(Peer::new(context, lanes, checker, inbox, Arc::clone(&self.refusals)))
        });
        Arc::clone(peer)
    }

    pub(super) fn is_removed(&self, id: NodeId) -> bool {
        self.removed.read().unwrap_or_else(PoisonError::into_inner).contains(&id)
    }

    pub(super) fn note_removed(&self, ids: &BTreeSet<NodeId>) {
        self.removed.write().unwrap_or_else(PoisonError::into_inner).extend(ids);
    }

    /// The peers that have said that this replica was removed.
    pub(super) fn reporting_removal(&self) -> BTreeSet<NodeId> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        known
            .iter()
            .filter(|(_, peer)| peer.reports_removal.load(Ordering::Relaxed))
            .map(|(id, _)| *id)
            .collect()
    }

    /// The peers to which all of this replica's streams are open, in ascending order.
    pub(super) fn connected(&self) -> Vec<NodeId> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        known.iter().filter(|(_, peer)| peer.is_connected()).map(|(id, _)| *id).collect()
    }
}
