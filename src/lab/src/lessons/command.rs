//! [`LessonCommand`]: a command line of a lesson, and what it must do.

use consensusctl_core::NodeId;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use super::condition::LessonCondition;

/// The commands that lessons may use.
const COMMANDS: &[&str] = &[
    "byzantine clear",
    "byzantine list",
    "byzantine set",
    "cluster restart",
    "disk",
    "evidence list",
    "kill",
    "kv del",
    "kv get",
    "kv put",
    "link",
    "logs",
    "member add",
    "member list",
    "member promote",
    "member recover",
    "member remove",
    "member replace",
    "member set",
    "partition",
    "pause",
    "resume",
    "status",
    "wait",
];

/// The options that lessons may use. None of them names a file, a program or another cluster.
const OPTIONS: &[&str] = &[
    "--aim",
    "--both",
    "--bridge",
    "--by",
    "--count-only",
    "--cut",
    "--delay",
    "--duplicate",
    "--fail",
    "--from-view",
    "--full",
    "--heal",
    "--isolate",
    "--jitter",
    "--keys-only",
    "--kinds",
    "--learner",
    "--limit",
    "--lines",
    "--lose",
    "--prefix",
    "--probability",
    "--reorder",
    "--revision",
    "--ring",
    "--rolling",
    "--seed",
    "--sees-all",
    "--serializable",
    "--signal",
    "--slow",
    "--stall",
    "--throttle",
    "--timeout",
    "--until",
    "--wide",
    ENDPOINTS,
];

/// The `--endpoints` option. In a lesson's commands, it must be followed by the placeholder for a node's address.
const ENDPOINTS: &str = "--endpoints";

/// The placeholder in a lesson's commands for the address of the [proxy](super::liar) that falsifies a node's
/// responses.
pub(super) const LIAR: &str = "{liar}";

/// Returns the placeholder, such as `{node 1}`, that stands for the address of node `id` in a lesson's commands.
pub(super) fn place_of(id: NodeId) -> String {
    format!("{{node {id}}}")
}

/// A command that a lesson runs, with its expected outcome. Any other outcome fails the lesson.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LessonCommand {
    /// The command line, without the name of the program. `{node 3}` stands for the address of node 3.
    pub run: String,
    /// Whether the command must fail, because this is what the lesson shows.
    #[serde(default)]
    pub(super) fails: bool,
    /// Whether the command may succeed or fail.
    #[serde(default)]
    pub(super) may_fail: bool,
    /// A text that the command's output must contain.
    #[serde(default)]
    pub(super) prints: String,
    /// What the lesson waits for afterwards. All conditions must hold at the same time.
    #[serde(default)]
    pub(super) until: Vec<LessonCondition>,
    /// The multiple-choice answers that running this command proves wrong.
    ///
    /// They belong to the question in the same lesson step as this command, or in the previous step.
    #[serde(default)]
    pub(super) refutes: Vec<String>,
}

/// Reads a list of commands, each of which is a table, or only a command line.
pub(super) fn list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<LessonCommand>, D::Error> {
    let command = |value| match value {
        toml::Value::String(run) => Ok(LessonCommand { run, ..LessonCommand::default() }),
        table => table.try_into().map_err(D::Error::custom),
    };
    Vec::deserialize(deserializer)?.into_iter().map(command).collect()
}

/// Checks that a lesson's command line can affect nothing but the lesson's own cluster.
///
/// Only certain commands and options are allowed. A node's address must be written as one of the `placeholders`, such
/// as `{node 1}`.
pub(super) fn check(line: &str, placeholders: &[String]) -> Result<(), String> {
    /// The word that is substituted for every placeholder in a lesson's command line before the line is validated.
    const ADDRESS: &str = "{address}";
    let is = |known: &&str| line == *known || line.starts_with(&format!("{known} "));
    if !COMMANDS.iter().any(is) {
        return Err(format!("`{line}` cannot be part of a lesson: use {}", COMMANDS.join(", ")));
    }
    let text = placeholders.iter().fold(line.to_owned(), |text, place| text.replace(place, ADDRESS));
    let words: Vec<&str> = text.split_whitespace().collect();
    for (place, word) in words.iter().enumerate() {
        if word.starts_with('-') && !OPTIONS.contains(word) {
            return Err(format!("`{line}`: a lesson cannot use {word}; it can use {}", OPTIONS.join(", ")));
        }
        if word.starts_with('@') {
            return Err(format!("`{line}`: a lesson cannot read a file"));
        }
        if *word == ENDPOINTS && words.get(place + 1) != Some(&ADDRESS) {
            return Err(format!("`{line}`: write the address of a node as {}", place_of(NodeId(1))));
        }
    }
    if line.starts_with("member") && line.contains([':', '=']) {
        return Err(format!("`{line}`: name members by id, without an address"));
    }
    Ok(())
}
