//! Code that all protocols share does not know any of them by name, nor their messages.

use std::path::{Path, PathBuf};

use consensusctl_protocols::BUILT_IN;

/// The files and folders that may name protocols: the protocols themselves, the two crates that offer a
/// choice of them, and tests.
const EXEMPT: [&str; 6] = ["raft", "pbft", "protocols", "embed", "tests", "tests.rs"];

/// Texts that allow a line to name a protocol: examples in help texts and a method of etcd's API.
const EXEMPT_LINES: [&str; 2] = ["  consensusctl ", "\"etcdserverpb."];

pub(crate) fn sources(dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths
        .filter(|path| !EXEMPT.iter().any(|name| path.ends_with(name)))
        .flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] })
        .filter(|path| path.extension().is_some_and(|extension| extension == "rs" || extension == "js"))
        .collect()
}

/// Whether a line contains a name. A name that is an ordinary word counts only as a whole string, or as a whole
/// alternative of a regular expression.
fn contains_name(line: &str, name: &str) -> bool {
    let is_compound = name.chars().filter(char::is_ascii_uppercase).count() > 1;
    let delimits = |c: char| if is_compound { !c.is_alphanumeric() } else { "\"'`|^$".contains(c) };
    line.match_indices(name)
        .any(|(at, _)| line[..at].ends_with(delimits) && line[at + name.len()..].starts_with(delimits))
}

#[test]
fn shared_code_names_no_protocol_and_no_message() {
    let entries = BUILT_IN.iter().map(|(entry, _)| *entry);
    let messages = entries.clone().flat_map(|entry| entry.message_kinds).map(|kind| kind.name);
    let names: Vec<&str> = entries.map(|entry| entry.name).chain(messages).collect();
    let files = sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    assert!(files.iter().any(|file| file.ends_with("timeline.js")), "the web UI is among the sources");
    let mut found = Vec::new();
    for file in files {
        let text = std::fs::read_to_string(&file).unwrap();
        // Unit tests are at the end of a file.
        for line in text.lines().take_while(|line| !line.ends_with("mod tests {")) {
            let is_exempt =
                line.trim_start().starts_with("//") || EXEMPT_LINES.iter().any(|text| line.contains(text));
            if !is_exempt && names.iter().any(|name| contains_name(line, name)) {
                found.push(format!("{}: {}", file.display(), line.trim()));
            }
        }
    }
    assert!(found.is_empty(), "let the protocol describe this as data:\n{}", found.join("\n"));
}

#[test]
fn comparisons_and_patterns_are_found_but_prose_is_not() {
    assert!(contains_name(r#"own.name === "pbft" ? 1 : 0"#, "pbft"));
    assert!(contains_name("commit: /^Commit$/,", "Commit"));
    assert!(contains_name("election: /Vote|NewView/,", "NewView"));
    assert!(!contains_name("let members = new Members(rows);", "Members"));
}
