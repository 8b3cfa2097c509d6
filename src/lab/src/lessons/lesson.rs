//! The format of lessons.

use consensusctl_cluster::config::MAX_NODES;
use consensusctl_server::registry;
use serde::{Deserialize, Serialize};

/// The commands that lessons may use.
const COMMANDS: [&str; 21] = [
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
    "member list",
    "member recover",
    "member remove",
    "member replace",
    "partition",
    "pause",
    "resume",
    "status",
    "wait",
];

/// The options that lessons may use. None of them names a file, a program or another cluster.
const OPTIONS: [&str; 36] = [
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

/// Its value must be the address of a node.
const ENDPOINTS: &str = "--endpoints";

macro_rules! built_in {
    ($($name:literal),+ $(,)?) => {
        /// The built-in lessons, in the order in which they build on each other: names and files.
        const BUILT_IN: &[(&str, &str)] = &[$(($name, include_str!(concat!("../../lessons/", $name, ".toml")))),+];
    };
}

built_in!(
    "01-leader-election",
    "02-split-vote",
    "03-replication",
    "04-minority-partition",
    "05-stale-reads",
    "06-slow-disk",
    "07-why-two-f-plus-one",
    "08-three-phases",
    "09-equivocating-primary",
    "10-view-change",
    "11-too-many-liars",
    "12-trusting-one-node",
);

/// A guided run on a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lesson {
    /// The heading in lists and at the start of the lesson.
    pub title: String,
    /// What it shows, in a sentence.
    pub summary: String,
    /// The protocol of its cluster.
    pub protocol: String,
    /// The number of nodes.
    pub nodes: usize,
    /// The steps in order; at least one.
    #[serde(rename = "step")]
    pub steps: Vec<Step>,
}

/// A step of a lesson: words, then commands, then a question.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    /// What is about to happen, and why.
    pub say: String,
    /// Command lines, without the name of the program. `{node 3}` stands for the address of node 3.
    #[serde(default)]
    pub run: Vec<String>,
    /// Whether the last command fails, because this is what the step shows.
    #[serde(default)]
    pub fails: bool,
    /// Whether commands may fail.
    #[serde(default)]
    pub(crate) may_fail: bool,
    /// A question about what happened.
    pub question: Option<Question>,
}

/// A question. It has either choices, or an answer that is read from the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Question {
    /// The text that is shown to the reader.
    pub ask: String,
    /// The answers to choose from, if there are any.
    #[serde(default)]
    pub choices: Vec<String>,
    /// The text of the right choice.
    pub answer: Option<String>,
    /// Where to find the answer otherwise.
    pub from: Option<Answer>,
    /// Why this is so. Shown after the answer.
    pub because: String,
}

/// An answer that depends on the run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Answer {
    /// A command, which is run with `--output json`.
    pub run: String,
    /// The field of its output, as a JSON pointer, such as `/leader`.
    pub field: String,
}

/// All built-in lessons by name, without the number that orders their files.
pub fn built_in() -> impl Iterator<Item = (&'static str, Lesson)> {
    let lesson = |(file, text): &(&'static str, &str)| {
        let name = file.split_once('-').map_or(*file, |(_, name)| name);
        (name, Lesson::parse(text).expect("the tests parse all built-in lessons"))
    };
    BUILT_IN.iter().map(lesson)
}

impl Lesson {
    /// Reads a lesson, and checks that it can be carried out. The error says what is wrong, and where.
    pub fn parse(text: &str) -> Result<Self, String> {
        let lesson: Self = toml::from_str(text).map_err(|error| error.to_string())?;
        registry::named(&lesson.protocol)?;
        if !(1..=MAX_NODES).contains(&lesson.nodes) {
            return Err(format!("a cluster can have 1 to {MAX_NODES} nodes, not {}", lesson.nodes));
        }
        if lesson.steps.is_empty() {
            return Err("a lesson needs at least one [[step]]".to_owned());
        }
        for (number, step) in lesson.steps.iter().enumerate() {
            step.check(lesson.nodes).map_err(|why| format!("step {}: {why}", number + 1))?;
        }
        Ok(lesson)
    }
}

impl Step {
    fn check(&self, nodes: usize) -> Result<(), String> {
        self.run.iter().try_for_each(|command| check_command(command, nodes))?;
        let Some(question) = &self.question else { return Ok(()) };
        match (&question.answer, &question.from) {
            (Some(answer), None) if question.choices.contains(answer) => Ok(()),
            (Some(answer), None) => Err(format!("there is no choice `{answer}`")),
            (None, Some(answer)) if question.choices.is_empty() => check_command(&answer.run, nodes),
            _ => Err("a question has either `choices` and `answer`, or `from`".to_owned()),
        }
    }
}

