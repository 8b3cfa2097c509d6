//! The faults, and how often each is injected.

use consensusctl_core::text::joined;

/// A kind of fault that the simulator can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// Links lose messages.
    Loss,
    /// Links delay messages by up to seconds.
    Delay,
    /// Links deliver messages twice.
    Duplicate,
    /// Links deliver messages out of order.
    Reorder,
    /// The nodes are divided into two groups that cannot reach each other.
    Halves,
    /// One node is cut off from all others.
    Isolate,
    /// Two groups are connected only through one node, which belongs to both.
    Bridge,
    /// Each node is connected only to its two neighbours.
    Ring,
    /// Links between one node and some others work in only one direction.
    OneWay,
    /// One node is connected to all others, which are not connected to each other.
    SeesAll,
    /// One link holds back all messages for seconds, then delivers them.
    Clog,
    /// A process is killed. The operating system keeps what was written.
    Kill,
    /// A machine loses power, and all data that was not synced.
    PowerLoss,
    /// A machine loses power. Data that was not synced survives partly, torn and in any order.
    TornWrites,
    /// The power fails during one of the disk's next operations.
    MidWrite,
    /// All machines lose power at the same time.
    Blackout,
    /// A node stops for a while, then continues where it left off.
    Pause,
    /// A node's clock runs too fast or too slowly.
    ClockRate,
    /// A node's clock jumps forward.
    ClockJump,
    /// A node's wall clock is set wrongly, by seconds or by years, or correctly again.
    WallClock,
    /// Syncs are slow.
    SlowSync,
    /// Syncs do not return for seconds.
    StallSync,
    /// A sync fails, and its data is lost. The node stops.
    FailSync,
    /// A write fails halfway. The node stops.
    FailWrite,
    /// The disk is full.
    FullDisk,
    /// A durable byte changes. The node notices this when it restarts, and is lost permanently.
    Rot,
    /// The operator requests a leadership transfer.
    Transfer,
    /// The operator requests a membership change. Only for reconfigurable protocols.
    Members,
    /// A node loses its data, and comes back with an empty disk. Only for reconfigurable protocols.
    Wipe,
    /// A node's disk is replaced by an older copy. Only for reconfigurable protocols.
    OldCopy,
    /// The digest of a node's state at one checkpoint is wrong, as if the state were damaged in memory. Only under BFT:
    /// the other nodes can tell, and the node must notice and repair itself.
    WrongState,
    /// The clients' key is stolen and abused, until the operator replaces it. Only under BFT.
    StolenKey,
    /// The operator saves a backup. Some runs also begin with a restore.
    Backup,
    /// The operator recovers the data from copies of the disks, as after a blackout that some disks did not survive.
    Recover,
}

/// All faults in the order of their numbers, each with its name, its group on the command line and its default weight.
const FAULTS: [(Fault, &str, &str, u32); 34] = [
    (Fault::Loss, "loss", "links", 6),
    (Fault::Delay, "delay", "links", 6),
    (Fault::Duplicate, "duplicate", "links", 8),
    (Fault::Reorder, "reorder", "links", 6),
    (Fault::Halves, "halves", "partitions", 6),
    (Fault::Isolate, "isolate", "partitions", 8),
    (Fault::Bridge, "bridge", "partitions", 4),
    (Fault::Ring, "ring", "partitions", 4),
    (Fault::OneWay, "one-way", "partitions", 4),
    (Fault::SeesAll, "sees-all", "partitions", 4),
    (Fault::Clog, "clog", "links", 4),
    (Fault::Kill, "kill", "crashes", 8),
    (Fault::PowerLoss, "power-loss", "crashes", 8),
    (Fault::TornWrites, "torn-writes", "crashes", 8),
    (Fault::MidWrite, "mid-write", "crashes", 6),
    (Fault::Blackout, "blackout", "crashes", 2),
    (Fault::Pause, "pause", "nodes", 4),
    (Fault::ClockRate, "clock-rate", "nodes", 4),
    (Fault::ClockJump, "clock-jump", "nodes", 4),
    (Fault::WallClock, "wall-clock", "nodes", 4),
    (Fault::SlowSync, "slow-sync", "disks", 4),
    (Fault::StallSync, "stall-sync", "disks", 4),
    (Fault::FailSync, "fail-sync", "disks", 4),
    (Fault::FailWrite, "fail-write", "disks", 2),
    (Fault::FullDisk, "full-disk", "disks", 2),
    (Fault::Rot, "rot", "disks", 1),
    (Fault::Transfer, "transfer", "nodes", 6),
    (Fault::Members, "members", "nodes", 10),
    (Fault::Wipe, "wipe", "disks", 4),
    (Fault::OldCopy, "old-copy", "disks", 4),
    (Fault::WrongState, "wrong-state", "nodes", 4),
    (Fault::StolenKey, "stolen-key", "nodes", 2),
    (Fault::Backup, "backup", "nodes", 2),
    (Fault::Recover, "recover", "nodes", 4),
];

