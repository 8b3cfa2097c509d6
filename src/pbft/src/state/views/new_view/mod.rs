//! How a new view starts. This is computed only from the VIEW-CHANGEs, so that every backup can verify it (OSDI'99
//! §4.4, TOCS §4.5).
//!
//! Nothing that was committed is lost: a committed batch has prepared at Q replicas, and any Q VIEW-CHANGEs include one
//! from an honest replica among them. Its certificate is from the highest view, because nothing else can have prepared
//! since.

use std::collections::BTreeMap;

use consensusctl_core::Digest;

use crate::message::{Batch, NUMBERS_END, NewView, Prepared, Sequence, Signed, Stable, View, ViewChange};
use crate::proof::{Validated, VerifiedConfiguration, are_distinct_members, check_pre_prepare, require};

/// The starting point of a new view: a stable checkpoint, and the slots after it that must be proposed again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The latest stable checkpoint that the VIEW-CHANGEs (V) prove. Its sequence number is the paper's min-s.
    pub(crate) stable: Stable,
    /// The sequence number and batch digest of each slot that the new view proposes again, consecutively from the
    /// stable checkpoint. A slot in which nothing prepared gets the null request.
    pub(crate) pre_prepares: Vec<(Sequence, Digest)>,
}

impl Plan {
    /// Computes the stable checkpoint and the PRE-PREPAREs with which a new view starts.
    ///
    /// `view_changes` (V in the paper) must already have been validated.
    pub(crate) fn of(view_changes: &[Signed<ViewChange>]) -> Self {
        let stables = view_changes.iter().map(|view_change| &view_change.body.stable);
        // If several are equally late, take the first, so that all replicas choose the same one.
        let stable = stables.rev().max_by_key(|stable| stable.sequence()).cloned().unwrap_or_default();
        let mut chosen: BTreeMap<Sequence, (View, Digest)> = BTreeMap::new();
        for prepared in view_changes.iter().flat_map(|view_change| &view_change.body.prepared) {
            if prepared.sequence() > stable.sequence() {
                let candidate = (prepared.view(), prepared.digest());
                let best = chosen.entry(prepared.sequence()).or_insert(candidate);
                *best = candidate.max(*best);
            }
        }
        let pre_prepares = fill(stable.sequence(), &chosen);
        Self { stable, pre_prepares }
    }

    /// The last sequence number that the new view proposes again (the paper's max-s), or that of the stable checkpoint
    /// if there is none.
    pub(crate) fn last(&self) -> Sequence {
        self.pre_prepares.last().map_or(self.stable.sequence(), |(sequence, _)| *sequence)
    }
}

/// Lists the digests that a new view proposes for the sequence numbers above `min`, up to the highest in `chosen`.
///
/// `chosen` holds the digests that prepared in earlier views. Gaps are filled with the digest of the null request.
fn fill(min: Sequence, chosen: &BTreeMap<Sequence, (View, Digest)>) -> Vec<(Sequence, Digest)> {
    let max = chosen.keys().next_back().map_or(min, |last| *last);
    let null = Batch::default().digest();
    let slot = |number| {
        let sequence = Sequence(number);
        (sequence, chosen.get(&sequence).map_or(null, |(_, digest)| *digest))
    };
    (min.0 + 1..=max.0).map(slot).collect()
}

