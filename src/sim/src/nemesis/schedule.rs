//! The schedule of a run's faults. It is determined in advance, so that a failed run can be repeated with fewer faults.

use std::fmt;

use consensusctl_core::simulation::Rng;
use consensusctl_scenario::{FaultGroup, FaultKind};

use super::plots;

/// A scheduled fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Injection {
    /// The fault's number in the whole schedule, which `--keep` uses.
    pub number: usize,
    /// When the fault starts, or begins to wait for its trigger, in microseconds of the run.
    pub at: u64,
    /// The [probe](consensusctl_core::simulation::Probe) that the fault waits for. The node that reaches the probe
    /// becomes the target, unless the fault targets the leader.
    pub trigger: Option<&'static str>,
    /// How long the fault lasts, in microseconds. For a crash, this is the time until the restart.
    pub lasts: u64,
    /// The kind of fault.
    pub fault: FaultKind,
    /// The affected node.
    pub target: Target,
    /// The seed of the fault's other random choices, so that omitting one fault does not change the other faults.
    pub seed: u64,
}

/// The node that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The leader when the fault starts, or the first node if there is none.
    Leader,
    /// The node with this zero-based index.
    Node(usize),
}

impl fmt::Display for Injection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { number, at, lasts, fault, target, trigger, .. } = self;
        let at = *at as f64 / 1e6;
        let lasts = *lasts as f64 / 1e6;
        match trigger {
            None => write!(f, "#{number} at {at:.3} s")?,
            Some(trigger) => write!(f, "#{number} after {at:.3} s, when {trigger}")?,
        }
        write!(f, ": {} {target} for {lasts:.3} s", fault.name())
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

/// The faults that take effect at once. Only these can be timed to start when a node reaches a certain branch in the
/// code.
const SUDDEN: [FaultKind; 13] = [
    FaultKind::Isolate,
    FaultKind::Halves,
    FaultKind::OneWay,
    FaultKind::Clog,
    FaultKind::Kill,
    FaultKind::PowerLoss,
    FaultKind::TornWrites,
    FaultKind::MidWrite,
    FaultKind::Pause,
    FaultKind::StallSync,
    FaultKind::Transfer,
    FaultKind::Members,
    FaultKind::OldCopy,
];

/// How long after its trigger the fault with this seed starts, in microseconds.
pub(super) fn trigger_delay(seed: u64) -> u64 {
    *Rng::new(seed, 3).pick(&[0, 0, 500, 3_000, 20_000])
}

/// What the [plots] of a run aim at.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Focus {
    /// The run has random openings and ambushes.
    General,
    /// In addition to the general plots, the node at this position may get an older copy of its disk.
    OldCopy(usize),
    /// The node at this position falls behind again and again.
    Laggard(usize),
    /// The leaders take turns, and faults hit the handovers.
    Turns,
}

