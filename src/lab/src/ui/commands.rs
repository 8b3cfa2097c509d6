//! Membership changes and backups. The web UI runs this program for them, so they have the command line's checks and
//! errors.

use std::process::Stdio;
use std::time::SystemTime;

use consensusctl_cluster::{Cluster, Error, Result, this_program};
use consensusctl_core::text::error_message;
use consensusctl_core::{NodeId, SuggestedCommand};
use serde::Deserialize;
use tokio::process::Command;

/// How long the web UI waits for a membership change. Without a quorum, the change would never end.
const CHANGE_TIMEOUT: &str = "5m";

/// A command that the web UI can run. The web UI supplies only numbers, and so cannot choose options or files.
#[derive(Clone, Copy, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub(super) enum UiCommand {
    AddMember { learner: bool },
    PromoteMember { id: NodeId },
    RemoveMember { id: NodeId },
    ReplaceMember { id: NodeId },
    RecoverMember { id: NodeId },
    SaveBackup,
}

impl UiCommand {
    /// Runs the command in a child process. Returns the command line and the text that the process printed.
    pub(super) async fn run(self, cluster: &Cluster) -> Result<(String, String)> {
        let program = this_program()?;
        let command_line = self.command_line(cluster);
        // The child must find the cluster whatever its environment says.
        let words = command_line.clone().inherit(cluster.options()).words();
        let mut command = Command::new(&program);
        command.args(&words[1..]);
        let is_backup = matches!(self, Self::SaveBackup);
        if !is_backup {
            cluster.check_unattended_change().map_err(|error| error.hint(format!("run: {command_line}")))?;
            command.args(["--timeout", CHANGE_TIMEOUT]);
        }
        command.env_remove("RUST_LOG").stdin(Stdio::null());
        // If the tab is closed, the command goes on: half a change is worse than a whole one.
        let output = command.output().await;
        let output =
            output.map_err(|error| Error::io(format!("cannot run {}", program.display()), &error))?;
        if !output.status.success() {
            let messages = String::from_utf8_lossy(&output.stderr);
            return Err(Error::failed(match error_message(&messages) {
                Some(error) => error.to_owned(),
                None => format!("the command failed: {}", output.status),
            }));
        }
        // The result of a change is the list of members, which the web UI shows anyway.
        let said = String::from_utf8_lossy(if is_backup { &output.stdout } else { &output.stderr });
        Ok((command_line.to_string(), said.trim().to_owned()))
    }

    fn command_line(self, cluster: &Cluster) -> SuggestedCommand {
        match self {
            Self::AddMember { learner: false } => cluster.command("member add"),
            Self::AddMember { learner: true } => cluster.command("member add --learner"),
            Self::PromoteMember { id } => cluster.command("member promote").arg(id),
            Self::RemoveMember { id } => cluster.command("member remove").arg(id),
            Self::ReplaceMember { id } => cluster.command("member replace").arg(id),
            Self::RecoverMember { id } => cluster.command("member recover").arg(id),
            Self::SaveBackup => cluster.command("backup save").arg(backup_file(cluster)),
        }
    }
}

/// A new file for a backup, named after the current time.
#[expect(clippy::disallowed_methods, reason = "the name tells people when the backup was saved")]
fn backup_file(cluster: &Cluster) -> String {
    let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string().replace(':', "");
    cluster.backup_file(&time)
}
