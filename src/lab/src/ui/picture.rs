//! Draws the events of a finished test, simulation or recording as a self-contained HTML page.

use consensusctl_core::{Index, MessageKind, Vocabulary};
use consensusctl_server::registry::protocols;
use consensusctl_telemetry::Event;
use consensusctl_telemetry::scene::{Charge, ProtocolInfo, Scene};
use serde::Serialize;
use serde_json::json;

use super::assets::MODULES;
use super::scene::protocol_info;

/// The text and context that accompany the event diagram on a standalone HTML page.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caption {
    /// The heading, and the title of the HTML document.
    pub title: String,
    /// Paragraphs below the heading, such as the violated invariant.
    pub notes: Vec<String>,
    /// The summary of a whole run, on which the page opens.
    pub overview: Option<Overview>,
    /// The invariant violation that the event diagram shows first, if any. The first entry of `notes` describes it.
    pub violation: Option<PicturedViolation>,
    /// The cluster at the end of the run, if that is known.
    pub scene: Option<Scene>,
    /// The evidence that the cluster's nodes held at the end of the run.
    pub evidence: Vec<Charge>,
}

/// The verdict and the faults of a simulated run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Overview {
    /// The verdict in a sentence.
    pub verdict: String,
    /// The length of the run, in microseconds.
    pub length_us: u64,
    /// The faults that were injected. With `None`, the page takes them from the events.
    pub faults: Option<Vec<PicturedFault>>,
    /// The faults that began when the others ended, and stayed until the end of the run.
    pub lasting: Vec<PicturedFault>,
}

/// A fault as a bar in an [`Overview`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PicturedFault {
    /// The kind of fault. Each kind has a row.
    pub kind: &'static str,
    /// The fault in words.
    pub text: String,
    /// When the fault begins, in microseconds of the run.
    pub from_us: u64,
    /// When the fault ends, in microseconds of the run.
    pub to_us: u64,
}

/// An invariant violation, which the HTML diagram of a failed run shows first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct PicturedViolation {
    /// The invariant's name.
    pub invariant: &'static str,
    /// When the invariant was violated, in the events' own time.
    pub at_us: u64,
    /// The slot that the violation is about, if any.
    pub index: Option<Index>,
}

/// Renders `events` as a self-contained HTML page with the same diagrams as the live web UI.
///
/// `kinds` lists the message types of the protocol that produced the events.
pub fn html(caption: &Caption, events: &[Event], kinds: &'static [MessageKind]) -> String {
    let Caption { title, notes, overview, violation, scene, evidence } = caption;
    let protocol = protocols().find(|entry| entry.message_kinds == kinds);
    let protocol =
        protocol.map_or_else(|| ProtocolInfo::new("", Vocabulary::NEUTRAL, false, kinds, &[]), protocol_info);
    let data = json!({
        "title": title, "notes": notes, "overview": overview, "violation": violation, "scene": scene,
        "evidence": evidence, "protocol": protocol, "events": events,
    });
    // `<` does not occur in the page's data, so nothing there can end the element.
    let data = data.to_string().replace('<', "\\u003c");
    let modules = MODULES.iter().map(|(_, text)| *text).chain([include_str!("page/picture.js")]);
    let code: String = modules.map(inline).collect();
    let style = format!("<style>\n{}</style>", include_str!("page/style.css"));
    let scripts = format!(
        "<script type=\"application/json\" id=\"data\">{data}</script>\n<script type=\"module\">\n{code}</script>"
    );
    let page = include_str!("page/index.html").replace(r#"<link rel="stylesheet" href="style.css">"#, &style);
    page.replace(r#"<script type="module" src="live.js"></script>"#, &scripts)
}

/// A module's code without imports and exports, so that all modules fit into one script.
fn inline(module: &str) -> String {
    let lines = module.lines().filter(|line| !line.starts_with("import "));
    lines.flat_map(|line| [line.strip_prefix("export ").unwrap_or(line), "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use consensusctl_telemetry::{FaultFact, Place};

    use super::*;

    #[test]
    fn text_of_nodes_and_clients_cannot_become_markup() {
        consensusctl_protocols::register();
        let evil = "</script><script>alert(1)</script>";
        let caption = Caption { title: evil.to_owned(), ..Caption::default() };
        let page = html(
            &caption,
            &[Event::new(1, Place::World, FaultFact::Scheduled { fault: evil.to_owned() })],
            &[],
        );
        assert!(!page.contains("<script>alert"));
        assert_eq!(page.matches("</script>").count(), 2, "only those of the page itself");
    }

    #[test]
    fn a_picture_is_one_file() {
        consensusctl_protocols::register();
        let page = html(&Caption::default(), &[], &[]);
        assert!(!page.contains("\nimport ") && !page.contains("\nexport "), "all modules are in the page");
        assert!(!page.contains(" src=") && !page.contains("style.css"), "nothing is loaded");
    }
}
