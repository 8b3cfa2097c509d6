//! [`ScenarioRun`]: drives a cluster and its clients through the steps of a scenario, whatever the subject is.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use consensusctl_check::{Header, History};
use consensusctl_cluster::{Error, wait_for_interrupt};
use consensusctl_core::SuggestedCommand;
use consensusctl_scenario::{
    Action, ActiveFaults, AttackSpec, Failure, Fault, FaultSpan, Next, Scenario, Script, View,
};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::load::{Journal, ScenarioClients};
use super::soak::Usage;
use super::{Diagnostics, Harness, POLL_INTERVAL, STEP_TIMEOUT, StepResult, Subject};

/// How often the cluster is looked at while a script only waits for writes.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time limit for one action of a scenario. It is a multiple of `STEP_TIMEOUT` because some actions wait for
/// several things in turn.
const ACTION_TIMEOUT: Duration = STEP_TIMEOUT.saturating_mul(5);

/// What all scenarios of a test run have in common.
#[derive(Clone, Debug)]
pub struct TestSetup {
    /// Run nodes as tasks instead of processes.
    pub in_process: bool,
    /// The binary that runs supervisors and nodes.
    pub program: PathBuf,
    /// Keep each cluster's directory, even if the scenario passed.
    pub keep: bool,
    /// A directory for the histories of all scenarios, including those that passed.
    pub histories: Option<PathBuf>,
    /// The directory for HTML reports.
    ///
    /// With `None`, a report goes into the test cluster's own directory, and only if that directory is kept after the
    /// test.
    pub reports: Option<PathBuf>,
    /// Determines the random faults, and which requests the clients send.
    pub seed: u64,
    /// Which events are logged, in place of the configuration's setting.
    pub log: Option<String>,
    /// For how long each scenario's steps are repeated, on the same cluster and with the same clients. Such a run also
    /// fails if a call hangs, or if the nodes of our own protocols leak. With `None`, the steps run once.
    pub duration: Option<Duration>,
}

/// Why a scenario has produced no report.
#[derive(Debug)]
pub enum RunError {
    /// The run was interrupted. Nothing is left behind.
    Interrupted,
    /// The scenario could not be carried out, for a reason unrelated to what it tests.
    Failed(Error),
}

impl From<Error> for RunError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// The context for running one scenario against one system under test.
pub(super) struct ScenarioRun<'a> {
    pub(super) scenario: &'a Scenario,
    pub(super) setup: &'a TestSetup,
    pub(super) interrupted: watch::Receiver<bool>,
    pub(super) subject: &'a Subject,
    pub(super) on_progress: &'a dyn Fn(&str),
}

/// What is known about a scenario's run once its cluster is gone.
pub(super) struct Ended {
    pub(super) failure: Option<Failure>,
    pub(super) history: RecordedRun,
    pub(super) diagnostics: Option<Diagnostics>,
    pub(super) outside_the_fault_model: Option<String>,
    pub(super) usage: Usage,
}

/// What the clients saw.
pub(super) struct RecordedRun {
    pub(super) history: History,
    /// Why the history cannot be judged.
    pub(super) flaw: Option<String>,
}

impl RecordedRun {
    /// Finishes `journal` and takes its history.
    ///
    /// If a client still holds a reference to the journal, the history is empty and `flaw` is set.
    pub(super) fn of(journal: Arc<Journal>) -> Self {
        let history = Arc::into_inner(journal).map(Journal::finish);
        Self {
            flaw: history.is_none().then(|| "a client did not stop".to_owned()),
            history: history.unwrap_or_default(),
        }
    }
}

/// A closure that saves a cluster's temporary directory from deletion, and returns its path.
///
/// If the closure is dropped without being called, the directory is deleted.
pub(super) type Keep = Box<dyn FnOnce() -> PathBuf>;

/// Returns a name for `scenario` that can be used in file names.
///
/// This is `SUITE-NAME` for a built-in scenario, and otherwise the stem of the scenario's file.
pub(super) fn file_name(scenario: &Scenario) -> String {
    let is_built_in = super::SCENARIOS.iter().any(|known| known.name == scenario.name);
    let stem = Path::new(&scenario.name).file_stem().unwrap_or_default().to_string_lossy();
    if is_built_in { scenario.name.replace('/', "-") } else { stem.into_owned() }
}

