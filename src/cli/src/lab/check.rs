//! `consensusctl check`: checks recorded histories.

use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use consensusctl_check::report::{self, Page};
use consensusctl_check::{Explanation, History, Limits, Summary, Verdict, check_all};
use consensusctl_core::text::counted;
use serde::Serialize;

use crate::shell::{files, parse};
use crate::{CliError, CliResult, Exit, Output};

const EXAMPLES: &str = "\
Examples:
  consensusctl check history.jsonl
  consensusctl check --time 5m --output json runs/*.jsonl
  consensusctl check --html report.html history.jsonl
  consensusctl check store/latest/history.edn      a history of Jepsen

A history records what clients asked a store and what it replied. It passes if a correct store could have given all \
these replies. `test`, `sim` and `bench --history` write histories, as files of JSON lines; \
docs/reference/history-format.md describes the format. Jepsen's logs and EDN histories of registers are read, too.

Exit codes: 0 all passed, 1 a file cannot be read, 2 a file is not a history, 3 a history violates a guarantee, 4 no \
verdict.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CheckArgs {
    /// The history files to check
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Time limit for each history; after it, the check ends without a verdict
    #[arg(long, default_value = "60s", value_parser = parse::duration)]
    time: Duration,
    /// Also write a report on the history: its verdict, latency, throughput and faults, and a timeline of each violation
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

/// The result for one file with `--output json`, printed as one object per line.
#[derive(Debug, Serialize)]
struct VerdictRow<'a> {
    file: String,
    verdict: &'static str,
    facts: usize,
    summary: Option<&'a Summary>,
    explanation: Option<&'a Explanation>,
    /// Violations by watches in addition to the one in `explanation`, with one example per broken rule.
    further: &'a [Explanation],
    reason: Option<&'a str>,
}

/// Checks each file and prints its verdict; the exit code is that of the worst verdict.
pub(crate) fn run(args: &CheckArgs, out: &mut Output) -> CliResult {
    if args.html.is_some() && args.files.len() > 1 {
        return Err(
            CliError::usage("--html: a report shows only one history").hint("check one file at a time")
        );
    }
    let is_history =
        |path: &&PathBuf| path.extension().is_some_and(|it| it == "jsonl" || it == "edn" || it == "log");
    if let Some(path) = args.html.as_ref().filter(is_history) {
        return Err(CliError::usage(format!("--html would overwrite {}", path.display()))
            .hint("name the page first: --html report.html history.jsonl"));
    }
    out.yield_to(&args.html)?;
    let mut violated = 0;
    let mut unknown = 0;
    for (done, file) in args.files.iter().enumerate() {
        let history = read(file, out)?;
        let spinner =
            out.countdown(args.time, &format!("checking history {} of {}", done + 1, args.files.len()));
        let (verdict, further) = judge(&history, args.time);
        spinner.finish_and_clear();
        match verdict {
            Verdict::Passed(_) => {}
            Verdict::Violated(_) => violated += 1,
            Verdict::Unknown(_) => unknown += 1,
        }
        print(out, file, &history, &verdict, &further)?;
        if let Some(html) = &args.html {
            let title = &file.display().to_string();
            let page = Page {
                title,
                history: &history,
                verdict: &verdict,
                further: &further,
                failure: None,
                figures: "",
            };
            files::write(html, &report::html(&page))?;
        }
    }
    let all = counted(args.files.len() as u64, "history", "histories");
    if violated > 0 {
        return Err(CliError::new(Exit::Violated, format!("violated: {violated} of {all}")));
    }
    if unknown > 0 {
        let message = format!("no verdict on {unknown} of {all}");
        return Err(CliError::unknown(message).hint("search longer, for example with --time 10m"));
    }
    Ok(())
}

fn read(file: &Path, out: &Output) -> CliResult<History> {
    let open = files::open(file).map_err(|error| CliError::failed(format!("{}: {error}", file.display())))?;
    History::read(BufReader::new(out.reading(open))).map_err(|error| {
        CliError::usage(format!("{}: {error}", file.display()))
            .hint("docs/reference/history-format.md describes the format of histories")
    })
}

#[expect(clippy::disallowed_methods, reason = "the time limit is in real time, and affects nothing else")]
fn judge(history: &History, time: Duration) -> (Verdict, Vec<Explanation>) {
    let begun = Instant::now();
    check_all(history, &Limits { steps: u64::MAX, expired: &|| begun.elapsed() > time })
}

fn print(
    out: &mut Output,
    file: &Path,
    history: &History,
    verdict: &Verdict,
    further: &[Explanation],
) -> CliResult {
    let name = file.display().to_string();
    if out.is_json() {
        let report = VerdictRow {
            file: name,
            verdict: match verdict {
                Verdict::Passed(_) => "passed",
                Verdict::Violated(_) => "violated",
                Verdict::Unknown(_) => "unknown",
            },
            facts: history.facts.len(),
            summary: if let Verdict::Passed(summary) = verdict { Some(summary) } else { None },
            explanation: if let Verdict::Violated(explanation) = verdict { Some(explanation) } else { None },
            further,
            reason: if let Verdict::Unknown(reason) = verdict { Some(reason) } else { None },
        };
        return out.object(&report);
    }
    match verdict {
        Verdict::Passed(Summary { revision: 0, operations, unknown, .. }) => {
            let operations = counted(*operations as u64, "operation", "operations");
            out.line(&format!("{name}: passed: {operations} on registers, {unknown} of unknown outcome"))
        }
        Verdict::Passed(summary) => out.line(&format!(
            "{name}: passed: {} up to revision {}, {} of unknown outcome, {} of them executed",
            counted(summary.operations as u64, "operation", "operations"),
            summary.revision,
            counted(summary.unknown as u64, "write", "writes"),
            summary.unknown_executed
        )),
        Verdict::Violated(explanation) => [explanation]
            .into_iter()
            .chain(further)
            .try_for_each(|explanation| out.line(format!("{name}: violated: {explanation}").trim_end())),
        Verdict::Unknown(reason) => out.line(&format!("{name}: unknown: {reason}")),
    }
}
