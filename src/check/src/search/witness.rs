//! A possible order of the operations, as a hint for the search.
//!
//! A program that runs the store itself, such as the simulator, knows which operation created each revision. That is
//! not evidence: the checker judges only what clients saw. But finding an order that fits is the hard part of checking,
//! and verifying one is easy. So a witness suggests what to try first at a revision that no reply claims, and nothing
//! more: a correct witness saves the search, while a wrong or incomplete one costs steps but never changes a verdict.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_kv::{Change, DeleteRangeRequest, Op, PutRequest, Response};

use crate::classify::knowledge::Knowledge;
use crate::classify::leases::end_of;
use crate::classify::run::ClassifiedHistory;
use crate::evidence::wrote;
use crate::history::rebase::rebase_write;
use crate::history::{History, Notification};

/// Hints that speed up the checker's search: for each revision, the operation that is believed to have created it. The
/// checker verifies the hints.
#[derive(Clone, Debug, Default)]
pub struct Witness(BTreeMap<i64, Op>);

impl Witness {
    /// Infers from the recorded watch events which operation created each revision, for keys that are attached to
    /// leases.
    ///
    /// Such keys belong to locks. The server writes them on behalf of its clients, so no reply reveals their revisions.
    pub(crate) fn of_watches(history: &History) -> Self {
        let responses = history.watches.iter().flat_map(|watch| &watch.responses);
        let events = responses.flat_map(|response| match response {
            Notification::Events(changes) => changes.as_slice(),
            Notification::Progress(_) => &[],
        });
        let lease_of = |change: &Change| {
            change.prev_kv.as_ref().filter(|_| change.is_deletion).unwrap_or(&change.kv).lease
        };
        let changes: BTreeMap<i64, &Change> =
            events.filter(|it| lease_of(it) != 0).map(|it| (it.revision(), it)).collect();
        let mut used_later = BTreeSet::new();
        let mut witness = Self::default();
        for (revision, change) in changes.into_iter().rev() {
            let key = change.kv.key.clone();
            let lease = lease_of(change);
            let is_last_of_lease = used_later.insert(lease);
            let op = match (change.is_deletion, is_last_of_lease) {
                (false, _) => Op::Put(PutRequest {
                    key,
                    value: change.kv.value.clone(),
                    lease,
                    ..PutRequest::default()
                }),
                (true, false) => Op::DeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }),
                (true, true) => end_of(lease),
            };
            witness.0.insert(revision, op);
        }
        witness
    }

    /// Records that `op` was executed and returned `response`.
    pub fn executed(&mut self, op: Op, response: &Response) {
        if wrote(response) {
            self.0.insert(response.revision(), op);
        }
    }

    /// Records that the end of a lease created `revision`.
    pub fn lease_ended(&mut self, revision: i64, lease: i64) {
        self.0.insert(revision, end_of(lease));
    }

    /// Renumbers the hints for a history that was [renumbered](History::rebase) with the same `revisions`.
    pub fn rebase(&mut self, revisions: &BTreeSet<i64>) {
        let changes: Vec<i64> = revisions.iter().copied().collect();
        let hints = std::mem::take(&mut self.0);
        self.0 = hints.into_iter().map(|(created, op)| rebase_write(created, op, &changes)).collect();
    }

    /// Maps each revision whose writing operation is unknown to the index of the operation that these hints suggest.
    ///
    /// If several identical operations fit, the one that was called last is chosen. This leaves the others for later
    /// revisions: an operation that was called in time for one revision is also in time for all later ones.
    pub(crate) fn preferred(
        &self,
        run: &ClassifiedHistory<'_>,
        knowledge: &Knowledge,
    ) -> BTreeMap<i64, usize> {
        let mut used = BTreeSet::new();
        let prefer = |gap: &i64| {
            let op = self.0.get(gap)?;
            let asks = |index: &&usize| run.operation(**index).op == *op && !used.contains(*index);
            let index = knowledge.candidates(*gap).iter().find(asks).copied()?;
            used.insert(index);
            Some((*gap, index))
        };
        knowledge.gaps.iter().filter_map(prefer).collect()
    }
}
