//! Notices that committed entries were lost, which takes a fault outside the fault model.
//!
//! If a server forgets what it has acknowledged and nobody notices, a leader can be elected that lacks committed
//! entries. That leader then tries to replace the entries on the servers that still have them. Those servers cannot undo that
//! election, but they report it, and keep the entries for `cluster recover`. The check needs only a [`CommitPoint`], which
//! outlasts a restart: by leader completeness (§5.4.3), the log of every leader from the commit point's term on goes
//! through that point, and terms never decrease along a log.
//!
//! A snapshot has no entries to check. So every server also remembers where each term [starts](EpochStart) in its
//! committed log, and a leader sends these starts with its snapshot. They give the terms of the entries in it.

use std::cmp::Ordering;
use std::sync::Arc;

use consensusctl_core::{CommitHistory, CommitPoint, EpochStart, Index, LostCommit, TraceEvent};

use super::{Out, Server};
use crate::message::{InstallSnapshot, MAX_TERM_STARTS};
use crate::storage::record::{Entry, Term};

impl Server {
    /// Remembers what a new commit index shows, so that a later leader that lacks the entries can be detected.
    pub(crate) fn note_commit(&mut self) {
        if self.log.term_at(self.commit_index) == Some(self.term) {
            let point = CommitPoint { epoch: self.term, index: self.commit_index };
            self.history.latest = self.history.latest.max(Some(point));
        }
        self.note_first_request();
        while let Some(start) = self.next_term_start() {
            let starts = &self.history.epoch_starts;
            let kept = &starts[starts.len().saturating_sub(MAX_TERM_STARTS - 1)..];
            self.history.epoch_starts = [kept, &[start]].concat().into();
            self.note_first_request();
        }
    }

    /// The start of the first committed term that the history lacks.
    fn next_term_start(&self) -> Option<EpochStart> {
        let noted = self.history.epoch_starts.last().map_or(Term::ZERO, |start| start.epoch);
        let noted = noted.max(self.log.base_term());
        if self.log.term_at(self.commit_index)? <= noted {
            return None;
        }
        let (before, previous) = self.log.last_not_above(self.commit_index, noted);
        let index = before.next();
        Some(EpochStart { epoch: self.log.term_at(index)?, index, previous, request: None })
    }

    /// Adds its request to the latest start of a term, once that request is committed.
    fn note_first_request(&mut self) {
        let starts = &mut self.history.epoch_starts;
        if let Some(start) = starts.last()
            && start.request.is_none()
            && start.index < self.commit_index
            && let Some(request) = self.log.entry(start.index.next()).and_then(Entry::id)
            && let Some(start) = Arc::make_mut(starts).last_mut()
        {
            start.request = Some(request);
        }
    }

    /// What the history says about the starts of terms in the entries up to `last`.
    pub(crate) fn term_starts_up_to(&self, last: Index) -> Vec<EpochStart> {
        let starts = self.history.epoch_starts.iter().take_while(|start| start.index <= last);
        starts
            .map(|start| EpochStart { request: start.request.filter(|_| start.index < last), ..*start })
            .collect()
    }

    /// Takes over the history from before a restart, but no starts of terms that the log has lost since.
    pub(crate) fn remember(&mut self, history: CommitHistory) {
        self.history = history;
        self.history.epoch_starts = self.term_starts_up_to(self.log.last_index()).into();
    }

    /// The last entry that no leader may replace. After a restart, the commit index lags behind the commit point.
    pub(crate) fn last_kept(&self) -> Index {
        match self.history.latest {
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

    /// Checks whether the leader's snapshot lacks committed entries, and records the loss if so.
    ///
    /// The snapshot's entries are committed, too, so this holds for a leader of any term.
    pub(crate) fn check_snapshot_for_loss(&mut self, piece: &InstallSnapshot, out: &mut Out) {
        self.check_for_loss(piece.meta.index, piece.meta.epoch, out);
        let index = self.last_kept();
        let kept = CommitPoint { epoch: self.log.term_at(index).unwrap_or_default(), index };
        let contradicts = |index, term| !fits(index, term, kept) || self.replaces_kept(index, term);
        let own_starts = self.term_starts_up_to(index);
        let is_foreign = |start: &EpochStart| {
            contradicts(start.index.prev(), start.previous)
                || contradicts(start.index, start.epoch)
                || own_starts.iter().any(|own| own.contradicts(start))
        };
        if contradicts(piece.meta.index, piece.meta.epoch) || piece.term_starts.iter().any(is_foreign) {
            self.note_loss(true, out);
        }
    }

    /// Checks whether the leader has lost committed entries, and records the loss if so.
    ///
    /// `index` and `term` describe an entry in the leader's log. There is a loss if no log could contain both that
    /// entry and the one at this server's commit point.
    pub(crate) fn check_for_loss(&mut self, index: Index, term: Term, out: &mut Out) {
        let Some(point) = self.history.latest.filter(|point| point.epoch <= self.term) else { return };
        let replaces_kept = self.replaces_kept(index, term);
        if !fits(index, term, point) || replaces_kept {
            self.note_loss(replaces_kept || point.index <= self.last_kept(), out);
        }
    }

    /// Whether the log has a committed entry at `index`, but of another term.
    pub(crate) fn replaces_kept(&self, index: Index, term: Term) -> bool {
        index <= self.last_kept() && self.log.term_at(index).is_some_and(|own| own != term)
    }

    /// Records that the leader lacks committed entries. `is_executed` says whether this server has any of them.
    fn note_loss(&mut self, is_executed: bool, out: &mut Out) {
        let index = self.history.latest.map_or(self.commit_index, |point| point.index);
        if self.lost.is_none() {
            out.trace.push(TraceEvent::Noted { what: "the leader lacks committed entries", index });
        }
        self.lost.get_or_insert(LostCommit { index: index.0, is_executed: false }).is_executed |= is_executed;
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

/// Whether one log can hold both the entry at `point` and an entry of `term` at `index`.
fn fits(index: Index, term: Term, point: CommitPoint) -> bool {
    match index.cmp(&point.index) {
        Ordering::Less => term <= point.epoch,
        Ordering::Equal => term == point.epoch,
        Ordering::Greater => term >= point.epoch,
    }
}
