//! Lessons on the page.

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::response::Response;
use consensusctl_cluster::{Error, Result, StateDir, this_program};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::respond::respond;
use crate::lessons::{Class, Lesson, Ran, Step, built_in};

/// What the page may know of a lesson before it is carried out: everything but the answers.
#[derive(Serialize)]
struct Shown {
    name: &'static str,
    title: String,
    summary: String,
    protocol: String,
    steps: Vec<ShownStep>,
}

#[derive(Serialize)]
struct ShownStep {
    say: String,
    run: Vec<String>,
    ask: Option<String>,
    choices: Vec<String>,
}

impl From<(&'static str, Lesson)> for Shown {
    fn from((name, lesson): (&'static str, Lesson)) -> Self {
        let step = |Step { say, run, question, .. }| {
            let (ask, choices) = question.map(|question| (question.ask, question.choices)).unzip();
            ShownStep { say, run, ask, choices: choices.unwrap_or_default() }
        };
        let Lesson { title, summary, protocol, steps, .. } = lesson;
        Self { name, title, summary, protocol, steps: steps.into_iter().map(step).collect() }
    }
}

/// An answer of the reader.
#[derive(Deserialize)]
struct Given {
    answer: String,
}

/// Lists the lessons. The page of a lesson's own cluster has none, because it ends with the lesson.
pub(super) fn list(is_lesson: bool) -> Response {
    let lessons = built_in().filter(|_| !is_lesson).map(Shown::from);
    respond(Ok(lessons.collect::<Vec<_>>()))
}

/// Starts a cluster for a lesson, and returns its name.
pub(super) async fn begin(State(state): State<StateDir>, Path(name): Path<String>) -> Response {
    let begun = async {
        let lesson = find(&name)?;
        let class = Class::new(this_program()?, &state)?;
        if let Err(error) = class.begin(&lesson).await {
            class.end().await?;
            return Err(error);
        }
        Ok(json!({"cluster": class.cluster().name()}))
    };
    respond(begun.await)
}

/// Runs the commands of a step.
pub(super) async fn run(
    State(state): State<StateDir>,
    Path((cluster, name, step)): Path<(String, String, usize)>,
) -> Response {
    let ran = async {
        let (lesson, mut all) = (find(&name)?, Vec::<Ran>::new());
        let class = class(&state, &cluster)?;
        let ran = class.run(step_of(&lesson, step)?, |ran| all.push(ran.clone())).await;
        Ok(json!({"commands": all, "problem": ran.err().map(|error| error.message)}))
    };
    respond(ran.await)
}

/// Compares an answer with what happened.
pub(super) async fn answer(
    State(state): State<StateDir>,
    Path((cluster, name, step)): Path<(String, String, usize)>,
    body: Bytes,
) -> Response {
    let judged = async {
        let lesson = find(&name)?;
        let question = step_of(&lesson, step)?.question.as_ref();
        let question = question.ok_or_else(|| Error::usage("this step asks nothing"))?;
        let given: Given = serde_json::from_slice(&body).map_err(|error| Error::usage(error.to_string()))?;
        let right = class(&state, &cluster)?.answer(question).await?;
        let is_right = given.answer.trim().eq_ignore_ascii_case(&right);
        Ok(json!({"right": is_right, "answer": right, "because": question.because}))
    };
    respond(judged.await)
}

/// Removes the cluster of a lesson.
pub(super) async fn end(State(state): State<StateDir>, Path(cluster): Path<String>) -> Response {
    let ended = async { class(&state, &cluster)?.end().await };
    respond(ended.await)
}

fn class(state: &StateDir, cluster: &str) -> Result<Class> {
    Class::find(this_program()?, state.cluster(cluster)?)
}

fn find(name: &str) -> Result<Lesson> {
    let found = built_in().find(|(known, _)| *known == name);
    found.map(|(_, lesson)| lesson).ok_or_else(|| Error::usage(format!("there is no lesson {name}")))
}

fn step_of(lesson: &Lesson, number: usize) -> Result<&Step> {
    lesson.steps.get(number).ok_or_else(|| Error::usage("the lesson has no such step"))
}
