//! `wal clean`: removes the data of stopped clusters. The command succeeds if there is no data.

use std::path::{Path, PathBuf};

use clap::Args;
use consensusctl_cluster as cluster;
use consensusctl_cluster::ClusterDir;
use consensusctl_core::text::{counted, joined};
use consensusctl_wal::{
    DataDirContents, RealDisk, bytes_on_disk, clean, directory_owner, file_owners, holds_data, in_use,
    list_data_dir,
};

use super::render::count_bytes;
use super::{DirArgs, directories};
use crate::shell::cluster_files::ClusterFiles;
use crate::shell::refusal::Refusal;
use crate::{CliContext, CliError, CliResult, Output};

#[derive(Debug, Args)]
pub(crate) struct CleanArgs {
    #[command(flatten)]
    dirs: DirArgs,
    /// Remove all stopped clusters that `cluster up` has made, with their settings and keys
    #[arg(long, conflicts_with = "dirs")]
    all: bool,
    /// Only print what would be removed
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn run(context: &mut CliContext<'_>, args: &CleanArgs) -> CliResult {
    if args.all {
        return remove_stopped_clusters(context, args.dry_run).await;
    }
    if !args.dirs.dirs.is_empty() {
        let dirs = directories(context, &args.dirs)?;
        return clean_directories(context, &ClusterFiles::UNMANAGED, &dirs, args.dry_run);
    }
    match context.local_candidates()?.as_deref() {
        Some([]) => {
            let absence = context.absence()?;
            context.out.note(&absence);
            return show_cleaned(context.out, &[], args.dry_run);
        }
        Some(several @ [_, _, ..]) if several.iter().all(is_stopped) => {
            refuse_choice(context, several)?;
            return show_cleaned(context.out, &[], args.dry_run);
        }
        _ => {}
    }
    let files = ClusterFiles::chosen(context)?;
    files.refuse_running("stop it first")?;
    let dirs = files.data_dirs_if_any(context)?;
    clean_directories(context, &files, &dirs, args.dry_run)
}

/// Whether the cluster was taken down. The nodes of a supervisor that was killed may still run.
fn is_stopped(dir: &ClusterDir) -> bool {
    !dir.lock().exists()
}

/// Fails if one of several stopped clusters has data, because the user must then say which data to remove.
fn refuse_choice(context: &mut CliContext<'_>, clusters: &[ClusterDir]) -> CliResult {
    let mut with_data = Vec::new();
    for dir in clusters {
        let nodes = ClusterFiles::of(dir.clone()).data_dirs_if_any(context)?;
        if nodes.iter().any(|node| holds_data(&RealDisk, node)) {
            with_data.push(dir);
        }
    }
    let [first, ..] = with_data[..] else { return Ok(()) };
    let names = joined(clusters.iter().map(ClusterDir::name));
    let one = first.command("wal clean");
    let all = context.state()?.command("wal clean --all");
    Err(CliError::usage(format!("there are several stopped clusters: {names}; nothing was removed"))
        .hint(format!("clean one: {one}; or remove all: {all}")))
}

async fn remove_stopped_clusters(context: &mut CliContext<'_>, dry_run: bool) -> CliResult {
    context.select.refuse(Refusal::AllClusters)?;
    let mut clusters = context.state()?.clusters()?;
    // A directory can also get a configuration from `cluster new`.
    clusters.retain(|dir| dir.supervisor_log().exists());
    let (stopped, running): (Vec<_>, Vec<_>) = clusters.into_iter().partition(is_stopped);
    for dir in &running {
        let down = dir.command("cluster down --wipe");
        let state = if dir.is_running() { "is up" } else { "was not taken down" };
        context
            .out
            .note(&format!("the cluster {} {state}, and stays; to remove it, too: {down}", dir.name()));
    }
    // Check all clusters before touching the first.
    for dir in &stopped {
        let files = ClusterFiles::of(dir.clone());
        removable_contents(&files, &files.data_dirs_if_any(context)?)?;
    }
    let describe = |dir: &ClusterDir| {
        let size = count_bytes(bytes_on_disk(dir.path()));
        format!("the cluster {} in {} ({size})", dir.name(), dir.path().display())
    };
    let descriptions: Vec<String> = stopped.iter().map(describe).collect();
    if !dry_run {
        context.out.confirm(&descriptions)?;
        for dir in &stopped {
            cluster::remove(dir).await?;
        }
    }
    if context.out.is_json() {
        return context.out.document(&serde_json::json!({"dry_run": dry_run, "removed": stopped}));
    }
    show_removed(context.out, &descriptions, dry_run)
}

fn clean_directories(
    context: &mut CliContext<'_>,
    files: &ClusterFiles,
    dirs: &[PathBuf],
    dry_run: bool,
) -> CliResult {
    let held = removable_contents(files, dirs)?;
    if !dry_run {
        context.out.confirm(&held.iter().map(summary).collect::<Vec<_>>())?;
        for dir in dirs {
            clean(&RealDisk, dir)?;
        }
        files.forget_earlier_runs()?;
    }
    show_cleaned(context.out, &held, dry_run)
}

/// Lists what the data directories hold, without those that are empty. Fails unless all of it may be removed.
fn removable_contents(files: &ClusterFiles, dirs: &[PathBuf]) -> CliResult<Vec<DataDirContents>> {
    files.refuse_foreign_files()?;
    let mut held = Vec::new();
    for dir in dirs {
        std::fs::read_dir(dir).map_err(|error| cluster::Error::at("cannot read", dir, &error))?;
        if in_use(&RealDisk, dir)? {
            let down = files.dir().filter(|dir| !is_stopped(dir)).map(|dir| dir.command("cluster down"));
            let hint = down.map_or("stop the node first".to_owned(), |down| format!("stop it first: {down}"));
            return Err(CliError::failed(format!("{} is in use by a running node", dir.display()))
                .hint(format!("{hint}; nothing was removed")));
        }
        refuse_mixed_clusters(dir)?;
        held.push(list_data_dir(&RealDisk, dir)?);
    }
    held.retain(|contents| !contents.files.is_empty());
    Ok(held)
}

/// Fails if `dir` contains files that belong to different clusters.
fn refuse_mixed_clusters(dir: &Path) -> CliResult {
    let owners = file_owners(&RealDisk, dir);
    let named = directory_owner(&RealDisk, dir).ok().flatten();
    let cluster_id = named.as_ref().or(owners.values().next()).map(|owner| owner.cluster_id);
    match owners.iter().find(|(_, owner)| Some(owner.cluster_id) != cluster_id) {
        Some((file, owner)) => Err(cluster::foreign_file(file, owner)
            .hint("the directory has files of several clusters: move that file away first")
            .into()),
        None => Ok(()),
    }
}

fn show_cleaned(out: &mut Output, held: &[DataDirContents], dry_run: bool) -> CliResult {
    if out.is_json() {
        return out.document(&serde_json::json!({"dry_run": dry_run, "removed": held}));
    }
    show_removed(out, &held.iter().map(summary).collect::<Vec<_>>(), dry_run)
}

fn show_removed(out: &mut Output, descriptions: &[String], dry_run: bool) -> CliResult {
    if descriptions.is_empty() {
        out.note("nothing to clean");
    }
    let verb = if dry_run { "would remove" } else { "removed" };
    descriptions.iter().try_for_each(|description| out.line(&format!("{verb} {description}")))
}

fn summary(contents: &DataDirContents) -> String {
    let files = counted(contents.files.len() as u64, "file", "files");
    format!("{}: {files}, {}", contents.dir.display(), count_bytes(contents.bytes))
}
