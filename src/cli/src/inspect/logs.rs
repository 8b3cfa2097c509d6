//! `logs`: the logs of nodes and the supervisor.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::Args;
use consensusctl_cluster as cluster;
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{SupervisedCluster, Target};
use consensusctl_core::NodeId;
use consensusctl_core::text::joined;

use crate::shell::cluster_files::ClusterFiles;
use crate::shell::files;
use crate::{CliContext, CliError, CliResult, interrupted};

/// How often files are checked for new lines.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How much of a file's end is searched for its last lines.
const TAIL_BYTES: u64 = 4 << 20;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  consensusctl logs leader
  consensusctl logs 2,3 --lines 200
  consensusctl logs --follow
  consensusctl logs supervisor
  consensusctl logs --file node-1.log --file node-2.log

The lines of several logs are merged in chronological order. With --follow, new lines are read and merged ten times a \
second.")]
pub(crate) struct LogsArgs {
    /// Nodes whose logs to show: ids, `leader` or `primary`, `follower` or `backup`, `all`, or a comma-separated list;
    /// or `supervisor` [default: all]
    #[arg(value_name = "TARGET")]
    target: Option<String>,
    /// A log file to show instead, for example of a node that was started with `node`; can be repeated
    #[arg(long = "file", value_name = "FILE", conflicts_with = "target")]
    files: Vec<PathBuf>,
    /// Keep printing new lines until Ctrl-C
    #[arg(long, short)]
    follow: bool,
    /// The number of lines to show from the end of each log
    #[arg(long, short = 'n', value_name = "N", default_value_t = 50)]
    lines: usize,
}

pub(crate) async fn run(context: &mut CliContext<'_>, args: LogsArgs) -> CliResult {
    if args.follow && args.files.iter().any(|file| files::is_standard(file)) {
        return Err(CliError::usage("--follow cannot be used with standard input"));
    }
    let stored: Vec<_> = args.files.iter().map(|file| files::stored(file)).collect::<CliResult<_>>()?;
    let mut logs = match args.files.as_slice() {
        [] => logs_of(context, args.target.as_deref().unwrap_or("all")).await?,
        names => names
            .iter()
            .zip(&stored)
            .map(|(name, file)| of_file(name, (**file).as_ref()))
            .collect::<CliResult<_>>()?,
    };
    let several = logs.len() > 1;
    for (name, line) in merge(&mut logs, |log| log.tail(args.lines))? {
        show(context, &name, &line, several)?;
    }
    if !args.follow {
        return Ok(());
    }
    let follow = async {
        loop {
            for (name, line) in merge(&mut logs, LogFile::read_new)? {
                show(context, &name, &line, several)?;
            }
            // There may be no next line on which a write would fail.
            if tokio::time::timeout(POLL_INTERVAL, context.out.closed()).await.is_ok() {
                return Err(CliError::closed());
            }
        }
    };
    tokio::select! {
        ended = follow => ended,
        () = interrupted()? => Ok(()),
    }
}

/// Returns the log files selected by `target`: node ids, roles such as `leader`, `all`, or `supervisor`.
///
/// Roles can be resolved only while the cluster is running.
async fn logs_of(context: &mut CliContext<'_>, target: &str) -> CliResult<Vec<LogFile>> {
    let dir = ClusterFiles::chosen(context)?.dir().cloned().ok_or_else(|| {
        cluster::needs_supervisor().hint(
            "read the logs on the hosts, for example with `journalctl`; to merge copies of them, use --file",
        )
    })?;
    if target == "supervisor" {
        return Ok(vec![LogFile::new("supervisor".to_owned(), dir.supervisor_log())]);
    }
    let wanted =
        Target::parse_list(target).map_err(|why| CliError::usage(format!("{why}; or `supervisor`")))?;
    let config = ClusterConfig::load(&dir.config())?;
    let mut ids: Vec<NodeId> = config.members.iter().map(|member| member.id).collect();
    if wanted != [Target::All] {
        let all = ids.clone();
        ids = wanted
            .iter()
            .filter_map(|target| if let Target::Id(id) = target { Some(*id) } else { None })
            .collect();
        if let Some(id) = ids.iter().find(|id| !all.contains(id)) {
            return Err(CliError::usage(format!("there is no node {id}")).hint(format!(
                "the nodes are {}; you can also use `leader`, `follower`, `all` and `supervisor`",
                joined(&all)
            )));
        }
        if wanted.iter().any(|target| target.is_role()) {
            ids = SupervisedCluster::open(dir.clone()).await?.resolve(&wanted).await?.into_iter().collect();
        }
    }
    // Nodes that run as tasks log into the supervisor's log.
    let logs: Vec<LogFile> =
        ids.iter().map(|id| LogFile::new(format!("node-{id}"), dir.node_log(*id))).collect();
    if logs.iter().any(|log| log.path.exists()) {
        return Ok(logs);
    }
    Ok(vec![LogFile::new("supervisor".to_owned(), dir.supervisor_log())])
}