impl Fault {
    /// The fault's name on the command line and in reports.
    pub const fn name(self) -> &'static str {
        FAULTS[self as usize].1
    }

    pub(crate) fn named(name: &str) -> Option<Self> {
        FAULTS.into_iter().find(|(_, known, ..)| *known == name).map(|(fault, ..)| fault)
    }
}

/// How often each fault is injected, relative to the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultMix {
    weights: [u32; FAULTS.len()],
}

impl Default for FaultMix {
    fn default() -> Self {
        Self { weights: FAULTS.map(|(.., weight)| weight) }
    }
}

impl FaultMix {
    /// No faults at all.
    pub fn none() -> Self {
        Self { weights: [0; FAULTS.len()] }
    }

    /// Parses a list such as `crashes,loss=3,-torn-writes`. It contains names of faults or groups (`all`, `none`,
    /// `links`, `partitions`, `crashes`, `nodes`, `disks`), optionally with a weight, or with a minus to exclude them.
    /// A list that starts with a minus changes the default; any other list contains only what it names.
    pub fn parse(list: &str) -> Result<Self, String> {
        let items: Vec<&str> = list.split(',').map(str::trim).filter(|item| !item.is_empty()).collect();
        let changes_default =
            items.first().ok_or("the list is empty: use `none` for no faults")?.starts_with('-');
        let mut mix = if changes_default { Self::default() } else { Self::none() };
        for item in items {
            mix.apply(item)?;
        }
        Ok(mix)
    }

    fn apply(&mut self, item: &str) -> Result<(), String> {
        let (name, weight) = match (item.strip_prefix('-'), item.split_once('=')) {
            (Some(name), _) => (name, Some(0)),
            (None, Some((name, weight))) => {
                let weight = weight.parse().map_err(|_| format!("`{item}`: the weight is not a number"))?;
                (name, Some(weight))
            }
            (None, None) => (item, None),
        };
        if name == "none" {
            *self = Self::none();
            return Ok(());
        }
        let mut known = false;
        for ((_, fault, group, default), slot) in FAULTS.into_iter().zip(&mut self.weights) {
            if name == "all" || name == fault || name == group {
                *slot = weight.unwrap_or(default);
                known = true;
            }
        }
        if known { Ok(()) } else { Err(unknown(name)) }
    }

    /// Whether the fault may be injected.
    pub(crate) fn has(&self, fault: Fault) -> bool {
        self.weights[fault as usize] > 0
    }

    /// The faults that make sense for a protocol, and their weights. `byzantine` is whether it is a BFT protocol, and
    /// `changes` whether it is reconfigurable.
    pub(crate) fn applicable(&self, byzantine: bool, changes: bool) -> Vec<(Fault, u32)> {
        let weighted = FAULTS.into_iter().map(|(fault, ..)| fault).zip(self.weights);
        let makes_sense = |fault: &Fault| match fault {
            Fault::WrongState => byzantine,
            Fault::StolenKey => byzantine && changes,
            Fault::Members | Fault::Wipe | Fault::OldCopy => changes,
            _ => true,
        };
        weighted.filter(|(fault, _)| makes_sense(fault)).collect()
    }

    /// Whether there are no faults at all.
    pub(crate) fn is_none(&self) -> bool {
        self.weights.iter().all(|weight| *weight == 0)
    }
}

fn unknown(name: &str) -> String {
    format!(
        "there is no fault `{name}`: use all, none, a group (links, partitions, crashes, nodes, disks) or one of {}",
        joined(FAULTS.map(|(_, name, ..)| name))
    )
}

impl std::fmt::Display for FaultMix {
    /// The list from which [`FaultMix::parse`] makes this mix again.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if *self == Self::default() {
            return f.write_str("all");
        }
        let named = FAULTS.into_iter().zip(self.weights).filter(|(_, weight)| *weight > 0);
        let list: Vec<_> = named
            .map(
                |((_, name, _, default), weight)| {
                    if weight == default { name.to_owned() } else { format!("{name}={weight}") }
                },
            )
            .collect();
        f.write_str(if list.is_empty() { "none".to_owned() } else { list.join(",") }.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_listed_in_the_order_of_their_numbers() {
        for (number, (fault, ..)) in FAULTS.into_iter().enumerate() {
            assert_eq!(fault as usize, number, "{}", fault.name());
        }
    }

    #[test]
    fn lists_include_and_exclude() {
        let only = FaultMix::parse("partitions,loss=3").unwrap();
        assert!(only.has(Fault::Ring) && only.has(Fault::Loss) && !only.has(Fault::Kill));
        let without = FaultMix::parse("-crashes,-rot").unwrap();
        assert!(without.has(Fault::Pause) && !without.has(Fault::Kill) && !without.has(Fault::Rot));
        assert!(FaultMix::parse("rings").unwrap_err().contains("there is no fault `rings`"));
        assert_eq!(FaultMix::parse("none").unwrap(), FaultMix::none());
    }

    #[test]
    fn a_printed_mix_can_be_parsed_again() {
        for list in ["all", "none", "-crashes", "loss=3,ring", "disks,kill"] {
            let mix = FaultMix::parse(list).unwrap();
            assert_eq!(FaultMix::parse(&mix.to_string()).unwrap(), mix, "{list}");
        }
    }
}
