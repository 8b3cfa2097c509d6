//! `consensusctl test`: runs scenarios on real clusters.

mod junit;

use std::collections::BTreeSet;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;
use consensusctl_cluster::this_program;
use consensusctl_core::text::{counted, joined};
use consensusctl_lab::scenario;
use consensusctl_lab::scenario::{
    CLASSIC, Hooks, RunError, RunningCluster, SCENARIOS, ScenarioReport, Subject, System, TestResult,
    TestSetup, select, suites,
};
use consensusctl_scenario::{Mistake, Scenario};
use consensusctl_server::registry;
use serde::Serialize;

use crate::shell::refusal::Refusal;
use crate::shell::{files, parse};
use crate::{CliContext, CliError, CliResult, Exit, Interrupt};

/// The largest file that describes a scenario, a system or hooks.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// Where reports go in the state directory. No cluster can have this name.
const REPORTS: &str = "_reports";

const EXAMPLES: &str = "\
Examples:
  consensusctl test classic                     ten basic scenarios: eight on Raft, two on PBFT
  consensusctl test all                         all built-in scenarios, on both protocols
  consensusctl test chaos --protocol pbft       one suite, with one protocol
  consensusctl test chaos/pause --keep          one scenario; keep its cluster's directory
  consensusctl test soak --time 2h              faults for hours; the report plots memory and disk
  consensusctl test list
  consensusctl test show chaos/pause > my.toml  a scenario as a file, to start from
  consensusctl test my.toml --in-process        run the nodes as tasks of one process
  consensusctl test random --system etcd        random faults on real etcd
  consensusctl test my.toml --endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 --hooks hooks.toml

Each scenario starts its own cluster, on free ports and in a temporary directory. With --endpoints, it uses that running \
cluster instead, and only keys under a random prefix. docs/reference/scenarios.md describes scenarios, systems and \
hooks.

Exit codes: 0 all passed, 1 a scenario failed, 2 wrong usage or a mistake in a file, 3 a history violates a guarantee, \
4 no verdict on a history.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct TestArgs {
    /// What to run: `classic`, `all`, a suite, a scenario as SUITE/SCENARIO, or a file; or `list`; or `show` and a scenario or system
    #[arg(value_name = "WHAT", required = true)]
    what: Vec<String>,
    /// Use only this protocol [default: all protocols]
    #[arg(long)]
    protocol: Option<String>,
    /// Test another system instead: `etcd`, or a file that says how to start it
    #[arg(long, value_name = "SYSTEM", conflicts_with_all = ["protocol", "in_process"])]
    system: Option<String>,
    /// With --endpoints: a file with the shell commands that cause and end faults
    #[arg(long, value_name = "FILE")]
    hooks: Option<String>,
    /// Change the scenarios' workload, for example `watches=0,rate=100`
    #[arg(long, value_name = "NAME=N", value_delimiter = ',', value_parser = parse_setting)]
    workload: Vec<(String, u64)>,
    /// Run all nodes of a cluster in a single process, instead of one process for each
    #[arg(long)]
    in_process: bool,
    /// Keep the directories of all clusters, not only those of failed scenarios; with --endpoints, also keep the keys
    #[arg(long)]
    keep: bool,
    /// Write the histories of all scenarios to this directory, not only those of failed ones
    #[arg(long, value_name = "DIR")]
    history: Option<PathBuf>,
    /// Write the HTML reports to this directory, in place of earlier ones [default: `_reports` in the state directory]
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
    /// Also write the results to this file, as JUnit XML for CI systems
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
    /// The seed for random faults and the clients' requests; their timing still depends on the machine [default: random]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Repeat each scenario's steps on its cluster for this long, and also check for hanging calls and for leaks
    #[arg(long, value_name = "TIME", value_parser = parse::positive_duration)]
    time: Option<std::time::Duration>,
}

fn parse_setting(text: &str) -> Result<(String, u64), &'static str> {
    let parsed =
        text.split_once('=').and_then(|(name, number)| Some((name.to_owned(), number.parse().ok()?)));
    parsed.ok_or("expected NAME=N, such as watches=0")
}

/// The totals over all scenarios, which the `test` command prints as its last line with `--output json`.
#[derive(Debug, Default, Serialize)]
struct TestTotals {
    passed: usize,
    failed: usize,
    violated: usize,
    unknown: usize,
    /// How many scenarios were not run to their end, because the command was interrupted.
    not_run: usize,
    seconds: f64,
}

