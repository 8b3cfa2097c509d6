//! [`LinkFault`]: a fault of the links from some nodes to others, in one direction.
//!
//! The sending node applies the fault to its messages ([`LinkFaults`](consensusctl_net::transport::LinkFaults)). So a
//! fault affects open connections, and can be limited to one direction and to certain types of messages. A
//! [`Partition`](crate::Partition) is separate, and both ends enforce it.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_core::text::joined;
use consensusctl_net::transport::{Direction, Effect, Rule};
use consensusctl_server::registry::Entry;
use serde::{Deserialize, Serialize};

use super::no_such_node;
use crate::{Error, Result};

/// A fault of the links from some nodes to others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkFault {
    /// The ids of the sending nodes, which apply the fault.
    pub from: BTreeSet<u64>,
    /// The receivers. A node has no link to itself.
    pub to: BTreeSet<u64>,
    /// The types of messages affected, by their names in the protocol. If empty, all types.
    pub kinds: BTreeSet<String>,
    /// What happens to these messages.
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
        /// The probability, in thousandths.
        per_mille: u16,
        /// The delay, in milliseconds.
        by_ms: u64,
    },
    /// The most bytes per second on each stream.
    Throttle(u64),
}

/// All messages, in thousandths.
const ALL: u16 = 1000;

impl LinkEffect {
    /// No message arrives.
    pub const CUT: Self = Self::Lose(ALL);
}

impl From<LinkEffect> for Effect {
    fn from(effect: LinkEffect) -> Self {
        let probability = |per_mille: u16| f64::from(per_mille) / f64::from(ALL);
        match effect {
            LinkEffect::Lose(per_mille) => Self::Drop(probability(per_mille)),
            LinkEffect::Delay { by_ms, jitter_ms } => {
                Self::Delay { by: Duration::from_millis(by_ms), jitter: Duration::from_millis(jitter_ms) }
            }
            LinkEffect::Duplicate(per_mille) => Self::Duplicate(probability(per_mille)),
            LinkEffect::Reorder { per_mille, by_ms } => {
                Self::Reorder { probability: probability(per_mille), by: Duration::from_millis(by_ms) }
            }
            LinkEffect::Throttle(bytes_per_second) => Self::Throttle { bytes_per_second },
        }
    }
}

impl From<Effect> for LinkEffect {
    fn from(effect: Effect) -> Self {
        let per_mille = |probability: f64| (probability * f64::from(ALL)).round() as u16;
        let ms = |time: Duration| time.as_millis() as u64;
        match effect {
            Effect::Drop(probability) => Self::Lose(per_mille(probability)),
            Effect::Delay { by, jitter } => Self::Delay { by_ms: ms(by), jitter_ms: ms(jitter) },
            Effect::Duplicate(probability) => Self::Duplicate(per_mille(probability)),
            Effect::Reorder { probability, by } => {
                Self::Reorder { per_mille: per_mille(probability), by_ms: ms(by) }
            }
            Effect::Throttle { bytes_per_second } => Self::Throttle(bytes_per_second),
        }
    }
}

impl LinkFault {
    /// The fault that a rule of node `id` stands for.
    pub(crate) fn of_rule(id: u64, rule: Rule, members: &BTreeSet<u64>) -> Self {
        let to = rule.peer.map_or_else(|| members.clone(), |peer| [peer.0].into());
        Self { from: [id].into(), to, kinds: rule.kind.into_iter().collect(), effect: rule.effect.into() }
    }

    /// Checks that the links and types of messages exist.
    pub fn check(&self, entry: &Entry, members: &BTreeSet<u64>) -> Result<()> {
        if let Some(id) = self.from.union(&self.to).find(|id| !members.contains(id)) {
            return Err(no_such_node(*id, members));
        }
        if !self.from.iter().any(|from| self.to.iter().any(|to| to != from)) {
            return Err(Error::usage("a node has no link to itself: name two different nodes"));
        }
        let known: Vec<&str> = entry.message_kinds.iter().map(|kind| kind.name).collect();
        match self.kinds.iter().find(|kind| !known.contains(&kind.as_str())) {
            None => Ok(()),
            Some(kind) => Err(Error::usage(format!("{} has no message type {kind}", entry.name))
                .hint(format!("its message types are {}", known.join(", ")))),
        }
    }

    /// The rules for messages sent by node `id`.
    pub(crate) fn rules(&self, id: u64) -> impl Iterator<Item = Rule> {
        let peers = self.to.iter().filter(move |peer| self.from.contains(&id) && **peer != id);
        let kinds: Vec<Option<String>> =
            if self.kinds.is_empty() { vec![None] } else { self.kinds.iter().cloned().map(Some).collect() };
        peers.flat_map(move |peer| {
            kinds.clone().into_iter().map(move |kind| Rule {
                peer: Some(NodeId(*peer)),
                direction: Some(Direction::Out),
                kind,
                effect: self.effect.into(),
            })
        })
    }

