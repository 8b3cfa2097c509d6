//! The folders of a crate are layers: sibling folders import each other in one direction only.
//!
//! The module doc of the parent can allow a pair, with the sentence "`a` and `b` import each other, because …".
//! Test code may import anything.

mod source;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::path::Path;

use self::source::Crate;

/// The imports between the folders of one parent module.
struct Siblings<'a> {
    parent_doc: &'a str,
    /// For each importing and imported folder, the places of the imports.
    imports: BTreeMap<(String, String), BTreeSet<String>>,
}

impl<'a> Siblings<'a> {
    fn of(source: &'a Crate, parent: &[String]) -> Self {
        let folder_of = |module: &[String]| {
            let name = module.strip_prefix(parent)?.first()?;
            source.modules[&module[..=parent.len()]].is_folder.then(|| name.clone())
        };
        let mut imports: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (path, module) in &source.modules {
            let Some(importer) = folder_of(path) else { continue };
            for mention in &module.mentions {
                let Some(target) = folder_of(&source.resolve(path, path, mention)) else { continue };
                if target != importer {
                    let place = format!("{}: {}", module.file.display(), mention.join("::"));
                    imports.entry((importer.clone(), target)).or_default().insert(place);
                }
            }
        }
        Self { parent_doc: &source.modules[parent].doc, imports }
    }

    fn is_justified(&self, one: &str, other: &str) -> bool {
        let says = |a, b| self.parent_doc.contains(&format!("`{a}` and `{b}` import each other, because "));
        says(one, other) || says(other, one)
    }

    /// The shortest forbidden cycle that begins with an import of `second` by `first`. The cycle ends with `first`.
    fn cycle(&'a self, first: &'a str, second: &'a str) -> Option<Vec<&'a str>> {
        let mut visited = BTreeSet::from([first, second]);
        let mut routes = VecDeque::from([vec![first, second]]);
        while let Some(route) = routes.pop_front() {
            let last = route[route.len() - 1];
            for (_, next) in self.imports.keys().filter(|(importer, _)| importer == last) {
                let longer = [&route[..], &[next]].concat();
                let is_allowed_pair = last == second && self.is_justified(first, second);
                if next == first && !is_allowed_pair {
                    return Some(longer);
                }
                if visited.insert(next) {
                    routes.push_back(longer);
                }
            }
        }
        None
    }
}

/// A forbidden cycle of imports.
#[derive(Debug)]
struct Cycle {
    /// The folders on the cycle, such as `a -> b -> a`.
    route: String,
    /// The places where the first folder imports the second folder.
    places: BTreeSet<String>,
}

/// Finds a cycle for each import between folders that is a part of a forbidden cycle.
fn find_cycles(root_file: &Path) -> Vec<Cycle> {
    let source = Crate::read(root_file);
    let mut cycles = Vec::new();
    for parent in source.modules.keys() {
        let siblings = Siblings::of(&source, parent);
        for ((importer, imported), places) in &siblings.imports {
            if let Some(route) = siblings.cycle(importer, imported) {
                cycles.push(Cycle { route: route.join(" -> "), places: places.clone() });
            }
        }
    }
    cycles
}

#[test]
fn no_crate_has_an_import_cycle_between_its_folders() {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR"));
    let entries =
        ["src", "examples", "tests"].into_iter().flat_map(|dir| workspace.join(dir).read_dir().unwrap());
    let candidates = entries.map(|entry| entry.unwrap().path().join("src/lib.rs"));
    let root_files: Vec<_> = candidates.filter(|file| file.exists()).collect();
    assert!(root_files.iter().any(|file| file.ends_with("server/src/lib.rs")), "the crates are found");

    let mut report = Vec::new();
    for cycle in root_files.iter().flat_map(|file| find_cycles(file)) {
        report.push(cycle.route);
        report.extend(cycle.places.iter().map(|place| format!("    {place}")));
    }
    assert!(report.is_empty(), "move what these folders share into a lower layer:\n{}", report.join("\n"));
}

/// The forbidden cycles in a crate with the folders `outer/a`, `outer/b` and `outer/c`, where `a` imports `b`.
/// The arguments are additional code for `outer`, `b` and `c`.
fn example_cycles(outer: &str, b: &str, c: &str) -> Vec<String> {
    let temp = tempfile::tempdir().unwrap();
    let files = [
        ("lib.rs", "mod outer;"),
        ("outer/mod.rs", &format!("{outer}\nmod a; mod b; mod c;")),
        ("outer/a/mod.rs", "mod inner; pub struct A;"),
        ("outer/a/inner.rs", "use super::super::b::B;"),
        ("outer/b/mod.rs", &format!("pub struct B; {b}")),
        ("outer/c/mod.rs", &format!("pub struct C; {c}")),
    ];
    for (name, text) in files {
        let file = temp.path().join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }
    find_cycles(&temp.path().join("lib.rs")).into_iter().map(|cycle| cycle.route).collect()
}

#[test]
fn a_cycle_is_found_however_the_import_is_written() {
    for (outer, b) in [
        ("", "use crate::outer::a::A;"),
        ("", "use crate::{outer::{c::C, a::{self}}};"),
        ("", "fn f() { dbg!(super::a::A); }"),
        ("", "#[cfg(test)] mod tests; use super::a::A;"),
        ("pub use self::a::A as Renamed;", "use super::Renamed;"),
        ("pub use c::*; pub use a::*;", "use super::A;"),
    ] {
        assert_eq!(example_cycles(outer, b, ""), ["a -> b -> a", "b -> a -> b"], "{b}");
    }
}

#[test]
fn tests_comments_and_strings_import_nothing() {
    for b in [
        "#[cfg(test)] mod tests { use crate::outer::a::A; }",
        "/// See [`super::a::A`].\nconst NAME: &str = \"super::a::A\";",
    ] {
        assert!(example_cycles("", b, "").is_empty(), "{b}");
    }
}

#[test]
fn a_reason_allows_a_pair_but_no_longer_cycle() {
    let import = "use super::a::A;";
    let reason = "//! `a` and `b` import each other,\n//! because their types nest.";
    assert_eq!(example_cycles(reason, import, ""), [] as [String; 0]);
    assert_ne!(example_cycles("//! `a` and `b` import each other.", import, ""), [] as [String; 0]);
    assert_eq!(example_cycles(reason, "use super::{a::A, c::C};", import)[0], "a -> b -> c -> a");
}
