//! Notices that committed entries were lost, which takes a fault outside the fault model.
//!
//! If a server forgets what it has acknowledged and nobody notices, a leader can be elected that lacks committed
//! entries. That leader then tries to replace the entries on the servers that still have them. Those servers cannot undo that
//! election, but they report it, and keep the entries for `cluster recover`. The check needs only a [`CommitPoint`], which
//! outlasts a restart: by leader completeness
//! (§5.4.3), the log of every leader from the commit point's term on goes through that point, and terms never decrease
//! along a log.
//!
//! Left out: a leader's snapshot that ends after the commit point says nothing about the entries in it.

use std::cmp::Ordering;

use consensusctl_core::{CommitPoint, Index, LostCommit, TraceEvent};

use super::{Out, Server};
use crate::storage::record::Term;

impl Server {
    /// Remembers the new commit index if its entry is from the current term, so that a later leader that lacks the
    /// entry can be detected.
    pub(crate) fn note_commit_point(&mut self) {
        if self.log.term_at(self.commit_index) == Some(self.term) {
            let point = CommitPoint { epoch: self.term, index: self.commit_index };
            self.commit_point = self.commit_point.max(Some(point));
        }
    }

    /// The last entry that no leader may replace. After a restart, the commit index lags behind the commit point.
    pub(crate) fn last_kept(&self) -> Index {
        match self.commit_point {
            Some(point) if self.log.term_at(point.index) == Some(point.epoch) => {
                self.commit_index.max(point.index)
            }
            _ => self.commit_index,
        }
    }

    /// Whether this server has committed entries that the leader lacks.
    pub(crate) fn has_diverged(&self) -> bool {
        self.lost.is_some_and(|lost| lost.is_executed)
    }

    /// Checks whether the leader has lost committed entries, and records the loss if so.
    ///
    /// `index` and `term` describe an entry in the leader's log. There is a loss if no log could contain both that
    /// entry and the one at `commit_point`, which this server knows to be committed.
    pub(crate) fn check_for_loss(&mut self, index: Index, term: Term, out: &mut Out) {
        let Some(point) = self.commit_point.filter(|point| point.epoch <= self.term) else { return };
        let fits = match index.cmp(&point.index) {
            Ordering::Less => term <= point.epoch,
            Ordering::Equal => term == point.epoch,
            Ordering::Greater => term >= point.epoch,
        };
        let last_kept = self.last_kept();
        let replaces_kept = index <= last_kept && self.log.term_at(index).is_some_and(|own| own != term);
        if fits && !replaces_kept {
            return;
        }
        if self.lost.is_none() {
            out.trace
                .push(TraceEvent::Noted { what: "the leader lacks committed entries", index: point.index });
        }
        let lost = self.lost.get_or_insert(LostCommit { index: point.index.0, is_executed: false });
        lost.is_executed |= replaces_kept || point.index <= last_kept;
    }

    /// Why this server cannot follow the leader, for `status`.
    pub(crate) fn why_diverged(&self) -> Option<String> {
        self.lost.filter(|lost| lost.is_executed).map(|lost| {
            format!(
                "keeps committed entries up to index {} that the leader lacks: acknowledged writes were lost, and \
                 `cluster recover` can save them from this node",
                lost.index
            )
        })
    }
}
