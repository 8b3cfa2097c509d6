//! [`Diagnostics`]: what a report shows about a cluster on which a scenario failed.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use consensusctl_cluster::ClusterStatus;
use consensusctl_core::Role;
use serde::Serialize;

/// How many lines of each log are shown.
const TAIL_LINES: usize = 12;
/// How many bytes at the end of a log are searched for its last lines.
const TAIL_BYTES: u64 = 16 * 1024;

/// Information for troubleshooting a scenario's run, collected before its cluster is shut down.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Diagnostics {
    /// The cluster's status, with the reasons why it is not healthy.
    pub status: Option<ClusterStatus>,
    /// The last error that a client got.
    pub trouble: Option<String>,
    /// The ends of the logs.
    pub logs: Vec<Tail>,
}

/// The end of a log.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Tail {
    pub file: PathBuf,
    pub lines: Vec<String>,
}

impl Diagnostics {
    /// Gathers diagnostics, including the last lines of the log files in `others` and of the node logs listed in
    /// `status`.
    ///
    /// Unreadable and empty logs are skipped.
    pub(crate) fn collect(
        others: impl IntoIterator<Item = PathBuf>,
        status: Option<ClusterStatus>,
        trouble: Option<String>,
    ) -> Self {
        let nodes = status.iter().flat_map(|status| &status.nodes).filter_map(|node| node.log.clone());
        let files: BTreeSet<PathBuf> = nodes.chain(others).collect();
        let tails = files.into_iter().filter_map(|file| Some(Tail { lines: tail(&file)?, file }));
        let logs = tails.filter(|tail| !tail.lines.is_empty()).collect();
        Self { status, trouble, logs }
    }
}

/// The last lines of a file; `None` if it cannot be read.
pub(super) fn tail(path: &Path) -> Option<Vec<String>> {
    let mut file = File::open(path).ok()?;
    let length = file.metadata().ok()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES))).ok()?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<String> = text.lines().map(str::to_owned).collect();
    Some(lines[lines.len().saturating_sub(TAIL_LINES)..].to_vec())
}

impl fmt::Display for Diagnostics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(status) = &self.status {
            let leader = status.leader.map_or("no leader".to_owned(), |id| format!("node {id} leads"));
            let health = if status.why.is_empty() { status.headline.clone() } else { status.why.join("; ") };
            writeln!(f, "status:   {leader}; {health}")?;
            for node in &status.nodes {
                let figure = |figure: Option<u64>| figure.map_or("-".to_owned(), |figure| figure.to_string());
                writeln!(
                    f,
                    "  node {}: {}, {}, epoch {}, last {}, committed {}, applied {}",
                    node.id,
                    node.state.name(),
                    node.role().map_or("no answer", Role::name),
                    figure(node.epoch()),
                    figure(node.last()),
                    figure(node.committed()),
                    figure(node.applied()),
                )?;
            }
        }
        if let Some(trouble) = &self.trouble {
            writeln!(f, "clients:  last error: {trouble}")?;
        }
        for tail in &self.logs {
            writeln!(f, "log:      {}", tail.file.display())?;
            tail.lines.iter().try_for_each(|line| writeln!(f, "  {line}"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_cluster::StateDir;

    use super::*;

    #[test]
    fn the_last_lines_of_each_log_are_shown_and_missing_logs_are_skipped() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::new(Some(temp.path().to_owned())).unwrap().cluster("lab").unwrap();
        assert!(Diagnostics::collect([dir.supervisor_log()], None, None).logs.is_empty());
        dir.create().unwrap();
        let lines: Vec<String> = (0..5000).map(|number| format!("line {number}")).collect();
        std::fs::write(dir.supervisor_log(), lines.join("\n") + "\n").unwrap();
        let text =
            Diagnostics::collect([dir.supervisor_log()], None, Some("no leader".to_owned())).to_string();
        assert!(text.contains("supervisor.log") && text.contains("no leader"), "{text}");
        assert!(text.ends_with("  line 4998\n  line 4999\n"), "{text}");
        assert!(!text.contains("line 4987\n"), "too many lines are shown");
    }
}
