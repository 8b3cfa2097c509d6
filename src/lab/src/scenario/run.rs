//! [`run()`]: runs one scenario on a cluster of its own, and cleans up after it.

use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use consensusctl_check::{Header, History, Limits, Verdict, check};
use consensusctl_cluster as cluster;
use consensusctl_cluster::config::{ClusterConfig, MIN_SEGMENT_BYTES};
use consensusctl_cluster::{
    AdversaryChoice, Boot, ClusterDir, Error, EventCollector, EventLimits, TemporaryCluster,
};
use consensusctl_server::registry::Entry;
use tokio::sync::watch;
use tokio::time::Instant;

use super::load::Journal;
use super::{Diagnostics, Report, Scenario, StepResult, TestCluster};
use crate::ui::picture::{Caption, html};

/// How long the checker may search for a verdict.
const CHECK_TIMEOUT: Duration = Duration::from_mins(1);

/// How many events of each node the picture of a failed scenario shows.
const EVENTS: EventLimits = EventLimits { first: 4096, later: 4096 };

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
    /// Determines which requests the clients send.
    pub seed: u64,
    /// Which events are logged, in place of the configuration's setting.
    pub log: Option<String>,
}

/// Why there is no report.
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

/// Runs a scenario with a protocol that it applies to. `on_progress` is called with a description of each step.
/// `interrupted` turns true when the run should stop early.
pub async fn run(
    scenario: &'static Scenario,
    protocol: &'static Entry,
    setup: &TestSetup,
    mut interrupted: watch::Receiver<bool>,
    on_progress: impl Fn(&str) + Send + 'static,
) -> Result<Report, RunError> {
    let started = Instant::now();
    let temporary = prepare(scenario, protocol)?;
    on_progress("starting a cluster");
    let cluster = temporary.up(&boot(&temporary, scenario, setup), interrupted.clone()).await;
    let result = match cluster {
        Ok(cluster) => {
            let journal = Arc::new(Journal::new(header(scenario, protocol, setup.seed)));
            let on_progress = Box::new(on_progress);
            let running = run_script(scenario, protocol, setup, cluster, Arc::clone(&journal), on_progress);
            tokio::select! {
                result = running => Some((result, journal)),
                _ = interrupted.wait_for(|interrupted| *interrupted) => None,
            }
        }
        Err(_) if *interrupted.borrow() => None,
        Err(error) => {
            temporary.down().await?;
            let kept = temporary.keep();
            return Err(error.hint(format!("the cluster's files are in {}", kept.display())).into());
        }
    };
    temporary.down().await?;
    let Some(((result, diagnostics), journal)) = result else { return Err(RunError::Interrupted) };
    let acknowledged = journal.acknowledged();
    let history = Arc::into_inner(journal).map(Journal::finish);
    let (history, verdict) = match history {
        Some(history) => judge(history).await,
        None => (History::default(), Verdict::Unknown("a client did not stop".to_owned())),
    };
    let mut report = Report {
        scenario: scenario.path(),
        shows: scenario.shows,
        protocol: protocol.name,
        seed: setup.seed,
        took: started.elapsed(),
        outside_the_fault_model: scenario.outside_the_fault_model(protocol),
        failure: result.err(),
        verdict,
        operations: history.operations.len(),
        acknowledged,
        diagnostics,
        directory: None,
        history: None,
    };
    clean_up(temporary, &history, setup, &mut report)?;
    Ok(report)
}

/// Runs the script to its end, and collects diagnostics if it fails.
async fn run_script(
    scenario: &Scenario,
    protocol: &'static Entry,
    setup: &TestSetup,
    cluster: cluster::Cluster,

    journal: Arc<Journal>,
    on_progress: Box<dyn Fn(&str) + Send>,
) -> (StepResult, Option<Diagnostics>) {
    let dir = &cluster.dir().clone();
    let started =
        TestCluster::start(cluster, scenario, protocol, Arc::clone(&journal), setup.seed, on_progress).await;
    let mut cluster = match started {
        Ok(cluster) => cluster,
        Err(failure) => return (Err(failure), Some(Diagnostics::collect(dir, None, None))),
    };
    let result = match (scenario.script)(&mut cluster).await {
        Ok(()) => cluster.finish().await,
        Err(failure) => Err(failure),
    };
    let mut diagnostics = None;
    if result.is_err() {
        let last_error = journal.observations().last_error.clone();
        diagnostics = Some(Diagnostics::collect(dir, cluster.last_status().await, last_error));
        draw(scenario, protocol, dir, &result).await;
    }
    cluster.abort_clients().await;
    (result, diagnostics)
}

