//! Command lines for hints. A pasted command acts on the cluster that the message was about.
//!
//! Every hint that names a command of this program takes it from here. The command includes the cluster's name, because
//! other clusters may be running by then, and the state directory if it is not the default.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use consensusctl_core::text::{shell_path, shell_word};

use crate::{ClusterDir, DiskFault, KillSignal, LinkEffect, LinkFault, Request, StateDir};

impl StateDir {
    /// A command line of this program with these arguments, for clusters in this state directory.
    pub fn command(&self, args: impl Display) -> String {
        let mut line = format!("consensusctl {args}");
        if Self::new(None).as_ref() != Ok(self) {
            line.push_str(" --state-dir ");
            line.push_str(&shell_path(self.path()));
        }
        line
    }
}

impl ClusterDir {
    /// A command line of this program with these arguments, for this cluster.
    pub fn command(&self, args: impl Display) -> String {
        self.state_dir().command(format!("{args} --cluster {}", self.name()))
    }
}

impl Request {
    /// The subcommand and its arguments that do the same; `None` if there is no simple one.
    pub fn command(&self) -> Option<String> {
        let words = match self {
            Self::Kill { ids, signal: KillSignal::Kill } => format!("kill {}", list(ids)),
            Self::Kill { ids, signal: KillSignal::Term } => format!("kill --signal term {}", list(ids)),
            Self::Pause { ids } => format!("pause {}", list(ids)),
            Self::Resume { ids } => format!("resume {}", list(ids)),
            Self::Restart { ids, rolling } => {
                format!("cluster restart {}{}", list(ids), if *rolling { " --rolling" } else { "" })
            }
            Self::Partition(partition) if partition.is_healed() => "partition heal".to_owned(),
            Self::Partition(partition) => {
                let groups: Vec<String> = partition.groups.iter().map(list).collect();
                format!("partition {}", groups.join(" "))
            }
            Self::Link(LinkFault { from, to, kinds, effect }) => {
                let kinds: Vec<&str> = kinds.iter().map(String::as_str).collect();
                let only =
                    if kinds.is_empty() { String::new() } else { format!(" --kinds {}", kinds.join(",")) };
                format!("link set {} {}{only} {}", list(from), list(to), option_of(*effect))
            }
            Self::HealLinks => "link heal".to_owned(),
            Self::Disk { ids, fault } => {
                let fault = match fault {
                    DiskFault::Ok => "--heal".to_owned(),
                    DiskFault::Slow(by) => format!("--slow {}", time(*by)),
                    DiskFault::Stall => "--stall".to_owned(),
                    DiskFault::Fail => "--fail".to_owned(),
                    DiskFault::Full => "--full".to_owned(),
                };
                format!("disk {} {fault}", list(ids))
            }
            Self::SetAttack { ids, attack: None } => format!("byzantine clear {}", list(ids)),
            Self::SetAttack { ids, attack: Some(attack) } => {
                let attack_kind = attack
                    .attack_kind
                    .as_ref()
                    .map_or_else(String::new, |name| format!(" {}", shell_word(name)));
                format!("byzantine set {}{attack_kind}", list(ids))
            }
            Self::Info
            | Self::Page { .. }
            | Self::Upgrade { .. }
            | Self::AddNodes { .. }
            | Self::RemoveNodes { .. }
            | Self::Recover { .. }
            | Self::Down => return None,
        };
        Some(words)
    }
}

fn option_of(effect: LinkEffect) -> String {
    let share = |per_mille: u16| f64::from(per_mille) / 1000.0;
    match effect {
        LinkEffect::CUT => "--cut".to_owned(),
        LinkEffect::Lose(per_mille) => format!("--lose {}", share(per_mille)),
        LinkEffect::Delay { by_ms, jitter_ms: 0 } => format!("--delay {}", time(by_ms)),
        LinkEffect::Delay { by_ms, jitter_ms } => {
            format!("--delay {} --jitter {}", time(by_ms), time(jitter_ms))
        }
        LinkEffect::Duplicate(per_mille) => format!("--duplicate {}", share(per_mille)),
        LinkEffect::Reorder { per_mille, by_ms } => {
            format!("--reorder {} --by {}", share(per_mille), time(by_ms))
        }
        LinkEffect::Throttle(bytes) => format!("--throttle {bytes}"),
    }
}

fn list(ids: &BTreeSet<u64>) -> String {
    ids.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}

fn time(ms: u64) -> String {
    humantime::format_duration(Duration::from_millis(ms)).to_string().replace(' ', "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_names_the_cluster_and_any_state_directory_that_is_not_the_default() {
        let state = StateDir::new(Some("/srv/my clusters".into())).unwrap();
        let dir = state.cluster("lab").unwrap();
        assert_eq!(
            dir.command("cluster restart 3"),
            "consensusctl cluster restart 3 --cluster lab --state-dir '/srv/my clusters'"
        );
        if let Ok(state) = StateDir::new(None) {
            let dir = state.cluster("lab").unwrap();
            assert_eq!(dir.command("status"), "consensusctl status --cluster lab");
            assert_eq!(state.command("cluster list"), "consensusctl cluster list");
        }
    }
}
