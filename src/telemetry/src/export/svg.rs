//! The space-time diagram as a drawing.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use consensusctl_core::{Heartbeat, MessageKind, MessagePhase};

use super::{arrows, places};
use crate::event::{Event, EventKind};

const WIDTH: f64 = 1200.0;
const LABEL: f64 = 90.0;
const LANE: f64 = 60.0;
const RIGHT: f64 = 40.0;
const TOP: f64 = 40.0;
const LEGEND: f64 = 24.0;

/// The maximum number of arrows in a drawing. More cannot be told apart.
const MAX_ARROWS: usize = 1500;

/// Draws the events: a lane for each place, an arrow for each message, in the colour of its phase according to `kinds`.
/// Fails if there are too many messages.
pub fn svg(events: &[Event], kinds: &[MessageKind]) -> Result<String, String> {
    let places = places(events);
    let arrows = arrows(events);
    if arrows.len() > MAX_ARROWS {
        return Err(format!("{} messages are too many for a drawing: at most {MAX_ARROWS}", arrows.len()));
    }
    let begin = events.iter().map(|event| event.at_us).min().unwrap_or_default();
    let end = events.iter().map(|event| event.at_us).max().unwrap_or_default();
    let x = |at: u64| LABEL + (at - begin) as f64 / (end - begin).max(1) as f64 * (WIDTH - LABEL - RIGHT);
    let lanes: BTreeMap<&str, f64> =
        places.iter().zip(0..).map(|(place, n)| (*place, TOP + LANE * f64::from(n))).collect();
    let height = TOP + LANE * places.len() as f64 + LEGEND;
    let mut drawing = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" font-family=\"system-ui, sans-serif\" \
         font-size=\"13\">\n<rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n<defs><marker id=\"head\" viewBox=\"0 0 8 8\" \
         refX=\"8\" refY=\"4\" markerWidth=\"7\" markerHeight=\"7\" orient=\"auto\"><path d=\"M0 0L8 4L0 8z\" \
         fill=\"context-stroke\"/></marker></defs>\n"
    );
    // Writing to a string cannot fail.
    for (place, y) in &lanes {
        let _ = writeln!(
            drawing,
            "<text x=\"8\" y=\"{}\">{}</text><line x1=\"{LABEL}\" y1=\"{y}\" x2=\"{}\" y2=\"{y}\" stroke=\"#bbb\"/>",
            y + 4.0,
            escaped(place),
            WIDTH - RIGHT + 10.0
        );
    }
    let step = step_of(end - begin);
    for at in (begin..=end).step_by(step as usize) {
        let ms = (at - begin) as f64 / 1e3;
        let _ = writeln!(
            drawing,
            "<text x=\"{:.0}\" y=\"16\" fill=\"#666\" text-anchor=\"middle\">{ms} ms</text>",
            x(at)
        );
    }
    for ((name, colour), n) in LEGEND_TEXTS.iter().zip(0..) {
        let x = LABEL + 170.0 * f64::from(n);
        let y = height - 8.0;
        let _ = writeln!(drawing, "<text x=\"{x}\" y=\"{y}\" fill=\"{colour}\">— {name}</text>");
    }
    for arrow in &arrows {
        let (Some((from, to)), Some(event)) = (arrow.ends(), arrow.event()) else { continue };
        let (Some(from), Some(to)) = (lanes.get(from), lanes.get(to)) else { continue };
        let x1 = x(arrow.sent.unwrap_or(event).at_us);
        let x2 = x(arrow.received.unwrap_or(event).at_us);
        let (y2, style) = match arrow.received {
            Some(_) => (*to, "marker-end=\"url(#head)\""),
            // It never arrives, or after the end.
            None => (from + (to - from) / 2.0, "stroke-dasharray=\"4 3\""),
        };
        let colour = if event.lost.is_some() { LOST } else { colour_of(event, kinds) };
        let _ = writeln!(
            drawing,
            "<line x1=\"{x1:.1}\" y1=\"{from}\" x2=\"{x2:.1}\" y2=\"{y2}\" stroke=\"{colour}\" {style}><title>{}</title></line>",
            escaped(&event.text)
        );
    }
    for event in events.iter().filter(|event| !matches!(event.kind, EventKind::Send | EventKind::Receive)) {
        let (Some(y), x) = (lanes.get(&*event.place), x(event.at_us)) else { continue };
        let (size, colour) = match event.kind {
            EventKind::Fault => (5.0, LOST),
            EventKind::Heal | EventKind::Lifecycle => (5.0, "#1a2330"),
            EventKind::Protocol => (4.5, "#7e22ce"),
            EventKind::Store => (3.0, "#15803d"),
            EventKind::Request | EventKind::Client => (4.0, "#be185d"),
            _ => (2.0, "#777"),
        };
        let text = escaped(&event.text);
        let _ = writeln!(
            drawing,
            "<circle cx=\"{x:.1}\" cy=\"{y}\" r=\"{size}\" fill=\"{colour}\"><title>{text}</title></circle>"
        );
        // Leader changes get a label.
        if let Some(role @ ("leader" | "down")) = event.role.as_deref() {
            let _ = writeln!(
                drawing,
                "<text x=\"{:.1}\" y=\"{}\" fill=\"{colour}\" font-weight=\"bold\">{role}</text>",
                x + 7.0,
                y - 8.0
            );
        }
    }
    drawing.push_str("</svg>\n");
    Ok(drawing)
}

const LOST: &str = "#c81e1e";

/// What the colours of arrows mean.
const LEGEND_TEXTS: [(&str, &str); 6] = [
    ("entries", "#1d4ed8"),
    ("acknowledgements", "#0f766e"),
    ("commits", "#15803d"),
    ("elections", "#7e22ce"),
    ("others", "#7c8a9c"),
    ("lost", LOST),
];

/// The time between two marks of the axis, in microseconds: at most ten marks, at round times.
fn step_of(span: u64) -> u64 {
    let steps = (0..18).flat_map(|power| [1, 2, 5].map(|digit| digit * 10_u64.pow(power)));
    steps.into_iter().find(|step| span / step <= 10).unwrap_or(u64::MAX)
}

/// The colour of a message's arrow, as in the web UI.
fn colour_of(message: &Event, kinds: &[MessageKind]) -> &'static str {
    let kind = kinds.iter().find(|kind| Some(kind.name) == message.message.as_deref());
    let is_heartbeat = |kind: &MessageKind| kind.heartbeat == Heartbeat::IfNoSlots && message.slots.is_none();
    match kind.filter(|kind| !is_heartbeat(kind)).map(|kind| kind.phase) {
        Some(MessagePhase::Order) => "#1d4ed8",
        Some(MessagePhase::Accept) => "#0f766e",
        Some(MessagePhase::Commit) => "#15803d",
        Some(MessagePhase::Election) => "#7e22ce",
        _ => "#7c8a9c",
    }
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::export::tests::run;

    #[test]
    fn every_message_and_mark_is_drawn_with_its_text() {
        let drawing = svg(&run(), &[MessageKind::new("RequestVote", MessagePhase::Election)]).unwrap();
        // One of the three messages goes to a node that has no lane.
        assert_eq!((drawing.matches("<title>").count(), drawing.matches("url(#head)").count()), (4, 2));
        assert!(drawing.contains("RequestVote &lt;&amp;&gt;"), "{drawing}");
        let arrows = |colour| drawing.matches(&format!("stroke=\"{colour}\"")).count();
        assert_eq!((arrows("#7e22ce"), arrows("#7c8a9c")), (1, 1), "the response is of an unknown kind");
        assert!(svg(&[], &[]).is_ok());
    }
}