fn check_command(command: &str, nodes: usize) -> Result<(), String> {
    /// The placeholder for the address of any node here, as a single word.
    const NODE: &str = "{node}";
    let is = |known: &&str| command == *known || command.starts_with(&format!("{known} "));
    if !COMMANDS.iter().any(is) {
        return Err(format!("`{command}` cannot be part of a lesson: use {}", COMMANDS.join(", ")));
    }
    let with_nodes = (1..=nodes).fold(command.to_owned(), |text, id| text.replace(&place_of(id), NODE));
    let words: Vec<&str> = with_nodes.split_whitespace().collect();
    for (place, word) in words.iter().enumerate() {
        if word.starts_with('-') && !OPTIONS.contains(word) {
            return Err(format!(
                "`{command}`: a lesson cannot use {word}; it can use {}",
                OPTIONS.join(", ")
            ));
        }
        if *word == ENDPOINTS && words.get(place + 1) != Some(&NODE) {
            return Err(format!("`{command}`: write the address of a node as {}", place_of(1)));
        }
    }
    Ok(())
}

/// The placeholder for the address of a node in a command.
pub(super) fn place_of(id: usize) -> String {
    format!("{{node {id}}}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lesson(step: &str) -> Result<Lesson, String> {
        consensusctl_protocols::register();
        Lesson::parse(&format!(
            "title = \"t\"\nsummary = \"s\"\nprotocol = \"raft\"\nnodes = 3\n[[step]]\nsay = \"x\"\n{step}"
        ))
    }

    #[test]
    fn all_built_in_lessons_can_be_read() {
        consensusctl_protocols::register();
        let names: Vec<_> = built_in().map(|(name, _)| name).collect();
        assert_eq!((names.len(), names[0]), (12, "leader-election"));
    }

    #[test]
    fn commands_reach_only_the_lessons_own_cluster() {
        let parse = |command: &str| lesson(&format!("run = [\"{command}\"]"));
        assert!(parse("kv get a --endpoints {node 3} --timeout 2s").is_ok());
        for command in [
            "cluster down --wipe",
            "backup restore x",
            "killall",
            "kv lock a -- touch x",
            "kv get a --endpoints {node 1} -- touch x",
            "logs --file /etc/passwd",
            "kv get a --key private.pem",
            "kv get a --cluster other",
            "kv get a --state-dir=/",
            "kv get a --endpoints 10.0.0.1:2379",
            "kv get a --endpoints={node 3}",
            "kv get a --endpoints {node 4}",
            "kv get a --endpoints {node 3},10.0.0.1:2379",
            "kv get a --endpoints {node 3} --endpoints 10.0.0.1:2379",
            "kv get a --endpoints",
        ] {
            assert!(parse(command).unwrap_err().starts_with("step 1: `"), "{command}");
        }
    }

    #[test]
    fn a_cluster_has_a_sensible_size() {
        consensusctl_protocols::register();
        let of = |nodes: u64| {
            Lesson::parse(&format!(
                "title = \"t\"\nsummary = \"s\"\nprotocol = \"raft\"\nnodes = {nodes}\n[[step]]\nsay = \"x\"\nrun = [\"status\"]"
            ))
        };
        assert!(of(31).is_ok());
        for nodes in [0, 32, 65_536, i64::MAX as u64] {
            assert!(of(nodes).unwrap_err().starts_with("a cluster can have 1 to 31 nodes"), "{nodes}");
        }
    }

    #[test]
    fn a_question_has_exactly_one_kind_of_answer() {
        let question =
            |fields: &str| lesson(&format!("[step.question]\nask = \"?\"\nbecause = \"!\"\n{fields}"));
        assert!(question("choices = [\"a\", \"b\"]\nanswer = \"b\"").is_ok());
        assert!(question("from = { run = \"status\", field = \"/leader\" }").is_ok());
        for wrong in [
            "",
            "answer = 1",
            "choices = [\"a\"]\nanswer = 2",
            "choices = [\"a\"]\nfrom = { run = \"status\", field = \"\" }",
            "from = { run = \"cluster down\", field = \"\" }",
        ] {
            assert!(question(wrong).is_err(), "{wrong}");
        }
    }
}
