//! `consensusctl test`: runs scenarios on real clusters.

mod junit;

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;
use consensusctl_cluster::this_program;
use consensusctl_core::text::{counted, joined};
use consensusctl_lab::scenario;
use consensusctl_lab::scenario::{
    Report, RunError, SCENARIOS, Scenario, TestResult, TestSetup, select, suites,
};
use consensusctl_server::registry;
use consensusctl_server::registry::Entry;
use serde::Serialize;

use crate::{CliError, CliResult, Context, Exit, Interrupt};

const EXAMPLES: &str = "\
Examples:
  consensusctl test all                     all scenarios, with every protocol that supports them
  consensusctl test chaos                   one suite
  consensusctl test chaos/pause --keep      one scenario; keep its cluster's directory
  consensusctl test chaos --protocol pbft   only with one protocol
  consensusctl test all --in-process        run the nodes as tasks of one process
  consensusctl test list

Each scenario starts its own cluster, on free ports and in a temporary directory. Running clusters are not touched.

Exit codes: 0 all passed, 1 a scenario failed, 2 wrong usage, 3 a history violates a guarantee, 4 no verdict on a \
history.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct TestArgs {
    /// What to run: `all`, a suite, or a scenario as SUITE/SCENARIO; or `list`
    #[arg(value_name = "WHAT")]
    what: String,
    /// Use only this protocol [default: all protocols]
    #[arg(long)]
    protocol: Option<String>,
    /// Run all nodes of a cluster in a single process, instead of one process for each
    #[arg(long)]
    in_process: bool,
    /// Keep the directories of all clusters, not only those of failed scenarios
    #[arg(long)]
    keep: bool,
    /// Write the histories of all scenarios to this directory, not only those of failed ones
    #[arg(long, value_name = "DIR")]
    history: Option<PathBuf>,
    /// Also write the results to this file, as JUnit XML for CI systems
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
    /// The seed for the clients' requests; their timing still depends on the machine [default: random]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
}

/// The last line with `--output json`.
#[derive(Debug, Default, Serialize)]
struct TestTotals {
    passed: usize,
    failed: usize,
    violated: usize,
    unknown: usize,
    seconds: f64,
}

/// A scenario, and the protocol to run it with.
type TestCase = (&'static Scenario, &'static Entry);

/// Runs the chosen scenarios; the exit code is that of the worst outcome.
pub(crate) async fn run(context: &mut Context<'_>, args: TestArgs) -> CliResult {
    let protocols = protocols(args.protocol.as_deref())?;
    if args.what == "list" {
        return list(context, &protocols);
    }
    let scenarios = select(&args.what).ok_or_else(|| {
        CliError::usage(format!("unknown suite or scenario `{}`", args.what)).hint(format!(
            "the suites are {}; list all scenarios with: consensusctl test list",
            suites().join(", ")
        ))
    })?;
    let cases = cases(&scenarios, &protocols);
    if cases.is_empty() {
        let names = joined(protocols.iter().map(|protocol| protocol.name));
        let message = format!("`{}` does not support the protocol {names}", args.what);
        return Err(
            CliError::usage(message).hint("list the scenarios of each protocol with: consensusctl test list")
        );
    }
    let junit = args.junit.clone();
    context.out.yield_to(&junit)?;
    let setup = setup(context, args)?;
    run_all(context, &cases, &setup, junit.as_deref()).await
}

/// The protocol with this name, or all of them.
fn protocols(name: Option<&str>) -> CliResult<Vec<&'static Entry>> {
    let Some(name) = name else { return Ok(registry::protocols().collect()) };
    registry::named(name).map(|entry| vec![entry]).map_err(CliError::usage)
}

/// Pairs each protocol with the scenarios that support it, protocol by protocol.
fn cases(scenarios: &[&'static Scenario], protocols: &[&'static Entry]) -> Vec<TestCase> {
    let cases_of = |protocol: &'static Entry| {
        let supported = scenarios.iter().filter(move |scenario| scenario.applies_to(protocol));
        supported.map(move |scenario| (*scenario, protocol)).collect::<Vec<_>>()
    };
    protocols.iter().flat_map(|protocol| cases_of(protocol)).collect()
}