/// A scenario, and what to run it on.
type TestCase<'a> = (&'a Scenario, &'a Subject);

/// Runs the chosen scenarios; the exit code is that of the worst outcome.
pub(crate) async fn run(context: &mut CliContext<'_>, args: TestArgs) -> CliResult {
    let subjects = subjects(context, &args)?;
    let mut selections = Vec::new();
    match args.what.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["list"] => return list(context, &subjects),
        ["show", name] => {
            let text = System::built_in(name)
                .map_or_else(|| one(name).map(|it| it.text), |text| Ok(text.to_owned()))?;
            return context.out.raw(text.as_bytes());
        }
        ["show", ..] => {
            return Err(CliError::usage("name one scenario or system to show")
                .hint("for example: consensusctl test show chaos/pause"));
        }
        ref names => names.iter().try_for_each(|what| scenarios(what).map(|it| selections.push(it)))?,
    }
    for scenario in selections.iter_mut().flatten() {
        for (name, number) in &args.workload {
            scenario
                .workload
                .set(name, *number)
                .map_err(|why| CliError::from(consensusctl_cluster::Error::from(why)))?;
        }
    }
    let mut cases = Vec::new();
    for (what, scenarios) in args.what.iter().zip(&selections) {
        let mut applicable = applicable(context, scenarios, &subjects)?;
        if what == CLASSIC {
            // Each of these scenarios runs once, on the first subject that supports it.
            let mut seen = BTreeSet::new();
            applicable.retain(|(scenario, _)| seen.insert(&scenario.name));
        }
        cases.extend(applicable);
    }
    cases.sort_by_key(|(_, subject)| subjects.iter().position(|other| other.name() == subject.name()));
    let junit = args.junit.clone();
    context.out.yield_to(&junit)?;
    let setup = setup(context, args)?;
    run_all(context, &cases, &setup, junit.as_deref()).await
}

/// The text of a small file.
pub(crate) fn read(path: &str) -> CliResult<String> {
    let mut text = String::new();
    let read =
        files::open(Path::new(path)).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_string(&mut text));
    match read.map_err(|error| CliError::usage(format!("cannot read {path}: {error}")))? as u64 {
        ..=MAX_FILE_BYTES => Ok(text),
        _ => Err(CliError::usage(format!("{path} is larger than {MAX_FILE_BYTES} bytes"))),
    }
}

/// The error for a mistake in a file, with the line that has it.
pub(crate) fn mistake(name: &str, text: &str, Mistake { line, why }: Mistake) -> CliError {
    let quoted = text.lines().nth(line - 1).map(str::trim).filter(|line| !line.is_empty());
    let error = CliError::usage(format!(
        "{name}:{line}: {why}{}",
        quoted.map_or_default(|line| format!(", in `{line}`"))
    ));
    why.hint.into_iter().fold(error, CliError::hint)
}

/// The built-in scenarios that `what` selects, or else the scenario in the file `what`.
fn scenarios(what: &str) -> CliResult<Vec<Scenario>> {
    let built_in: Vec<Scenario> = select(what).into_iter().cloned().collect();
    if !built_in.is_empty() {
        return Ok(built_in);
    }
    if !what.contains(['.', '-']) && !Path::new(what).exists()
        || suites().iter().any(|it| what.starts_with(&format!("{it}/")) && !what.contains('.'))
    {
        let suites = joined(suites());
        return Err(CliError::usage(format!("unknown suite or scenario `{what}`")).hint(format!(
            "the suites are {CLASSIC}, {suites}; list all scenarios with: consensusctl test list"
        )));
    }
    let text = read(what)?;
    Scenario::parse(what, &text).map(|scenario| vec![scenario]).map_err(|found| mistake(what, &text, found))
}

/// The scenario that `what` names, built in or in a file. Fails unless `what` selects exactly one scenario.
pub(crate) fn one(what: &str) -> CliResult<Scenario> {
    let several = |_| {
        CliError::usage(format!("`{what}` is a suite: name one scenario"))
            .hint("list them with: consensusctl test list")
    };
    scenarios(what)?.try_into().map(|[scenario]: [_; 1]| scenario).map_err(several)
}

