//! Plots: sequences of faults that lead to states which independent faults almost never reach.
//!
//! A plot consists of ordinary [`Injection`]s, so a failed run is shrunk and replayed as usual. A plot applies to each
//! protocol that has all of the plot's triggers.
//!
//! An *opening* is a plot that needs a healthy cluster, so openings come before all other faults. An *ambush* is a plot
//! that waits among the other faults until they bring about its trigger.

use consensusctl_core::simulation::Rng;
use consensusctl_scenario::FaultKind;
use consensusctl_scenario::FaultKind::{
    Clog, FullDisk, Isolate, Kill, Members, OldCopy, OneWay, PowerLoss, SlowSync, StallSync, Transfer,
    WrongState,
};

use super::schedule::{Injection, Target, trigger_delay};

/// When the first opening begins, in microseconds. A new cluster has a leader by then.
const FIRST_OPENING_US: u64 = 1_000_000;

/// The shortest time for which an opening has the cluster to itself, in microseconds.
const OPENING_US: u64 = 4_000_000;

/// The nodes that a fault of a plot hits.
#[derive(Clone, Copy)]
enum Victim {
    Leader,
    /// The node that leads after the first leader, if leaders follow the order of their ids.
    Second,
    /// A random node.
    Any,
    /// As many nodes as leave a majority even after the loss of one more node.
    Spares,
    /// The next node that reaches this trigger.
    Reaching(&'static str),
    /// The leader, when any node reaches this trigger.
    LeaderWhen(&'static str),
}

/// One fault of a plot.
struct Move {
    /// When the fault starts or begins to wait for its trigger, in milliseconds after the plot's start.
    after_ms: u64,
    fault: FaultKind,
    victim: Victim,
    lasts_ms: u64,
}

impl Move {
    const fn new(after_ms: u64, fault: FaultKind, victim: Victim, lasts_ms: u64) -> Self {
        Self { after_ms, fault, victim, lasts_ms }
    }

    const fn trigger(&self) -> Option<&'static str> {
        match self.victim {
            Victim::Reaching(trigger) | Victim::LeaderWhen(trigger) => Some(trigger),
            Victim::Leader | Victim::Second | Victim::Any | Victim::Spares => None,
        }
    }

    fn is_possible(&self, faults: &[(FaultKind, u32)], triggers: &[&'static str]) -> bool {
        is_enabled(faults, self.fault) && self.trigger().is_none_or(|trigger| triggers.contains(&trigger))
    }
}

/// Figure 8 of the Raft paper: a deposed leader returns, and its old entries replace the entries of its successor. The
/// successor then leads again, and reads both versions from its disk for a follower that was away.
const OLD_ENTRIES_RETURN: &[Move] = &[
    Move::new(0, Isolate, Victim::Reaching("a leader appends to a committed log"), 600),
    Move::new(0, Isolate, Victim::Spares, 3000),
    Move::new(0, Isolate, Victim::Reaching("a candidate becomes leader"), 1200),
    Move::new(600, Isolate, Victim::Reaching("a follower lacks the last entries of a past term"), 2000),
    Move::new(
        600,
        Transfer,
        Victim::Reaching("a server commits an entry that has replaced one of a later term"),
        100,
    ),
];

/// A leader is cut off with a new configuration, and restarts once that configuration is replaced.
const CONFIGURATION_IS_REPLACED: &[Move] = &[
    Move::new(0, Isolate, Victim::Reaching("a leader appends a configuration"), 700),
    Move::new(1, Members, Victim::Leader, 100),
    Move::new(1, Kill, Victim::Reaching("the replacement of a configuration becomes durable"), 200),
];

/// A leader with a stalled disk hands over, but is cut off.
const HANDOVER_FAILS: &[Move] = &[
    Move::new(0, StallSync, Victim::Leader, 2000),
    Move::new(0, Isolate, Victim::Reaching("a leader begins a handover"), 700),
];

/// A leader is cut off until a snapshot replaces its log, and loses power before its disk has discarded that log.
const LONG_LOG_IS_DISCARDED: &[Move] = &[
    Move::new(0, Isolate, Victim::Leader, 3500),
    Move::new(0, StallSync, Victim::Reaching(LAST_PIECE), 500),
    Move::new(0, PowerLoss, Victim::Reaching("a snapshot replaces a longer log"), 200),
];

/// A follower disappears with the first piece of a snapshot. The leader's log then grows by more than the whole state.
const RECEIVER_DISAPPEARS: &[Move] = &[
    Move::new(0, Isolate, Victim::Any, 3000),
    Move::new(2500, Isolate, Victim::Reaching(FIRST_PIECE), 9500),
];

/// A replica's log stalls while its snapshots go on. The replica then restarts, and hears of no stable checkpoint.
const SNAPSHOT_OVERTAKES_LOG: &[Move] = &[
    Move::new(0, StallSync, Victim::Reaching("a replica's durable CHECKPOINT becomes stable"), 2500),
    Move::new(0, PowerLoss, Victim::Reaching(SNAPSHOT_IS_AHEAD), 100),
    Move::new(0, Isolate, Victim::Reaching(SNAPSHOT_IS_AHEAD), 1000),
];

/// A replica falls behind, and its first source disappears. The replica then restarts with half of a state.
const SOURCE_DISAPPEARS: &[Move] = &[
    Move::new(0, Isolate, Victim::Any, 2000),
    Move::new(2000, Isolate, Victim::Reaching("a replica serves a piece of a state"), 1100),
    Move::new(3000, PowerLoss, Victim::Reaching("a replica has half of a state"), 200),
];

/// A replica falls behind. The members and the primary change while the replica fetches a state.
const TRANSFER_IS_OVERTAKEN: &[Move] = &[
    Move::new(0, Isolate, Victim::Any, 2000),
    Move::new(2000, Members, Victim::LeaderWhen("a replica begins to fetch a state"), 100),
    Move::new(2000, Isolate, Victim::Reaching("a replica serves a piece of a state"), 100),
    Move::new(2000, Isolate, Victim::Reaching("a replica has half of a state"), 600),
    Move::new(2000, Transfer, Victim::LeaderWhen("a replica installs a state"), 100),
];

/// The reports for a replica's reads are held back, across a restart of the replica and across a membership change.
const REPORTS_ARRIVE_LATE: &[Move] = &[
    Move::new(0, Clog, Victim::Leader, 700),
    Move::new(300, Kill, Victim::LeaderWhen("a replica begins a round of reads"), 20),
    Move::new(1500, Clog, Victim::Reaching("a replica begins a round of reads"), 700),
    Move::new(1600, Members, Victim::Leader, 100),
];

/// A primary is cut off with batches that nobody else has. The next primary later resigns, its successor is cut off,
/// and a replica restarts during that view change.
const SUCCESSOR_FAILS: &[Move] = &[
    Move::new(0, Isolate, Victim::Leader, 1100),
    Move::new(2000, Isolate, Victim::Reaching("a primary announces its view"), 1300),
    Move::new(2001, Transfer, Victim::Leader, 100),
    Move::new(2500, Kill, Victim::Reaching("a replica leaves its view"), 100),
];

/// A replica's state is damaged, and the repair is held up while the replica's callers keep reading.
const REPAIR_IS_SLOW: &[Move] = &[
    Move::new(0, WrongState, Victim::Any, 100),
    Move::new(0, Isolate, Victim::Reaching("a replica serves a piece of a state"), 100),
    Move::new(0, Transfer, Victim::LeaderWhen("a replica finds its state wrong"), 100),
];

/// The openings, each with its relative frequency. An opening that seldom succeeds is more frequent.
const OPENINGS: [(&[Move], u32); 11] = [
    (OLD_ENTRIES_RETURN, 4),
    (CONFIGURATION_IS_REPLACED, 1),
    (HANDOVER_FAILS, 1),
    (LONG_LOG_IS_DISCARDED, 2),
    (RECEIVER_DISAPPEARS, 2),
    (SNAPSHOT_OVERTAKES_LOG, 1),
    (SOURCE_DISAPPEARS, 1),
    (TRANSFER_IS_OVERTAKEN, 1),
    (REPORTS_ARRIVE_LATE, 1),
    (SUCCESSOR_FAILS, 1),
    (REPAIR_IS_SLOW, 2),
];

const SNAPSHOT_IS_AHEAD: &str = "a snapshot is ahead of a CHECKPOINT that is not stable on disk";
const FIRST_PIECE: &str = "a follower gets the first piece of a snapshot";
const PART_CONFIRMED: &str = "a follower has confirmed a part of a snapshot";
const LAST_PIECE: &str = "a follower gets the last piece of a snapshot";

const AMBUSHES: [&[Move]; 12] = [
    // A snapshot is resumed, loses its first pieces, becomes outdated, or loses its sender.
    &[Move::new(0, Isolate, Victim::Reaching(PART_CONFIRMED), 400)],
    &[Move::new(0, Kill, Victim::Reaching(PART_CONFIRMED), 100)],
    &[Move::new(0, Isolate, Victim::Reaching(FIRST_PIECE), 2000)],
    &[Move::new(0, Transfer, Victim::LeaderWhen(PART_CONFIRMED), 100)],
    // The messages of a new leader meet an installation.
    &[
        Move::new(0, Transfer, Victim::LeaderWhen(LAST_PIECE), 100),
        Move::new(0, Transfer, Victim::LeaderWhen(LAST_PIECE), 100),
        Move::new(0, Transfer, Victim::LeaderWhen(LAST_PIECE), 100),
    ],
    // A snapshot survives a crash, but the record that discards the log does not.
    &[
        Move::new(0, StallSync, Victim::Reaching(LAST_PIECE), 1000),
        Move::new(0, PowerLoss, Victim::Reaching("a follower installs a snapshot"), 200),
    ],
    // A leader hears its successor while its own last entries still wait for the disk.
    &[
        Move::new(0, StallSync, Victim::Leader, 1000),
        Move::new(0, OneWay, Victim::Reaching("a leader appends to a committed log"), 700),
    ],
    LONG_LOG_IS_DISCARDED,
    // A PBFT replica loses the messages of its transfer, and resumes at another peer or begins again.
    &[Move::new(0, Isolate, Victim::Reaching("a replica has half of a state"), 200)],
    &[Move::new(0, Isolate, Victim::Reaching("a replica begins to fetch a state"), 100)],
    // The log changes while records are read back.
    &[Move::new(0, SlowSync, Victim::Reaching("a leader reads entries back from its disk"), 1500)],
    // A leader's disk stays full for long enough to run out of segments.
    &[Move::new(0, FullDisk, Victim::Reaching("a leader appends to a committed log"), 8000)],
];

/// How many runs in a thousand have a given ambush.
const AMBUSH_PER_MILLE: u64 = 200;

const TURN_ENDS: &str = "a primary ends its turn";

/// The second primary is away when the first turn ends.
const SUCCESSOR_IS_AWAY: &[Move] = &[Move::new(3000, Isolate, Victim::Second, 5000)];

/// How many busy runs in a thousand begin with [`SUCCESSOR_IS_AWAY`].
const AWAY_PER_MILLE: u64 = 500;

/// What may happen at the end of a turn.
const HANDOVERS: [&[Move]; 8] = [
    &[],
    // The resignation is lost, forgotten or late.
    &[Move::new(0, Isolate, Victim::Reaching(TURN_ENDS), 700)],
    &[Move::new(0, PowerLoss, Victim::Reaching(TURN_ENDS), 200)],
    &[Move::new(0, StallSync, Victim::Reaching(TURN_ENDS), 700)],
    &[Move::new(0, Members, Victim::Reaching(TURN_ENDS), 100)],
    // The view change is interrupted.
    &[Move::new(0, Kill, Victim::Reaching("a replica leaves its view"), 100)],
    &[Move::new(0, Kill, Victim::Reaching("a primary announces its view"), 200)],
    &[Move::new(0, Isolate, Victim::Reaching("a primary announces its view"), 1300)],
];

/// Draws the plots of a run whose faults stop at the time `end`. Uses only the given `faults` and `triggers`.
///
/// Returns the faults of the plots, and the time at which the last opening is over. Half of the runs have openings,
/// which take up to a third of the time. A run that is too short for an opening has no ambush either.
pub(super) fn draw(
    rng: &mut Rng,
    faults: &[(FaultKind, u32)],
    triggers: &[&'static str],
    nodes: usize,
    end: u64,
) -> (Vec<Injection>, u64) {
    let is_possible = |step: &Move| step.is_possible(faults, triggers);
    let room = (end / 3).saturating_sub(FIRST_OPENING_US) / OPENING_US;
    let openings = if nodes >= 3 && rng.chance(500) { room } else { 0 };
    let mut injections = Vec::new();
    let mut over = 0;
    for _ in 0..openings {
        let start = FIRST_OPENING_US.max(over);
        let fits = |plot: &[Move]| plot.iter().all(is_possible) && start + length(plot) <= end / 3;
        let weights = OPENINGS.map(|(plot, weight)| if fits(plot) { weight } else { 0 });
        let Some(drawn) = rng.weighted(&weights) else { break };
        add(rng, OPENINGS[drawn].0, start, nodes, &mut injections);
        over = start + length(OPENINGS[drawn].0);
    }
    for plot in AMBUSHES {
        if room > 0 && plot.iter().all(is_possible) && rng.chance(AMBUSH_PER_MILLE) {
            let start = rng.between(over, end / 2);
            add(rng, plot, start, nodes, &mut injections);
        }
    }
    (injections, over)
}

/// Draws the plot that cuts off the node at position `node` again and again, so that the node must fetch states.
///
/// Returns the plot's faults, and the time at which the plot is over. The plot takes up to two thirds of the time until
/// `end`, when all faults stop.
pub(super) fn fall_behind(
    rng: &mut Rng,
    faults: &[(FaultKind, u32)],
    node: usize,
    end: u64,
) -> (Vec<Injection>, u64) {
    const ABSENCE_US: u64 = 3_500_000;
    const CATCH_UP_US: u64 = 1_500_000;
    const ROUND_US: u64 = CATCH_UP_US + ABSENCE_US;
    let rounds = if is_enabled(faults, Isolate) { 2 * end / 3 / ROUND_US } else { 0 };
    let isolation = |round: u64| Injection {
        number: round as usize,
        at: round * ROUND_US + CATCH_UP_US,
        trigger: None,
        lasts: ABSENCE_US,
        fault: Isolate,
        target: Target::Node(node),
        seed: rng.any(),
    };
    ((0..rounds).map(isolation).collect(), rounds * ROUND_US)
}

/// Draws the plot of a busy run: about one fault for each handover. Random faults would end most views before their
/// turns are over.
///
/// Returns the plot's faults, and the time at which the plot is over. The plot takes up to two thirds of the time until
/// `end`, when all faults stop.
pub(super) fn disturb_turns(
    rng: &mut Rng,
    faults: &[(FaultKind, u32)],
    triggers: &[&'static str],
    nodes: usize,
    end: u64,
) -> (Vec<Injection>, u64) {
    /// A little more than a turn among four replicas, in microseconds.
    const ROUND_US: u64 = 6_500_000;
    let rounds = 2 * end / 3 / ROUND_US;
    let mut injections = Vec::new();
    for round in 0..rounds {
        let plot =
            if round == 0 && rng.chance(AWAY_PER_MILLE) { SUCCESSOR_IS_AWAY } else { *rng.pick(&HANDOVERS) };
        if plot.iter().all(|step| step.is_possible(faults, triggers)) {
            add(rng, plot, round * ROUND_US, nodes, &mut injections);
        }
    }
    (injections, rounds * ROUND_US)
}

/// Usually appends a fault to `injections` that gives the node at position `node` an older copy of its disk.
///
/// The fault comes right after the openings, before random faults use up the cluster's tolerance.
pub(super) fn roll_back(
    rng: &mut Rng,
    faults: &[(FaultKind, u32)],
    node: usize,
    openings_end: u64,
    injections: &mut Vec<Injection>,
) {
    /// The other runs keep their tolerance for other faults.
    const ROLLBACK_PER_MILLE: u64 = 750;
    /// Short, so that the node's peers are probably still reachable at the restart.
    const ABSENCE_US: u64 = 100_000;
    if is_enabled(faults, OldCopy) && rng.chance(ROLLBACK_PER_MILLE) {
        injections.push(Injection {
            number: injections.len(),
            at: openings_end.max(FIRST_OPENING_US),
            trigger: None,
            lasts: ABSENCE_US,
            fault: OldCopy,
            target: Target::Node(node),
            seed: rng.any(),
        });
    }
}

fn is_enabled(faults: &[(FaultKind, u32)], kind: FaultKind) -> bool {
    faults.iter().any(|(fault, weight)| *fault == kind && *weight > 0)
}

/// How long `opening` has the cluster to itself, in microseconds.
fn length(opening: &[Move]) -> u64 {
    opening.iter().map(|step| (step.after_ms + step.lasts_ms) * 1000).fold(OPENING_US, u64::max)
}

/// Appends the faults of a plot that begins at the time `start` to `injections`.
fn add(rng: &mut Rng, plot: &[Move], start: u64, nodes: usize, injections: &mut Vec<Injection>) {
    for step in plot {
        let count = if matches!(step.victim, Victim::Spares) { nodes.saturating_sub(3) / 2 } else { 1 };
        let hits_leader = matches!(step.victim, Victim::Leader | Victim::LeaderWhen(_));
        let first = if matches!(step.victim, Victim::Second) { 1 } else { rng.below(nodes as u64) as usize };
        for node in first..first + count {
            injections.push(Injection {
                number: injections.len(),
                at: start + step.after_ms * 1000,
                trigger: step.trigger(),
                lasts: rng.between(step.lasts_ms * 900, step.lasts_ms * 1100),
                fault: step.fault,
                target: if hits_leader { Target::Leader } else { Target::Node(node % nodes) },
                seed: prompt_seed(rng),
            });
        }
    }
}

/// Draws a seed with which a fault follows its trigger without a delay.
fn prompt_seed(rng: &mut Rng) -> u64 {
    loop {
        let seed = rng.any();
        if trigger_delay(seed) == 0 {
            return seed;
        }
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::simulation::{Probe, ProbeKind};
    // The probes of a protocol exist only if its crate is linked.
    use consensusctl_pbft as _;
    use consensusctl_raft as _;

    use super::*;

    #[test]
    fn each_trigger_of_a_plot_exists() {
        let plots = OPENINGS.iter().map(|(plot, _)| *plot).chain(AMBUSHES).chain(HANDOVERS);
        for name in plots.flatten().filter_map(Move::trigger) {
            assert!(
                Probe::all().any(|probe| probe.name == name && probe.kind == ProbeKind::Trigger),
                "{name}"
            );
        }
    }
}