/// Creates a reader for the log file at `path`, labelled with the file stem of `name`. Fails if `path` is not a file.
pub(super) fn of_file(name: &Path, path: &Path) -> CliResult<LogFile> {
    if !path.is_file() {
        return Err(CliError::usage(format!("{} is not a file", path.display()))
            .hint("nodes that were started with `node` log to standard error: redirect it to a file"));
    }
    let name = name.file_stem().unwrap_or(name.as_os_str());
    Ok(LogFile::new(name.to_string_lossy().into_owned(), path.to_owned()))
}

/// Reads from each log and merges the lines in order of time, each with its log's name. A line without a timestamp
/// belongs to the line before it.
fn merge(
    logs: &mut [LogFile],
    mut read: impl FnMut(&mut LogFile) -> CliResult<Vec<String>>,
) -> CliResult<Vec<(String, String)>> {
    let mut lines = Vec::new();
    for log in logs {
        let mut at = None;
        for line in read(log)? {
            at = time_of(&line).or(at);
            lines.push((at, (log.name.clone(), line)));
        }
    }
    // The sort is stable, so lines of one log stay in their order.
    lines.sort_by_key(|(at, _)| *at);
    Ok(lines.into_iter().map(|(_, line)| line).collect())
}

/// The timestamp of a line.
fn time_of(line: &str) -> Option<SystemTime> {
    humantime::parse_rfc3339(line.trim_start_matches("{\"timestamp\":\"").split([' ', '"']).next()?).ok()
}

fn show(context: &mut CliContext<'_>, name: &str, line: &str, several: bool) -> CliResult {
    if context.out.is_json() {
        return context.out.object(&serde_json::json!({"log": name, "line": line}));
    }
    if several { context.out.line(&format!("{name} | {line}")) } else { context.out.line(line) }
}

/// A log file, and the position up to which it was read.
pub(super) struct LogFile {
    name: String,
    path: PathBuf,
    at: u64,
}

impl LogFile {
    fn new(name: String, path: PathBuf) -> Self {
        Self { name, path, at: 0 }
    }

    /// The last `count` lines.
    pub(super) fn tail(&mut self, count: usize) -> CliResult<Vec<String>> {
        let length = std::fs::metadata(&self.path).map_or(0, |meta| meta.len());
        self.at = length.saturating_sub(TAIL_BYTES);
        let mut lines = self.read_new()?;
        Ok(lines.split_off(lines.len().saturating_sub(count)))
    }

    /// The complete lines that were added since the last read.
    fn read_new(&mut self) -> CliResult<Vec<String>> {
        let text = read_from(&self.path, &mut self.at);
        let text = text.map_err(|error| cluster::Error::at("cannot read", &self.path, &error))?;
        let end = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
        self.at += end as u64;
        Ok(String::from_utf8_lossy(&text[..end]).lines().map(str::to_owned).collect())
    }
}

/// Reads a file from offset `at` to its end.
///
/// If the file is shorter than `at`, it is assumed to have been replaced, and `at` is first reset to 0. A missing file
/// is treated as empty.
fn read_from(path: &Path, at: &mut u64) -> io::Result<Vec<u8>> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        file => file?,
    };
    if file.metadata()?.len() < *at {
        *at = 0;
    }
    file.seek(SeekFrom::Start(*at))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_complete_lines_are_shown_and_each_once() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("log");
        let mut log = LogFile::new("node-1".to_owned(), path.clone());
        assert!(log.tail(10).unwrap().is_empty(), "a missing log has no lines");
        fs::write(&path, "one\ntwo\nthr").unwrap();
        assert_eq!(log.tail(1).unwrap(), ["two"]);
        fs::write(&path, "one\ntwo\nthree\n").unwrap();
        assert_eq!(log.read_new().unwrap(), ["three"]);
        fs::write(&path, "new\n").unwrap();
        assert_eq!(log.read_new().unwrap(), ["new"], "a replaced file is read from its beginning");
    }

    #[test]
    fn the_lines_of_several_logs_are_merged_in_order_of_time() {
        let temp = tempfile::tempdir().unwrap();
        let log = |name: &str, text: &str| {
            let path = temp.path().join(name);
            fs::write(&path, text).unwrap();
            LogFile::new(name.to_owned(), path)
        };
        let mut logs = [
            log("node-1", "2026-01-01T00:00:01.000001Z a\n  of a\n2026-01-01T00:00:03.000000Z c\n"),
            log("node-2", "2026-01-01T00:00:02.000000Z b\n2026-01-01T00:00:03.000000Z d\n"),
        ];
        let merged = merge(&mut logs, |log| log.tail(10)).unwrap();
        let shown: Vec<(&str, &str)> =
            merged.iter().map(|(name, line)| (name.as_str(), line.rsplit('Z').next().unwrap())).collect();
        let expected =
            [("node-1", " a"), ("node-1", "  of a"), ("node-2", " b"), ("node-1", " c"), ("node-2", " d")];
        assert_eq!(shown, expected);
        assert!(merge(&mut logs, LogFile::read_new).unwrap().is_empty(), "each line is shown once");
    }
}
