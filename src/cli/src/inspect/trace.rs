//! `trace`: what happens between the nodes, as files and diagrams.

use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use consensusctl_cluster::{ClusterStatus, EventCollector, EventLimits};
use consensusctl_core::MessageKind;
use consensusctl_core::text::counted;
use consensusctl_lab::ui::picture;
use consensusctl_lab::ui::picture::Caption;
use consensusctl_server::registry;
use consensusctl_telemetry as telemetry;
use consensusctl_telemetry::{Event, Place, ProtocolFact};
use tokio::time::{MissedTickBehavior, interval};

use crate::shell::{files, parse};
use crate::{CliContext, CliError, CliResult, Exit, interrupted};

/// How often the nodes are asked for events. The nodes buffer far more events than occur in this time.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum number of trace events to fetch from a node in one request.
///
/// The first request fetches only one event. Later requests fetch as many as fit into a response.
const EVENT_LIMITS: EventLimits = EventLimits { first: 1, later: 4096 };

#[derive(Debug, Subcommand)]
pub(crate) enum TraceCommand {
    /// Record what happens in a running cluster, until Ctrl-C
    #[command(after_help = "\
Examples:
  consensusctl trace record run.html               a page with a diagram, for any browser
  consensusctl trace record run.jsonl --time 10s   an object for each event, for `trace export`
  consensusctl trace record run.json               for https://ui.perfetto.dev")]
    Record(RecordArgs),
    /// Convert a recorded run to a diagram, or to another program's format
    #[command(after_help = "\
Examples:
  consensusctl trace export run.jsonl run.html
  consensusctl trace export run.jsonl part.mmd --from 1.2s --to 1.25s
  consensusctl sim --seed 42 --trace --output json > run.jsonl
  consensusctl trace export run.jsonl run.html")]
    Export(ExportArgs),
}

#[derive(Debug, Args)]
pub(crate) struct RecordArgs {
    /// The file to write; its extension chooses the format
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// How long to record [default: until Ctrl-C]
    #[arg(long, value_name = "TIME", value_parser = parse::positive_duration)]
    time: Option<Duration>,
    /// The format [default: from the file's extension]
    #[arg(long, value_enum)]
    format: Option<TraceFormat>,
}

#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// The recorded run, as JSON lines
    #[arg(value_name = "RUN")]
    run: PathBuf,
    /// The file to write; its extension chooses the format
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The format [default: from the file's extension]
    #[arg(long, value_enum)]
    format: Option<TraceFormat>,
    /// Omit events before this time, relative to the first event
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    from: Option<Duration>,
    /// Omit events after this time, relative to the first event
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    to: Option<Duration>,
}

/// The formats of traces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum TraceFormat {
    /// A page with an interactive diagram (.html)
    Html,
    /// For Perfetto's viewer (.json)
    Perfetto,
    /// A sequence diagram for Markdown (.mmd)
    Mermaid,
    /// JSON, one event per line (.jsonl)
    Jsonl,
}

impl TraceFormat {
    /// The format that was chosen, or else that of the file's extension.
    fn of(chosen: Option<Self>, file: &Path) -> CliResult<Self> {
        let extension = file.extension().and_then(|extension| extension.to_str());
        let known = match extension {
            Some("html") => Some(Self::Html),
            Some("json") => Some(Self::Perfetto),
            Some("mmd" | "mermaid") => Some(Self::Mermaid),
            Some("jsonl") => Some(Self::Jsonl),
            _ => files::is_standard(file).then_some(Self::Jsonl),
        };
        chosen.or(known).ok_or_else(|| {
            CliError::usage(format!("the format of {} is unknown", file.display()))
                .hint("use the extension .html, .json (Perfetto), .mmd (Mermaid) or .jsonl, or choose one with --format")
        })
    }
}

pub(crate) async fn run(context: &mut CliContext<'_>, command: TraceCommand) -> CliResult {
    match command {
        TraceCommand::Record(args) => record(context, args).await,
        TraceCommand::Export(args) => export(context, &args),
    }
}

