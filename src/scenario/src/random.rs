//! The step `random`: one random fault after another.

use std::time::Duration;

use clap::Args;
use consensusctl_core::NodeId;
use consensusctl_core::simulation::Rng;
use consensusctl_core::text::joined;

use crate::args::positive_duration;
use crate::faults::list;
use crate::{FaultGroup, FaultKind, FaultName, View};

#[derive(Clone, Debug, Args)]
pub(crate) struct RandomArgs {
    #[arg(value_name = "TIME", value_parser = positive_duration)]
    pub(crate) lasts: Duration,
    #[arg(long, value_parser = RandomFault::parse, value_delimiter = ',', default_value = "kill,pause,partitions,delay")]
    pub(crate) faults: Vec<RandomFault>,
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = positive_duration)]
    pub(crate) every: Duration,
}

/// A kind of fault that the scenario step `random` can inject.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RandomFault {
    Kill,
    KillAll,
    Pause,
    Partition,
    Cut,
    Delay,
    Lose,
    Disk,
}

/// The faults that a scenario's `random` step can inject, each paired with its name.
const SUPPORTED: [(FaultName, RandomFault); 8] = [
    (FaultName::Kind(FaultKind::Kill), RandomFault::Kill),
    (FaultName::Kind(FaultKind::Blackout), RandomFault::KillAll),
    (FaultName::Kind(FaultKind::Pause), RandomFault::Pause),
    (FaultName::Group(FaultGroup::Partitions), RandomFault::Partition),
    (FaultName::Kind(FaultKind::OneWay), RandomFault::Cut),
    (FaultName::Kind(FaultKind::Delay), RandomFault::Delay),
    (FaultName::Kind(FaultKind::Loss), RandomFault::Lose),
    (FaultName::Group(FaultGroup::Disks), RandomFault::Disk),
];

impl RandomFault {
    fn parse(text: &str) -> Result<Self, String> {
        let wanted = FaultName::parse(text);
        match SUPPORTED.into_iter().find(|(name, _)| Some(*name) == wanted) {
            Some((_, fault)) => Ok(fault),
            None => Err(format!("choose from {}", joined(SUPPORTED.map(|(name, _)| name.as_str())))),
        }
    }

    /// Generates scenario steps that inject a fault of this kind, end it, and let the cluster recover.
    ///
    /// `every` is the average total duration of the steps. Except with `KillAll`, up to `tolerated` nodes are picked as
    /// targets, and they include the leader at least half of the time.
    pub(crate) fn steps(self, view: &View, tolerated: usize, every: Duration, rng: &mut Rng) -> [String; 4] {
        let mut ids: Vec<NodeId> = view.ids().into_iter().collect();
        rng.shuffle(&mut ids);
        if rng.chance(500) {
            ids.sort_by_key(|id| Some(*id) != view.leader);
        }
        let some = list(ids.iter().take(rng.between(1, tolerated.max(1) as u64) as usize));
        let (begin, end) = match self {
            Self::Kill => (format!("kill {some}"), format!("cluster restart {some}")),
            Self::KillAll => ("kill all".to_owned(), "cluster restart all".to_owned()),
            Self::Pause => (format!("pause {some}"), format!("resume {some}")),
            Self::Partition => {
                let shape = if ids.len() > 2 && rng.chance(300) {
                    format!("--bridge {}", list(ids.last()))
                } else {
                    some
                };
                (format!("partition {shape}"), "partition heal".to_owned())
            }
            Self::Cut | Self::Delay | Self::Lose => {
                let links = if rng.chance(500) { format!("{some} all") } else { format!("all {some}") };
                let effect = match self {
                    Self::Cut => "--cut".to_owned(),
                    Self::Delay => format!("--delay {}ms", rng.pick(&[10, 50, 300])),
                    _ => format!("--lose {}", rng.pick(&["0.05", "0.3"])),
                };
                (format!("link set {links} {effect}"), "link heal".to_owned())
            }
            Self::Disk => (
                format!("disk {some} {}", rng.pick(&["--slow 100ms", "--stall"])),
                format!("disk {some} --heal"),
            ),
        };
        // The fault takes two thirds of the time.
        let mut wait = |thirds: u128| {
            format!("wait {}ms", 1 + rng.below(1 + (every.as_millis() * 2 * thirds / 3) as u64))
        };
        [begin, wait(2), end, wait(1)]
    }
}
