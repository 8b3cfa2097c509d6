//! The one list of fault names, for `sim --faults`, the step `random`, saved runs and reports.
//!
//! The options of `link`, `partition` and `disk` have their names from this list, too.

use FaultGroup::{Crashes, Disks, Links, Nodes, Partitions, Resources};

/// A kind of fault, without its nodes and parameters. The simulator can inject every kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// Links lose messages.
    Loss,
    /// Network links delay messages, by up to several seconds.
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
    /// A host can send only few bytes per second, to all of its peers together.
    NarrowUplink,
    /// A disk reads and writes only few bytes per second.
    NarrowDisk,
    /// All work of a node takes many times as long.
    SlowProcessor,
    /// A node runs only now and then, because other processes compete for its processor.
    StarvedProcessor,
}

/// Related kinds of faults, which a user can select with one name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultGroup {
    /// Faults that disturb the messages on a link.
    Links,
    /// Faults that cut links.
    Partitions,
    /// Faults that end a node's process.
    Crashes,
    /// Faults of running nodes, and actions of the operator.
    Nodes,
    /// Faults of a node's disk or data.
    Disks,
    /// Faults that leave a host little bandwidth or processor time.
    Resources,
}

/// What a name in a list of faults stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultName {
    /// One kind of fault.
    Kind(FaultKind),
    /// All kinds of faults in a group.
    Group(FaultGroup),
}

/// The name and group of each `FaultKind`, in the order of the variants.
///
/// Changing the order changes which faults the simulator picks for a given seed.
const KINDS: [(FaultKind, &str, FaultGroup); FaultKind::COUNT] = [
    (FaultKind::Loss, "loss", Links),
    (FaultKind::Delay, "delay", Links),
    (FaultKind::Duplicate, "duplicate", Links),
    (FaultKind::Reorder, "reorder", Links),
    (FaultKind::Halves, "halves", Partitions),
    (FaultKind::Isolate, "isolate", Partitions),
    (FaultKind::Bridge, "bridge", Partitions),
    (FaultKind::Ring, "ring", Partitions),
    (FaultKind::OneWay, "one-way", Partitions),
    (FaultKind::SeesAll, "sees-all", Partitions),
    (FaultKind::Clog, "clog", Links),
    (FaultKind::Kill, "kill", Crashes),
    (FaultKind::PowerLoss, "power-loss", Crashes),
    (FaultKind::TornWrites, "torn-writes", Crashes),
    (FaultKind::MidWrite, "mid-write", Crashes),
    (FaultKind::Blackout, "blackout", Crashes),
    (FaultKind::Pause, "pause", Nodes),
    (FaultKind::ClockRate, "clock-rate", Nodes),
    (FaultKind::ClockJump, "clock-jump", Nodes),
    (FaultKind::WallClock, "wall-clock", Nodes),
    (FaultKind::SlowSync, "slow-sync", Disks),
    (FaultKind::StallSync, "stall-sync", Disks),
    (FaultKind::FailSync, "fail-sync", Disks),
    (FaultKind::FailWrite, "fail-write", Disks),
    (FaultKind::FullDisk, "full-disk", Disks),
    (FaultKind::Rot, "rot", Disks),
    (FaultKind::Transfer, "transfer", Nodes),
    (FaultKind::Members, "members", Nodes),
    (FaultKind::Wipe, "wipe", Disks),
    (FaultKind::OldCopy, "old-copy", Disks),
    (FaultKind::WrongState, "wrong-state", Nodes),
    (FaultKind::StolenKey, "stolen-key", Nodes),
    (FaultKind::Backup, "backup", Nodes),
    (FaultKind::Recover, "recover", Nodes),
    (FaultKind::NarrowUplink, "narrow-uplink", Resources),
    (FaultKind::NarrowDisk, "narrow-disk", Resources),
    (FaultKind::SlowProcessor, "slow-processor", Resources),
    (FaultKind::StarvedProcessor, "starved-processor", Resources),
];

/// Alternative names for faults and groups of faults.
///
/// They match the words in the commands that inject the faults, such as `lose` in `link set --lose`.
const SYNONYMS: [(&str, FaultName); 9] = [
    ("lose", FaultName::Kind(FaultKind::Loss)),
    ("cut", FaultName::Kind(FaultKind::OneWay)),
    ("kill-all", FaultName::Kind(FaultKind::Blackout)),
    ("slow", FaultName::Kind(FaultKind::SlowSync)),
    ("stall", FaultName::Kind(FaultKind::StallSync)),
    ("fail", FaultName::Kind(FaultKind::FailSync)),
    ("full", FaultName::Kind(FaultKind::FullDisk)),
    ("partition", FaultName::Group(Partitions)),
    ("disk", FaultName::Group(Disks)),
];

impl FaultKind {
    /// The number of kinds of faults.
    pub const COUNT: usize = 38;

    /// All kinds of faults, in the order of the variants.
    pub fn all() -> [Self; Self::COUNT] {
        KINDS.map(|(kind, ..)| kind)
    }

    /// The fault's name on the command line and in reports.
    pub const fn name(self) -> &'static str {
        KINDS[self as usize].1
    }

    /// The kind of fault whose [name](Self::name) is `name`.
    pub fn named(name: &str) -> Option<Self> {
        Self::all().into_iter().find(|kind| kind.name() == name)
    }

    /// The group that the fault belongs to.
    pub const fn group(self) -> FaultGroup {
        KINDS[self as usize].2
    }
}

impl FaultGroup {
    /// All groups of faults.
    pub const ALL: [Self; 6] = [Links, Partitions, Crashes, Nodes, Disks, Resources];

    /// The group's name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Links => "links",
            Partitions => "partitions",
            Crashes => "crashes",
            Nodes => "nodes",
            Disks => "disks",
            Resources => "resources",
        }
    }
}

impl FaultName {
    /// Looks up the name of a kind of fault, the name of a group, or a synonym.
    pub fn parse(text: &str) -> Option<Self> {
        if let Some(kind) = FaultKind::named(text) {
            return Some(Self::Kind(kind));
        }
        if let Some(group) = FaultGroup::ALL.into_iter().find(|group| group.name() == text) {
            return Some(Self::Group(group));
        }
        SYNONYMS.into_iter().find(|(synonym, _)| *synonym == text).map(|(_, name)| name)
    }

    /// Whether the name stands for this kind of fault, or for the fault's group.
    pub fn includes(self, fault: FaultKind) -> bool {
        match self {
            Self::Kind(kind) => kind == fault,
            Self::Group(group) => group == fault.group(),
        }
    }

    /// Returns the name of the fault kind or fault group.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Kind(kind) => kind.name(),
            Self::Group(group) => group.name(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_listed_in_the_order_of_their_numbers() {
        for (number, kind) in FaultKind::all().into_iter().enumerate() {
            assert_eq!(kind as usize, number, "{}", kind.name());
        }
    }

    #[test]
    fn no_name_has_two_meanings() {
        let kinds = FaultKind::all().map(|kind| (kind.name(), FaultName::Kind(kind)));
        let groups = FaultGroup::ALL.map(|group| (group.name(), FaultName::Group(group)));
        for (text, meaning) in kinds.into_iter().chain(groups).chain(SYNONYMS) {
            assert_eq!(FaultName::parse(text), Some(meaning), "{text}");
        }
    }
}
