//! [`Memory`]: the statements of other replicas, kept for as long as they matter, to notice contradictions.

use std::collections::BTreeMap;

use consensusctl_core::{NodeId, VecMap};

use super::judge::hides;
use crate::message::{
    Checkpoint, Commit, Evidence, Prepared, Sequence, Signed, SignedStatement, View, ViewChange,
};

/// The maximum number of views for which votes and certificates are remembered, per sequence number.
///
/// This covers the current view, a few view changes in a row, and a replica that is ahead. Votes are limited per
/// replica, so a replica that votes in many views displaces only its own votes.
pub(crate) const MAX_VIEWS: usize = 4;

/// The signed messages of other replicas about recent sequence numbers, kept to detect contradictions.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    slots: BTreeMap<Sequence, SlotStatements>,
    checkpoints: BTreeMap<(Sequence, NodeId), Signed<Checkpoint>>,
}

#[derive(Debug, Default)]
struct SlotStatements {
    /// The first PRE-PREPARE, PREPARE and COMMIT of each replica in each view.
    votes: VecMap<NodeId, VecMap<View, Vec<SignedStatement>>>,
    certificates: VecMap<View, Prepared>,
}

impl Memory {
    /// Discards the remembered messages for all sequence numbers up to and including `floor`.
    pub(crate) fn forget(&mut self, floor: Sequence) {
        while let Some(slot) = self.slots.first_entry().filter(|slot| *slot.key() <= floor) {
            slot.remove();
        }
        while let Some(checkpoint) = self.checkpoints.first_entry().filter(|it| it.key().0 <= floor) {
            checkpoint.remove();
        }
    }

    /// Discards the remembered messages of other replicas for all sequence numbers greater than `after`.
    pub(super) fn forget_above(&mut self, after: Sequence) {
        drop(self.slots.split_off(&after.next()));
        drop(self.checkpoints.split_off(&(after.next(), NodeId(0))));
    }

    /// Adds a PRE-PREPARE, PREPARE or COMMIT, and returns the contradiction that it causes, if any. `now` is the view
    /// of this replica.
    pub(super) fn add_vote(&mut self, statement: SignedStatement, now: View) -> Option<Evidence> {
        let vote = statement.vote()?;
        let slot = self.slots.entry(vote.sequence).or_default();
        let views = slot.votes.entry(vote.replica).or_default();
        let kept = views.entry(vote.view).or_default();
        let other = kept.iter().find(|kept| kept.vote().is_some_and(|kept| kept.digest != vote.digest));
        if let Some(other) = other {
            return Some(Evidence::pair(other.clone(), statement));
        }
        let contradiction =
            slot.certificates.get(&vote.view).and_then(|certificate| uncertified(&statement, certificate));
        if kept.iter().all(|kept| kept.kind() != statement.kind()) {
            kept.push(statement);
        }
        limit_views(views, now);
        contradiction
    }

    /// Records a prepared certificate, and returns evidence for each known COMMIT that has the same view and sequence
    /// number but another digest.
    ///
    /// The votes in the certificate must already have been added. `now` is the current view, which determines what is
    /// dropped if too many views are stored.
    pub(super) fn add_certificate(&mut self, certificate: &Prepared, now: View) -> Vec<Evidence> {
        let slot = self.slots.entry(certificate.sequence()).or_default();
        let view = certificate.view();
        let known = &mut slot.certificates;
        if known.contains_key(&view) {
            return Vec::new(); // If it has another digest, its signers are convicted by their votes.
        }
        known.insert(view, certificate.clone());
        limit_views(known, now);
        let votes = slot.votes.values().filter_map(|views| views.get(&view)).flatten();
        votes.filter_map(|vote| uncertified(vote, certificate)).collect()
    }

    /// Whether this certificate, and so each of its votes, was added before.
    pub(super) fn knows(&self, certificate: &Prepared) -> bool {
        let slot = self.slots.get(&certificate.sequence());
        slot.and_then(|slot| slot.certificates.get(&certificate.view())) == Some(certificate)
    }

    /// Adds a CHECKPOINT, and returns the contradiction that it causes, if any.
    pub(super) fn add_checkpoint(&mut self, checkpoint: Signed<Checkpoint>) -> Option<Evidence> {
        let key = (checkpoint.body.sequence, checkpoint.body.replica);
        let kept = *self.checkpoints.entry(key).or_insert(checkpoint);
        let differs = kept.body.digest != checkpoint.body.digest;
        let pair =
            || Evidence::pair(SignedStatement::Checkpoint(kept), SignedStatement::Checkpoint(checkpoint));
        differs.then(pair)
    }

    /// Looks for an earlier COMMIT whose certificate is missing from this VIEW-CHANGE.
    pub(super) fn hidden_by(&self, view_change: &Signed<ViewChange>) -> Option<Evidence> {
        let body = &view_change.body;
        let above = self.slots.range(body.stable.sequence().next()..);
        let votes = above.filter_map(|(_, slot)| slot.votes.get(&body.replica));
        let mut earlier = votes.flat_map(|views| views.range(..body.view)).flat_map(|(_, votes)| votes);
        earlier.find_map(|vote| hidden(vote, view_change))
    }
}

/// Returns evidence if `vote` is a COMMIT and its signer's later VIEW-CHANGE omits the prepared certificate for that
/// COMMIT.
pub(super) fn hidden(vote: &SignedStatement, view_change: &Signed<ViewChange>) -> Option<Evidence> {
    let SignedStatement::Commit(Signed { body, .. }) = vote else { return None };
    let pair = || Evidence::pair(vote.clone(), SignedStatement::ViewChange(Box::new(view_change.clone())));
    hides(body, &view_change.body).then(pair)
}

/// Returns evidence if `vote` is a COMMIT whose digest differs from that of `certificate`, the prepared certificate for
/// the same view and sequence number.
fn uncertified(vote: &SignedStatement, certificate: &Prepared) -> Option<Evidence> {
    let SignedStatement::Commit(Signed { body: Commit { digest, .. }, .. }) = vote else { return None };
    let pair = || Evidence::pair(vote.clone(), SignedStatement::Certificate(certificate.clone()));
    (*digest != certificate.digest()).then(pair)
}

/// Removes one entry from `views` if there are more than `MAX_VIEWS`.
///
/// If the highest view is more than one ahead of the current view `now`, it is removed, because a Byzantine replica may
/// have made it up. Otherwise, the lowest view is removed.
fn limit_views<T>(views: &mut VecMap<View, T>, now: View) {
    if views.len() <= MAX_VIEWS {
        return;
    }
    let ahead = views.last_key_value().is_some_and(|(view, _)| *view > now.next());
    if ahead {
        views.pop_last()
    } else {
        views.pop_first()
    };
}
