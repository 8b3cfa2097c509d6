//! The schedule of a run's faults. It is determined in advance, so that a failed run can be repeated with fewer faults.

use std::fmt;

use consensusctl_core::simulation::Rng;

use super::faults::Fault;

/// A scheduled fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Injection {
    /// Its number in the whole schedule, which `--keep` uses.
    pub number: usize,
    /// When it starts, in microseconds of the run.
    pub at: u64,
    /// How long it lasts, in microseconds. For a crash, this is the time until the restart.
    pub lasts: u64,
    /// The kind of fault.
    pub fault: Fault,
    /// The affected node.
    pub target: Target,
    /// Determines all other choices, so that omitting one fault does not change the others.
    pub seed: u64,
}

/// The node that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The leader at that time, or the first node if there is none.
    Leader,
    /// The node at this position.
    Node(usize),
}

impl fmt::Display for Injection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { number, at, lasts, fault, target, .. } = self;
        let (at, lasts) = (*at as f64 / 1e6, *lasts as f64 / 1e6);
        write!(f, "#{number} at {at:.3} s: {} {target} for {lasts:.3} s", fault.name())
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leader => f.write_str("leader"),
            Self::Node(position) => write!(f, "n{}", position + 1),
        }
    }
}

/// Draws the faults for a cluster of `nodes` nodes until `end`, in microseconds. Some runs have few faults and others
/// many, because both find bugs.
pub(crate) fn draw(rng: &mut Rng, faults: &[(Fault, u32)], nodes: usize, end: u64) -> Vec<Injection> {
    let gap_ms = *rng.pick(&[200, 500, 500, 1000, 1000, 2000]);
    // Some runs have only a few kinds of faults, and so more combinations of these.
    let narrow = rng.chance(400);
    let all: Vec<u32> = faults.iter().map(|(_, weight)| *weight).collect();
    let some: Vec<u32> =
        all.iter().map(|weight| if narrow && rng.chance(600) { 0 } else { *weight }).collect();
    let weights = if some.iter().all(|weight| *weight == 0) { all } else { some };
    let mut injections = Vec::new();
    let mut at = 500_000;
    while at < end {
        at += rng.between(1, 2 * gap_ms * 1000);
        let Some(drawn) = rng.weighted(&weights) else { break };
        let (fault, _) = faults[drawn];
        let target =
            if rng.chance(450) { Target::Leader } else { Target::Node(rng.below(nodes as u64) as usize) };
        let lasts = duration(rng, fault);
        injections.push(Injection { number: injections.len(), at, lasts, fault, target, seed: rng.any() });
    }
    injections.retain(|injection| injection.at < end);
    injections
}

/// Short and long durations: close to an election timeout, and far above it.
fn duration(rng: &mut Rng, fault: Fault) -> u64 {
    let long = rng.chance(250);
    let (low, high) = match fault {
        Fault::Kill
        | Fault::PowerLoss
        | Fault::TornWrites
        | Fault::MidWrite
        | Fault::Blackout
        | Fault::Wipe
        | Fault::OldCopy => {
            if long {
                (1000, 6000)
            } else {
                (10, 1000)
            }
        }
        Fault::Transfer
        | Fault::Members
        | Fault::ClockJump
        | Fault::FailSync
        | Fault::FailWrite
        | Fault::Rot
        | Fault::WrongState => (100, 2000),
        _ if long => (1500, 6000),
        _ => (100, 1500),
    };
    rng.between(low * 1000, high * 1000)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nemesis::faults::FaultMix;

    #[test]
    fn a_seed_has_one_schedule_and_only_wanted_faults() {
        let mix = FaultMix::parse("crashes").unwrap();
        let draw = |seed| draw(&mut Rng::new(seed, 0), &mix.applicable(false, false), 5, 30_000_000);
        assert_eq!(draw(3), draw(3));
        assert_ne!(draw(3), draw(4));
        assert!(draw(3).iter().all(|injection| mix.has(injection.fault) && injection.at < 30_000_000));
        assert!(!draw(3).is_empty());
    }
}
