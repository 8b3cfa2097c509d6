//! Sequence diagrams for Markdown documents.

use std::fmt::Write as _;

use super::{arrows, places};
use crate::event::{Event, EventKind, Place};

/// The maximum number of lines in a diagram. Longer diagrams do not fit into a document, and viewers refuse them.
const MAX_LINES: usize = 500;

/// The events as a sequence diagram in [Mermaid](https://mermaid.js.org)'s language. Times are lost; only the order of
/// sending is kept. Longer runs are cut off.
pub fn mermaid(events: &[Event]) -> String {
    let mut lines: Vec<(u64, String)> = Vec::new();
    for arrow in arrows(events) {
        let Some(event) = arrow.sent.or(arrow.received) else { continue };
        let line = if event.is_loss() { "-x" } else { "->>" };
        let what = plain(&arrow.message.name);
        let slots = match arrow.message.slots {
            Some((0, last)) => format!(" up to {last}"),
            Some((first, last)) if first == last => format!(" {first}"),
            Some((first, last)) => format!(" {first}–{last}"),
            None => String::new(),
        };
        lines.push((event.at_us, format!("{}{line}{}: {what}{slots}", name(arrow.from), name(arrow.to))));
    }
    for event in events {
        let is_decision = event.kind() == EventKind::Protocol && event.fact.message_name().is_none();
        if is_decision || matches!(event.kind(), EventKind::Lifecycle | EventKind::Fault | EventKind::Heal) {
            lines.push((event.at_us, format!("Note over {}: {}", name(event.place), plain(&event.text()))));
        }
    }
    lines.sort_by_key(|(at, _)| *at);
    let mut text = "sequenceDiagram\n".to_owned();
    for place in places(events) {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "  participant {}", name(place));
    }
    for (_, line) in lines.iter().take(MAX_LINES) {
        let _ = writeln!(text, "  {line}");
    }
    if lines.len() > MAX_LINES {
        let _ = writeln!(text, "  %% {} more lines were left out", lines.len() - MAX_LINES);
    }
    text
}

/// Converts the name of `place` into a valid Mermaid identifier.
fn name(place: Place) -> String {
    place.to_string().replace('\'', "_twin").replace(' ', "_")
}

/// Removes the characters that are special in Mermaid.
fn plain(text: &str) -> String {
    text.replace(|c: char| matches!(c, ';' | '#' | '%' | '<' | '>') || c.is_control(), " ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::export::tests::run;

    #[test]
    fn messages_and_decisions_are_in_order() {
        let text = mermaid(&run());
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        assert_eq!(
            lines,
            [
                "sequenceDiagram",
                "participant n1",
                "participant n2",
                "participant world",
                "Note over n1: became candidate",
                "n1->>n2: RequestVote",
                "n1-xn3: RequestVote",
                "n2->>n1: RequestVoteResponse",
                "Note over world: the faults end",
            ]
        );
    }
}
