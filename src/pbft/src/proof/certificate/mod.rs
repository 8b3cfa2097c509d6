//! Certificates: the signed statements of a quorum, which convince anyone who sees them.
//!
//! A certificate has exactly as many signatures as it needs. More would not prove more, but would take longer to check.
//! The structure is checked separately and first, so that a malformed certificate costs no signature checks.

use consensusctl_core::{Digest, NodeId};

use super::quorum::Quorum;
use super::signing::Verifier;
use crate::message::{
    Checkpoint, NUMBERS_END, PrePrepare, Prepare, Prepared, Sequence, Signed, Stable, View,
};

/// The result of a validation. The error is the reason for the refusal.
pub(crate) type Validated<T = ()> = Result<T, &'static str>;

/// Returns the error `why` if the condition does not hold.
pub(crate) fn require(condition: bool, why: &'static str) -> Validated {
    if condition { Ok(()) } else { Err(why) }
}

/// Whether the ids are members, in ascending order and without duplicates.
pub(crate) fn are_distinct_members(quorum: &Quorum, ids: impl Iterator<Item = NodeId> + Clone) -> bool {
    ids.clone().is_sorted_by(|a, b| a < b) && ids.into_iter().all(|id| quorum.contains(id))
}

impl Prepared {
    /// The certificate that consists of the PRE-PREPARE and these PREPAREs; `None` if there are too few. `prepares`
    /// must match the PRE-PREPARE, be in ascending order, and contain at most one from each backup.
    pub(crate) fn of<'a>(
        quorum: &Quorum,
        pre_prepare: Signed<PrePrepare>,
        prepares: impl IntoIterator<Item = &'a Signed<Prepare>>,
    ) -> Option<Self> {
        let wanted = quorum.quorum() - 1;
        let prepares: Vec<_> = prepares.into_iter().take(wanted).copied().collect();
        (prepares.len() == wanted).then_some(Self { pre_prepare, prepares })
    }

    pub(crate) fn sequence(&self) -> Sequence {
        self.pre_prepare.body.sequence
    }

    /// The digest of the batch that prepared.
    pub(crate) fn digest(&self) -> Digest {
        self.pre_prepare.body.digest
    }

    /// The view in which the batch prepared.
    pub(crate) fn view(&self) -> View {
        self.pre_prepare.body.view
    }

    /// Checks the structure of the certificate (TOCS §4.3): a PRE-PREPARE from the primary of its view, and matching
    /// PREPAREs from Q - 1 different backups.
    pub(crate) fn check(&self, quorum: &Quorum) -> Validated {
        let pre_prepare = &self.pre_prepare.body;
        check_pre_prepare(quorum, pre_prepare)?;
        require(self.prepares.len() == quorum.quorum() - 1, "a certificate does not have Q - 1 PREPAREs")?;
        let backups = self.prepares.iter().map(|prepare| prepare.body.replica);
        let distinct = are_distinct_members(quorum, backups);
        require(distinct, "a certificate's PREPAREs are not from different members")?;
        for Signed { body, .. } in &self.prepares {
            require(body.replica != pre_prepare.replica, "a certificate has a PREPARE from the primary")?;
            let same = (body.view, body.sequence, body.digest)
                == (pre_prepare.view, pre_prepare.sequence, pre_prepare.digest);
            require(same, "a certificate's PREPAREs do not match its PRE-PREPARE")?;
        }
        Ok(())
    }

    /// Whether all signatures in the certificate are valid.
    pub(crate) fn verify(&self, verifier: &Verifier) -> bool {
        verifier.verify_once(&self.pre_prepare)
            && self.prepares.iter().all(|prepare| verifier.verify_once(prepare))
    }
}

/// Checks that a PRE-PREPARE is from the primary of its view, and that its numbers are valid.
pub(crate) fn check_pre_prepare(quorum: &Quorum, pre_prepare: &PrePrepare) -> Validated {
    let from_primary = pre_prepare.replica == quorum.primary(pre_prepare.view);
    require(from_primary, "a PRE-PREPARE is not from the primary of its view")?;
    // Implied: no configuration has such a view.
    require(pre_prepare.view.0 < NUMBERS_END, "its view is too high")?;
    check_slot(pre_prepare.sequence)
}

pub(crate) fn check_slot(sequence: Sequence) -> Validated {
    require(sequence > Sequence::ZERO, "sequence numbers start at 1")?;
    require(sequence.0 < NUMBERS_END, "its sequence number is too high")
}

impl Stable {
    /// The proof that consists of these CHECKPOINTs; `None` if there are too few. `checkpoints` must match each other,
    /// be in ascending order, and contain at most one from each replica.
    pub(crate) fn of<'a>(
        quorum: &Quorum,
        checkpoints: impl IntoIterator<Item = &'a Signed<Checkpoint>>,
    ) -> Option<Self> {
        let wanted = quorum.quorum();
        let checkpoints: Vec<_> = checkpoints.into_iter().take(wanted).copied().collect();
        (checkpoints.len() == wanted).then_some(Self { checkpoints })
    }

    /// The sequence number of the stable checkpoint; zero for the state before the first request.
    pub(crate) fn sequence(&self) -> Sequence {
        self.checkpoints.first().map_or(Sequence::ZERO, |checkpoint| checkpoint.body.sequence)
    }

    /// The digest of the checkpoint's state; `None` for the state before the first request, which every replica knows.
    pub(crate) fn digest(&self) -> Option<Digest> {
        self.checkpoints.first().map(|checkpoint| checkpoint.body.digest)
    }

    /// The digest of the configuration that applies after the checkpoint; `None` for the state before the first
    /// request.
    pub(crate) fn configuration(&self) -> Option<Digest> {
        self.checkpoints.first().map(|checkpoint| checkpoint.body.configuration)
    }

    /// Checks the structure of the proof (TOCS §4.4): empty, or matching CHECKPOINTs from Q different replicas.
    pub(crate) fn check(&self, quorum: &Quorum) -> Validated {
        let Some(Signed { body: first, .. }) = self.checkpoints.first() else { return Ok(()) };
        check_slot(first.sequence)?;
        require(self.checkpoints.len() == quorum.quorum(), "a proof does not have Q CHECKPOINTs")?;
        let replicas = self.checkpoints.iter().map(|checkpoint| checkpoint.body.replica);
        let distinct = are_distinct_members(quorum, replicas);
        require(distinct, "a proof's CHECKPOINTs are not from different members")?;
        let content = |checkpoint: &Checkpoint| Checkpoint { replica: first.replica, ..*checkpoint };
        let matching = self.checkpoints.iter().all(|checkpoint| content(&checkpoint.body) == *first);
        require(matching, "a proof's CHECKPOINTs do not match each other")
    }

    /// Whether all signatures in the proof are valid.
    pub(crate) fn verify(&self, verifier: &Verifier) -> bool {
        self.checkpoints.iter().all(|checkpoint| verifier.verify_once(checkpoint))
    }
}

#[cfg(test)]
mod tests;
