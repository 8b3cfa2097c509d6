//! `learn`: guided runs on a real cluster.

use std::io::{BufRead, IsTerminal, stdin};
use std::path::Path;

use clap::Args;
use consensusctl_cluster::{SupervisedCluster, this_program};
use consensusctl_core::text::joined;
use consensusctl_lab::lessons::{Lesson, LessonRun, LessonStep, Question, Ran, built_in, judge, letters};

use crate::inspect::ui;
use crate::shell::files;
use crate::{CliContext, CliError, CliResult, Page, Span, Tone, interrupted};

/// The width of paragraphs without a terminal.
const DEFAULT_COLUMNS: usize = 80;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  consensusctl learn                       list the lessons
  consensusctl learn leader-election
  consensusctl learn split-vote --ui       watch the messages in the browser
  consensusctl learn my-lesson.toml        one of your own; see docs/tutorials/lessons.md

Each lesson has a cluster of its own, which is removed at the end. Your other clusters are not affected.")]
pub(crate) struct LearnArgs {
    /// The name of a lesson, or a file
    #[arg(value_name = "LESSON")]
    lesson: Option<String>,
    /// Do not wait or ask, and show the right answers
    #[arg(long, requires = "lesson")]
    demo: bool,
    /// Also open the web UI
    #[arg(long, requires = "lesson")]
    ui: bool,
}

pub(crate) async fn run(context: &mut CliContext<'_>, args: LearnArgs) -> CliResult {
    let Some(name) = &args.lesson else { return list(context) };
    let lesson = find(name)?;
    let program = this_program()?;
    let interrupted = interrupted()?;
    let mut lesson_run = LessonRun::new(lesson, &program, context.state()?)?;
    let taught = tokio::select! {
        taught = teach(context, &mut lesson_run, &args) => taught,
        () = interrupted => Ok(()),
    };
    lesson_run.end().await?;
    taught
}

fn list(context: &mut CliContext<'_>) -> CliResult {
    if context.out.is_json() {
        let lessons: Vec<_> =
            built_in().map(|(name, lesson)| serde_json::json!({"name": name, "lesson": lesson})).collect();
        return context.out.document(&lessons);
    }
    let row =
        |(name, lesson): (&str, Lesson)| vec![name.to_owned(), lesson.protocols().join(", "), lesson.summary];
    context.out.table(&["lesson", "protocol", "what it shows"], built_in().map(row).collect())
}

fn find(name: &str) -> CliResult<Lesson> {
    if let Some((_, lesson)) = built_in().find(|(known, _)| *known == name) {
        return Ok(lesson);
    }
    let file = Path::new(name);
    if !file.is_file() && !files::is_standard(file) {
        return Err(CliError::usage(format!("there is no lesson {name}, and no such file"))
            .hint(format!("the lessons are {}", joined(built_in().map(|(name, _)| name)))));
    }
    let text = files::open(file)
        .and_then(std::io::read_to_string)
        .map_err(|error| CliError::failed(format!("cannot read {name}: {error}")))?;
    Lesson::parse(&text).map_err(|why| CliError::usage(format!("{name}: {why}")))
}

async fn teach(context: &mut CliContext<'_>, lesson_run: &mut LessonRun, args: &LearnArgs) -> CliResult {
    let lesson = lesson_run.lesson().clone();
    say(context, &format!("{} ({})", lesson.title, lesson.length()), Tone::Good)?;
    say(context, &lesson.summary, Tone::Plain)?;
    let spinner = context.out.spinner("starting a cluster for the lesson");
    let begun = lesson_run.begin().await;
    spinner.finish_and_clear();
    begun?;
    for (dir, protocol) in lesson_run.clusters().zip(lesson.protocols()) {
        context.out.note(&format!("look at its {protocol} cluster with: {}", dir.command("status")));
        if args.ui {
            ui::show(context, &SupervisedCluster::open(dir.clone()).await?, 0, true).await?;
        }
    }
    for (number, step) in lesson.steps.iter().enumerate() {
        context.out.line(&format!("\n{}/{}", number + 1, lesson.steps.len()))?;
        take(context, lesson_run, step, args.demo).await?;
        // Redirected input contains only answers.
        if !args.demo && stdin().is_terminal() && number + 1 < lesson.steps.len() {
            read_line(context, "press Enter to continue").await?;
        }
    }
    say(context, "\nThe lesson is over.", Tone::Good)
}

async fn take(
    context: &mut CliContext<'_>,
    lesson_run: &LessonRun,
    step: &LessonStep,
    is_demo: bool,
) -> CliResult {
    say(context, step.say.trim(), Tone::Plain)?;
    let mut printed = Ok(());
    let shown = lesson_run.run(step, |Ran { command, output, .. }| {
        let mut page = Page::default();
        page.prose("\n", Tone::Plain, DEFAULT_COLUMNS);
        page.line(Span::new(&format!("$ {command}"), Tone::Faint));
        for line in output.trim_end().lines() {
            page.line(Span::plain(line));
        }
        if printed.is_ok() {
            printed = context.out.page(&page);
        }
    });
    shown.await?;
    printed?;
    match &step.question {
        Some(question) => {
            // Determine the right answer first, because the cluster keeps changing.
            let right = lesson_run.answer(step).await?;
            ask(context, question, &right, is_demo).await
        }
        None => Ok(()),
    }
}

async fn ask(context: &mut CliContext<'_>, question: &Question, right: &str, is_demo: bool) -> CliResult {
    say(context, &format!("\n{}", question.ask), Tone::Warning)?;
    for (letter, choice) in letters().zip(&question.choices) {
        say(context, &format!("  {letter}) {choice}"), Tone::Plain)?;
    }
    let verdict = if is_demo { None } else { read_answer(context, question, right).await? };
    match verdict {
        Some(true) => say(context, "Right.", Tone::Good)?,
        Some(false) => say(context, &format!("No, the answer is: {right}"), Tone::Bad)?,
        None => say(context, &format!("The answer is: {right}"), Tone::Good)?,
    }
    say(context, question.because.trim(), Tone::Plain)
}

/// Reads answers until one is understood, and returns whether it is right; `None` at the end of the input.
async fn read_answer(
    context: &mut CliContext<'_>,
    question: &Question,
    right: &str,
) -> CliResult<Option<bool>> {
    while let Some(given) = read_line(context, "your answer").await? {
        if let Some(is_right) = judge(&question.choices, right, &given) {
            return Ok(Some(is_right));
        }
        let how = if question.choices.is_empty() { "Try again" } else { "Type a choice, or its letter" };
        say(context, &format!("That answer was not understood. {how}."), Tone::Warning)?;
    }
    Ok(None)
}

fn say(context: &mut CliContext<'_>, text: &str, tone: Tone) -> CliResult {
    let columns = context.out.screen().map_or(DEFAULT_COLUMNS, |(columns, _)| columns.min(100));
    let mut page = Page::default();
    page.prose(text, tone, columns);
    context.out.page(&page)
}

/// Reads a line; `None` at the end of the input.
async fn read_line(context: &mut CliContext<'_>, prompt: &str) -> CliResult<Option<String>> {
    if stdin().is_terminal() {
        context.out.note(&format!("[{prompt}]"));
    }
    let read = tokio::task::spawn_blocking(|| {
        let mut line = String::new();
        stdin().lock().read_line(&mut line).map(|length| (length > 0).then_some(line))
    });
    let line = read.await.map_err(|error| CliError::failed(error.to_string()))?;
    line.map_err(|error| CliError::failed(format!("cannot read the answer: {error}")))
}
