//! `wal inspect`, `verify`, `repair`, `clean`.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use consensusctl_cluster as cluster;
use consensusctl_core::text::counted;
use consensusctl_core::{Lsn, SuggestedCommand};
use consensusctl_server::registry::verify_data_dir;
use consensusctl_wal::{
    BatchState, DirectoryReport, InspectOptions, InspectedEntry, RealDisk, WalError, inspect, list_data_dir,
};
use serde::Serialize;

use crate::shell::cluster_files::ClusterFiles;
use crate::shell::refusal::Refusal;
use crate::{CliContext, CliError, CliResult, Output};

mod clean;
mod render;
mod repair;

use clean::CleanArgs;
use render::{count_bytes, renderer};
use repair::RepairArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum WalCommand {
    /// Show segments and batches, and with --records their content
    #[command(after_help = "\
Examples:
  consensusctl wal inspect   all nodes of the cluster
  consensusctl wal inspect --records --from 100 /path/to/node-3")]
    Inspect(InspectArgs),
    /// Check all data; the exit code is 1 if anything is damaged
    Verify(DirArgs),
    /// Truncate a damaged log, so that its node can catch up from the others
    #[command(after_help = "\
Examples:
  consensusctl wal repair 3 --dry-run   show what is damaged, and what would be lost
  consensusctl wal repair 3
  consensusctl wal repair 3 --config cluster.toml   a node that was started with `node` on this host

A repair must not lose an acknowledged write, so it is refused unless the other nodes form a quorum.")]
    Repair(RepairArgs),
    /// Remove the data of a stopped cluster
    #[command(after_help = "\
Examples:
  consensusctl wal clean --dry-run   show what would be removed
  consensusctl wal clean --cluster old
  consensusctl wal clean --all       remove every stopped cluster, also its settings and keys

A cleaned cluster keeps its settings and keys, and starts again empty and without Byzantine nodes.")]
    Clean(CleanArgs),
}

/// Data directories.
#[derive(Debug, Args)]
pub(crate) struct DirArgs {
    /// The data directories of nodes [default: those of the chosen cluster on this machine]
    #[arg(value_name = "DIR")]
    dirs: Vec<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    #[command(flatten)]
    dirs: DirArgs,
    /// Also show the records, which contain what clients have written
    #[arg(long)]
    records: bool,
    /// Skip batches that end before this record
    #[arg(long, value_name = "LSN", default_value_t = 0)]
    from: u64,
}

pub(crate) async fn run(context: &mut CliContext<'_>, command: WalCommand) -> CliResult {
    match command {
        WalCommand::Inspect(args) => inspect_all(context, &args),
        WalCommand::Verify(args) => verify_all(context, &args),
        WalCommand::Repair(args) => repair::run(context, &args).await,
        WalCommand::Clean(args) => clean::run(context, &args).await,
    }
}

/// The directories given on the command line, or those of the chosen cluster, if this user may read them.
fn directories(context: &mut CliContext<'_>, args: &DirArgs) -> CliResult<Vec<PathBuf>> {
    let dirs = chosen(context, args)?;
    for dir in &dirs {
        std::fs::read_dir(dir).map_err(|error| cluster::Error::at("cannot read", dir, &error))?;
    }
    Ok(dirs)
}

/// Like [`directories`], but looks into etcd's and embedded nodes' directories, which `wal clean` must refuse.
fn node_directories(context: &mut CliContext<'_>, args: &DirArgs) -> CliResult<Vec<PathBuf>> {
    Ok(directories(context, args)?.iter().map(|dir| cluster::node_data_in(dir)).collect())
}

fn chosen(context: &mut CliContext<'_>, args: &DirArgs) -> CliResult<Vec<PathBuf>> {
    if !args.dirs.is_empty() {
        context.select.refuse(Refusal::NamedDirectories)?;
        if let Some(missing) = args.dirs.iter().find(|dir| !dir.is_dir()) {
            return Err(CliError::usage(format!("{} is not a directory", missing.display())));
        }
        return Ok(args.dirs.clone());
    }
    ClusterFiles::chosen(context)?.data_dirs(context)
}

/// An entry of the JSON output of `wal inspect`, together with the data directory in which it was found.
#[derive(Serialize)]
struct Located<'a> {
    dir: &'a Path,
    #[serde(flatten)]
    entry: &'a InspectedEntry,
}

fn inspect_all(context: &mut CliContext<'_>, args: &InspectArgs) -> CliResult {
    for dir in node_directories(context, &args.dirs)? {
        let identity = list_data_dir(&RealDisk, &dir).ok().and_then(|contents| contents.identity);
        let render = renderer(&identity.map_or_default(|identity| identity.protocol));
        if !context.out.is_json() {
            context.out.line(&dir.display().to_string())?;
        }
        let mut inspection = InspectOptions { from: Lsn(args.from), render: None };
        if args.records {
            inspection.render = Some(&render);
        }
        let mut shown = Ok(());
        let mut show = |entry: InspectedEntry| {
            if shown.is_ok() {
                shown = show_entry(context.out, &dir, &entry);
            }
        };
        inspect(&RealDisk, &dir, &inspection, &mut show)?;
        shown?;
    }
    Ok(())
}

