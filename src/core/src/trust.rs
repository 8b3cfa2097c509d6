//! [`TrustedCheckpoint`]: which configurations a client or replica trusts under BFT.
//!
//! Each configuration proves the next one, so the bootstrap members prove them all. On its own, this chain is only as
//! strong as its weakest link: whoever was once the only voter can sign any successor, and whoever was one of three can
//! show the chain up to that time and answer alone. So everybody who checks a chain also has a checkpoint, as light
//! clients do.
//!
//! # Rules
//!
//! 1. A chain that reaches the checkpoint's index must have the checkpoint's digest there. The digest covers all
//!    configurations up to it, so no link before it has to be strong.
//! 2. No answer counts from a configuration before the checkpoint, and the checkpoint never goes back.
//! 3. A configuration that tolerates fewer faults than [`min_faults`](TrustedCheckpoint::min_faults) is not followed,
//!    and proves neither an answer nor a successor. Only the operator can lower the limit.
//! 4. Valid certificates for two different successors of one configuration mean that more than f of its members are
//!    Byzantine. A client stops if it sees this of the configuration just before its current one.

use crate::types::{Digest, Index};

/// Identifies the newest membership configuration that a node or client trusts, because it has verified it or was given
/// it.
///
/// The default value identifies the cluster's initial configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrustedCheckpoint {
    /// The index of the configuration; zero for the bootstrap configuration.
    pub index: Index,
    /// The digest of all configurations up to `index`, and of the states with which they begin.
    pub digest: Digest,
    /// The least number of faults, f, that a configuration must tolerate to be trusted.
    pub min_faults: usize,
}

impl TrustedCheckpoint {
    /// Chooses which checkpoint to trust: `self`, which the operator provided, or the one that a client has `saved`.
    ///
    /// `verified_from` is the index of the checkpoint from which the client verified `saved`. `saved` is chosen only if
    /// it is newer than `self`, and `verified_from` is at least `self.index`. Without the second condition, a formerly
    /// trusted node could plant a configuration with a high index, and the client would believe it forever.
    ///
    /// The result always has the `min_faults` of `self`.
    #[must_use]
    pub fn or_saved(self, saved: Self, verified_from: Index) -> Self {
        let counts = saved.index > self.index && verified_from >= self.index;
        if counts { Self { min_faults: self.min_faults, ..saved } } else { self }
    }

    /// Checks that the configuration `proven` can be trusted: it must be no older than this checkpoint, and tolerate at
    /// least `min_faults` faults.
    pub fn admits(&self, proven: &Self) -> Result<(), Distrust> {
        if proven.index < self.index {
            return Err(Distrust::Outdated { index: proven.index, trusted: self.index });
        }
        if proven.min_faults < self.min_faults {
            return Err(Distrust::TooWeak { index: proven.index, min_faults: self.min_faults });
        }
        Ok(())
    }
}

/// Why a configuration is not trusted, although its signatures are valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Distrust {
    /// The configuration's `index` is below the index of the `trusted` checkpoint.
    #[error("configuration {index} is older than the trusted configuration {trusted}")]
    Outdated { index: Index, trusted: Index },
    /// The configuration tolerates fewer faults than the checkpoint's `min_faults`.
    #[error(
        "configuration {index} tolerates fewer faults than the {min_faults} that the trusted checkpoint demands; if the cluster was \
         made smaller on purpose, use the operator's newest configuration file"
    )]
    TooWeak { index: Index, min_faults: usize },
    /// Two conflicting histories both have valid certificates. One of the histories has a configuration at `index`.
    #[error("configuration {index} conflicts with another valid one: more than f replicas are Byzantine")]
    Conflict { index: Index },
}
