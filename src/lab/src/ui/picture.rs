//! A finished run as one page that needs nothing else.

use std::fmt::Write as _;

use consensusctl_core::MessageKind;
use consensusctl_telemetry::Event;
use serde_json::json;

/// The modules of the web UI, in the order in which they use each other.
const MODULES: [&str; 4] = [
    include_str!("page/dom.js"),
    include_str!("page/timeline.js"),
    include_str!("page/diagram.js"),
    include_str!("page/picture.js"),
];

/// What a picture says besides the diagram.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caption {
    /// The heading, and the title of the HTML document.
    pub title: String,
    /// Paragraphs below it, such as the violated invariant.
    pub notes: Vec<String>,
    /// The time to focus on, in the events' own time.
    pub moment: Option<u64>,
}

/// Draws the events as a page with the same diagram as the live one. `kinds` are those of the run's protocol.
pub fn html(caption: &Caption, events: &[Event], kinds: &[MessageKind]) -> String {
    let Caption { title, notes, moment } = caption;
    let data = json!({"title": title, "notes": notes, "moment": moment, "events": events, "kinds": kinds});
    // `<` does not occur in the page's data, so nothing there can end the element.
    let data = data.to_string().replace('<', "\\u003c");
    let title = title.replace('&', "&amp;").replace('<', "&lt;");
    let mut page = format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n<title>{title}</title>\n<style>\n{}</style>\n\
         </head>\n<body>\n<script type=\"application/json\" id=\"data\">{data}</script>\n<script type=\"module\">\n",
        include_str!("page/style.css")
    );
    for module in MODULES {
        page.push_str(&inline(module));
    }
    // Writing to a string cannot fail.
    let _ = write!(page, "</script>\n</body>\n</html>\n");
    page
}

/// A module's code without imports and exports, so that all modules fit into one.
fn inline(module: &str) -> String {
    let lines = module.lines().filter(|line| !line.starts_with("import "));
    lines.flat_map(|line| [line.strip_prefix("export ").unwrap_or(line), "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use consensusctl_telemetry::EventKind;

    use super::*;

    #[test]
    fn text_of_nodes_and_clients_cannot_become_markup() {
        let evil = "</script><script>alert(1)</script>";
        let caption = Caption { title: evil.to_owned(), ..Caption::default() };
        let page = html(&caption, &[Event::new(1, evil, EventKind::Fault, evil)], &[]);
        assert!(!page.contains("<script>alert"));
        assert_eq!(page.matches("</script>").count(), 2, "only those of the page itself");
    }

    #[test]
    fn a_picture_is_one_file() {
        let page = html(&Caption::default(), &[], &[]);
        assert!(!page.contains("\nimport ") && !page.contains("\nexport "), "all modules are in the page");
        assert!(!page.contains("src=") && !page.contains("href="), "nothing is loaded");
    }
}
