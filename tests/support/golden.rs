//! The golden files in `tests/stable`, which hold what `docs/reference/stability.md` promises to keep.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde_json::Value;

/// The entries of a golden file: for each name, such as a command, what it consists of.
pub(crate) type Entries = BTreeMap<String, String>;

/// Reads the golden file `name`. With `UPDATE_GOLDENFILES=1`, first replaces its content with `found`.
pub(crate) fn golden(name: &str, found: &Entries) -> Entries {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stable").join(name);
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        let lines: Vec<_> = found.iter().map(|(name, content)| format!("{name} => {content}")).collect();
        fs::write(&file, lines.iter().flat_map(|line| [line.trim_end(), "\n"]).collect::<String>()).unwrap();
    }
    let entry =
        |line: &str| line.split_once(" =>").map(|(name, rest)| (name.to_owned(), rest.trim().to_owned()));
    fs::read_to_string(&file).unwrap().lines().map(|line| entry(line).unwrap()).collect()
}

/// Fails unless `found` equals the golden file `name`.
#[track_caller]
pub(crate) fn assert_golden(name: &str, found: &Entries) {
    let kept = golden(name, found);
    for entry in kept.keys().chain(found.keys()) {
        assert_eq!(found.get(entry), kept.get(entry), "{name}: `{entry}`; see docs/reference/stability.md");
    }
}

/// Adds the field names of each object in `value` to `entries`, under the object's path.
pub(crate) fn add_fields(path: &str, value: &Value, entries: &mut Entries) {
    /// The objects whose keys are data, and the parts that are not stable.
    const OPAQUE: [&str; 7] = ["report", "details", "keys", "adversaries", "quarantine", "record", "records"];
    match value {
        Value::Array(items) => items.iter().for_each(|item| add_fields(&format!("{path}[]"), item, entries)),
        Value::Object(fields) => {
            let known = entries.entry(path.to_owned()).or_default();
            let mut names: Vec<&str> =
                known.split_whitespace().chain(fields.keys().map(String::as_str)).collect();
            names.sort_unstable();
            names.dedup();
            *known = names.join(" ");
            for (name, field) in
                fields.iter().filter(|(name, it)| !(it.is_object() && OPAQUE.contains(&name.as_str())))
            {
                add_fields(&format!("{path}.{name}"), field, entries);
            }
        }
        // A command's result may be a plain value, or a list of those.
        _ if !path.contains('.') => {
            entries.entry(path.to_owned()).or_default();
        }
        _ => {}
    }
}