/// The test subjects that the options select: protocols, another system, or a running cluster.
fn subjects(context: &CliContext<'_>, args: &TestArgs) -> CliResult<Vec<Subject>> {
    let endpoints = context.select.endpoints.clone();
    if !endpoints.is_empty() {
        if args.protocol.is_some() || args.system.is_some() || args.in_process {
            return Err(CliError::usage(
                "--endpoints cannot be used with --protocol, --system or --in-process",
            ));
        }
        let hooks = args.hooks.as_deref().map_or(Ok(Hooks::default()), |path| {
            let text = read(path)?;
            Hooks::parse(&text).map_err(|found| mistake(path, &text, found))
        })?;
        return Ok(vec![Subject::Running(Box::new(RunningCluster {
            endpoints,
            access: context.select.access()?,
            hooks,
        }))]);
    }
    context.select.refuse(Refusal::TemporaryTest)?;
    if args.hooks.is_some() {
        return Err(CliError::usage("--hooks needs --endpoints"));
    }
    match (&args.system, &args.protocol) {
        (Some(name), _) => {
            let text = System::built_in(name).map_or_else(|| read(name), |text| Ok(text.to_owned()));
            let text = text.map_err(|error| {
                error.hint("name `etcd`, or a file like that of: consensusctl test show etcd")
            })?;
            Ok(vec![Subject::System(
                System::parse(name, &text).map_err(|found| mistake(name, &text, found))?,
            )])
        }
        (None, Some(name)) => Ok(vec![Subject::Protocol(registry::named(name).map_err(CliError::usage)?)]),
        (None, None) => Ok(registry::protocols().map(Subject::Protocol).collect()),
    }
}

/// Returns a test case for each scenario and each system under test that can run it.
///
/// Fails if none of the scenarios can run.
fn applicable<'a>(
    context: &mut CliContext<'_>,
    scenarios: &'a [Scenario],
    subjects: &'a [Subject],
) -> CliResult<Vec<TestCase<'a>>> {
    let mut cases = Vec::new();
    let mut refused = Vec::new();
    for (scenario, subject) in
        subjects.iter().flat_map(|subject| scenarios.iter().map(move |it| (it, subject)))
    {
        match subject.check(scenario) {
            Ok(()) => cases.push((scenario, subject)),
            Err(found) => refused.push((scenario, subject, found)),
        }
    }
    // The subject that got furthest has found the mistake. The others only lack something.
    let furthest = refused.iter().max_by_key(|(scenario, subject, found)| {
        (scenario.check_protocol(subject.name()).is_ok(), found.line)
    });
    if let Some((scenario, _, found)) = furthest.filter(|_| cases.is_empty()) {
        let error = mistake(&scenario.name, &scenario.text, found.clone());
        let needs_hint = !select(&scenario.name).is_empty() && found.why.hint.is_none();
        return Err(if needs_hint {
            error.hint("list the scenarios of each protocol with: consensusctl test list")
        } else {
            error
        });
    }
    for (scenario, subject, found) in refused {
        // The built-in suites have scenarios for one protocol or the other.
        let is_expected = matches!(subject, Subject::Protocol(_)) && !select(&scenario.name).is_empty();
        if !is_expected && scenario.check_protocol(subject.name()).is_ok() {
            context.out.note(&format!("skipping {} on {}: {found}", scenario.name, subject.name()));
        }
    }
    Ok(cases)
}

fn setup(context: &CliContext<'_>, args: TestArgs) -> CliResult<TestSetup> {
    for dir in args.history.iter().chain(&args.report) {
        std::fs::create_dir_all(dir).map_err(|error| CliError::cannot("create", dir, error))?;
    }
    // Nobody has asked for these reports, so they are no reason to fail.
    let default = || {
        context
            .state()
            .ok()
            .map(|state| state.path().join(REPORTS))
            .filter(|dir| std::fs::create_dir_all(dir).is_ok())
    };
    Ok(TestSetup {
        duration: args.time,
        in_process: args.in_process,
        program: this_program()?,
        keep: args.keep,
        histories: args.history,
        reports: args.report.or_else(default),
        // Any number will do; reports print it if it matters.
        seed: args.seed.unwrap_or_else(|| rand::random::<u32>().into()),
        log: context.log.clone(),
    })
}

/// A scenario in the output of `list`.
#[derive(Debug, Serialize)]
struct ScenarioRow {
    scenario: String,
    protocol: String,
    nodes: u64,
    shows: String,
}