impl ViewChange {
    /// Checks the structure of the VIEW-CHANGE: a stable checkpoint with its proof, and above it certificates from
    /// earlier views of the same members, within the window and in ascending order.
    pub(crate) fn check(&self, members: &VerifiedConfiguration, window: u64) -> Validated {
        let quorum = &members.quorum;
        require(quorum.contains(self.replica), "a VIEW-CHANGE is not from a member")?;
        require(self.view.number() > 0, "there is no view change to the first view")?;
        // Implied: no configuration has such a view.
        require(self.view.0 < NUMBERS_END, "its view is too high")?;
        let fits = self.prepared.len() as u64 <= window;
        // Implied: they ascend within the window.
        require(fits, "a VIEW-CHANGE has more certificates than the window allows")?;
        members.check_stable(&self.stable)?;
        let mut before = self.stable.sequence();
        let end = before.0 + window;
        for prepared in &self.prepared {
            let ascending = prepared.sequence() > before;
            require(
                ascending,
                "a VIEW-CHANGE's certificates are not in ascending order above its checkpoint",
            )?;
            require(prepared.sequence().0 <= end, "a VIEW-CHANGE's certificate is above the window")?;
            require(prepared.view() < self.view, "a VIEW-CHANGE's certificate is not from an earlier view")?;
            let is_current = prepared.view().config_index() == self.view.config_index();
            require(is_current, "a VIEW-CHANGE's certificate is from earlier members")?;
            prepared.check(quorum)?;
            before = prepared.sequence();
        }
        Ok(())
    }

    /// Whether all signatures in the VIEW-CHANGE's proofs are valid.
    pub(crate) fn verify_proofs(&self, members: &VerifiedConfiguration) -> bool {
        members.verify_stable(&self.stable)
            && self.prepared.iter().all(|prepared: &Prepared| prepared.verify(&members.verifier))
    }
}

impl NewView {
    /// Checks the structure of the NEW-VIEW. It must come from the primary of its view, and contain a quorum of
    /// VIEW-CHANGEs for that view and exactly the PRE-PREPAREs that follow from them.
    pub(crate) fn check(&self, members: &VerifiedConfiguration, window: u64) -> Validated {
        let quorum = &members.quorum;
        // Implied: V is for the same view.
        require(self.view.number() > 0, "there is no view change to the first view")?;
        // Implied: no configuration has such a view.
        require(self.view.0 < NUMBERS_END, "its view is too high")?;
        require(self.replica == quorum.primary(self.view), "a NEW-VIEW is not from the primary of its view")?;
        require(self.view_changes.len() == quorum.quorum(), "a NEW-VIEW does not have Q VIEW-CHANGEs")?;
        // Implied: O follows from V.
        require(self.pre_prepares.len() as u64 <= window, "a NEW-VIEW's O is longer than the window")?;
        let replicas = self.view_changes.iter().map(|view_change| view_change.body.replica);
        require(are_distinct_members(quorum, replicas), "a NEW-VIEW's V is not from different members")?;
        for Signed { body, .. } in &self.view_changes {
            require(body.view == self.view, "a NEW-VIEW's V is for another view")?;
            body.check(members, window)?;
        }
        self.check_pre_prepares(members)
    }

    /// Checks that the PRE-PREPAREs (O) are exactly what follows from the VIEW-CHANGEs (V).
    pub(crate) fn check_pre_prepares(&self, members: &VerifiedConfiguration) -> Validated {
        const WRONG: &str = "a NEW-VIEW's O does not follow from its V";
        let plan = Plan::of(&self.view_changes);
        require(plan.pre_prepares.len() == self.pre_prepares.len(), WRONG)?;
        for (Signed { body, .. }, (sequence, digest)) in self.pre_prepares.iter().zip(plan.pre_prepares) {
            require((body.sequence, body.digest) == (sequence, digest), WRONG)?;
            require(body.view == self.view, "a NEW-VIEW's O is for another view")?;
            check_pre_prepare(&members.quorum, body)?;
        }
        Ok(())
    }

    /// Whether all signatures inside the NEW-VIEW are valid, not counting the signature of the NEW-VIEW itself.
    pub(crate) fn verify_proofs(&self, members: &VerifiedConfiguration) -> bool {
        let verifier = &members.verifier;
        self.pre_prepares.iter().all(|pre_prepare| verifier.verify_once(pre_prepare))
            && self.view_changes.iter().all(|view_change| verifier.verify_once(view_change))
            && self.view_changes.iter().all(|view_change| view_change.body.verify_proofs(members))
    }
}

#[cfg(test)]
mod tests;
