//! Events as files for other programs.

mod mermaid;
mod perfetto;

use std::collections::{BTreeMap, BTreeSet};

pub use mermaid::mermaid;
pub use perfetto::perfetto;

use super::event::{Event, Fact, MessageKey, Place, TracedMessage};

/// The events as JSON, one object a line.
pub fn jsonl(events: &[Event]) -> String {
    events.iter().map(|event| event.to_json() + "\n").collect()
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

/// Returns the distinct sources of `events`. Nodes come first, sorted by id.
fn places(events: &[Event]) -> Vec<Place> {
    let distinct: BTreeSet<Place> = events.iter().map(|event| event.place).collect();
    let mut places = Vec::from_iter(distinct);
    places.sort_by_key(|place| (place.node().is_none(), place.node()));
    places
}

/// A message in an exported trace, paired with its send and receive events where these were recorded.
#[derive(Clone, Copy, Debug)]
struct Arrow<'a> {
    from: Place,
    to: Place,
    /// The message that the arrow depicts, taken from the first send or receive event that mentions it.
    message: &'a TracedMessage,
    sent: Option<&'a Event>,
    received: Option<&'a Event>,
}

/// The messages among these events, in the order of their first event. A message that arrives twice counts once.
fn arrows(events: &[Event]) -> Vec<Arrow<'_>> {
    let mut arrows = Vec::<Arrow<'_>>::new();
    let mut known = BTreeMap::<MessageKey, usize>::new();
    for event in events {
        let (from, to, message) = match &event.fact {
            Fact::Send(message) => (event.place, message.peer, message),
            // The messages of simulated clients have no id, and are not drawn.
            Fact::Receive(message) if message.id.is_some() => (message.peer, event.place, message),
            _ => continue,
        };
        let new = arrows.len();
        let position = event.message_key().map_or(new, |key| *known.entry(key).or_insert(new));
        if position == new {
            arrows.push(Arrow { from, to, message, sent: None, received: None });
        }
        let arrow = &mut arrows[position];
        let end = if matches!(event.fact, Fact::Send(_)) { &mut arrow.sent } else { &mut arrow.received };
        end.get_or_insert(event);
    }
    arrows
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::tests::{N1, N2, N3, became_candidate, message};
    use crate::event::{HealFact, Loss};

    /// Returns a sample trace in which node 1 sends two vote requests: one is answered, and the other is lost.
    pub(super) fn run() -> Vec<Event> {
        let lost = TracedMessage { lost: Some(Loss::CutLink), ..message("RequestVote", N3, 2) };
        vec![
            Event::new(5, N1, became_candidate()),
            Event::new(10, N1, Fact::Send(message("RequestVote", N2, 1))),
            Event::new(10, N1, Fact::Send(lost)),
            Event::new(60, N2, Fact::Receive(message("RequestVote", N1, 1))),
            Event::new(70, N2, Fact::Send(message("RequestVoteResponse", N1, 1))),
            Event::new(130, N1, Fact::Receive(message("RequestVoteResponse", N2, 1))),
            Event::new(140, Place::World, HealFact::FaultsEnd),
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
        assert_eq!((arrows[1].from, arrows[1].to), (N1, N3));
        assert_eq!(places(&events), [N1, N2, Place::World]);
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