fn show_entry(out: &mut Output, dir: &Path, entry: &InspectedEntry) -> CliResult {
    if out.is_json() {
        return out.object(&Located { dir, entry });
    }
    out.line(&match entry {
        InspectedEntry::Segment(segment) => {
            let recycled = if segment.recycled { ", recycled" } else { "" };
            let problem = segment.problem.as_ref().map_or_else(String::new, |problem| format!(": {problem}"));
            format!(
                "  segment {} ({} of {} used, {}{recycled}){problem}",
                segment.id,
                count_bytes(segment.used),
                count_bytes(segment.bytes),
                counted(segment.batches, "batch", "batches")
            )
        }
        InspectedEntry::Batch(batch) => {
            let state = match batch.state {
                BatchState::Ok => "ok",
                BatchState::Torn => "torn",
                BatchState::Rot => "DAMAGED",
            };
            let number = batch.batch.map_or("?".to_owned(), |number| number.to_string());
            let first = batch.first_lsn.map_or("?".to_owned(), |lsn| lsn.to_string());
            format!(
                "    batch {number} at {}: {}, {} from {first}, {state}",
                batch.offset,
                count_bytes(batch.bytes),
                counted(batch.records.into(), "record", "records")
            )
        }
        InspectedEntry::Record(record) => {
            format!("      record {} ({}): {}", record.lsn, count_bytes(record.bytes), record.text)
        }
    })
}

fn verify_all(context: &mut CliContext<'_>, args: &DirArgs) -> CliResult {
    let mut reports = Vec::new();
    let dirs = node_directories(context, args)?;
    let bar = context.out.progress(dirs.len() as u64, "verifying data directories");
    for dir in dirs {
        reports.push(verify_data_dir(&dir, None)?);
        bar.inc(1);
    }
    bar.finish_and_clear();
    if context.out.is_json() {
        context.out.document(&reports)?;
    } else {
        reports.iter().try_for_each(|report| context.out.line(&describe(report)))?;
    }
    let dirs_with = |verdict| -> Vec<String> {
        let found = reports.iter().filter(|report| Verdict::of(report) == verdict);
        found.map(|report| report.dir.display().to_string()).collect()
    };
    let damaged = dirs_with(Verdict::Damaged);
    if !damaged.is_empty() {
        return Err(CliError::failed(format!("found damage in {}", damaged.join(", ")))
            .hint(format!("inspect it with: {}", SuggestedCommand::new("wal inspect").args(&damaged))));
    }
    let older = dirs_with(Verdict::OlderFormat);
    if !older.is_empty() {
        return Err(CliError::failed(format!(
            "cannot verify {}: the files have an older format",
            older.join(", ")
        ))
        .hint("convert the data with `consensusctl cluster recover`, which also verifies it"));
    }
    let unchecked = dirs_with(Verdict::OtherFormat);
    if !unchecked.is_empty() {
        return Err(CliError::failed(format!(
            "cannot verify {}: the files have another format",
            unchecked.join(", ")
        ))
        .hint("repeat the command with the release that has written the files"));
    }
    Ok(())
}

/// What the verification of a data directory has shown.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Sound,
    /// An earlier release has written the files. They may well be intact, but only their conversion can tell.
    OlderFormat,
    /// A later release or another program has written the files.
    OtherFormat,
    Damaged,
}

impl Verdict {
    fn of(report: &DirectoryReport) -> Self {
        // No checksum covers a snapshot's format number. So if this release can read the identity, a snapshot with
        // another number is damaged.
        let is_identity_readable = report.identity.is_some();
        match report.problems.first() {
            None => Self::Sound,
            Some(WalError::OlderFormat { .. }) if !is_identity_readable => Self::OlderFormat,
            Some(WalError::NewerFormat { .. }) if !is_identity_readable => Self::OtherFormat,
            Some(WalError::OtherState { .. }) => Self::OtherFormat,
            Some(_) => Self::Damaged,
        }
    }
}

/// A headline for a data directory, and then a line for each problem.
pub(super) fn describe(report: &DirectoryReport) -> String {
    let dir = report.dir.display();
    let mut text = match Verdict::of(report) {
        Verdict::Sound => format!("{dir}: sound: {}", describe_contents(report)),
        Verdict::OlderFormat => format!("{dir}: not verified: an earlier release has written it"),
        Verdict::OtherFormat => format!("{dir}: not verified: another release or program has written it"),
        Verdict::Damaged => format!("{dir}: DAMAGED: {}", describe_contents(report)),
    };
    for problem in &report.problems {
        text.push_str("\n  ");
        text.push_str(&problem.to_string());
    }
    text
}

fn describe_contents(report: &DirectoryReport) -> String {
    let torn =
        if report.torn.is_some() { ", a torn write at the end (removed when the node starts)" } else { "" };
    format!(
        "{} in {} and {}, {}{torn}",
        counted(report.records, "record", "records"),
        counted(report.batches, "batch", "batches"),
        counted(report.segments, "segment", "segments"),
        counted(report.snapshots.len() as u64, "snapshot", "snapshots")
    )
}
