//! Lessons on the web UI.

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::response::Response;
use consensusctl_cluster::{Error, Result, StateDir, this_program};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::respond::respond;
use crate::lessons::{Lesson, LessonRun, Ran, Step, built_in};

/// What the web UI may know of a lesson before it is carried out: everything but the answers.
#[derive(Serialize)]
struct LessonRow {
    name: &'static str,
    title: String,
    summary: String,
    protocol: String,
    steps: Vec<StepRow>,
}

#[derive(Serialize)]
struct StepRow {
    say: String,
    run: Vec<String>,
    ask: Option<String>,
    choices: Vec<String>,
}

impl From<(&'static str, Lesson)> for LessonRow {
    fn from((name, lesson): (&'static str, Lesson)) -> Self {
        let step = |Step { say, run, question, .. }| {
            let (ask, choices) = question.map(|question| (question.ask, question.choices)).unzip();
            StepRow { say, run, ask, choices: choices.unwrap_or_default() }
        };
        let Lesson { title, summary, protocol, steps, .. } = lesson;
        Self { name, title, summary, protocol, steps: steps.into_iter().map(step).collect() }
    }
}

/// An answer of the reader.
#[derive(Deserialize)]
struct GivenAnswer {
    answer: String,
}

/// Lists the lessons. The web UI of a lesson's own cluster has none, because it ends with the lesson.
pub(super) fn list(is_lesson: bool) -> Response {
    let lessons = built_in().filter(|_| !is_lesson).map(LessonRow::from);
    respond(Ok(lessons.collect::<Vec<_>>()))
}

/// Starts a cluster for a lesson, and returns its name.
pub(super) async fn begin(State(state): State<StateDir>, Path(name): Path<String>) -> Response {
    let begun = async {
        let lesson = find(&name)?;
        let lesson_run = LessonRun::new(this_program()?, &state)?;
        if let Err(error) = lesson_run.begin(&lesson).await {
            lesson_run.end().await?;
            return Err(error);
        }
        Ok(json!({"cluster": lesson_run.cluster().name()}))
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
        let lesson_run = lesson_run(&state, &cluster)?;
        let ran = lesson_run.run(step_of(&lesson, step)?, |ran| all.push(ran.clone())).await;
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
        let given: GivenAnswer =
            serde_json::from_slice(&body).map_err(|error| Error::usage(error.to_string()))?;
        let right = lesson_run(&state, &cluster)?.answer(question).await?;
        let is_right = given.answer.trim().eq_ignore_ascii_case(&right);
        Ok(json!({"right": is_right, "answer": right, "because": question.because}))
    };
    respond(judged.await)
}

/// Removes the cluster of a lesson.
pub(super) async fn end(State(state): State<StateDir>, Path(cluster): Path<String>) -> Response {
    let ended = async { lesson_run(&state, &cluster)?.end().await };
    respond(ended.await)
}

fn lesson_run(state: &StateDir, cluster: &str) -> Result<LessonRun> {
    LessonRun::find(this_program()?, state.cluster(cluster)?)
}

fn find(name: &str) -> Result<Lesson> {
    let found = built_in().find(|(known, _)| *known == name);
    found.map(|(_, lesson)| lesson).ok_or_else(|| Error::usage(format!("there is no lesson {name}")))
}

fn step_of(lesson: &Lesson, number: usize) -> Result<&Step> {
    lesson.steps.get(number).ok_or_else(|| Error::usage("the lesson has no such step"))
}
