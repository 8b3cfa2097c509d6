//! [`FaultMix`]: how often the simulator injects each kind of fault.

use consensusctl_core::text::joined;
use consensusctl_scenario::{FaultGroup, FaultKind, FaultName};

/// How often a fault is injected by default, relative to the other faults.
const fn default_weight(fault: FaultKind) -> u32 {
    match fault {
        FaultKind::Rot => 1,
        FaultKind::Blackout
        | FaultKind::FailWrite
        | FaultKind::FullDisk
        | FaultKind::StolenKey
        | FaultKind::Backup => 2,
        FaultKind::Bridge
        | FaultKind::Ring
        | FaultKind::OneWay
        | FaultKind::SeesAll
        | FaultKind::Clog
        | FaultKind::Pause
        | FaultKind::ClockRate
        | FaultKind::ClockJump
        | FaultKind::WallClock
        | FaultKind::SlowSync
        | FaultKind::StallSync
        | FaultKind::FailSync
        | FaultKind::Wipe
        | FaultKind::OldCopy
        | FaultKind::WrongState
        | FaultKind::Recover
        | FaultKind::NarrowUplink
        | FaultKind::NarrowDisk
        | FaultKind::SlowProcessor
        | FaultKind::StarvedProcessor => 4,
        FaultKind::Loss
        | FaultKind::Delay
        | FaultKind::Reorder
        | FaultKind::Halves
        | FaultKind::MidWrite
        | FaultKind::Transfer => 6,
        FaultKind::Duplicate
        | FaultKind::Isolate
        | FaultKind::Kill
        | FaultKind::PowerLoss
        | FaultKind::TornWrites => 8,
        FaultKind::Members => 10,
    }
}

/// How often each fault is injected, relative to the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultMix {
    weights: [u32; FaultKind::COUNT],
}

impl Default for FaultMix {
    fn default() -> Self {
        Self { weights: FaultKind::all().map(default_weight) }
    }
}

impl FaultMix {
    /// No faults at all.
    pub fn none() -> Self {
        Self { weights: [0; FaultKind::COUNT] }
    }

    /// Parses a list such as `crashes,loss=3,-torn-writes`. It contains names of faults or groups (`all`, `none`,
    /// `links`, `partitions`, `crashes`, `nodes`, `disks`, `resources`), optionally with a weight, or with a minus to
    /// exclude them. `all` is the default.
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
        let selected = match name {
            "all" => None,
            _ => Some(FaultName::parse(name).ok_or_else(|| unknown(name))?),
        };
        for fault in FaultKind::all() {
            if selected.is_none_or(|name| name.includes(fault)) {
                self.weights[fault as usize] = weight.unwrap_or(default_weight(fault));
            }
        }
        Ok(())
    }

    /// Whether the fault may be injected.
    pub(crate) fn has(&self, fault: FaultKind) -> bool {
        self.weights[fault as usize] > 0
    }

    /// The faults that make sense for a protocol, and their weights. `byzantine` is whether it is a BFT protocol, and
    /// `changes` whether it is reconfigurable.
    pub(crate) fn applicable(&self, byzantine: bool, changes: bool) -> Vec<(FaultKind, u32)> {
        let weighted = FaultKind::all().into_iter().zip(self.weights);
        let makes_sense = |fault: &FaultKind| match fault {
            FaultKind::WrongState => byzantine,
            FaultKind::StolenKey => byzantine && changes,
            FaultKind::Members | FaultKind::Wipe | FaultKind::OldCopy => changes,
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
        "there is no fault `{name}`: use all, none, a group ({}) or one of {}",
        joined(FaultGroup::ALL.map(FaultGroup::name)),
        joined(FaultKind::all().map(FaultKind::name))
    )
}

impl std::fmt::Display for FaultMix {
    /// The list from which [`FaultMix::parse`] makes this mix again.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if *self == Self::default() {
            return f.write_str("all");
        }
        let mut list = Vec::new();
        for (fault, weight) in FaultKind::all().into_iter().zip(self.weights) {
            if weight == default_weight(fault) {
                list.push(fault.name().to_owned());
            } else if weight > 0 {
                list.push(format!("{}={weight}", fault.name()));
            }
        }
        f.write_str(if list.is_empty() { "none".to_owned() } else { list.join(",") }.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_include_and_exclude() {
        let only = FaultMix::parse("partitions,loss=3").unwrap();
        assert!(only.has(FaultKind::Ring) && only.has(FaultKind::Loss) && !only.has(FaultKind::Kill));
        let without = FaultMix::parse("-crashes,-rot").unwrap();
        assert!(
            without.has(FaultKind::Pause) && !without.has(FaultKind::Kill) && !without.has(FaultKind::Rot)
        );
        assert!(FaultMix::parse("rings").unwrap_err().contains("there is no fault `rings`"));
        assert_eq!(FaultMix::parse("none").unwrap(), FaultMix::none());
    }

    #[test]
    fn the_default_has_every_fault() {
        assert_eq!(FaultMix::parse("all").unwrap(), FaultMix::default());
        assert!(FaultKind::all().into_iter().all(|fault| FaultMix::default().has(fault)));
        assert_eq!(FaultMix::parse("resources,none").unwrap(), FaultMix::none());
    }

    #[test]
    fn a_printed_mix_can_be_parsed_again() {
        for list in ["all", "none", "-crashes", "loss=3,ring", "disks,kill", "-resources"] {
            let mix = FaultMix::parse(list).unwrap();
            assert_eq!(FaultMix::parse(&mix.to_string()).unwrap(), mix, "{list}");
        }
    }
}
