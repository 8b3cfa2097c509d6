//! [`EvidencePool`]: the evidence that a replica holds.

use std::collections::BTreeMap;

use consensusctl_core::{Conviction, NodeId, PublicKey};

use super::judge::{Kind, Verdict};
use crate::message::Evidence;
use crate::proof::ConfigurationChain;

/// The maximum number of pieces of evidence that are kept per faulty replica and kind of contradiction. One is enough
/// as proof, and a second shows that the fault was repeated.
pub(crate) const MAX_PIECES_PER_KIND: usize = 2;

/// The evidence of Byzantine behaviour that a replica holds. Only a limited amount is kept for each faulty replica.
#[derive(Debug)]
pub(crate) struct EvidencePool {
    configurations: ConfigurationChain,
    /// The pieces of evidence by culprit, in the order in which the pieces were found.
    pieces: BTreeMap<Culprit, Vec<Piece>>,
}

/// An accused replica: its id and its public key. With a new key, a replica starts without convictions.
type Culprit = (NodeId, [u8; 32]);

#[derive(Debug)]
struct Piece {
    evidence: Evidence,
    verdict: Verdict,
}

/// The result of adding valid evidence to an [`EvidencePool`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Added {
    /// The evidence is kept, and is the first against the accused replica.
    First(Verdict),
    /// The evidence is kept, in addition to earlier evidence against the same replica.
    Another(Verdict),
    /// The evidence is dropped, because the pool has enough similar evidence against the same replica.
    Redundant,
}

impl EvidencePool {
    pub(crate) fn new(configurations: ConfigurationChain) -> Self {
        Self { configurations, pieces: BTreeMap::new() }
    }

    /// The member that currently has this id.
    fn current(&self, id: NodeId) -> Option<Culprit> {
        let key = self.configurations.latest().verifier.key(id).map(PublicKey::to_bytes)?;
        Some((id, key))
    }

    /// Verifies `evidence` of a replica's misbehaviour and adds it to the pool, unless it is redundant. Fails if the
    /// evidence proves nothing.
    pub(super) fn add(&mut self, evidence: &Evidence) -> Result<Added, &'static str> {
        // Checking signatures is expensive, so a replica that keeps equivocating must not cause such checks for pieces
        // that would not be kept.
        let members = evidence.members(&self.configurations)?;
        let culprit = |verdict: &Verdict| {
            let key = members.verifier.key(verdict.accused).map_or([0; 32], PublicKey::to_bytes);
            (verdict.accused, key)
        };
        let unverified = evidence.unverified_verdict(&self.configurations);
        if unverified.is_some_and(|verdict| !self.has_room_for(culprit(&verdict), &verdict)) {
            return Ok(Added::Redundant);
        }
        let verdict = evidence.judge(&self.configurations)?;
        if !self.has_room_for(culprit(&verdict), &verdict) {
            return Ok(Added::Redundant);
        }
        let pieces = self.pieces.entry(culprit(&verdict)).or_default();
        pieces.push(Piece { evidence: evidence.clone(), verdict: verdict.clone() });
        Ok(if pieces.len() == 1 { Added::First(verdict) } else { Added::Another(verdict) })
    }

    /// Whether the pool would keep new evidence against `culprit` with this verdict.
    ///
    /// For each culprit and kind of misbehaviour, the pool keeps a limited number of pieces, and only one per view and
    /// sequence number.
    fn has_room_for(&self, culprit: Culprit, verdict: &Verdict) -> bool {
        let subject = |verdict: &Verdict| (verdict.kind, verdict.view, verdict.sequence);
        let pieces = self.pieces.get(&culprit).map_or(&[][..], Vec::as_slice);
        has_room_for_kind(pieces, verdict.kind)
            && pieces.iter().all(|piece| subject(&piece.verdict) != subject(verdict))
    }

    /// Whether the pool has room for more evidence of this `kind` against `culprit`.
    ///
    /// If it does not, callers need not search for such evidence.
    pub(super) fn wants(&self, culprit: NodeId, kind: Kind) -> bool {
        has_room_for_kind(self.against(culprit), kind)
    }

    /// Returns the evidence against the member that currently has this id.
    fn against(&self, id: NodeId) -> &[Piece] {
        if self.pieces.is_empty() {
            return &[];
        }
        self.current(id).and_then(|culprit| self.pieces.get(&culprit)).map_or(&[][..], Vec::as_slice)
    }

    /// Iterates over all evidence in the pool, grouped by accused replica.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Evidence> + '_ {
        self.pieces.values().flatten().map(|piece| &piece.evidence)
    }

    /// The current members against which there is evidence.
    pub(crate) fn convicted(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.pieces.keys().filter(|culprit| self.current(culprit.0) == Some(**culprit)).map(|(id, _)| *id)
    }

    /// The replicas against which there is evidence, including former members.
    pub(crate) fn accused(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.pieces.keys().map(|(id, _)| *id)
    }

    /// Whether there is evidence against this replica.
    pub(crate) fn convicts(&self, id: NodeId) -> bool {
        !self.against(id).is_empty()
    }

    pub(crate) fn first_against(&self, id: NodeId) -> Option<&Evidence> {
        self.against(id).first().map(|piece| &piece.evidence)
    }

    /// The convictions that `status` shows.
    pub(crate) fn describe(&self) -> Vec<Conviction> {
        let describe = |id: NodeId| {
            let pieces = self.against(id);
            let newest = pieces.last()?.verdict.charge.clone();
            Some(Conviction { id, pieces: pieces.len() as u64, newest })
        };
        self.convicted().filter_map(describe).collect()
    }
}

fn has_room_for_kind(pieces: &[Piece], kind: Kind) -> bool {
    pieces.iter().filter(|piece| piece.verdict.kind == kind).count() < MAX_PIECES_PER_KIND
}
