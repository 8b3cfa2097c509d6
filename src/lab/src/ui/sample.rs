//! Which events the web UI gets: not the heartbeats of the past, and only a sample of a busy cluster.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::{Heartbeat, MessageKind, MessagePhase};
use consensusctl_telemetry::{Event, EventKind, Fact, ProtocolFact};

/// The maximum number of events that a sample keeps because they belong to election messages.
///
/// This is enough for an election among nine nodes. A limit is needed because a Byzantine node can send any number of
/// such messages.
const MAX_ELECTION_EVENTS: usize = 200;

/// The maximum number of heartbeats kept for the web UI. A limit is needed because reads in Raft can trigger
/// arbitrarily many heartbeats.
const MAX_HEARTBEATS: usize = 200;

/// Drops the oldest events, so that only a period remains for which every node's events are complete.
///
/// A node that reported `limit` events may have omitted earlier ones. Keeping the other nodes' events from that time
/// could mislead, for example by showing only half of an election.
pub(super) fn drop_incomplete(events: &mut Vec<Event>, limit: usize) {
    let mut reports = BTreeMap::new();
    for event in &*events {
        reports.entry(event.place).or_insert((event.at_us, 0)).1 += 1;
    }
    let begins = reports.into_values().filter(|(_, count)| *count >= limit).map(|(first, _)| first).max();
    events.retain(|event| Some(event.at_us) >= begins);
}

/// Splits the events that the web UI draws into `(non_heartbeats, heartbeats)`, and drops the rest.
///
/// Only the most recent heartbeats are kept, so that they do not crowd out the other events that are sent to a newly
/// opened page.
pub(super) fn split_off_heartbeats(events: Vec<Event>, kinds: &[MessageKind]) -> (Vec<Event>, Vec<Event>) {
    let mut acknowledged = BTreeSet::new();
    let is_heartbeat = |event: &Event| {
        let Some(message) = event.fact.message() else { return false };
        let kind = kinds.iter().find(|kind| message.name == kind.name);
        kind.is_some_and(|kind| match (kind.heartbeat, message.slots) {
            (Heartbeat::IfNoSlots, None) => true,
            (Heartbeat::IfOldSlots, Some(slots)) => {
                !acknowledged.insert((event.place, message.peer, event.kind(), slots))
            }
            _ => kind.phase == MessagePhase::Heartbeat,
        })
    };
    let drawn =
        events.into_iter().filter(|event| !matches!(event.kind(), EventKind::Disk | EventKind::Store));
    let (mut heartbeats, notable): (Vec<_>, _) = drawn.partition(is_heartbeat);
    heartbeats.drain(..heartbeats.len().saturating_sub(MAX_HEARTBEATS));
    (notable, heartbeats)
}

/// Selects a subset of `events` to show in the web UI.
///
/// The subset has the latest `kept` messages that were both sent and received, and the latest `kept` other events. It
/// also has all major events, such as faults, and up to `MAX_ELECTION_EVENTS` events of election messages.
pub(super) fn sample<'a>(events: &'a [Event], kinds: &[MessageKind], kept: usize) -> Vec<&'a Event> {
    let ends =
        |kind| events.iter().rev().filter(move |event| event.kind() == kind).filter_map(Event::message_key);
    let received: BTreeSet<_> = ends(EventKind::Receive).collect();
    let delivered: BTreeSet<_> =
        ends(EventKind::Send).filter(|sent| received.contains(sent)).take(kept).collect();
    let mut others = 0;
    let mut elections = 0;
    let is_kept = |event: &&Event| {
        let kind = kinds.iter().find(|kind| event.fact.message_name() == Some(kind.name));
        if kind.is_some_and(|kind| kind.phase == MessagePhase::Election) && elections < MAX_ELECTION_EVENTS {
            elections += 1;
            return true;
        }
        if let Some(message) =
            event.message_key().filter(|message| !event.is_loss() || delivered.contains(message))
        {
            return delivered.contains(&message);
        }
        others += 1;
        others <= kept || is_major(&event.fact)
    };
    let mut sample: Vec<_> = events.iter().rev().filter(is_kept).collect();
    sample.reverse();
    sample
}

