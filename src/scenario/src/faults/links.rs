//! [`LinkFault`]: a fault of the links from some nodes to others, in one direction.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_core::text::joined;
use serde::{Deserialize, Serialize};

use crate::{Invalid, Result};

/// A fault of the links from some nodes to others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkFault {
    /// The ids of the sending nodes, which apply the fault.
    pub from: BTreeSet<NodeId>,
    /// The receivers. A node has no link to itself.
    pub to: BTreeSet<NodeId>,
    /// The types of messages affected, by their names in the protocol. If empty, all types.
    pub kinds: BTreeSet<String>,
    /// What happens to the affected messages.
    pub effect: LinkEffect,
}

/// The effect of a link fault on messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LinkEffect {
    /// Messages are lost with this probability, in thousandths.
    Lose(u16),
    /// Messages arrive late. With jitter, messages of the same type can overtake each other.
    Delay {
        /// The shortest delay, in milliseconds.
        by_ms: u64,
        /// The longest additional delay, in milliseconds.
        jitter_ms: u64,
    },
    /// Messages arrive twice with this probability, in thousandths.
    Duplicate(u16),
    /// Some messages are held back, so that later ones overtake them.
    Reorder {
        /// The probability that a message is held back, in thousandths.
        per_mille: u16,
        /// The delay, in milliseconds.
        by_ms: u64,
    },
    /// The most bytes per second on each stream.
    Throttle(u64),
}

/// The share that means all messages, in thousandths.
const ALL_PER_MILLE: u16 = 1000;

impl LinkEffect {
    /// No message arrives.
    pub const CUT: Self = Self::Lose(ALL_PER_MILLE);
}

impl LinkFault {
    /// Checks that the fault's links exist, and that its types of messages are among the `known` types of `protocol`.
    pub fn check(&self, protocol: &str, known: &[&str], members: &BTreeSet<NodeId>) -> Result<()> {
        if let Some(id) = self.from.union(&self.to).find(|id| !members.contains(id)) {
            return Err(Invalid::no_such_node(*id, members));
        }
        if !self.from.iter().any(|from| self.to.iter().any(|to| to != from)) {
            return Err(Invalid::new("a node has no link to itself: name two different nodes"));
        }
        match self.kinds.iter().find(|kind| !known.contains(&kind.as_str())) {
            None => Ok(()),
            Some(kind) => Err(Invalid::new(format!("{protocol} has no message type {kind}"))
                .hint(format!("its message types are {}", known.join(", ")))),
        }
    }

    /// Whether the fault affects the link from one node to another.
    pub fn affects(&self, from: NodeId, to: NodeId) -> bool {
        from != to && self.from.contains(&from) && self.to.contains(&to)
    }

    /// Adds this fault to `faults`. It replaces any fault with the same type of effect on the same messages and links.
    pub fn add_to(self, faults: &mut Vec<Self>) {
        let effect = |fault: &Self| std::mem::discriminant(&fault.effect);
        faults.retain(|other| {
            (&self.from, &self.to, &self.kinds, effect(&self))
                != (&other.from, &other.to, &other.kinds, effect(other))
        });
        faults.push(self);
    }
}

impl fmt::Display for LinkFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "from {} to {}: ", joined(&self.from), joined(&self.to))?;
        if !self.kinds.is_empty() {
            write!(f, "{} ", joined(&self.kinds))?;
        }
        write!(f, "{}", self.effect)
    }
}

impl fmt::Display for LinkEffect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let share = |per_mille: u16| f64::from(per_mille) / 10.0;
        let time = |ms: u64| humantime::format_duration(Duration::from_millis(ms)).to_string();
        match *self {
            Self::CUT => f.write_str("cut"),
            Self::Lose(per_mille) => write!(f, "{}% lost", share(per_mille)),
            Self::Delay { by_ms, jitter_ms: 0 } => write!(f, "delayed by {}", time(by_ms)),
            Self::Delay { by_ms, jitter_ms } => {
                write!(f, "delayed by {} to {}", time(by_ms), time(by_ms.saturating_add(jitter_ms)))
            }
            Self::Duplicate(per_mille) => write!(f, "{}% duplicated", share(per_mille)),
            Self::Reorder { per_mille, by_ms } => {
                write!(f, "{}% held back for {}", share(per_mille), time(by_ms))
            }
            Self::Throttle(bytes) => write!(f, "at most {bytes} bytes per second"),
        }
    }
}
