//! Lessons in the web UI.
//!
//! The response to the request that begins a lesson stays open, and owns the [`LessonRun`]. So a lesson ends with that
//! connection, whatever becomes of the tab.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::{Path, State};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use consensusctl_cluster::{Error, Result, StateDir, this_program};
use futures_util::stream::{self, StreamExt};
use serde::Deserialize;
use serde_json::{Value, json};

use super::respond::respond;
use crate::lessons::{Lesson, LessonRun, LessonStep, built_in, judge};

/// How often an empty line is sent to the browser during a lesson, so that a closed connection is detected.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The lessons in progress, by id.
///
/// Ids are never reused, so that a browser tab whose lesson has ended cannot control a later lesson.
#[derive(Clone, Debug, Default)]
pub(super) struct Runs(Arc<Mutex<BTreeMap<u64, Weak<LessonRun>>>>);

impl Runs {
    fn add(&self, run: &Arc<LessonRun>) -> u64 {
        let mut runs = self.lock();
        let id = runs.last_key_value().map_or(1, |(last, _)| last + 1);
        runs.retain(|_, run| run.strong_count() > 0);
        runs.insert(id, Arc::downgrade(run));
        id
    }

    fn get(&self, id: u64) -> Result<Arc<LessonRun>> {
        let run = self.lock().get(&id).and_then(Weak::upgrade);
        run.ok_or_else(|| Error::usage("the lesson has ended").hint("begin it again"))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Weak<LessonRun>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The user's answer to a question in a lesson.
#[derive(Deserialize)]
struct GivenAnswer {
    answer: String,
}

/// Responds with the list of built-in lessons.
///
/// `is_lesson` means that this web UI belongs to a cluster that a lesson has started. The list is then empty, because
/// that UI shuts down when its lesson ends.
pub(super) fn list(is_lesson: bool) -> Response {
    let lessons = built_in().filter(|_| !is_lesson).map(|(name, lesson)| describe(name, &lesson));
    respond(Ok(lessons.collect::<Vec<_>>()))
}

/// Describes a lesson as JSON for the web UI, omitting the answers to its questions.
fn describe(name: &str, lesson: &Lesson) -> Value {
    let step = |step: &LessonStep| {
        json!({
            "say": step.say,
            "run": step.run.iter().map(|command| &command.run).collect::<Vec<_>>(),
            "ask": step.question.as_ref().map(|question| &question.ask),
            "choices": step.question.iter().flat_map(|question| &question.choices).collect::<Vec<_>>(),
            "cluster": lesson.cluster_of(step),
        })
    };
    json!({
        "name": name,
        "title": lesson.title,
        "summary": lesson.summary,
        "protocols": lesson.protocols(),
        "steps": lesson.steps.iter().map(step).collect::<Vec<_>>(),
    })
}

/// Handles the HTTP request to begin the lesson `name`, by starting a [`LessonRun`] with its own clusters.
///
/// The response is a stream of lines that owns the run, so that the run ends when the browser disconnects. The first
/// line is JSON, with either an error, or the run's clusters and the id by which later requests identify the run. The
/// remaining lines are empty keep-alives.
pub(super) async fn begin(
    State(state): State<StateDir>,
    Extension(runs): Extension<Runs>,
    Path(name): Path<String>,
) -> Response {
    let (first, run) = match start(&name, &state).await {
        Ok(run) => {
            let clusters = run.clusters().zip(run.lesson().protocols());
            let clusters: Vec<_> =
                clusters.map(|(dir, protocol)| json!({"name": dir.name(), "protocol": protocol})).collect();
            (json!({"run": runs.add(&run), "clusters": clusters}), Some(run))
        }
        Err(Error { message, hint, .. }) => (json!({"error": message, "hint": hint}), None),
    };
    let keep_alives = stream::unfold(run, |run| async {
        let run = run?;
        tokio::time::sleep(KEEP_ALIVE_INTERVAL).await;
        Some((String::new(), Some(run)))
    });
    let lines = stream::iter([first.to_string()]).chain(keep_alives);
    let body = Body::from_stream(lines.map(|line| Ok::<_, Infallible>(line + "\n")));
    ([(CONTENT_TYPE, "application/x-ndjson")], body).into_response()
}

async fn start(name: &str, state: &StateDir) -> Result<Arc<LessonRun>> {
    let found = built_in().find(|(known, _)| *known == name);
    let (_, lesson) = found.ok_or_else(|| Error::usage(format!("there is no lesson {name}")))?;
    let mut run = LessonRun::new(lesson, &this_program()?, state)?;
    run.begin().await?;
    Ok(Arc::new(run))
}

/// Handles the HTTP request to run the commands of a lesson step. `id` identifies the running lesson, and `step` is
/// counted from 0.
pub(super) async fn run(Extension(runs): Extension<Runs>, Path((id, step)): Path<(u64, usize)>) -> Response {
    let ran = async {
        let run = runs.get(id)?;
        let mut commands = Vec::new();
        let ran = run.run(step_of(&run, step)?, |ran| commands.push(ran.clone())).await;
        Ok(json!({"commands": commands, "problem": ran.err().map(|error| error.message)}))
    };
    respond(ran.await)
}

/// Checks the user's answer to a question in a lesson.
///
/// The response includes the correct answer and its explanation. Both are withheld if the user's answer is not
/// understood, because the question is then asked again.
pub(super) async fn answer(
    Extension(runs): Extension<Runs>,
    Path((id, step)): Path<(u64, usize)>,
    body: Bytes,
) -> Response {
    let judged = async {
        let run = runs.get(id)?;
        let step = step_of(&run, step)?;
        let question = step.question.as_ref().ok_or_else(|| Error::usage("this step asks nothing"))?;
        let given: GivenAnswer =
            serde_json::from_slice(&body).map_err(|error| Error::usage(error.to_string()))?;
        let answer = run.answer(step).await?;
        let right = judge(&question.choices, &answer, &given.answer);
        let (answer, because) = right.map(|_| (answer, &question.because)).unzip();
        Ok(json!({"right": right, "answer": answer, "because": because}))
    };
    respond(judged.await)
}

fn step_of(run: &LessonRun, position: usize) -> Result<&LessonStep> {
    run.lesson().steps.get(position).ok_or_else(|| Error::usage("the lesson has no such step"))
}