/// Whether a fact is a fault, a conviction, the quorum of an election, or a change of role.
fn is_major(fact: &Fact) -> bool {
    match fact {
        Fact::Lifecycle(_)
        | Fact::Fault(_)
        | Fact::Heal(_)
        | Fact::Protocol(ProtocolFact::Convicted { .. } | ProtocolFact::Quorum { slots: None, .. }) => true,
        _ => fact.changes_role(),
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::{NodeId, Outline};
    use consensusctl_telemetry::{DiskFact, Loss, MessageId, Place, TracedMessage};

    use super::*;

    const KEPT: usize = 50;

    fn node(number: u64) -> Place {
        Place::Node(NodeId(number))
    }

    fn message(name: &'static str, peer: Place, id: u64) -> TracedMessage {
        TracedMessage::new(name, Some(MessageId(id)), peer, &Outline::default(), String::new())
    }

    #[test]
    fn events_begin_where_the_busiest_node_still_remembers() {
        let at = |number, at_us| Event::new(at_us, node(number), Fact::Timer);
        let mut events = vec![at(2, 1), at(1, 5), at(2, 6), at(1, 7), at(1, 8)];
        drop_incomplete(&mut events, 4);
        assert_eq!(events.len(), 5);
        drop_incomplete(&mut events, 3);
        assert_eq!(events[0], at(1, 5));
    }

    #[test]
    fn old_heartbeats_are_dropped_and_other_messages_stay() {
        let sent = |at_us, name: &'static str, slots| {
            Event::new(at_us, node(1), Fact::Send(TracedMessage { slots, ..message(name, node(2), at_us) }))
        };
        let lost = TracedMessage { id: None, lost: Some(Loss::CutLink), ..message("Append", node(2), 0) };
        let kinds = [
            MessageKind::new("Append", MessagePhase::Order).heartbeat(Heartbeat::IfNoSlots),
            MessageKind::new("Ack", MessagePhase::Accept).heartbeat(Heartbeat::IfOldSlots),
        ];
        let mut events = vec![
            Event::new(0, node(1), Fact::Send(lost)),
            sent(1, "Append", None),
            sent(2, "Append", Some((1, 1))),
            sent(3, "Ack", Some((0, 1))),
            sent(4, "Ack", Some((0, 1))),
        ];
        let newest: Vec<u64> = (5..).take(MAX_HEARTBEATS).collect();
        events.extend(newest.iter().map(|at_us| sent(*at_us, "Append", None)));
        let times = |events: Vec<Event>| events.iter().map(|event| event.at_us).collect::<Vec<_>>();
        let (notable, heartbeats) = split_off_heartbeats(events, &kinds);
        assert_eq!((times(notable), times(heartbeats)), (vec![2, 3], newest));
    }

    #[test]
    fn a_sample_has_whole_messages_and_every_change_of_a_role() {
        let mut events = vec![Event::new(0, node(1), ProtocolFact::AlreadyLeads)];
        for id in 1..=200 {
            events.push(Event::new(id, node(1), Fact::Send(message("", node(2), id))));
            events.push(Event::new(id, node(1), Fact::Send(message("", node(3), id))));
            events.push(Event::new(id, node(2), Fact::Receive(message("", node(1), id))));
            events.push(Event::new(id, node(2), DiskFact::Slow));
        }
        let lost = TracedMessage { lost: Some(Loss::CutLink), ..message("", node(4), 201) };
        events.push(Event::new(201, node(1), Fact::Send(lost)));
        let kept = sample(&events, &[], KEPT);
        let messages = kept.iter().filter_map(|event| event.fact.message());
        let with = |peer| messages.clone().filter(|message| message.peer == node(peer)).count();
        assert_eq!([1, 2, 3, 4].map(with), [KEPT, KEPT, 0, 1]);
        assert_eq!((kept[0], kept.len()), (&events[0], 3 * KEPT + 1));
        assert!(kept.is_sorted_by_key(|event| event.at_us));
    }
}
