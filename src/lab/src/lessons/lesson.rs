//! The format of lessons.

use consensusctl_cluster::config::MAX_NODES;
use consensusctl_core::NodeId;
use consensusctl_core::text::counted;
use consensusctl_server::registry;
use serde::{Deserialize, Serialize};

use super::answers::{choose, letters};
use super::command::{self, LIAR, LessonCommand, place_of};
use super::liar::Liar;

macro_rules! built_in {
    ($($name:literal),+ $(,)?) => {
        /// The name and TOML source of each built-in lesson, in teaching order.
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
    "08-figure-8",
    "09-membership-change",
    "10-three-phases",
    "11-the-same-liar",
    "12-equivocating-primary",
    "13-view-change",
    "14-too-many-liars",
);

/// An interactive tutorial that runs commands on one or more real clusters, and asks questions about them.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lesson {
    /// The heading in lists and at the start of the lesson.
    pub title: String,
    /// What the lesson shows, in a sentence.
    pub summary: String,
    /// The lesson's clusters: at least one, and at most one for each protocol.
    #[serde(rename = "cluster")]
    pub(super) clusters: Vec<ClusterSpec>,
    /// The steps in order; at least one.
    #[serde(rename = "step")]
    pub steps: Vec<LessonStep>,
}

/// A cluster that a lesson needs.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ClusterSpec {
    pub(super) protocol: String,
    pub(super) nodes: usize,
    /// The protocol's section of the cluster's configuration. A lesson may not set other sections, because they could
    /// name files.
    #[serde(default)]
    pub(super) settings: toml::Table,
    /// Commands that run before the first step, and are not shown.
    #[serde(default, deserialize_with = "command::list")]
    pub(super) prepare: Vec<LessonCommand>,
    pub(super) liar: Option<Liar>,
}

/// A step of a lesson: words, then commands, then a question.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LessonStep {
    /// What is about to happen, and why.
    pub say: String,
    /// The protocol of the cluster that the step acts on, if that is not the lesson's first cluster.
    on: Option<String>,
    /// The commands that the step runs.
    #[serde(default, deserialize_with = "command::list")]
    pub run: Vec<LessonCommand>,
    /// A question about what happened, or about what the next step will show.
    pub question: Option<Question>,
}

/// A question. It has either choices, or an answer that is read from the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Question {
    /// The text that is shown to the reader.
    pub ask: String,
    /// The answers to choose from, if there are any.
    #[serde(default)]
    pub choices: Vec<String>,
    /// The text of the right choice.
    pub(super) answer: Option<String>,
    /// The command whose output contains the correct answer; `None` for a multiple-choice question.
    pub(super) from: Option<AnswerSource>,
    /// Why the answer is right. Shown after the answer.
    pub because: String,
}

/// Specifies how to look up the correct answer to a lesson's question on the running cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AnswerSource {
    /// A command, which is run with `--output json`.
    pub(super) run: String,
    /// The field of the command's output, as a JSON pointer, such as `/leader`.
    pub(super) field: String,
}

/// Returns all built-in lessons, each paired with its name. The name omits the numeric prefix of the lesson's file.
pub fn built_in() -> impl Iterator<Item = (&'static str, Lesson)> {
    let lesson = |(file, text): &(&'static str, &str)| {
        let name = file.split_once('-').map_or(*file, |(_, name)| name);
        (name, Lesson::parse(text).unwrap_or_else(|why| panic!("the built-in lesson {name}: {why}")))
    };
    BUILT_IN.iter().map(lesson)
}

impl Lesson {
    /// Reads a lesson, and checks that it can be carried out. The error says what is wrong, and where.
    pub fn parse(text: &str) -> Result<Self, String> {
        let lesson: Self = toml::from_str(text).map_err(|error| error.to_string())?;
        lesson.check().map(|()| lesson)
    }

    /// The protocols of the lesson's clusters, in order.
    pub fn protocols(&self) -> Vec<&str> {
        self.clusters.iter().map(|cluster| cluster.protocol.as_str()).collect()
    }

    /// The position of the cluster that a step acts on.
    pub fn cluster_of(&self, step: &LessonStep) -> usize {
        self.clusters.iter().position(|cluster| step.on.as_ref() == Some(&cluster.protocol)).unwrap_or(0)
    }

