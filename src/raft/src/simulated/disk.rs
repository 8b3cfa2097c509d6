//! The contents of a node's disk, derived from the records written to it.

use std::collections::VecDeque;

use consensusctl_core::{DataId, Index, Lsn, NodeId, SnapshotMeta};

use crate::server::Raft;
use crate::storage::record::Term;

/// A model of a server's persistent state: its term, its vote, and the term of each log entry that is not compacted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DiskState {
    pub(super) term: Term,
    pub(super) voted_for: Option<NodeId>,
    pub(super) base: Index,
    pub(super) base_term: Term,
    pub(super) terms: Vec<Term>,
}

impl DiskState {
    /// The state that a replica has read from its disk.
    fn of(replica: &Raft) -> Self {
        let base = replica.first_index().prev();
        let term = |index| replica.term_at(index).unwrap_or_default();
        Self {
            term: replica.term(),
            voted_for: replica.voted_for(),
            base,
            base_term: term(base),
            terms: (base.next().0..=replica.last_index().0).map(Index).map(term).collect(),
        }
    }

    pub(super) fn last_index(&self) -> Index {
        Index(self.base.0 + self.terms.len() as u64)
    }

    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base {
            return Some(self.base_term);
        }
        let position = index.0.checked_sub(self.base.0 + 1)?;
        self.terms.get(position as usize).copied()
    }

    pub(super) fn apply(&mut self, write: DiskWrite) {
        match write {
            DiskWrite::HardState(term, voted_for) => (self.term, self.voted_for) = (term, voted_for),
            DiskWrite::Entry(index, term) => {
                if index <= self.base || index > self.last_index().next() {
                    // The log continues after a snapshot that is already on disk; the reset is still being written.
                    self.base = index.prev();
                    self.base_term = Term::ZERO;
                    self.terms.clear();
                }
                self.terms.truncate((index.0 - self.base.0 - 1) as usize);
                self.terms.push(term);
            }
            DiskWrite::Reset(index, term) => {
                self.base = index;
                self.base_term = term;
                self.terms.clear();
            }
        }
    }
}

/// A summary of a log record for the invariant checker, without an entry's payload.
#[derive(Clone, Copy, Debug)]
pub(super) enum DiskWrite {
    HardState(Term, Option<NodeId>),
    Entry(Index, Term),
    Reset(Index, Term),
}

/// What the invariant checker knows about a node.
#[derive(Debug, Default)]
pub(super) struct NodeView {
    /// The id of the node's data directory.
    pub(super) data: DataId,
    pub(super) durable: DiskState,
    pub(super) written: DiskState,
    /// Records that are written but not durable yet.
    pub(super) pending: VecDeque<(Lsn, DiskWrite)>,
    /// The newest durable snapshot.
    pub(super) snapshot: (Index, Term),
    /// The replica's term after the last step.
    pub(super) term: Term,
    /// The replica's commit index after the last step.
    pub(super) commit: Index,
    /// The replica's last index after the last step.
    pub(super) last: Index,
    /// Whether the replica was the leader after the last step.
    pub(super) leads: bool,
    /// The last log index, if the replica is a leader whose entries in memory exceed `max_memory_log_bytes`.
    pub(super) full_at: Option<Index>,
}

impl NodeView {
    /// Continues with the state that a replica has recovered.
    pub(super) fn start(&mut self, replica: &Raft, snapshot: Option<&SnapshotMeta>) {
        let disk = DiskState::of(replica);
        *self = Self {
            data: self.data,
            written: disk.clone(),
            durable: disk,
            snapshot: snapshot.map_or((Index::ZERO, Term::ZERO), |meta| (meta.index, meta.epoch)),
            term: replica.term(),
            commit: replica.commit_index(),
            last: replica.last_index(),
            ..Self::default()
        };
    }

    /// Whether the node's disk holds the entry with this `index` and `term`, and all earlier entries. They may be in
    /// the log or covered by a snapshot.
    pub(super) fn holds(&self, index: Index, term: Term) -> bool {
        index <= self.snapshot.0 || index < self.durable.base || self.durable.term_at(index) == Some(term)
    }
}
