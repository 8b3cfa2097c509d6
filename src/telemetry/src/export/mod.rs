//! Events as files for other programs.

mod mermaid;
mod perfetto;

use std::collections::BTreeMap;

pub use mermaid::mermaid;
pub use perfetto::perfetto;

use super::event::{Event, EventKind, MessageId};

/// The events as JSON, one object a line.
pub fn jsonl(events: &[Event]) -> String {
    // This cannot fail: there are only strings, numbers and lists of them.
    events
        .iter()
        .flat_map(|event| [serde_json::to_string(event).unwrap_or_default(), "\n".to_owned()])
        .collect()
}

/// Reads what [`jsonl`] writes, or `sim --trace --output json`, whose last line is not an event.
pub fn read_jsonl(text: &str) -> Result<Vec<Event>, String> {
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    let mut events = Vec::with_capacity(lines.len());
    for (number, line) in lines.iter().enumerate() {
        match serde_json::from_str(line) {
            Ok(event) => events.push(event),
            Err(_) if number + 1 == lines.len() && !events.is_empty() => {}
            Err(error) => return Err(format!("line {} is not an event: {error}", number + 1)),
        }
    }
    Ok(events)
}

/// All places in which something happened: first the nodes, by number.
fn places(events: &[Event]) -> Vec<&str> {
    let mut places: Vec<(bool, u64, &str)> = Vec::new();
    for event in events {
        let place = (event.node.is_none(), event.node.unwrap_or_default(), &*event.place);
        if !places.contains(&place) {
            places.push(place);
        }
    }
    places.sort_unstable();
    places.into_iter().map(|(.., place)| place).collect()
}

/// A message, with what is known about its two ends.
#[derive(Clone, Copy, Debug, Default)]
struct Arrow<'a> {
    sent: Option<&'a Event>,
    received: Option<&'a Event>,
}

impl<'a> Arrow<'a> {
    /// The sending or the arrival of the message, whichever is known. Both events have the message's name.
    fn event(&self) -> Option<&'a Event> {
        self.sent.or(self.received)
    }

    /// The places of sender and receiver.
    fn ends(&self) -> Option<(&'a str, &'a str)> {
        let peer = |event: &'a Event| event.peer.as_deref();
        match (self.sent, self.received) {
            (Some(sent), _) => Some((&sent.place, peer(sent)?)),
            (None, Some(received)) => Some((peer(received)?, &received.place)),
            (None, None) => None,
        }
    }
}

/// The messages among these events, in the order of their first event. A message that arrives twice counts once.
fn arrows(events: &[Event]) -> Vec<Arrow<'_>> {
    let mut arrows = Vec::<Arrow<'_>>::new();
    let mut known = BTreeMap::<(&str, &str, MessageId), usize>::new();
    for event in events {
        let Some(peer) = event.peer.as_deref() else { continue };
        let (from, to) = match event.kind {
            EventKind::Send => (&*event.place, peer),
            EventKind::Receive => (peer, &*event.place),
            _ => continue,
        };
        let new = arrows.len();
        let position = event.id.map_or(new, |id| *known.entry((from, to, id)).or_insert(new));
        if position == new {
            arrows.push(Arrow::default());
        }
        let arrow = &mut arrows[position];
        let end = if event.kind == EventKind::Send { &mut arrow.sent } else { &mut arrow.received };
        end.get_or_insert(event);
    }
    arrows
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A vote request that is answered, and one that is lost.
    pub(super) fn run() -> Vec<Event> {
        let message = |at, kind, place: &str, peer: &str, id, name: &'static str| Event {
            node: place[1..].parse().ok(),
            message: Some(name.into()),
            id: Some(MessageId(id)),
            peer: Some(peer.to_owned()),
            ..Event::new(at, place, kind, format!("{name} <&> \"{peer}\"; #1"))
        };
        let lost = message(10, EventKind::Send, "n1", "n3", 2, "RequestVote");
        vec![
            Event { node: Some(1), ..Event::new(5, "n1", EventKind::Protocol, "became candidate") },
            message(10, EventKind::Send, "n1", "n2", 1, "RequestVote"),
            Event { lost: Some("the link is cut".into()), ..lost },
            message(60, EventKind::Receive, "n2", "n1", 1, "RequestVote"),
            message(70, EventKind::Send, "n2", "n1", 1, "RequestVoteResponse"),
            message(130, EventKind::Receive, "n1", "n2", 1, "RequestVoteResponse"),
            Event::new(140, "world", EventKind::Fault, "the faults end"),
        ]
    }

    #[test]
    fn messages_are_paired_by_link_and_id() {
        let events = run();
        let arrows = arrows(&events);
        let times = |arrow: &Arrow<'_>| [arrow.sent, arrow.received].map(|end| end.map(|event| event.at_us));
        assert_eq!(
            arrows.iter().map(times).collect::<Vec<_>>(),
            [[Some(10), Some(60)], [Some(10), None], [Some(70), Some(130)]]
        );
        assert_eq!(arrows[1].ends(), Some(("n1", "n3")));
        assert_eq!(places(&events), ["n1", "n2", "world"]);
    }

    #[test]
    fn events_are_read_back_from_lines() {
        let events = run();
        let text = jsonl(&events);
        assert_eq!(read_jsonl(&text), Ok(events.clone()));
        assert_eq!(read_jsonl(&format!("{text}{{\"digest\":\"7\"}}\n")), Ok(events), "the result of `sim`");
        let wrong = read_jsonl("{}\n{}\n").unwrap_err();
        assert!(wrong.starts_with("line 1 is not an event"), "{wrong}");
    }
}