    /// Whether this replaces another fault: both have the same type of effect on the same messages and links.
    fn replaces(&self, other: &Self) -> bool {
        let effect = |fault: &Self| std::mem::discriminant(&fault.effect);
        (&self.from, &self.to, &self.kinds, effect(self))
            == (&other.from, &other.to, &other.kinds, effect(other))
    }
}

/// The rules of all these faults for messages sent by node `id`.
pub(crate) fn rules_of(faults: &[LinkFault], id: u64) -> Vec<Rule> {
    faults.iter().flat_map(|fault| fault.rules(id)).collect()
}

/// Adds a fault, and removes the one that it replaces, if any.
pub(crate) fn add(faults: &mut Vec<LinkFault>, fault: LinkFault) {
    faults.retain(|other| !fault.replaces(other));
    faults.push(fault);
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

#[cfg(test)]
mod tests {
    use consensusctl_protocols::{pbft, raft};

    use super::*;

    fn fault(from: &[u64], to: &[u64], kinds: &[&str], effect: LinkEffect) -> LinkFault {
        let ids = |ids: &[u64]| ids.iter().copied().collect();
        let kinds = kinds.iter().map(|kind| (*kind).to_owned()).collect();
        LinkFault { from: ids(from), to: ids(to), kinds, effect }
    }

    #[test]
    fn each_sender_gets_the_rules_for_its_own_links_and_none_for_itself() {
        let faults = [
            fault(&[1, 2], &[1, 2, 3], &[], LinkEffect::CUT),
            fault(&[1], &[3], &["AppendEntries", "PreVote"], LinkEffect::Duplicate(500)),
        ];
        let rule = |peer, kind: Option<&str>, effect| Rule {
            peer: Some(NodeId(peer)),
            direction: Some(Direction::Out),
            kind: kind.map(str::to_owned),
            effect,
        };
        let twice = Effect::Duplicate(0.5);
        let expected = [
            rule(2, None, Effect::Drop(1.0)),
            rule(3, None, Effect::Drop(1.0)),
            rule(3, Some("AppendEntries"), twice),
            rule(3, Some("PreVote"), twice),
        ];
        assert_eq!(rules_of(&faults, 1), expected);
        assert_eq!(
            rules_of(&faults, 2),
            [rule(1, None, Effect::Drop(1.0)), rule(3, None, Effect::Drop(1.0))]
        );
        assert_eq!(rules_of(&faults, 3), []);
    }

    #[test]
    fn faults_accumulate_but_replace_those_of_the_same_type_on_the_same_links() {
        let mut faults = Vec::new();
        add(&mut faults, fault(&[1], &[2], &[], LinkEffect::Lose(100)));
        add(&mut faults, fault(&[1], &[2], &[], LinkEffect::Duplicate(50)));
        add(&mut faults, fault(&[1], &[3], &[], LinkEffect::Lose(100)));
        add(&mut faults, fault(&[1], &[2], &[], LinkEffect::CUT));
        let shown: Vec<String> = faults.iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["from 1 to 2: 5% duplicated", "from 1 to 3: 10% lost", "from 1 to 2: cut"]);
    }

    #[test]
    fn unknown_links_and_message_types_are_refused() {
        let members = BTreeSet::from([1, 2, 3]);
        for entry in [raft(), pbft()] {
            let kind = entry.message_kinds[0].name;
            let check = |from: &[u64], to: &[u64], kinds: &[&str]| {
                fault(from, to, kinds, LinkEffect::CUT).check(entry, &members).map_err(|error| error.message)
            };
            assert_eq!(check(&[1], &[1, 2], &[kind]), Ok(()));
            assert_eq!(check(&[1], &[4], &[]), Err("there is no node 4".to_owned()));
            assert_eq!(
                check(&[1], &[1], &[]),
                Err("a node has no link to itself: name two different nodes".to_owned())
            );
            assert_eq!(
                check(&[1], &[2], &["Gossip"]),
                Err(format!("{} has no message type Gossip", entry.name))
            );
        }
    }

    #[test]
    fn effects_are_described_in_words() {
        let shown = [
            (LinkEffect::Delay { by_ms: 50, jitter_ms: 0 }, "delayed by 50ms"),
            (LinkEffect::Delay { by_ms: 50, jitter_ms: 1950 }, "delayed by 50ms to 2s"),
            (LinkEffect::Reorder { per_mille: 125, by_ms: 20 }, "12.5% held back for 20ms"),
            (LinkEffect::Throttle(1024), "at most 1024 bytes per second"),
        ];
        for (effect, words) in shown {
            assert_eq!(effect.to_string(), words);
        }
        let json = serde_json::to_string(&fault(&[1], &[2], &["PreVote"], LinkEffect::CUT)).unwrap();
        assert_eq!(json, r#"{"from":[1],"to":[2],"kinds":["PreVote"],"effect":{"lose":1000}}"#);
    }
}
