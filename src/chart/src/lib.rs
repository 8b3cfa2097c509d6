//! Draws the charts of reports and benchmarks as SVG.
//!
//! A [`Chart`] has two [axes](Axis), and takes lines, dots, bars and [annotations](Annotation) in the units of the
//! data. This crate decides only where things are. Each element has a CSS class, and the caller's style sheet gives the
//! classes their colours. So a report follows the reader's dark mode and has tooltips, which `plotters` does not offer.
//!
//! | class | elements |
//! |---|---|
//! | `grid`, `axis` | the lines of the vertical and of the horizontal axis |
//! | `middle`, `end` | text that is centred on its position, or ends there |
//! | `curve` | a line, which also has the class of its series |
//! | `fault`, `moment`, `fact` | an annotation that lasts, an annotation of one moment, and an annotation's label |

mod axis;
mod chart;

pub use axis::{Axis, Tick};
pub use chart::{Annotation, Chart, Drawing};
use consensusctl_core::text::is_hidden;

/// Makes a text safe in an element or an attribute of SVG or HTML.
pub fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for c in text.chars() {
        match c {
            '&' | '<' | '>' | '"' | '\'' => escaped.extend(format!("&#{};", c as u32).chars()),
            c if is_hidden(c) => escaped.push(' '),
            c => escaped.push(c),
        }
    }
    escaped
}
