//! The report of a run: one HTML page with the verdict, latency and throughput over time, and a timeline of each violation.
//!
//! The page needs no script and no other file. Its size does not depend on the length of the history: operations are
//! summed up in intervals, and every list and text has a limit.

mod charts;
mod timeline;

use std::fmt::Write as _;

use consensusctl_core::text::counted;

use crate::{CallOutcome, Calls, Explanation, Fact, History, Verdict};

/// The maximum number of cluster events, such as faults, that are drawn and listed. More would cover the charts.
const MAX_FACTS: usize = 150;
/// The maximum number of nodes whose calls are listed.
const MAX_NODES: usize = 100;
/// The maximum number of operations of one violation that are drawn and listed.
const MAX_CONFLICTING: usize = 8;
/// The longest text in a report, in characters.
const MAX_TEXT: usize = 1500;
/// The width of all drawings, in pixels.
const WIDTH: f64 = 960.0;

/// What a report shows.
#[derive(Clone, Copy, Debug)]
pub struct Page<'a> {
    /// What ran, such as the name of a scenario.
    pub title: &'a str,
    /// What the clients saw, and the faults.
    pub history: &'a History,
    /// The checker's verdict on the history.
    pub verdict: &'a Verdict,
    /// The violations that [`check_all`](crate::check_all) found in addition to the one in its verdict.
    pub further: &'a [Explanation],
    /// A sentence about a failed expectation of the test, if any. The report is then headed "failed", unless the
    /// verdict is a violation, which takes precedence.
    pub failure: Option<&'a str>,
    /// Further figures as HTML, which follow the charts of latency and throughput.
    pub figures: &'a str,
}

/// Renders a report as a self-contained HTML page.
pub fn html(page: &Page<'_>) -> String {
    let history = page.history;
    let first = if let Verdict::Violated(explanation) = page.verdict { Some(explanation) } else { None };
    let findings: Vec<&Explanation> = first.into_iter().chain(page.further).collect();
    let word = match (page.verdict, page.failure) {
        (Verdict::Violated(_), _) => "violated",
        (_, Some(_)) => "failed",
        (Verdict::Passed(_), None) => "passed",
        (Verdict::Unknown(_), None) => "unknown",
    };
    let title = escape(page.title);
    let style = include_str!("style.css");
    let mut out = format!(
        "<!DOCTYPE html>\n<html lang='en'>\n<meta charset='utf-8'>\n\
         <meta name='viewport' content='width=device-width, initial-scale=1'>\n\
         <title>{word}: {title}</title>\n<style>\n{style}</style>\n\
         <header class='{word}'>\n<h1><strong>{word}</strong> {title}</h1>\n"
    );
    verdict(&mut out, page, &findings);
    out.push_str("</header>\n");
    overview(&mut out, history);
    // Faults matter more than moments, if there is no room for all.
    let mut facts: Vec<&Fact> = history.facts.iter().collect();
    facts.sort_by_key(|fact| (fact.until.is_none(), fact.at));
    facts.truncate(MAX_FACTS);
    let clock = Clock::of(history);
    charts::draw(&mut out, history, &facts, clock);
    out.push_str(page.figures);
    for (number, finding) in (1..).zip(findings) {
        let title = capitalized(finding.rule.title());
        let story = sentence(&finding.story);
        let _ = writeln!(out, "<h2 id='violation-{number}'>Violation {number}: {title}</h2>\n<p>{story}</p>");
        timeline::draw(&mut out, history, finding, clock);
        out.push_str("<ul class='operations'>\n");
        for operation in finding.operations.iter().take(MAX_CONFLICTING) {
            let _ = writeln!(out, "<li>{}</li>", escape(operation));
        }
        out.push_str("</ul>\n");
    }
    list_calls(&mut out, history);
    list_facts(&mut out, facts, history.facts.len(), clock);
    out + "</html>\n"
}

fn verdict(out: &mut String, page: &Page<'_>, findings: &[&Explanation]) {
    if let Some(failure) = page.failure {
        let _ = writeln!(out, "<p>{}</p>", sentence(failure));
    }
    let _ = match page.verdict {
        Verdict::Passed(_) => {
            writeln!(out, "<p>A correct store could have given every reply in this history.</p>")
        }
        Verdict::Violated(_) => writeln!(out, "<p>No correct store can have produced this history:</p>"),
        Verdict::Unknown(why) => writeln!(out, "<p>The history could not be judged: {}.</p>", escape(why)),
    };
    if !findings.is_empty() {
        out.push_str("<ol>\n");
        for (number, finding) in (1..).zip(findings) {
            let _ = writeln!(
                out,
                "<li><a href='#violation-{number}'>{}</a></li>",
                capitalized(finding.rule.title())
            );
        }
        out.push_str("</ol>\n");
    }
}

