//! Finds numbered lists, the names of violations, and tests in the formatted Rust sources.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::markdown::plain;

const WORKSPACE: &str = env!("CARGO_MANIFEST_DIR");

/// The calls that raise a violation.
const RAISERS: [&str; 3] = ["Violation::new(", "require!(", "ensure!("];

/// One item of a numbered list in a doc comment.
pub(super) struct Item {
    /// The item's number, or its capital letter.
    pub(super) label: String,
    pub(super) text: String,
}

/// Reads a file, whose path is relative to the workspace.
pub(super) fn read(path: &str) -> String {
    fs::read_to_string(Path::new(WORKSPACE).join(path)).unwrap()
}

/// The Rust files below a folder. All paths are relative to the workspace.
pub(super) fn rust_files(folder: &str) -> Vec<String> {
    let mut files = Vec::new();
    for entry in Path::new(WORKSPACE).join(folder).read_dir().unwrap() {
        let entry = entry.unwrap();
        let path = format!("{folder}/{}", entry.file_name().display());
        if entry.file_type().unwrap().is_dir() && entry.file_name() != "target" {
            files.extend(rust_files(&path));
        } else if entry.path().extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

/// The numbered and the lettered lists in the doc comments of a file.
pub(super) fn numbered_lists(code: &str) -> Vec<Vec<Item>> {
    let mut lists: Vec<Vec<Item>> = Vec::new();
    let mut lines = code.lines().map(doc_text).peekable();
    while let Some(line) = lines.next() {
        let Some((label, first_words)) = split_label(line) else { continue };
        let mut text = first_words.to_owned();
        while let Some(more) = lines.next_if(|next| next.starts_with("  ") && split_label(next).is_none()) {
            text.push_str(more);
        }
        let item = Item { label: label.to_owned(), text: plain(&text) };
        match lists.last_mut() {
            Some(list) if !["1", "A"].contains(&label) => list.push(item),
            _ => lists.push(vec![item]),
        }
    }
    lists
}

/// Whether a section "Invariants" in the doc comments of a file lacks a numbered list, or has an item without a number.
pub(super) fn has_unnumbered_invariants(code: &str) -> bool {
    let is_in_section =
        |line: &&str| line.trim_start().starts_with("//") && !doc_text(line).starts_with(" #");
    let is_bullet = |line: &&str| line.starts_with(" - ") || line.starts_with(" * ");
    code.split("# Invariants\n").skip(1).any(|rest| {
        let lines = rest.lines().take_while(is_in_section).map(doc_text);
        let (numbered, others): (Vec<&str>, Vec<&str>) = lines.partition(|line| split_label(line).is_some());
        numbered.is_empty() || others.iter().any(is_bullet)
    })
}

/// The text in a line of a doc comment. Any other line has no text.
fn doc_text(line: &str) -> &str {
    ["//!", "///"].iter().find_map(|marker| line.trim_start().strip_prefix(marker)).unwrap_or_default()
}

/// Splits the first line of an item, such as `1. Text`, `1) Text` or `- A. Text`, into its label and its text.
fn split_label(line: &str) -> Option<(&str, &str)> {
    let (marker, text) = line.trim_start_matches([' ', '-']).split_once(' ')?;
    let label = marker.strip_suffix(['.', ')'])?;
    let is_letter = line.trim_start().starts_with('-') && matches!(label.as_bytes(), [b'A'..=b'Z']);
    (is_letter || label.parse::<u8>().is_ok()).then_some((label, text))
}

/// The names of the violations that the simulator and the protocols' checkers raise.
pub(super) fn violation_names() -> BTreeSet<String> {
    let mut files = rust_files("src");
    files.retain(|path| path.starts_with("src/sim/") || path.contains("/simulated"));
    files.retain(|path| !path.contains("/tests"));
    files.iter().flat_map(|path| violations_in(&read(path))).collect()
}

/// The names of the violations that a file raises outside its comments and tests.
///
/// A name may reach its call through a variable. So each kebab-case literal counts, if the file raises any violation.
/// A name of one word counts only as the first literal after the beginning of a call.
fn violations_in(text: &str) -> BTreeSet<String> {
    let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
    let code: String = lines.filter(|line| !line.trim_start().starts_with("//")).collect();
    let raises = |code: &str| RAISERS.iter().any(|call| code.contains(call));
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_lowercase());
    if !raises(&code) {
        return BTreeSet::new();
    }
    let parts: Vec<&str> = code.split('"').collect();
    let mut names = BTreeSet::new();
    for (before, literal) in parts.iter().zip(&parts[1..]) {
        let statement = before.rsplit([';', '}']).next().unwrap();
        if literal.split('-').all(is_word) && (literal.contains('-') || raises(statement)) {
            names.insert((*literal).to_owned());
        }
    }
    names
}

/// The names of all test functions that are not ignored.
pub(super) fn test_names() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for path in ["src", "tests"].into_iter().flat_map(rust_files) {
        let code = read(&path);
        let mut lines = code.lines().map(str::trim_start);
        while lines.any(|line| line == "#[test]" || line.starts_with("#[tokio::test")) {
            let mut header = lines.by_ref().take_while(|line| !line.starts_with("#[ignore"));
            let signature = header.find_map(|line| line.split_once("fn ")?.1.split_once('('));
            names.extend(signature.map(|(name, _)| name.to_owned()));
        }
    }
    names
}

#[test]
fn lists_are_found_in_all_doc_comments() {
    let lists = numbered_lists(
        "//! - A. One\n//!   [rule](x).\n//! Prose.\n  /// 1. Two\n  /// 2) Three\n// 3. No doc",
    );
    let texts: Vec<Vec<&str>> =
        lists.iter().map(|list| list.iter().map(|item| &*item.text).collect()).collect();
    assert_eq!(texts, [vec!["One rule."], vec!["Two", "Three"]]);
}

#[test]
fn invariants_need_numbers() {
    assert!(has_unnumbered_invariants("//! # Invariants\n//! Prose.\n//! # Steps\n//! 1. One"));
    assert!(has_unnumbered_invariants("//! # Invariants\n//! 1. One\n//! - Two"));
    assert!(!has_unnumbered_invariants("//! # Invariants\n//!\n//! - A. One\n\n/// - No rule"));
}

#[test]
fn comments_and_tests_raise_no_violation() {
    let code = r#"
        // Violation::new("in-a-comment")
        let name = "in-a-variable";
        require!(holds, "word", "detail");
        mod tests {
            Violation::new("in-a-test")"#;
    assert_eq!(Vec::from_iter(violations_in(code)), ["in-a-variable", "word"]);
}
