//! Translates a [`LinkFault`] into the rules of a node's links, and back.
//!
//! The sending node applies the fault to its messages ([`LinkFaults`](consensusctl_net::transport::LinkFaults)). So a
//! fault affects open connections, and can be limited to one direction and to certain types of messages. A
//! [`Partition`](crate::Partition) is separate, and both ends enforce it.

use std::collections::BTreeSet;
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_net::transport::{Direction, Effect, Rule};
use consensusctl_server::registry::Entry;

use crate::{LinkEffect, LinkFault, Result};

fn to_effect(effect: LinkEffect) -> Effect {
    let probability = |per_mille: u16| f64::from(per_mille) / 1000.0;
    match effect {
        LinkEffect::Lose(per_mille) => Effect::Drop(probability(per_mille)),
        LinkEffect::Delay { by_ms, jitter_ms } => {
            Effect::Delay { by: Duration::from_millis(by_ms), jitter: Duration::from_millis(jitter_ms) }
        }
        LinkEffect::Duplicate(per_mille) => Effect::Duplicate(probability(per_mille)),
        LinkEffect::Reorder { per_mille, by_ms } => {
            Effect::Reorder { probability: probability(per_mille), by: Duration::from_millis(by_ms) }
        }
        LinkEffect::Throttle(bytes_per_second) => Effect::Throttle { bytes_per_second },
    }
}

fn of_effect(effect: Effect) -> LinkEffect {
    let per_mille = |probability: f64| (probability * 1000.0).round() as u16;
    let ms = |time: Duration| time.as_millis() as u64;
    match effect {
        Effect::Drop(probability) => LinkEffect::Lose(per_mille(probability)),
        Effect::Delay { by, jitter } => LinkEffect::Delay { by_ms: ms(by), jitter_ms: ms(jitter) },
        Effect::Duplicate(probability) => LinkEffect::Duplicate(per_mille(probability)),
        Effect::Reorder { probability, by } => {
            LinkEffect::Reorder { per_mille: per_mille(probability), by_ms: ms(by) }
        }
        Effect::Throttle { bytes_per_second } => LinkEffect::Throttle(bytes_per_second),
    }
}

/// Converts a fault injection rule of node `id` into a `LinkFault`. A rule that names no peer applies to all `members`.
pub(crate) fn of_rule(id: NodeId, rule: Rule, members: &BTreeSet<NodeId>) -> LinkFault {
    let to = rule.peer.map_or_else(|| members.clone(), |peer| [peer].into());
    LinkFault {
        from: [id].into(),
        to,
        kinds: rule.kind.into_iter().collect(),
        effect: of_effect(rule.effect),
    }
}

/// Checks that `fault` names only nodes in `members`, and only message types of the protocol `entry`.
pub(crate) fn check(fault: &LinkFault, entry: &Entry, members: &BTreeSet<NodeId>) -> Result<()> {
    let known: Vec<&str> = entry.message_kinds.iter().map(|kind| kind.name).collect();
    Ok(fault.check(entry.name, &known, members)?)
}

/// The rules of all these faults for messages sent by node `id`.
pub(crate) fn rules_of(faults: &[LinkFault], id: NodeId) -> Vec<Rule> {
    let mut rules = Vec::new();
    for fault in faults {
        let kinds: Vec<Option<String>> =
            if fault.kinds.is_empty() { vec![None] } else { fault.kinds.iter().cloned().map(Some).collect() };
        for peer in fault.to.iter().filter(|peer| fault.affects(id, **peer)) {
            rules.extend(kinds.iter().map(|kind| Rule {
                peer: Some(*peer),
                direction: Some(Direction::Out),
                kind: kind.clone(),
                effect: to_effect(fault.effect),
            }));
        }
    }
    rules
}

#[cfg(test)]
mod tests {
    use consensusctl_protocols::{pbft, raft};

    use super::*;

    fn fault(from: &[u64], to: &[u64], kinds: &[&str], effect: LinkEffect) -> LinkFault {
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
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
        assert_eq!(rules_of(&faults, NodeId(1)), expected);
        assert_eq!(
            rules_of(&faults, NodeId(2)),
            [rule(1, None, Effect::Drop(1.0)), rule(3, None, Effect::Drop(1.0))]
        );
        assert_eq!(rules_of(&faults, NodeId(3)), []);
    }

    #[test]
    fn faults_accumulate_but_replace_those_of_the_same_type_on_the_same_links() {
        let mut faults = Vec::new();
        fault(&[1], &[2], &[], LinkEffect::Lose(100)).add_to(&mut faults);
        fault(&[1], &[2], &[], LinkEffect::Duplicate(50)).add_to(&mut faults);
        fault(&[1], &[3], &[], LinkEffect::Lose(100)).add_to(&mut faults);
        fault(&[1], &[2], &[], LinkEffect::CUT).add_to(&mut faults);
        let shown: Vec<String> = faults.iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["from 1 to 2: 5% duplicated", "from 1 to 3: 10% lost", "from 1 to 2: cut"]);
    }

    #[test]
    fn unknown_links_and_message_types_are_refused() {
        let members = NodeId::up_to(3).collect();
        for entry in [raft(), pbft()] {
            let kind = entry.message_kinds[0].name;
            let check = |from: &[u64], to: &[u64], kinds: &[&str]| {
                check(&fault(from, to, kinds, LinkEffect::CUT), entry, &members)
                    .map_err(|error| error.message)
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
