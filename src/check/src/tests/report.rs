//! The HTML report.

use super::generate::{Bug, Plan, generate};
use super::verdict;
use crate::report::{Page, html};
use crate::{Fact, History, Verdict};

fn page(history: &History, failure: Option<&str>) -> String {
    html(&Page { title: "<a run>", history, verdict: &verdict(history), further: &[], failure, figures: "" })
}

#[test]
fn the_verdict_comes_first_and_a_violation_outranks_a_failure() {
    let plan = Plan { operations: 200, ..Plan::default() };
    let good = generate(&plan).history;
    let bad = generate(&Plan { bug: Some(Bug::StaleRead), ..plan }).history;
    for (history, failure, word) in
        [(&good, None, "passed"), (&good, Some("no leader"), "failed"), (&bad, Some("no leader"), "violated")]
    {
        let page = page(history, failure);
        assert!(page.contains(&format!("<h1><strong>{word}</strong>")), "{word}");
        assert_eq!(page.contains("<p>No leader.</p>"), failure.is_some());
    }
    let Verdict::Violated(explanation) = verdict(&bad) else { unreachable!() };
    let page = page(&bad, None);
    let timeline = page.split_once("aria-label='Timeline'").unwrap().1;
    assert_eq!(timeline.matches("bar culprit").count(), 1);
    assert!(explanation.lines.iter().all(|line| timeline.contains(&format!(">line {line}</text>"))));
}

#[test]
fn faults_are_shaded_and_all_text_is_escaped() {
    let text = r#"{"history":"consensusctl","version":1,"about":"<script>"}
{"at":5,"until":9,"fact":"<script>"}
{"at":2,"fact":"<script>"}
{"client":1,"invoked":0,"completed":5,"op":{"put":{"key":"<script>","value":"<script>"}},"outcome":{"ok":{"put":{}}}}
{"client":2,"invoked":6,"completed":7,"op":{"range":{"key":"<script>"}},"outcome":{"ok":{"range":{}}}}"#;
    let page = page(&History::read(text.as_bytes()).unwrap(), Some("a <script>"));
    assert!(!page.contains("<script") && !page.contains("<a run>") && page.contains("&#60;script"));
    assert_eq!((page.matches("<rect class='fault'").count(), page.matches("class='moment'").count()), (2, 2));
}

#[test]
fn the_size_is_bounded_whatever_the_history() {
    let mut history = generate(&Plan { operations: 5000, unknown_percent: 0, ..Plan::default() }).history;
    history.facts = (0..5000).map(|at| Fact { at, until: Some(at + 9), what: "x".repeat(500) }).collect();
    assert!(page(&history, None).len() < 250_000);
    history.operations[0].completed = Some(u64::MAX - 1);
    history.operations[1].invoked = u64::MAX;
    for history in [history, History::default()] {
        let page = page(&history, None);
        assert!(page.len() < 250_000 && !page.contains("NaN") && !page.contains("inf"));
    }
}