/// Saves a picture of what happened last on the cluster, next to its logs.
async fn draw(scenario: &Scenario, protocol: &Entry, dir: &ClusterDir, result: &StepResult) {
    let Ok(cluster) = cluster::Cluster::open(dir.clone()).await else { return };
    let Ok(info) = cluster.info().await else { return };
    let mut collector = EventCollector::new(cluster.access().clone());
    let (events, _) = collector.collect(&info.into(), EVENTS).await;
    let caption = Caption {
        title: format!("{} on {}", scenario.path(), protocol.name),
        notes: result.as_ref().err().map(ToString::to_string).into_iter().collect(),
        moment: None,
    };
    let file = dir.path().with_file_name("events.html");
    if let Err(error) = std::fs::write(&file, html(&caption, &events, protocol.message_kinds)) {
        tracing::debug!(%error, "cannot write {}", file.display());
    }
}

fn header(scenario: &Scenario, protocol: &Entry, seed: u64) -> Header {
    let name = protocol.name;
    Header {
        protocol: name.to_owned(),
        source: format!("consensusctl test {} --protocol {name} --seed {seed}", scenario.path()),
        about: scenario.shows.to_owned(),
        ..Header::default()
    }
}

/// Runs the checker on a thread of its own, so that the runtime can still react to a Ctrl-C.
async fn judge(history: History) -> (History, Verdict) {
    let started = Instant::now();
    let judging = tokio::task::spawn_blocking(move || {
        let limits = Limits { steps: u64::MAX, expired: &|| started.elapsed() > CHECK_TIMEOUT };
        let verdict = check(&history, &limits);
        (history, verdict)
    });
    judging.await.unwrap_or_else(|panic| {
        (History::default(), Verdict::Unknown(format!("the checker panicked: {panic}")))
    })
}

/// Prepares the directory, ports and configuration of a scenario's cluster.
fn prepare(scenario: &Scenario, protocol: &'static Entry) -> Result<TemporaryCluster, Error> {
    let mut config = ClusterConfig::defaults(protocol);
    scenario.name.clone_into(&mut config.name);
    config.segment_bytes = MIN_SEGMENT_BYTES; // So that even short logs have several segments.
    let settings =
        scenario.cluster.settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).into()));
    config.options.extend(settings);
    TemporaryCluster::new("consensusctl-test-", config, scenario.nodes(protocol))
}

/// The parameters of the supervisor, including the scenario's initial adversaries.
fn boot(temporary: &TemporaryCluster, scenario: &Scenario, setup: &TestSetup) -> Boot {
    let mut boot = temporary.boot(&setup.program, setup.in_process);
    for &(id, name) in scenario.cluster.adversaries.unwrap_or_default() {
        boot.options.malicious.push(AdversaryChoice::Node { id, attack_kind: Some(name.to_owned()) });
    }
    Boot { log: setup.log.clone(), ..boot }
}

/// Writes the history if it was requested or the directory is kept, and keeps the directory if it was requested or
/// the scenario did not pass.
fn clean_up(
    temporary: TemporaryCluster,
    history: &History,
    setup: &TestSetup,
    report: &mut Report,
) -> Result<(), Error> {
    let keep = setup.keep || report.outcome() != super::TestResult::Passed;
    report.history = match &setup.histories {
        Some(dir) => {
            Some(dir.join(format!("{}-{}.jsonl", report.protocol, report.scenario.replace('/', "-"))))
        }
        None => keep.then(|| temporary.path().join("history.jsonl")),
    };
    if let Some(path) = &report.history {
        write_history(history, path)?;
    }
    if keep {
        report.directory = Some(temporary.keep());
    }
    Ok(())
}

fn write_history(history: &History, path: &Path) -> Result<(), Error> {
    let written = File::create(path).and_then(|file| history.write(BufWriter::new(file)));
    written.map(drop).map_err(|error| Error::io(format!("cannot write {}", path.display()), &error))
}