/// Draws a random schedule of faults for a cluster of `nodes` nodes, up to the time `end` in microseconds.
///
/// Some runs have few faults and others many, because both kinds find bugs. Three runs in four get additional faults,
/// which start when a node reaches one of the marked code branches in `triggers`. Some runs also have [plots].
pub(crate) fn draw(
    rng: &mut Rng,
    faults: &[(FaultKind, u32)],
    triggers: &[&'static str],
    nodes: usize,
    focus: Focus,
    end: u64,
) -> Vec<Injection> {
    let gap_ms = *rng.pick(&[200, 500, 500, 1000, 1000, 2000]);
    let timed = theme(rng, faults.iter().map(|(_, weight)| *weight));
    let sudden = theme(rng, faults.iter().map(|(fault, weight)| u32::from(SUDDEN.contains(fault)) * weight));
    // Plots have their own random numbers, so that a new plot changes only the runs that have plots.
    let mut plot_rng = Rng::new(rng.clone().any(), 4);
    let (mut injections, openings_end) = match focus {
        Focus::Laggard(node) => plots::fall_behind(&mut plot_rng, faults, node, end),
        Focus::Turns => plots::disturb_turns(&mut plot_rng, faults, triggers, nodes, end),
        Focus::General | Focus::OldCopy(_) => plots::draw(&mut plot_rng, faults, triggers, nodes, end),
    };
    if let Focus::OldCopy(node) = focus {
        plots::roll_back(&mut plot_rng, faults, node, openings_end, &mut injections);
    }
    let mut triggers = triggers.to_vec();
    rng.shuffle(&mut triggers);
    triggers.truncate(*rng.pick(&[0, 2, 3, 6]));
    let mut at = openings_end.max(500_000);
    while at < end {
        at += rng.between(1, 2 * gap_ms * 1000);
        let trigger = (!triggers.is_empty() && rng.chance(400)).then(|| *rng.pick(&triggers));
        for (weights, trigger) in [(&timed, None)].into_iter().chain(trigger.map(|_| (&sudden, trigger))) {
            let Some(drawn) = rng.weighted(weights) else { continue };
            let number = injections.len();
            let (fault, _) = faults[drawn];
            let target =
                if rng.chance(450) { Target::Leader } else { Target::Node(rng.below(nodes as u64) as usize) };
            let lasts = duration(rng, fault);
            injections.push(Injection { number, at, trigger, lasts, fault, target, seed: rng.any() });
        }
    }
    injections.retain(|injection| injection.at < end);
    injections
}

/// Draws the weights of the kinds of faults for one run, starting from their `usual` weights.
///
/// Up to three kinds become much more frequent. In some runs, most other kinds are disabled. The mix is skewed because
/// evenly mixed faults cancel each other's effects (Groce et al., "Swarm Testing", 2012).
fn theme(rng: &mut Rng, usual: impl Iterator<Item = u32>) -> Vec<u32> {
    let usual: Vec<u32> = usual.collect();
    let left_out = *rng.pick(&[0, 0, 600]);
    let mut weights: Vec<u32> =
        usual.iter().map(|weight| if rng.chance(left_out) { 0 } else { *weight }).collect();
    let factor = *rng.pick(&[3, 10, 20]);
    for _ in 0..rng.between(1, 3) {
        rng.weighted(&usual).inspect(|&drawn| weights[drawn] = usual[drawn].saturating_mul(factor));
    }
    weights
}

/// Draws how long a fault lasts, in microseconds. Some durations are close to an election timeout, and some far above.
fn duration(rng: &mut Rng, fault: FaultKind) -> u64 {
    let long = rng.chance(250);
    let (low, high) = match fault {
        FaultKind::Kill
        | FaultKind::PowerLoss
        | FaultKind::TornWrites
        | FaultKind::MidWrite
        | FaultKind::Blackout
        | FaultKind::Wipe
        | FaultKind::OldCopy => {
            if long {
                (1000, 6000)
            } else {
                (10, 1000)
            }
        }
        FaultKind::Transfer
        | FaultKind::Members
        | FaultKind::ClockJump
        | FaultKind::FailSync
        | FaultKind::FailWrite
        | FaultKind::Rot
        | FaultKind::WrongState => (100, 2000),
        // Queues need time to grow.
        _ if fault.group() == FaultGroup::Resources => (1000, 12_000),
        _ if long => (1500, 6000),
        _ => (100, 1500),
    };
    rng.between(low * 1000, high * 1000)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::FaultMix;

    #[test]
    fn a_seed_has_one_schedule_and_only_wanted_faults() {
        let mix = FaultMix::parse("crashes").unwrap();
        let draw = |seed| {
            draw(
                &mut Rng::new(seed, 0),
                &mix.applicable(false, false),
                &["it rains"],
                5,
                Focus::General,
                30_000_000,
            )
        };
        assert_eq!(draw(3), draw(3));
        assert_ne!(draw(3), draw(4));
        assert!(draw(3).iter().all(|injection| mix.has(injection.fault) && injection.at < 30_000_000));
        assert_ne!(draw(3), []);
    }
}
