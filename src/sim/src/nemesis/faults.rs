//! The faults, and how often each is injected.

use serde::Serialize;

/// A fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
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
    /// The operator requests another leader.
    Transfer,
    /// The operator requests other members. Only for protocols whose members can change.
    Members,
    /// A node loses its data, and comes back with an empty disk. Only for protocols whose members can change.
    Wipe,
    /// A node's disk is replaced by an older copy. Only for protocols whose members can change.
    OldCopy,
    /// The digest of a node's state at one checkpoint is wrong, as if the state were damaged in memory. Only for
    /// protocols that tolerate lies: the other nodes can tell, and the node must notice and repair itself.
    WrongState,
}

impl Fault {
    /// All faults.
    pub const ALL: [Self; 30] = [
        Self::Loss,
        Self::Delay,
        Self::Duplicate,
        Self::Reorder,
        Self::Halves,
        Self::Isolate,
        Self::Bridge,
        Self::Ring,
        Self::OneWay,
        Self::SeesAll,
        Self::Clog,
        Self::Kill,
        Self::PowerLoss,
        Self::TornWrites,
        Self::MidWrite,
        Self::Blackout,
        Self::Pause,
        Self::ClockRate,
        Self::ClockJump,
        Self::SlowSync,
        Self::StallSync,
        Self::FailSync,
        Self::FailWrite,
        Self::FullDisk,
        Self::Rot,
        Self::Transfer,
        Self::Members,
        Self::Wipe,
        Self::OldCopy,
        Self::WrongState,
    ];

    /// The fault's name on the command line and in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Loss => "loss",
            Self::Delay => "delay",
            Self::Duplicate => "duplicate",
            Self::Reorder => "reorder",
            Self::Halves => "halves",
            Self::Isolate => "isolate",
            Self::Bridge => "bridge",
            Self::Ring => "ring",
            Self::OneWay => "one-way",
            Self::SeesAll => "sees-all",
            Self::Clog => "clog",
            Self::Kill => "kill",
            Self::PowerLoss => "power-loss",
            Self::TornWrites => "torn-writes",
            Self::MidWrite => "mid-write",
            Self::Blackout => "blackout",
            Self::Pause => "pause",
            Self::ClockRate => "clock-rate",
            Self::ClockJump => "clock-jump",
            Self::SlowSync => "slow-sync",
            Self::StallSync => "stall-sync",
            Self::FailSync => "fail-sync",
            Self::FailWrite => "fail-write",
            Self::FullDisk => "full-disk",
            Self::Rot => "rot",
            Self::Transfer => "transfer",
            Self::Members => "members",
            Self::Wipe => "wipe",
            Self::OldCopy => "old-copy",
            Self::WrongState => "wrong-state",
        }
    }

    /// The group that selects several faults on the command line.
    const fn group(self) -> &'static str {
        match self {
            Self::Loss | Self::Delay | Self::Duplicate | Self::Reorder | Self::Clog => "links",
            Self::Halves | Self::Isolate | Self::Bridge | Self::Ring | Self::OneWay | Self::SeesAll => {
                "partitions"
            }
            Self::Kill | Self::PowerLoss | Self::TornWrites | Self::MidWrite | Self::Blackout => "crashes",
            Self::Pause
            | Self::ClockRate
            | Self::ClockJump
            | Self::Transfer
            | Self::Members
            | Self::WrongState => "nodes",
            Self::SlowSync
            | Self::StallSync
            | Self::FailSync
            | Self::FailWrite
            | Self::FullDisk
            | Self::Wipe
            | Self::OldCopy
            | Self::Rot => "disks",
        }
    }

    const fn default_weight(self) -> u32 {
        match self {
            Self::Kill | Self::PowerLoss | Self::TornWrites | Self::Isolate | Self::Duplicate => 8,
            Self::MidWrite | Self::Halves | Self::Loss | Self::Delay | Self::Reorder | Self::Transfer => 6,
            Self::Rot => 1,
            Self::Blackout | Self::FullDisk | Self::FailWrite => 2,
            _ => 4,
        }
    }
}

/// How often each fault is injected, relative to the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultMix {
    weights: [u32; Fault::ALL.len()],
}

impl Default for FaultMix {
    fn default() -> Self {
        Self { weights: Fault::ALL.map(Fault::default_weight) }
    }
}

impl FaultMix {
    /// No faults at all.
    pub fn none() -> Self {
        Self { weights: [0; Fault::ALL.len()] }
    }

    /// Parses a list such as `crashes,loss=3,-torn-writes`. It contains names of faults or groups (`all`, `none`,
    /// `links`, `partitions`, `crashes`, `nodes`, `disks`), optionally with a weight, or with a minus to exclude them.
    /// A list that starts with a minus changes the default; any other list contains only what it names.
    pub fn parse(list: &str) -> Result<Self, String> {
        let items: Vec<&str> = list.split(',').map(str::trim).filter(|item| !item.is_empty()).collect();
        let changes_default = items.first().is_some_and(|item| item.starts_with('-'));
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
        for (fault, slot) in Fault::ALL.into_iter().zip(&mut self.weights) {
            if name == "all" || name == fault.name() || name == fault.group() {
                *slot = weight.unwrap_or(fault.default_weight());
                known = true;
            }
        }
        if known { Ok(()) } else { Err(unknown(name)) }
    }

    /// Whether the fault may be injected.
    pub fn has(&self, fault: Fault) -> bool {
        self.weights[fault as usize] > 0
    }

    /// The faults that make sense for a protocol, and their weights. `lies` is whether it tolerates lies, and `changes`
    /// whether its members can change.
    pub(crate) fn of_interest(&self, lies: bool, changes: bool) -> Vec<(Fault, u32)> {
        let weighted = Fault::ALL.into_iter().zip(self.weights);
        let makes_sense = |fault: &Fault| match fault {
            Fault::WrongState => lies,
            Fault::Members | Fault::Wipe | Fault::OldCopy => changes,
            _ => true,
        };
        weighted.filter(|(fault, _)| makes_sense(fault)).collect()
    }

    /// Whether there are no faults at all.
    pub fn is_none(&self) -> bool {
        self.weights.iter().all(|weight| *weight == 0)
    }
}

fn unknown(name: &str) -> String {
    let names: Vec<_> = Fault::ALL.iter().map(|fault| fault.name()).collect();
    format!(
        "there is no fault `{name}`: use all, none, a group (links, partitions, crashes, nodes, disks) or one of {}",
        names.join(", ")
    )
}

impl std::fmt::Display for FaultMix {
    /// The list from which [`FaultMix::parse`] makes this mix again.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if *self == Self::default() {
            return f.write_str("all");
        }
        let named = Fault::ALL.iter().zip(&self.weights).filter(|(_, weight)| **weight > 0);
        let list: Vec<_> = named
            .map(|(fault, weight)| {
                let usual = *weight == fault.default_weight();
                if usual { fault.name().to_owned() } else { format!("{}={weight}", fault.name()) }
            })
            .collect();
        f.write_str(if list.is_empty() { "none".to_owned() } else { list.join(",") }.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_listed_in_the_order_of_their_numbers() {
        for (number, fault) in Fault::ALL.into_iter().enumerate() {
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