fn list(context: &mut CliContext<'_>, subjects: &[Subject]) -> CliResult {
    let pairs = subjects.iter().flat_map(|subject| SCENARIOS.iter().map(move |scenario| (scenario, subject)));
    let rows =
        pairs.filter(|(scenario, subject)| subject.check(scenario).is_ok()).map(|(scenario, subject)| {
            ScenarioRow {
                scenario: scenario.name.clone(),
                protocol: subject.name().to_owned(),
                nodes: subject.nodes(scenario),
                shows: scenario.shows.clone(),
            }
        });
    let rows: Vec<ScenarioRow> = rows.collect();
    if context.out.is_json() {
        return context.out.document(&rows);
    }
    let cells = |one: ScenarioRow| vec![one.scenario, one.protocol, one.nodes.to_string(), one.shows];
    context.out.table(&["scenario", "protocol", "nodes", "shows"], rows.into_iter().map(cells).collect())
}

#[expect(clippy::disallowed_methods, reason = "the duration is only printed")]
async fn run_all(
    context: &mut CliContext<'_>,
    cases: &[TestCase<'_>],
    setup: &TestSetup,
    junit: Option<&Path>,
) -> CliResult {
    let begun = Instant::now();
    let interrupt = Interrupt::listen()?;
    let bar = context.out.progress(cases.len() as u64, "starting");
    let mut reports: Vec<ScenarioReport> = Vec::new();
    let mut failure = None;
    for (scenario, subject) in cases {
        let line = bar.clone();
        let path = format!("{} with {}", scenario.name, subject.name());
        let tell = move |what: &str| line.set_message(format!("{path}: {what}"));
        let ended = Box::pin(scenario::run(scenario, subject, setup, interrupt.subscribe(), tell)).await;
        let ended = match ended {
            Err(RunError::Interrupted) => break,
            Err(RunError::Failed(error)) => Err(error.into()),
            Ok(report) => bar.suspend(|| show(context, &report, reports.is_empty())).map(|()| report),
        };
        match ended {
            Ok(report) => reports.push(report),
            Err(error) => {
                failure = Some(error);
                break;
            }
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    if let Some(path) = junit {
        junit::write(path, &reports, cases.len() - reports.len())?;
    }
    if let Some(error) = failure {
        return Err(error);
    }
    match (&reports[..], &setup.reports) {
        ([ScenarioReport { page: Some(page), .. }], _) => {
            context.out.note(&format!("the report is {}", page.display()));
        }
        ([_, ..], Some(dir)) => context.out.note(&format!("the reports are in {}", dir.display())),
        _ => {}
    }
    let outcomes: Vec<TestResult> = reports.iter().map(ScenarioReport::outcome).collect();
    sum_up(context, &outcomes, cases.len() - reports.len(), begun.elapsed().as_secs_f64())
}

fn show(context: &mut CliContext<'_>, report: &ScenarioReport, is_first: bool) -> CliResult {
    if context.out.is_json() {
        return context.out.object(report);
    }
    if is_first {
        context.out.line(&ScenarioReport::table_header())?;
    }
    context.out.line(&report.line())?;
    let growth = report.growth.iter().map(ToString::to_string);
    for line in
        report.label().into_iter().chain(growth).chain(report.failure_details().lines().map(str::to_owned))
    {
        context.out.line(format!("         {line}").trim_end())?;
    }
    Ok(())
}

/// Prints the totals; the exit code is that of the worst outcome.
fn sum_up(context: &mut CliContext<'_>, outcomes: &[TestResult], not_run: usize, seconds: f64) -> CliResult {
    let count = |which: TestResult| outcomes.iter().filter(|outcome| **outcome == which).count();
    let totals = TestTotals {
        passed: count(TestResult::Passed),
        failed: count(TestResult::Failed),
        violated: count(TestResult::Violated),
        unknown: count(TestResult::Unknown),
        not_run,
        seconds,
    };
    let failed = outcomes.len() - totals.passed;
    if context.out.is_json() {
        context.out.object(&totals)?;
    } else {
        let rest = if not_run > 0 { format!(", {not_run} not run") } else { String::new() };
        context.out.line(&format!("{} passed, {failed} failed{rest}", totals.passed))?;
    }
    let exit = match outcomes.iter().max() {
        None | Some(TestResult::Passed) if not_run > 0 => {
            return Err(CliError::failed("interrupted; nothing is left running"));
        }
        None | Some(TestResult::Passed) => return Ok(()),
        Some(TestResult::Unknown) => Exit::Unknown,
        Some(TestResult::Failed) => Exit::Failed,
        Some(TestResult::Violated) => Exit::Violated,
    };
    Err(CliError::new(
        exit,
        format!("{failed} of {} did not pass", counted(outcomes.len() as u64, "scenario", "scenarios")),
    ))
}
