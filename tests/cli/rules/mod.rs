//! `rules.md`, the table of rules and their checks, is complete, and names only checks and tests that exist.

mod markdown;
mod sources;

use std::collections::BTreeSet;

use markdown::{Section, code_spans, sections};
use sources::{
    Item, has_unnumbered_invariants, numbered_lists, read, rust_files, test_names, violation_names,
};

const RULES_PAGE: &str = "tests/cli/rules/rules.md";
const CHECKS_PAGE: &str = "tests/cli/rules/invariants.md";
const FAULT_MODEL_PAGE: &str = "docs/explanation/fault-model.md";

/// The chapter of the rules page whose sections mirror the sections of the fault model.
const GUARANTEES: &str = "Guarantees of the fault model";

/// The chapter of the rules page with the guarantees that are too detailed for the fault model. Its rows quote nothing.
const DETAILS: &str = "Detailed guarantees";

/// The chapter of the rules page that declares which numbered lists state no rules.
const STEPS: &str = "Lists of steps";

/// One row of the rules page.
struct Row {
    /// The path of a source file, or the heading of a guarantee's section.
    place: String,
    /// The rule's number or letter. A guarantee has no label.
    label: String,
    quote: String,
    /// The last cell, which for a rule or a guarantee names the checks and the tests.
    coverage: String,
}

impl Row {
    fn of(section: &Section, cells: &[String]) -> Self {
        let heading = section.heading.as_str();
        let (place, label, quote, coverage) = match (section.chapter.as_str(), cells) {
            (GUARANTEES | DETAILS, [quote, coverage]) => (heading, "", quote, coverage),
            (STEPS, [file, quote, purpose]) => (file.as_str(), "1", quote, purpose),
            (_, [label, quote, coverage]) => (heading, label.as_str(), quote, coverage),
            _ => panic!("{RULES_PAGE} has a row with the wrong number of cells: {cells:?}"),
        };
        assert!(!quote.is_empty(), "{RULES_PAGE} has a row without a quote: {cells:?}");
        Self {
            place: place.trim_matches('`').to_owned(),
            label: label.to_owned(),
            quote: quote.clone(),
            coverage: coverage.clone(),
        }
    }

    fn quotes(&self, path: &str, item: &Item) -> bool {
        self.place == path && self.label == item.label && item.text.starts_with(&self.quote)
    }

    fn problem(&self, what: &str) -> String {
        format!("{}: the row \"{}\" {what}", self.place, self.quote)
    }
}

/// The rows in the wanted chapters of the rules page.
fn rows_in(is_wanted: impl Fn(&str) -> bool) -> Vec<Row> {
    let mut rows = Vec::new();
    for section in sections(&read(RULES_PAGE)).iter().filter(|section| is_wanted(&section.chapter)) {
        rows.extend(section.rows.iter().map(|cells| Row::of(section, cells)));
    }
    rows
}

/// Removes the first row that fits, so that no row stands for two rules. Returns whether a row fits.
fn take(rows: &mut Vec<Row>, fits: impl Fn(&Row) -> bool) -> bool {
    rows.extract_if(.., |row| fits(row)).next().is_some()
}

fn assert_none(problems: &[String]) {
    assert!(problems.is_empty(), "update {RULES_PAGE}:\n{}", problems.join("\n"));
}

#[test]
fn each_numbered_rule_has_exactly_one_row() {
    let mut rules = rows_in(|chapter| chapter != GUARANTEES && chapter != DETAILS && chapter != STEPS);
    let mut steps = rows_in(|chapter| chapter == STEPS);
    let mut problems = Vec::new();
    for path in rust_files("src") {
        let code = read(&path);
        if has_unnumbered_invariants(&code) {
            problems.push(format!("{path}: number all the invariants, and give each invariant a row"));
        }
        for list in numbered_lists(&code) {
            if take(&mut steps, |row| row.quotes(&path, &list[0])) {
                continue;
            }
            for item in list {
                if !take(&mut rules, |row| row.quotes(&path, &item)) {
                    let Item { label, text } = item;
                    problems
                        .push(format!("{path}: \"{label}. {text}\" has no row, and is not in \"{STEPS}\""));
                }
            }
        }
    }
    for row in rules.iter().chain(&steps) {
        problems.push(row.problem(&format!("does not quote item {} of a list", row.label)));
    }
    assert_none(&problems);
}

#[test]
fn each_paragraph_and_table_row_of_the_fault_model_has_a_row() {
    let mut rows = rows_in(|chapter| chapter == GUARANTEES);
    let mut problems = Vec::new();
    for section in sections(&read(FAULT_MODEL_PAGE)) {
        let heading = section.heading;
        for cells in section.rows {
            // A quote may continue into the next cell, after a colon.
            let text = cells.join(": ");
            if !take(&mut rows, |row| row.place == heading && text.starts_with(&row.quote)) {
                problems.push(format!("{heading}: \"{}\" has no row", cells[0]));
            }
        }
        for paragraph in section.paragraphs {
            let quotes = rows.extract_if(.., |row| row.place == heading && paragraph.contains(&row.quote));
            if quotes.count() == 0 {
                problems.push(format!("{heading}: no row quotes the paragraph \"{paragraph}\""));
            }
        }
    }
    problems.extend(rows.iter().map(|row| row.problem("quotes nothing in that section of the fault model")));
    assert_none(&problems);
}

#[test]
fn each_row_names_real_checks_or_a_reason_and_real_tests() {
    let violations = violation_names();
    let all_tests = test_names();
    let mut problems = Vec::new();
    for row in rows_in(|chapter| chapter != STEPS) {
        if row.label.is_empty() && row.coverage.starts_with("No guarantee: ") {
            continue;
        }
        let (checks, tests) = row.coverage.split_once(". Test").unwrap_or((&row.coverage, ""));
        for check in code_spans(checks).filter(|check| !violations.contains(*check)) {
            problems.push(row.problem(&format!("names `{check}`, which the simulator never raises")));
        }
        for test in code_spans(tests).filter(|test| !all_tests.contains(*test)) {
            problems.push(row.problem(&format!("names `{test}`, which is not a test that runs")));
        }
        let has_gap = checks.starts_with("None: ") || checks.contains(". Not checked: ");
        if !has_gap && !checks.starts_with('`') {
            problems.push(row.problem("has neither a check nor a reason"));
        }
        if has_gap && code_spans(tests).next().is_none() && !checks.ends_with(". No test") {
            problems.push(row.problem("does not say which test covers the rule instead"));
        }
    }
    assert_none(&problems);
}

#[test]
fn the_table_describes_exactly_the_violations_that_the_simulator_raises() {
    let page = sections(&read(CHECKS_PAGE));
    let rows =
        page.iter().filter(|section| section.chapter == "Invariants").flat_map(|section| &section.rows);
    let described: BTreeSet<String> =
        rows.flat_map(|cells| code_spans(&cells[0])).map(str::to_owned).collect();
    let raised = violation_names();
    let missing: Vec<_> = raised.difference(&described).collect();
    let outdated: Vec<_> = described.difference(&raised).collect();
    assert!(
        missing.is_empty() && outdated.is_empty(),
        "in {CHECKS_PAGE}, add {missing:?} and remove {outdated:?}"
    );
}