impl ScenarioRun<'_> {
    /// Starts the history of clients whose keys begin with `prefix`.
    pub(super) fn journal(&self, prefix: String) -> Arc<Journal> {
        let name = self.subject.name();
        let test = SuggestedCommand::new("test").arg(&self.scenario.name);
        let test = match self.subject {
            Subject::Protocol(_) => test.option("--protocol", name),
            Subject::System(system) => test.option("--system", &system.source),
            Subject::Running(cluster) => test.option("--endpoints", cluster.endpoints.join(",")),
        };
        let test = test.option("--seed", self.setup.seed);
        let time = self.setup.duration.map(humantime::format_duration);
        let source = time.into_iter().fold(test, |test, time| test.option("--time", time)).to_string();
        let header = Header {
            protocol: name.to_owned(),
            source,
            about: self.scenario.shows.clone(),
            ..Header::default()
        };
        Arc::new(Journal::new(header, prefix))
    }

    pub(super) async fn until_interrupted<T>(&self, work: impl Future<Output = T>) -> Result<T, RunError> {
        let mut interrupted = self.interrupted.clone();
        tokio::select! {
            done = work => Ok(done),
            () = wait_for_interrupt(&mut interrupted) => Err(RunError::Interrupted),
        }
    }

    /// Starts the workload, runs the steps, and stops the clients. Returns the expectation that was not met, if any.
    pub(super) async fn drive(
        &self,
        harness: &mut impl Harness,
        clients: &mut ScenarioClients,
    ) -> Result<Option<Failure>, RunError> {
        let mut faults = ActiveFaults::default();
        let ids = self.scenario.cluster.malicious.keys().copied().collect();
        let from_the_start = Fault::SetAttack { ids, attack: Some(AttackSpec::always(None)) };
        faults.apply(&from_the_start, Duration::ZERO..Duration::ZERO);
        let result = self.until_interrupted(Box::pin(self.run_rounds(harness, clients, &mut faults))).await;
        clients.abort().await;
        for span in faults.into_spans(clients.journal.elapsed()) {
            clients.journal.fault(span);
        }
        Ok(result?.err())
    }

    /// Runs the steps once, or as often as the run's duration demands, and then checks the final state.
    async fn run_rounds(
        &self,
        harness: &mut impl Harness,
        clients: &mut ScenarioClients,
        faults: &mut ActiveFaults,
    ) -> StepResult {
        for (kind, count) in &self.scenario.workload.clients {
            clients.start(*kind, *count).await?;
        }
        clients.bind_to_members().await?;
        for round in 0.. {
            let seed = self.setup.seed.wrapping_add(round);
            let mut script = Script::new(self.scenario, self.subject.engine(), seed);
            let result = self.follow(&mut script, harness, clients, faults).await;
            result.map_err(|failure| Failure { step: script.step(), ..failure })?;
            if self.setup.duration.is_none_or(|duration| clients.journal.elapsed() >= duration) {
                break;
            }
        }
        // The final state of a store that is not linearizable need not be right.
        if self.scenario.expect.linearizable { harness.finish(clients).await } else { Ok(()) }
    }

    async fn follow(
        &self,
        script: &mut Script,
        harness: &mut impl Harness,
        clients: &mut ScenarioClients,
        faults: &mut ActiveFaults,
    ) -> StepResult {
        let journal = Arc::clone(&clients.journal);
        loop {
            let view = harness.view().await?;
            let locks = journal.observations().guarded.increments as u64;
            let now = journal.elapsed();
            let write_events = journal.take_write_events();
            let next = script.next(&View { now, writes: journal.writes(), write_events, locks, ..view })?;
            (self.on_progress)(&script.step().unwrap_or_else(|| "finishing".to_owned()));
            match (next, script.awaited_writes()) {
                (Next::Done, _) => return Ok(()),
                (Next::Wait, None) => sleep(POLL_INTERVAL).await,
                (Next::Wait, Some(total)) => {
                    drop(timeout(IDLE_POLL_INTERVAL, journal.wait_for_writes(total)).await);
                }
                (Next::Do(action), _) => {
                    let began = journal.elapsed();
                    let done = timeout(ACTION_TIMEOUT, perform(action.clone(), harness, clients)).await;
                    let too_slow = || Failure::new("the step ends", format!("not within {ACTION_TIMEOUT:?}"));
                    let done = done.unwrap_or_else(|_| Err(too_slow()));
                    record(&action, began, done.is_ok(), &journal, faults);
                    done?;
                    clients.bind_to_members().await?;
                }
            }
        }
    }
}

async fn perform(action: Action, harness: &mut impl Harness, clients: &mut ScenarioClients) -> StepResult {
    match &action {
        Action::Start(kind, count) => return clients.start(*kind, *count).await,
        Action::StartWriter(node, writer) => return clients.start_writer(*node, *writer).await,
        Action::ExpectServed(ids) => return clients.expect_served(ids).await,
        Action::ExpectRefused(ids) => return clients.expect_refused(ids).await,
        Action::Fault(Fault::Resume { ids }) => clients.send_reads(ids).await?,
        Action::Fault(Fault::SetAttack { ids, attack: Some(_) }) => clients.unbind_from(ids).await?,
        Action::Fault(_) | Action::Lesson(_) | Action::Scale(_) | Action::Replace(_) | Action::Run(_) => {}
    }
    harness.perform(action, clients).await
}

/// Records for the report what an action that has just ended did to the cluster.
fn record(
    action: &Action,
    began: Duration,
    has_succeeded: bool,
    journal: &Journal,
    faults: &mut ActiveFaults,
) {
    let until = journal.elapsed();
    let what = match action {
        Action::Fault(fault) if has_succeeded => return faults.apply(fault, began..until),
        Action::Fault(fault) => fault.to_string(),
        Action::Scale(nodes) => format!("cluster scale {nodes}"),
        Action::Replace(id) => format!("member replace {id}"),
        Action::Run(words) => words.join(" "),
        Action::Start(..)
        | Action::StartWriter(..)
        | Action::ExpectServed(_)
        | Action::ExpectRefused(_)
        | Action::Lesson(_) => return,
    };
    if has_succeeded {
        journal.fault(FaultSpan { kind: "step", what, from: began, until });
    } else {
        journal.fact(format!("`{what}` fails"));
    }
}
