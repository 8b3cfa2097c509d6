//! What the web UI gets of a cluster that is too busy to be shown in full.

use std::collections::BTreeSet;

use consensusctl_telemetry::{Event, EventKind, MessageId};

/// How many delivered messages, and how many other common events, remain of a batch: about as many as the diagram
/// draws.
const KEPT: usize = 50;

/// Keeps the latest messages that have both ends, the latest other events, and all changes of roles and faults.
pub(super) fn sample(events: &[Event]) -> Vec<&Event> {
    let ends = |kind| events.iter().rev().filter(move |event| event.kind == kind).filter_map(message_of);
    let received: BTreeSet<_> = ends(EventKind::Receive).collect();
    let delivered: BTreeSet<_> =
        ends(EventKind::Send).filter(|sent| received.contains(sent)).take(KEPT).collect();
    let mut others = 0;
    let is_kept = |event: &&Event| {
        if let Some(message) =
            message_of(event).filter(|message| event.lost.is_none() || delivered.contains(message))
        {
            return delivered.contains(&message);
        }
        others += 1;
        others <= KEPT
            || event.role.is_some()
            || matches!(event.kind, EventKind::Lifecycle | EventKind::Fault | EventKind::Heal)
    };
    let mut kept: Vec<_> = events.iter().rev().filter(is_kept).collect();
    kept.reverse();
    kept
}

/// The sender, receiver and id of the message of which this is an end.
fn message_of(event: &Event) -> Option<(&str, &str, MessageId)> {
    let (place, peer, id) = (event.place.as_str(), event.peer.as_deref()?, event.id?);
    match event.kind {
        EventKind::Send => Some((place, peer, id)),
        EventKind::Receive => Some((peer, place, id)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let kept = sample(&events);
        let with = |peer| kept.iter().filter(|event| event.peer.as_deref() == Some(peer)).count();
        assert_eq!(["n1", "n2", "n3", "n4"].map(with), [KEPT, KEPT, 0, 1]);
        assert_eq!((kept[0], kept.len()), (&events[0], 3 * KEPT + 1));
        assert!(kept.is_sorted_by_key(|event| event.at_us));
    }
}
