//! Judges which of the survivors' states `cluster recover` chooses, by the order that the fault model states.

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{Digest, Epoch, Index};
use consensusctl_engine::Salvage;

/// The state to which the data of one survivor leads.
#[derive(Debug)]
pub(super) struct Candidate {
    digest: Digest,
    last: (Epoch, Index),
    is_complete: bool,
}

/// The merits of a candidate, the most important merit first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Merits {
    has_honest_backer: bool,
    is_complete: bool,
    /// The number of survivors with this state. The number counts only for a complete state under BFT.
    backers: usize,
    last: (Epoch, Index),
}

impl Candidate {
    pub(super) fn of<M>(salvage: &Salvage<M>) -> Self {
        Self { digest: salvage.digest, last: salvage.last, is_complete: salvage.incomplete.is_none() }
    }

    fn backers(&self, all: &[Self]) -> usize {
        all.iter().filter(|other| (other.digest, other.last) == (self.digest, self.last)).count()
    }

    fn merits(&self, all: &[Self], max_liars: Option<usize>) -> Merits {
        let backers = self.backers(all);
        Merits {
            has_honest_backer: backers > max_liars.unwrap_or(0),
            is_complete: self.is_complete,
            backers: if self.is_complete && max_liars.is_some() { backers } else { 0 },
            last: self.last,
        }
    }
}

/// Checks that no candidate is better than the chosen state. `max_liars` is f under BFT, and `None` otherwise.
pub(super) fn check_choice<M>(
    chosen: Option<&Salvage<M>>,
    candidates: &[Candidate],
    max_liars: Option<usize>,
) -> CheckResult {
    let found = chosen.map(|chosen| Candidate::of(chosen).merits(candidates, max_liars));
    let best = candidates.iter().map(|candidate| candidate.merits(candidates, max_liars)).max();
    if found != best {
        let detail = format!("a recovery chooses a state with {found:?} instead of {best:?}");
        return Err(Violation::new("recovery-chooses-the-best", detail));
    }
    let Some(chosen) = chosen.filter(|_| max_liars.is_some()) else { return Ok(()) };
    let backers = Candidate::of(chosen).backers(candidates);
    if chosen.agree != backers {
        let detail = format!("a recovery reports that {} replicas agree, but {backers} do", chosen.agree);
        return Err(Violation::new("recovery-chooses-the-best", detail));
    }
    Ok(())
}
