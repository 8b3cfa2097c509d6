//! `unsimulated.md`, the table of the code that the simulator does not run, matches the sources in both directions.
//!
//! The sources are read as formatted text, and items are told apart only by their names. A type counts as simulated
//! with all its methods. Line coverage gives the finer picture.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use crate::shared_code::sources;

const TABLE_FILE: &str = "tests/cli/unsimulated.md";

/// The crates that do the I/O of nodes and clients.
const DRIVERS: [&str; 4] = ["node", "net", "server", "client"];

/// The crates whose decisions both the drivers and the simulator carry out.
const SHARED: [&str; 3] = ["engine", "kv", "wal"];

/// The keywords that precede the name of an item.
const KEYWORDS: [&str; 7] = ["struct", "enum", "trait", "type", "fn", "const", "static"];

fn in_workspace(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// The code of a crate, without tests and comment lines.
fn code_of(package: &str) -> String {
    let mut code = String::new();
    for file in sources(&in_workspace(&format!("src/{package}/src"))) {
        let text = fs::read_to_string(file).unwrap();
        let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
        code.extend(lines.filter(|line| !line.trim_start().starts_with("//")).flat_map(|line| [line, "\n"]));
    }
    code
}

fn words(text: &str) -> impl Iterator<Item = String> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty()).map(str::to_owned)
}

/// The names that a crate takes from the shared crates.
fn imports_of(package: &str) -> Vec<String> {
    let code = code_of(package);
    let mut names = Vec::new();
    for shared in SHARED {
        for rest in code.split(&format!("{shared}::")).skip(1) {
            names.extend(words(rest.split(';').next().unwrap()));
        }
    }
    names
}

/// The name of the item that begins with this line. An `impl` block has the name of its type.
fn item_name(line: &str) -> Option<String> {
    if !line.starts_with("impl") {
        let is_keyword = |word: &String| KEYWORDS.contains(&word.as_str());
        return words(line).skip_while(|word| !is_keyword(word)).find(|word| !is_keyword(word));
    }
    let mut depth = 0;
    let mut without_generics = String::new();
    for character in line.chars() {
        match character {
            '<' => depth += 1,
            '>' => depth -= 1,
            _ if depth == 0 => without_generics.push(character),
            _ => {}
        }
    }
    words(&without_generics).last()
}

/// The public items of the shared crates that a driver imports, and to which no import of the simulator leads.
fn unsimulated_items() -> Vec<String> {
    let mut public = Vec::new();
    // The words in the definition of each item that the simulator has not reached yet.
    let mut unreached: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for package in SHARED {
        let mut item = None;
        for line in code_of(package).lines() {
            if line.starts_with(char::is_alphabetic) && line != "where" {
                item = item_name(line);
            }
            let Some(name) = &item else { continue };
            if line.starts_with("pub ") {
                public.push((package, name.clone()));
            }
            unreached.entry(name.clone()).or_default().extend(words(line));
        }
    }
    let mut to_visit = imports_of("sim");
    while let Some(name) = to_visit.pop() {
        to_visit.extend(unreached.remove(&name).unwrap_or_default());
    }
    let used: BTreeSet<String> = DRIVERS.into_iter().flat_map(imports_of).collect();
    public.retain(|(_, name)| unreached.contains_key(name) && used.contains(name));
    public.iter().map(|(package, name)| format!("{package}::{name}")).collect()
}

/// The top-level modules of the drivers.
fn driver_modules() -> Vec<String> {
    let manifest = fs::read_to_string(in_workspace("src/sim/Cargo.toml")).unwrap();
    let mut modules = Vec::new();
    for package in DRIVERS {
        assert!(!manifest.contains(&format!("consensusctl-{package}")), "the simulator uses `{package}`");
        for entry in in_workspace(&format!("src/{package}/src")).read_dir().unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_stem().unwrap().to_str().unwrap();
            if !["lib", "tests"].contains(&name) {
                modules.push(format!("{package}::{name}"));
            }
        }
    }
    modules
}

/// The modules and items in the table.
fn listed() -> BTreeSet<String> {
    let page = fs::read_to_string(in_workspace(TABLE_FILE)).unwrap();
    let mut listed = BTreeSet::new();
    for row in page.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.split('|').collect();
        let package = cells[1].trim_matches([' ', '`']);
        listed.extend(words(cells[2]).map(|name| format!("{package}::{name}")));
    }
    listed
}

#[test]
fn the_table_lists_exactly_the_code_that_the_simulator_does_not_run() {
    let actual: BTreeSet<String> = driver_modules().into_iter().chain(unsimulated_items()).collect();
    let listed = listed();
    let missing: Vec<_> = actual.difference(&listed).collect();
    let outdated: Vec<_> = listed.difference(&actual).collect();
    assert!(
        missing.is_empty() && outdated.is_empty(),
        "in {TABLE_FILE}, add {missing:?} and remove {outdated:?}"
    );
}

#[test]
fn an_item_is_named_by_its_first_line() {
    assert_eq!(item_name("pub(crate) const fn limit() -> u64 {").unwrap(), "limit");
    assert_eq!(item_name("impl<T: Into<u64>> From<T> for Lease<T> {").unwrap(), "Lease");
    assert_eq!(item_name("pub use store::Store;"), None);
}
