//! Which events the web UI gets: not the heartbeats of the past, and only a sample of a busy cluster.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::{Heartbeat, MessageKind, MessagePhase};
use consensusctl_telemetry::{Event, EventKind, MessageId};

/// The maximum number of election events in a sample: enough for an election among nine nodes. A liar may send any
/// number of such messages.
const MAX_ELECTION_EVENTS: usize = 200;

/// The maximum number of heartbeats that are kept. Raft's reads cause any number of heartbeats.
const MAX_HEARTBEATS: usize = 200;

/// If the report of some node was cut off at `limit`, drops the early events that not all reports cover. Half of an
/// election would tell a wrong story.
pub(super) fn drop_incomplete(events: &mut Vec<Event>, limit: usize) {
    let mut reports = BTreeMap::new();
    for event in &*events {
        reports.entry(event.node).or_insert((event.at_us, 0)).1 += 1;
    }
    let begins = reports.into_values().filter(|(_, count)| *count >= limit).map(|(first, _)| first).max();
    events.retain(|event| Some(event.at_us) >= begins);
}

/// Splits the events into notable ones and recent heartbeats, and drops what the web UI does not draw. So a page that
/// opens can get all else that the nodes remember.
pub(super) fn split_off_heartbeats(events: Vec<Event>, kinds: &[MessageKind]) -> (Vec<Event>, Vec<Event>) {
    let mut acknowledged = BTreeSet::new();
    let is_heartbeat = |event: &Event| {
        let kind = kinds.iter().find(|kind| event.message.as_deref() == Some(kind.name));
        let kind = kind.filter(|_| matches!(event.kind, EventKind::Send | EventKind::Receive));
        kind.is_some_and(|kind| match (kind.heartbeat, event.slots) {
            (Heartbeat::IfNoSlots, None) => true,
            (Heartbeat::IfOldSlots, Some(slots)) => {
                !acknowledged.insert((event.place.clone(), event.peer.clone(), event.kind, slots))
            }
            _ => kind.phase == MessagePhase::Heartbeat,
        })
    };
    let drawn = events.into_iter().filter(|event| !matches!(event.kind, EventKind::Disk | EventKind::Store));
    let (mut heartbeats, notable): (Vec<_>, _) = drawn.partition(is_heartbeat);
    heartbeats.drain(..heartbeats.len().saturating_sub(MAX_HEARTBEATS));
    (notable, heartbeats)
}

/// Keeps the latest `kept` messages that have both ends, as many other events, and all elections, convictions and faults.
pub(super) fn sample<'a>(events: &'a [Event], kinds: &[MessageKind], kept: usize) -> Vec<&'a Event> {
    let ends = |kind| events.iter().rev().filter(move |event| event.kind == kind).filter_map(message_of);
    let received: BTreeSet<_> = ends(EventKind::Receive).collect();
    let delivered: BTreeSet<_> =
        ends(EventKind::Send).filter(|sent| received.contains(sent)).take(kept).collect();
    let mut others = 0;
    let mut elections = 0;
    let is_kept = |event: &&Event| {
        let kind = kinds.iter().find(|kind| event.message.as_deref() == Some(kind.name));
        if kind.is_some_and(|kind| kind.phase == MessagePhase::Election) && elections < MAX_ELECTION_EVENTS {
            elections += 1;
            return true;
        }
        if let Some(message) =
            message_of(event).filter(|message| event.lost.is_none() || delivered.contains(message))
        {
            return delivered.contains(&message);
        }
        others += 1;
        others <= kept
            || event.role.is_some()
            || event.details.accused.is_some()
            || event.details.quorum.is_some() && event.slots.is_none()
            || matches!(event.kind, EventKind::Lifecycle | EventKind::Fault | EventKind::Heal)
    };
    let mut sample: Vec<_> = events.iter().rev().filter(is_kept).collect();
    sample.reverse();
    sample
}

/// The sender, receiver and id of the message whose sending or arrival `event` records.
fn message_of(event: &Event) -> Option<(&str, &str, MessageId)> {
    let place = event.place.as_str();
    let peer = event.peer.as_deref()?;
    let id = event.id?;
    match event.kind {
        EventKind::Send => Some((place, peer, id)),
        EventKind::Receive => Some((peer, place, id)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEPT: usize = 50;

    #[test]
    fn events_begin_where_the_busiest_node_still_remembers() {
        let at = |node, at_us| Event { node: Some(node), ..Event::new(at_us, "", EventKind::Protocol, "") };
        let mut events = vec![at(2, 1), at(1, 5), at(2, 6), at(1, 7), at(1, 8)];
        drop_incomplete(&mut events, 4);
        assert_eq!(events.len(), 5);
        drop_incomplete(&mut events, 3);
        assert_eq!(events[0], at(1, 5));
    }

    #[test]
    fn old_heartbeats_are_dropped_and_other_messages_stay() {
        let sent = |at_us, name: &'static str, slots| Event {
            message: Some(name.into()),
            id: Some(MessageId(at_us)),
            peer: Some("n2".to_owned()),
            slots,
            ..Event::new(at_us, "n1", EventKind::Send, "")
        };
        let kinds = [
            MessageKind::new("Append", MessagePhase::Order).heartbeat(Heartbeat::IfNoSlots),
            MessageKind::new("Ack", MessagePhase::Accept).heartbeat(Heartbeat::IfOldSlots),
        ];
        let mut events = vec![
            Event { id: None, lost: Some("the link is cut".into()), ..sent(0, "Append", None) },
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
        let end = |kind, place, peer: &str, id| Event {
            id: Some(MessageId(id)),
            peer: Some(peer.to_owned()),
            ..Event::new(id, place, kind, "")
        };
        let elected = Event { role: Some("leader".into()), ..Event::new(0, "n1", EventKind::Protocol, "") };
        let mut events = vec![elected];
        for id in 1..=200 {
            events.push(end(EventKind::Send, "n1", "n2", id));
            events.push(end(EventKind::Send, "n1", "n3", id));
            events.push(end(EventKind::Receive, "n2", "n1", id));
            events.push(Event::new(id, "n2", EventKind::Disk, ""));
        }
        events.push(Event { lost: Some("the link is cut".into()), ..end(EventKind::Send, "n1", "n4", 201) });
        let kept = sample(&events, &[], KEPT);
        let with = |peer| kept.iter().filter(|event| event.peer.as_deref() == Some(peer)).count();
        assert_eq!(["n1", "n2", "n3", "n4"].map(with), [KEPT, KEPT, 0, 1]);
        assert_eq!((kept[0], kept.len()), (&events[0], 3 * KEPT + 1));
        assert!(kept.is_sorted_by_key(|event| event.at_us));
    }
}