    /// The lesson's length for display, such as `5 steps`.
    pub fn length(&self) -> String {
        counted(self.steps.len() as u64, "step", "steps")
    }

    /// Returns the answers to the multiple-choice question at step `position` that the lesson shows to be wrong.
    ///
    /// Only the commands of that step and the next step are considered.
    pub(super) fn refuted(&self, position: usize) -> Vec<&String> {
        self.steps[position..].iter().take(2).flat_map(LessonStep::refutes).collect()
    }

    pub(super) fn check(&self) -> Result<(), String> {
        if self.clusters.is_empty() || self.steps.is_empty() {
            return Err("a lesson needs at least one [[cluster]] and one [[step]]".to_owned());
        }
        for (position, cluster) in self.clusters.iter().enumerate() {
            if self.protocols()[..position].contains(&cluster.protocol.as_str()) {
                return Err(format!("duplicate cluster for {}", cluster.protocol));
            }
            cluster.check()?;
        }
        (0..self.steps.len()).try_for_each(|position| {
            self.check_step(position).map_err(|why| format!("step {}: {why}", position + 1))
        })
    }

    fn check_step(&self, position: usize) -> Result<(), String> {
        let step = &self.steps[position];
        let cluster = &self.clusters[self.cluster_of(step)];
        if let Some(protocol) = step.on.as_ref().filter(|protocol| **protocol != cluster.protocol) {
            return Err(format!("there is no cluster for {protocol}"));
        }
        step.run.iter().try_for_each(|command| cluster.check_command(&command.run))?;
        if let Some(command) = step.run.iter().find(|it| it.may_fail && !it.refutes.is_empty()) {
            return Err(format!("`{}` may fail, so it refutes nothing", command.run));
        }
        let questions = self.steps[position.saturating_sub(1)..=position].iter().flat_map(|it| &it.question);
        let choices: Vec<&String> = questions.flat_map(|question| &question.choices).collect();
        if let Some(unknown) = step.refutes().find(|choice| !choices.contains(choice)) {
            return Err(format!("neither this step nor the previous one has the choice `{unknown}`"));
        }
        step.question.iter().try_for_each(|question| question.check(cluster, &self.refuted(position)))
    }
}

impl ClusterSpec {
    fn check(&self) -> Result<(), String> {
        registry::named(&self.protocol)?;
        if !(1..=MAX_NODES).contains(&self.nodes) {
            return Err(format!("a cluster can have 1 to {MAX_NODES} nodes, not {}", self.nodes));
        }
        self.liar.iter().try_for_each(Liar::check)?;
        self.prepare.iter().try_for_each(|command| self.check_command(&command.run))
    }

    fn check_command(&self, line: &str) -> Result<(), String> {
        let liar = self.liar.as_ref().map(|_| LIAR.to_owned());
        command::check(line, &NodeId::up_to(self.nodes as u64).map(place_of).chain(liar).collect::<Vec<_>>())
    }
}

impl LessonStep {
    fn refutes(&self) -> impl Iterator<Item = &String> {
        self.run.iter().flat_map(|command| &command.refutes)
    }
}

impl Question {
    fn check(&self, cluster: &ClusterSpec, refuted: &[&String]) -> Result<(), String> {
        let choices = &self.choices;
        if choices.len() > letters().count() {
            return Err("a question cannot have more choices than there are letters".to_owned());
        }
        if let Some(choice) = choices.iter().find(|choice| choose(choices, choice) != Some(choice)) {
            return Err(format!("the choice `{choice}` would be taken for another one"));
        }
        match (&self.answer, &self.from) {
            (Some(answer), None) if !choices.contains(answer) => {
                Err(format!("there is no choice `{answer}`"))
            }
            (Some(answer), None) if refuted.contains(&answer) => {
                Err(format!("a command refutes the answer `{answer}`"))
            }
            (Some(_), None) => Ok(()),
            (None, Some(source)) if choices.is_empty() => cluster.check_command(&source.run),
            _ => Err("a question has either `choices` and `answer`, or `from`".to_owned()),
        }
    }
}
