//! The commands, the options and the settings are those that the golden files promise, and the packages are complete.

use std::fs;
use std::path::{Component, Path};

use clap::{Arg, Command, CommandFactory as _};
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_protocols::BUILT_IN;

use crate::support::golden::{Entries, assert_golden};

/// The commands for learning and testing, which may change with any release.
const UNSTABLE_COMMANDS: [&str; 7] = ["bench", "learn", "sim", "test", "top", "trace", "ui"];

fn describe(arg: &Arg) -> String {
    let Some(long) = arg.get_long() else { return format!("<{}>", arg.get_id()) };
    let aliases = arg.get_all_aliases().into_iter().flatten().map(|alias| format!("|--{alias}"));
    let names: String = aliases.chain(arg.get_short().map(|short| format!("|-{short}"))).collect();
    let defaults = arg.get_default_values().iter().map(|value| value.to_string_lossy());
    let defaults = defaults.collect::<Vec<_>>().join(",");
    let equals = if arg.get_action().takes_values() { "=" } else { "" };
    format!("--{long}{names}{equals}{defaults}")
}

fn add_commands(words: &str, command: &Command, entries: &mut Entries) {
    let arguments: Vec<_> = command.get_arguments().filter(|arg| !arg.is_hide_set()).map(describe).collect();
    entries.insert(words.to_owned(), arguments.join(" "));
    for child in command.get_subcommands().filter(|child| !child.is_hide_set()) {
        if words.contains(' ') || !UNSTABLE_COMMANDS.contains(&child.get_name()) {
            add_commands(&format!("{words} {}", child.get_name()), child, entries);
        }
    }
}

#[test]
fn golden_commands() {
    consensusctl_protocols::register();
    let mut entries = Entries::new();
    add_commands("consensusctl", &consensusctl_cli::Cli::command(), &mut entries);
    assert_golden("commands.txt", &entries);
    let page = include_str!("../../docs/reference/stability.md");
    assert!(UNSTABLE_COMMANDS.iter().all(|name| page.contains(&format!("`{name}`"))));
}

#[test]
fn golden_settings() {
    consensusctl_protocols::register();
    let mut entries = Entries::new();
    for (protocol, _) in &BUILT_IN {
        let config = ClusterConfig::defaults(protocol);
        for (section, content) in config.to_toml().parse::<toml::Table>().unwrap() {
            if let Some(table) = content.as_table() {
                entries.insert(format!("[{section}]"), table.keys().cloned().collect::<Vec<_>>().join(" "));
            }
        }
    }
    // The refusal of an unknown setting lists all settings, even those without a default.
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.toml");
    for section in ["", "[[member]]", "[[client]]", "[checkpoint]", "[client_tls]", "[pki]"] {
        fs::write(&file, format!("{section}\nunknown = 1")).unwrap();
        let refusal = ClusterConfig::load(&file).unwrap_err().to_string();
        let (_, known) = refusal.split_once("expected").unwrap_or_else(|| panic!("{refusal}"));
        let names: Vec<_> = known.split('`').skip(1).step_by(2).collect();
        entries.insert(if section.is_empty() { "top level" } else { section }.to_owned(), names.join(" "));
    }
    assert_golden("settings.txt", &entries);
}

/// The relative paths in the string literals of a source file's lines that read a file at compile time.
fn included_paths(source: &Path) -> Vec<String> {
    let is_build_script = source.ends_with("build.rs");
    let text = fs::read_to_string(source).unwrap();
    let lines = text.lines().filter(|line| is_build_script || line.contains("include_"));
    let literals = lines.flat_map(|line| line.split(['"', '=']));
    literals.filter(|literal| literal.starts_with("../")).map(str::to_owned).collect()
}

fn check_sources(dir: &Path, depth: usize) {
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            check_sources(&path, depth + 1);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            for included in included_paths(&path) {
                let steps_up =
                    Path::new(&included).components().filter(|it| *it == Component::ParentDir).count();
                assert!(steps_up <= depth, "{} reads {included}: link to it from the crate", path.display());
            }
        }
    }
}

/// `cargo package --workspace` proves this, but takes too long for every change.
#[test]
fn each_crate_has_all_that_its_package_needs() {
    let folders = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("src")).unwrap();
    for folder in folders.map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()) {
        let read = |name: &str| {
            fs::read_to_string(folder.join(name))
                .unwrap_or_else(|_| panic!("{} lacks {name}", folder.display()))
        };
        assert!(
            read("README.md").contains("stable"),
            "{} must say whether its API is stable",
            folder.display()
        );
        assert!(read("LICENSE").contains("MIT"));
        assert!(read("Cargo.toml").contains("[package.metadata.docs.rs]"), "{}", folder.display());
        check_sources(&folder, 0);
    }
}

/// `cargo package --workspace` also builds the crates that are never published.
#[test]
fn the_examples_and_test_crates_read_no_file_outside_their_packages() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let folders =
        ["examples", "tests"].into_iter().flat_map(|parent| fs::read_dir(root.join(parent)).unwrap());
    for folder in folders.map(|entry| entry.unwrap().path()) {
        if folder.join("Cargo.toml").exists() && folder.join("src").exists() {
            check_sources(&folder.join("src"), 1);
        }
    }
}

#[test]
fn an_embedder_gets_neither_the_store_nor_opentelemetry_nor_the_command_line() {
    let arguments = "tree --offline --package consensusctl-embed --edges normal --prefix none".split(' ');
    let output = std::process::Command::new(env!("CARGO")).args(arguments).output().unwrap();
    let crates = String::from_utf8(output.stdout).unwrap();
    assert!(crates.contains("consensusctl-raft "), "{}", String::from_utf8_lossy(&output.stderr));
    for unwanted in ["consensusctl-kv ", "consensusctl-sim ", "opentelemetry", "clap"] {
        assert!(!crates.contains(unwanted), "{unwanted}");
    }
}
