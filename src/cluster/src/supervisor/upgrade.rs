//! Replacing the program that the nodes of a running cluster run.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_telemetry::Version;
use tokio::process::Command;

use super::operations::Progress;
use crate::{ClusterStatus, Error, NodeInfo, NodeState, Result, Supervisor};

/// How long to wait during an upgrade for a consensusctl binary to print its version.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

impl Supervisor {
    /// Restarts nodes with another program. If that fails, the nodes that were just restarted get their old program
    /// back.
    pub(crate) async fn upgrade(
        self: &Arc<Self>,
        ids: &BTreeSet<NodeId>,
        program: &Path,
        rolling: bool,
        progress: Progress<'_>,
    ) -> Result<()> {
        if self.setup.in_process {
            return Err(Error::usage("nodes that run in one process cannot be upgraded on their own")
                .hint("take the cluster down, and start it with the new program"));
        }
        let new = version_of(program).await?;
        let status = self.collector().collect(&self.info().into(), false).await;
        check(&status, &new, rolling || *ids != self.ids())?;
        if !rolling {
            return self.switch(ids, program, self.restart(ids, progress), progress).await;
        }
        // The leader comes last, so that the leadership moves only once.
        let mut waiting: Vec<NodeId> = ids.iter().copied().collect();
        waiting.sort_by_key(|id| status.leader == Some(*id));
        while let Some(id) = self.take_spare(&mut waiting).await? {
            self.switch(&[id].into(), program, self.restart_in_service(id, 1, progress), progress).await?;
        }
        Ok(())
    }

    /// Gives some nodes another program, and awaits their `restart`. If that fails, they get their old program back.
    async fn switch(
        self: &Arc<Self>,
        ids: &BTreeSet<NodeId>,
        program: &Path,
        restart: impl Future<Output = Result<()>>,
        progress: Progress<'_>,
    ) -> Result<()> {
        let before = self.state().programs.clone();
        let after = before.with(ids, program, &self.ids());
        self.state().programs = after;
        let Err(error) = restart.await else { return Ok(()) };
        let is_down = |node: &NodeInfo| ids.contains(&node.id) && node.state != NodeState::Running;
        if ids.iter().all(|id| before.of(*id) == program) && self.info().nodes.iter().any(is_down) {
            let restart = self.setup.dir.command("cluster restart").list(ids);
            let path = program.display();
            return Err(error
                .hint(format!("if {path} was overwritten, put the old program back, and run: {restart}")));
        }
        progress(format!("{}; going back to the old program", error.message));
        self.state().programs = before;
        self.restart(ids, progress).await?;
        Err(error)
    }
}

/// Asks a program for its version.
async fn version_of(program: &Path) -> Result<Version> {
    let mut command = Command::new(program);
    let output =
        command.args(["version", "--output", "json"]).stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(ANSWER_TIMEOUT, output).await.ok().transpose();
    let output =
        output.map_err(|error| Error::usage(format!("cannot run {}: {error}", program.display())))?;
    output.and_then(|output| serde_json::from_slice(&output.stdout).ok()).ok_or_else(|| {
        Error::failed(format!(
            "{} does not say which versions it speaks; nothing was changed",
            program.display()
        ))
        .hint("name the binary of a consensusctl")
    })
}

/// Checks that the nodes can change to a new version. If `is_mixed`, both versions will run at the same time.
fn check(status: &ClusterStatus, new: &Version, is_mixed: bool) -> Result<()> {
    let refuse =
        |why: String, hint: &str| Err(Error::failed(format!("{why}; nothing was changed")).hint(hint));
    for node in &status.nodes {
        let id = node.id;
        let Some(old) = node.report.as_ref().map(|report| &report.version) else {
            return refuse(
                format!("node {id} does not answer"),
                "all nodes must run, because each restart takes one more away",
            );
        };
        if old.formats() != new.formats() {
            return refuse(
                format!("node {id} has {}, but the new program needs {}", old.formats(), new.formats()),
                "move the data: run `backup save` with the old program, and `backup restore` with the new one",
            );
        }
        if is_mixed && old.wire.agree(new.wire).is_none() {
            return refuse(
                format!("node {id} speaks {}, but the new program speaks {}", old.wire, new.wire),
                "upgrade one release at a time, or all nodes at once, without --rolling",
            );
        }
    }
    Ok(())
}
