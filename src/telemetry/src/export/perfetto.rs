//! The trace event format, which Perfetto's viewer (<https://ui.perfetto.dev>) and Chrome open.

use serde_json::{Value, json};

use super::{arrows, places};
use crate::event::{Event, EventKind, Place};

/// The duration that is shown for sending or receiving a message, in microseconds. These events take no time, but the
/// viewer draws arrows only between things that last.
const MESSAGE_US: f64 = 0.9;

/// The events for Perfetto's viewer: a process for each place, a thread in it for each kind of event, and an arrow for
/// each message.
pub fn perfetto(events: &[Event]) -> String {
    let places = places(events);
    let process = |place: &Place| places.iter().position(|known| known == place).unwrap_or_default() + 1;
    // Messages share a track, so that an answer is next to its request.
    let track = |kind: EventKind| if kind == EventKind::Receive { 1 } else { kind as usize + 1 };
    let mut all: Vec<Value> = places
        .iter()
        .map(|place| json!({"ph": "M", "name": "process_name", "pid": process(place), "args": {"name": place}}))
        .collect();
    for place in &places {
        all.extend(EventKind::ALL.iter().filter(|kind| **kind != EventKind::Receive).map(|kind| {
            let name = if *kind == EventKind::Send { "messages" } else { kind.name() };
            json!({"ph": "M", "name": "thread_name", "pid": process(place), "tid": track(*kind), "args": {"name": name}})
        }));
    }
    for event in events {
        let text = event.text();
        let name = event.fact.message_name().unwrap_or(&text);
        all.push(json!({
            "ph": "X", "name": name, "cat": event.kind().name(), "ts": event.at_us, "dur": MESSAGE_US,
            "pid": process(&event.place), "tid": track(event.kind()),
            "args": {"text": text, "slots": event.fact.slots()},
        }));
    }
    for (number, arrow) in arrows(events).iter().enumerate() {
        let (Some(sent), Some(received)) = (arrow.sent, arrow.received) else { continue };
        for (phase, end) in [("s", sent), ("f", received)] {
            all.push(json!({
                "ph": phase, "bp": "e", "id": number, "name": arrow.message.name, "cat": "message", "ts": end.at_us,
                "pid": process(&end.place), "tid": track(end.kind()),
            }));
        }
    }
    json!({"displayTimeUnit": "ms", "traceEvents": all}).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::export::tests::run;

    #[test]
    fn each_message_that_arrives_has_an_arrow_between_its_two_events() {
        let trace: Value = serde_json::from_str(&perfetto(&run())).unwrap();
        let events = trace["traceEvents"].as_array().unwrap();
        let of = |phase: &str| events.iter().filter(|event| event["ph"] == phase).collect::<Vec<_>>();
        assert_eq!((of("s").len(), of("f").len(), of("X").len()), (2, 2, 7));
        for end in of("s").into_iter().chain(of("f")) {
            let same = |event: &&&Value| ["pid", "tid", "ts"].iter().all(|key| event[*key] == end[*key]);
            assert!(of("X").iter().any(|event| same(&event)), "an arrow begins or ends nowhere: {end}");
        }
    }
}