fn overview(out: &mut String, History { header, operations, watches, facts }: &History) {
    let count = |kind| operations.iter().filter(|it| Kind::of(&it.outcome) == kind).count();
    out.push_str("<dl>\n");
    for (name, number) in [
        ("operations", operations.len()),
        ("errors", count(Kind::Error)),
        ("unknown outcomes, including reads", count(Kind::Unknown)),
        ("watches", watches.len()),
        ("faults and events", facts.len()),
    ] {
        let _ = writeln!(out, "<div><dt>{name}</dt><dd>{number}</dd></div>");
    }
    let texts = [&header.protocol, &header.source, &header.started, &header.about];
    let texts: Vec<String> =
        texts.into_iter().filter(|text| !text.is_empty()).map(|text| escape(text)).collect();
    let _ = writeln!(out, "</dl>\n<p class='note'>{}</p>", texts.join(" · "));
}

fn list_calls(out: &mut String, history: &History) {
    let calls = history.calls();
    if calls.iter().all(|calls| calls.node.is_none()) {
        return;
    }
    out.push_str(
        "<h2>Calls by node</h2>\n<table>\n\
         <tr><th>node<th>writes<th>linearizable reads<th>serializable reads<th>answered\n",
    );
    for Calls { node, writes, linearizable_reads, serializable_reads, answered } in
        calls.into_iter().take(MAX_NODES)
    {
        let node = node.map_or_else(|| "any".to_owned(), |node| node.to_string());
        let _ = writeln!(
            out,
            "<tr><td>{node}<td>{writes}<td>{linearizable_reads}<td>{serializable_reads}<td>{answered}"
        );
    }
    out.push_str("</table>\n");
}

fn list_facts(out: &mut String, mut facts: Vec<&Fact>, all: usize, clock: Clock) {
    if facts.is_empty() {
        return;
    }
    facts.sort_by_key(|fact| fact.at);
    out.push_str("<h2>Faults and events</h2>\n<table>\n<tr><th>from<th>until<th>what\n");
    for fact in &facts {
        let until = fact.until.map_or_default(|until| clock.exact(until));
        let what = escape(&shortened(&fact.what, 200));
        let _ = writeln!(out, "<tr><td>{}<td>{until}<td>{what}", clock.exact(fact.at));
    }
    out.push_str("</table>\n");
    if all > facts.len() {
        let more = counted((all - facts.len()) as u64, "more is", "more are");
        let _ = writeln!(out, "<p class='note'>{more} only in the history.</p>");
    }
}

/// How an operation ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Ok,
    Error,
    Unknown,
}

impl Kind {
    fn of(outcome: &CallOutcome) -> Self {
        match outcome {
            CallOutcome::Ok(_) => Self::Ok,
            outcome if outcome.is_uncertain() => Self::Unknown,
            _ => Self::Error,
        }
    }
}

/// The unit of a history's times.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Clock {
    Microseconds,
    /// Line numbers serve as timestamps. Used for histories from Jepsen logs that contain no times.
    Lines,
}

impl Clock {
    fn of(history: &History) -> Self {
        let has_times = history.operations.iter().any(|it| it.invoked != it.line as u64);
        if has_times { Self::Microseconds } else { Self::Lines }
    }

    fn exact(self, time: u64) -> String {
        match self {
            Self::Microseconds => crate::explain::seconds(time),
            Self::Lines => format!("line {time}"),
        }
    }

    /// Formats a duration with a suitable unit: µs, ms or s, or lines if the clock counts lines.
    fn span(self, time: u64) -> String {
        match (self, time) {
            (_, 0) => "0".to_owned(),
            (Self::Lines, _) => counted(time, "line", "lines"),
            (Self::Microseconds, ..1000) => format!("{time} µs"),
            (Self::Microseconds, ..1_000_000) => format!("{} ms", time as f64 / 1e3),
            (Self::Microseconds, _) => format!("{} s", time as f64 / 1e6),
        }
    }
}

/// Makes a text safe in an element or an attribute, and limits its length.
fn escape(text: &str) -> String {
    consensusctl_chart::escape(&shortened(text, MAX_TEXT))
}

fn shortened(text: &str, most: usize) -> String {
    if text.chars().nth(most).is_none() {
        return text.to_owned();
    }
    text.chars().take(most - 1).chain(['…']).collect()
}

fn capitalized(text: &str) -> String {
    let mut chars = text.chars();
    escape(&chars.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(chars).collect::<String>())
}

fn sentence(text: &str) -> String {
    capitalized(text.trim_end_matches('.')) + "."
}