fn setup(context: &Context<'_>, args: TestArgs) -> CliResult<TestSetup> {
    let program = this_program()?;
    if let Some(dir) = &args.history {
        std::fs::create_dir_all(dir).map_err(|error| CliError::cannot("create", dir, error))?;
    }
    // Any number will do; reports print it if it matters.
    let seed = args.seed.unwrap_or_else(|| rand::random::<u32>().into());
    Ok(TestSetup {
        in_process: args.in_process,
        program,
        keep: args.keep,
        histories: args.history,
        seed,
        log: context.log.clone(),
    })
}

/// A scenario in the output of `list`.
#[derive(Debug, Serialize)]
struct ScenarioRow {
    scenario: String,
    protocol: &'static str,
    nodes: u64,
    shows: &'static str,
}

fn list(context: &mut Context<'_>, protocols: &[&'static Entry]) -> CliResult {
    let all: Vec<&Scenario> = SCENARIOS.iter().collect();
    let rows = cases(&all, protocols).into_iter().map(|(scenario, protocol)| ScenarioRow {
        scenario: scenario.path(),
        protocol: protocol.name,
        nodes: scenario.nodes(protocol),
        shows: scenario.shows,
    });
    let rows: Vec<ScenarioRow> = rows.collect();
    if context.out.is_json() {
        return context.out.document(&rows);
    }
    let cells = |one: ScenarioRow| {
        vec![one.scenario, one.protocol.to_owned(), one.nodes.to_string(), one.shows.to_owned()]
    };
    context.out.table(&["scenario", "protocol", "nodes", "shows"], rows.into_iter().map(cells).collect())
}

#[expect(clippy::disallowed_methods, reason = "the duration is only printed")]
async fn run_all(
    context: &mut Context<'_>,
    cases: &[TestCase],
    setup: &TestSetup,
    junit: Option<&Path>,
) -> CliResult {
    let begun = Instant::now();
    let interrupt = Interrupt::listen()?;
    let bar = context.out.progress(cases.len() as u64, "starting");
    let mut reports: Vec<Report> = Vec::new();
    for (scenario, protocol) in cases {
        let (line, path) = (bar.clone(), format!("{} with {}", scenario.path(), protocol.name));
        let tell = move |what: &str| line.set_message(format!("{path}: {what}"));
        let ended = Box::pin(scenario::run(scenario, protocol, setup, interrupt.subscribe(), tell)).await;
        let ended = match ended {
            Err(RunError::Interrupted) => Err(CliError::failed("interrupted; nothing is left running")),
            Err(RunError::Failed(error)) => Err(error.into()),
            Ok(report) => bar.suspend(|| show(context, &report)).map(|()| report),
        };
        if ended.is_err() {
            bar.finish_and_clear();
        }
        reports.push(ended?);
        bar.inc(1);
    }
    bar.finish_and_clear();
    if let Some(path) = junit {
        junit::write(path, &reports)?;
    }
    let outcomes: Vec<TestResult> = reports.iter().map(Report::outcome).collect();
    sum_up(context, &outcomes, begun.elapsed().as_secs_f64())
}

fn show(context: &mut Context<'_>, report: &Report) -> CliResult {
    if context.out.is_json() {
        return context.out.object(report);
    }
    context.out.line(&report.line())?;
    for line in report.failure_details().lines() {
        context.out.line(format!("         {line}").trim_end())?;
    }
    Ok(())
}

/// Prints the totals; the exit code is that of the worst outcome.
fn sum_up(context: &mut Context<'_>, outcomes: &[TestResult], seconds: f64) -> CliResult {
    let count = |which: TestResult| outcomes.iter().filter(|outcome| **outcome == which).count();
    let totals = TestTotals {
        passed: count(TestResult::Passed),
        failed: count(TestResult::Failed),
        violated: count(TestResult::Violated),
        unknown: count(TestResult::Unknown),
        seconds,
    };
    let failed = outcomes.len() - totals.passed;
    if context.out.is_json() {
        context.out.object(&totals)?;
    } else {
        context.out.line(&format!("{} passed, {failed} failed", totals.passed))?;
    }
    let exit = match outcomes.iter().max() {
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