async fn record(context: &mut CliContext<'_>, args: RecordArgs) -> CliResult {
    let format = TraceFormat::of(args.format, &args.file)?;
    check_writable(&args.file)?;
    let interrupted = interrupted()?;
    let mut cluster = context.cluster().await?;
    let mut collector = EventCollector::new(cluster.access().clone());
    let mut events = Vec::new();
    let mut left_out = 0;
    let status = cluster.status(false).await?;
    let kinds = status.entry().message_kinds;
    let ClusterStatus { name, leader, .. } = status;
    let spinner = match args.time {
        Some(time) => context.out.countdown(time, "recording"),
        None => context.out.spinner("recording"),
    };
    let recording = async {
        let mut interval = interval(POLL_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            let (new, skipped) = collector.collect(&cluster.roster().await?, EVENT_LIMITS).await;
            events.extend(new);
            left_out += skipped;
            let rate = events.len() as f64 / spinner.elapsed().as_secs_f64();
            let count = counted(events.len() as u64, "event", "events");
            spinner.set_message(format!("recorded {count}, {rate:.0}/s; press Ctrl-C to stop"));
        }
    };
    let limit = tokio::time::sleep(args.time.unwrap_or(Duration::MAX));
    let ended: CliResult = tokio::select! {
        ended = recording => ended,
        () = limit => Ok(()),
        () = interrupted => Ok(()),
    };
    spinner.finish_and_clear();
    ended?;
    events.sort_by_key(|event: &Event| event.at_us);
    if events.is_empty() {
        return Err(CliError::failed("nothing was recorded").hint(
            "record for longer, or under load; it takes the operator's certificate, and no `record_events = false`",
        ));
    }
    if let Some(leader) = leader {
        let leads = Event::new(events[0].at_us, Place::Node(leader), ProtocolFact::AlreadyLeads);
        events.insert(0, leads);
    }
    let caption = Caption { title: format!("The cluster {name}"), ..Caption::default() };
    write(context, &args.file, format, &caption, &events, kinds)?;
    if left_out > 0 {
        let events = counted(left_out, "event", "events");
        return Err(CliError::new(
            Exit::Partial,
            format!("the trace lacks {events}, because the nodes were too busy"),
        )
        .hint("record under a lighter load"));
    }
    Ok(())
}

/// Checks that `file` can be written, so that the error appears before a trace is recorded. Creates the file if it is
/// missing.
fn check_writable(file: &Path) -> CliResult {
    if files::is_standard(file) {
        return Ok(());
    }
    let opened = OpenOptions::new().create(true).append(true).open(file);
    opened.map(drop).map_err(|error| CliError::cannot("write", file, error))
}

fn export(context: &mut CliContext<'_>, args: &ExportArgs) -> CliResult {
    let format = TraceFormat::of(args.format, &args.file)?;
    let spinner = context.out.spinner("reading the run");
    let text = files::open(&args.run)
        .and_then(std::io::read_to_string)
        .map_err(|error| CliError::cannot("read", &args.run, error))?;
    let mut events = telemetry::read_jsonl(&text).map_err(|why| {
        CliError::failed(format!("{}: {why}", args.run.display()))
            .hint("record a run with `trace record FILE.jsonl`, or with `sim --seed N --trace --output json`")
    })?;
    spinner.finish_and_clear();
    let kinds = registry::message_kinds_of(&events);
    let start = events.first().map_or(0, |event| event.at_us);
    let since =
        |time: Option<Duration>, default: u64| time.map_or(default, |time| start + time.as_micros() as u64);
    let from = since(args.from, 0);
    let to = since(args.to, u64::MAX);
    events.retain(|event| (from..=to).contains(&event.at_us));
    if events.is_empty() {
        return Err(CliError::failed("there are no events in this time"));
    }
    let title = args.run.file_stem().map_or_else(String::new, |name| name.to_string_lossy().into_owned());
    write(context, &args.file, format, &Caption { title, ..Caption::default() }, &events, kinds)
}

fn write(
    context: &mut CliContext<'_>,
    file: &Path,
    format: TraceFormat,
    caption: &Caption,
    events: &[Event],
    kinds: &'static [MessageKind],
) -> CliResult {
    let spinner = context.out.spinner("writing the events");
    let text = match format {
        TraceFormat::Html => picture::html(caption, events, kinds),
        TraceFormat::Perfetto => telemetry::perfetto(events),
        TraceFormat::Mermaid => telemetry::mermaid(events),
        TraceFormat::Jsonl => telemetry::jsonl(events),
    };
    files::write(file, &text)?;
    spinner.finish_and_clear();
    context.out.note(&format!(
        "wrote {} to {}",
        counted(events.len() as u64, "event", "events"),
        file.display()
    ));
    Ok(())
}
