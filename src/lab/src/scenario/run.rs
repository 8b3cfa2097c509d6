//! [`run()`]: runs one scenario, and cleans up after it.

use std::fs::File;
use std::io::BufWriter;
use std::path::PathBuf;
use std::time::Duration;

use consensusctl_check::report::{Page, html};
use consensusctl_check::{Explanation, History, Limits, Verdict, check_all};
use consensusctl_cluster::Error;
use consensusctl_scenario::{Failure, Scenario};
use tokio::sync::watch;
use tokio::time::Instant;

use super::driver::{RecordedRun, RunError, ScenarioRun, TestSetup, file_name};
use super::{ScenarioReport, Subject, TestResult, foreign, own};

/// How long the checker may search for a verdict. After a long run, it gets a quarter of the run's duration.
const CHECK_TIMEOUT: Duration = Duration::from_mins(1);

/// Runs a scenario that has passed [`Subject::check`]. `on_progress` is called with a description of each step.
/// `interrupted` turns true when the run should stop early.
pub async fn run(
    scenario: &Scenario,
    subject: &Subject,
    setup: &TestSetup,
    interrupted: watch::Receiver<bool>,
    on_progress: impl Fn(&str),
) -> Result<ScenarioReport, RunError> {
    let started = Instant::now();
    on_progress("starting");
    let run = ScenarioRun { scenario, setup, interrupted, subject, on_progress: &on_progress };
    let (ended, keep) = match subject {
        Subject::Protocol(entry) => Box::pin(own::run(entry, &run)).await,
        Subject::System(system) => Box::pin(foreign::run_system(system, &run)).await,
        Subject::Running(cluster) => Box::pin(foreign::run_on(cluster, &run)).await,
    }?;
    on_progress("checking the history");
    let timeout = CHECK_TIMEOUT.max(setup.duration.unwrap_or_default() / 4);
    let (history, verdict, further) = run.until_interrupted(judge(ended.history, timeout)).await?;
    let soak_failure = setup.duration.and_then(|duration| ended.usage.failure(duration, &history));
    let unexpected = (!scenario.expect.linearizable).then(|| "linearizability is not expected".to_owned());
    let is_write = |it: &&consensusctl_check::Operation| it.response().is_some() && !it.op.is_read_only();
    let mut report = ScenarioReport {
        scenario: scenario.name.clone(),
        shows: scenario.shows.clone(),
        protocol: subject.name().to_owned(),
        seed: setup.seed,
        took: started.elapsed(),
        outside_the_fault_model: ended.outside_the_fault_model.or(unexpected),
        failure: ended.failure.or(soak_failure),
        growth: ended.usage.growth(setup.duration.unwrap_or_default()),
        verdict,
        further,
        operations: history.operations.len(),
        acknowledged: history.operations.iter().filter(is_write).count() as u64,
        calls: history.calls(),
        diagnostics: ended.diagnostics,
        directory: None,
        history: None,
        page: None,
    };
    report.directory = (setup.keep || report.outcome() != TestResult::Passed).then(keep);
    let name = format!("{}-{}", report.protocol, file_name(scenario));
    let place = |dir: &Option<PathBuf>, kept: &str, extension: &str| match dir {
        Some(dir) => Some(dir.join(format!("{name}.{extension}"))),
        None => Some(report.directory.as_ref()?.join(format!("{kept}.{extension}"))),
    };
    (report.history, report.page) =
        (place(&setup.histories, "history", "jsonl"), place(&setup.reports, "report", "html"));
    save(&report, &history, &ended.usage.figures())?;
    Ok(report)
}

fn save(report: &ScenarioReport, history: &History, figures: &str) -> Result<(), Error> {
    if let Some(path) = &report.history {
        let written = File::create(path).and_then(|file| history.write(BufWriter::new(file)));
        written.map_err(|error| Error::at("cannot write", path, &error))?;
    }
    let Some(path) = &report.page else { return Ok(()) };
    let label = report.label().map_or_default(|label| format!(" [{label}]"));
    let title = format!("{} on {}{label}", report.scenario, report.protocol);
    let failure = report.failure.as_ref().map(Failure::to_string);
    let page = Page {
        title: &title,
        history,
        verdict: &report.verdict,
        further: &report.further,
        failure: failure.as_deref(),
        figures,
    };
    std::fs::write(path, html(&page)).map_err(|error| Error::at("cannot write", path, &error))
}

/// Runs the checker on a thread of its own, so that the runtime can still react to a Ctrl-C.
async fn judge(
    RecordedRun { history, flaw }: RecordedRun,
    timeout: Duration,
) -> (History, Verdict, Vec<Explanation>) {
    if let Some(why) = flaw {
        return (history, Verdict::Unknown(why), Vec::new());
    }
    let started = Instant::now();
    let judging = tokio::task::spawn_blocking(move || {
        let limits = Limits { steps: u64::MAX, expired: &|| started.elapsed() > timeout };
        let (verdict, further) = check_all(&history, &limits);
        (history, verdict, further)
    });
    let failed =
        |panic| (History::default(), Verdict::Unknown(format!("the checker panicked: {panic}")), Vec::new());
    judging.await.unwrap_or_else(failed)
}
