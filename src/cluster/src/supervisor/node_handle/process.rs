//! A node as a child process of the supervisor.

use std::fs;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use consensusctl_core::text::error_message;
use consensusctl_telemetry::RunEnd;
use nix::sys::signal::Signal;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::sync::{mpsc, watch};

use super::{ExitReason, NodeHandle, Order, RunState};
use crate::os::files::open_log;
use crate::os::process::wait_until;
use crate::run_log::RunLog;
use crate::{Error, ErrorKind, KillSignal, ProcessId, Result};

/// How long a node may take to shut down cleanly before it is killed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a signal may take to have a visible effect in the process table.
const SIGNAL_EFFECT: Duration = Duration::from_secs(5);
/// How much of the end of a log is searched for the last error.
const LOG_TAIL_BYTES: u64 = 64 << 10;

/// Starts a node: `program` with `args`, with its standard error appended to `log`. The node counts as running once it
/// has printed a line to standard output. Its standard input stays open as long as this supervisor runs.
pub(crate) fn spawn(program: &Path, args: &[String], log: &Path, data_dir: PathBuf) -> Result<NodeHandle> {
    let file = open_log(log)?;
    let log_start = file.metadata().map_or(0, |meta| meta.len());

    let mut child = Command::new(program)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(file)
        // Ctrl-C must reach only the supervisor, which then shuts its nodes down cleanly.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| Error::io(format!("cannot start {}", program.display()), &error))?;
    // It is still in the process table, as it is our child and has not been reaped.
    let pid = child.id().unwrap_or_default();
    let process = ProcessId::of(pid).unwrap_or(ProcessId { pid, started: String::new() });

    let (orders, inbox) = mpsc::unbounded_channel();
    let (report, state) = watch::channel(RunState::Starting);
    let watcher =
        ProcessMonitor { process: process.clone(), log: log.to_owned(), data_dir, log_start, report };
    let stdout = child.stdout.take();
    tokio::spawn(watcher.watch_over(child, stdout, inbox));
    Ok(NodeHandle { process, orders, state })
}

struct ProcessMonitor {
    process: ProcessId,
    log: PathBuf,
    data_dir: PathBuf,
    /// Where the log of this incarnation of the node begins.
    log_start: u64,
    report: watch::Sender<RunState>,
}

impl ProcessMonitor {
    /// Monitors a node's process and executes the commands from `inbox`. Returns once the process has exited and been
    /// reaped.
    async fn watch_over(
        self,
        mut child: Child,
        stdout: Option<ChildStdout>,
        mut inbox: mpsc::UnboundedReceiver<Order>,
    ) {
        let ready = async {
            let mut line = String::new();
            match stdout {
                Some(stdout) => BufReader::new(stdout).read_line(&mut line).await.unwrap_or(0) > 0,
                None => false,
            }
        };
        let mut ready = pin!(ready);
        // Held as long as the node runs: `wait` would otherwise close the child's standard input, which tells a node
        // that its supervisor is gone.
        let _lifeline = child.stdin.take();
        let mut starting = true;
        let mut grace = pin!(tokio::time::sleep(Duration::MAX));
        let status = loop {
            tokio::select! {
                status = child.wait() => break status,
                served = &mut ready, if starting => {
                    starting = false;
                    if served {
                        self.report.send_replace(RunState::Running);
                    }
                }
                () = &mut grace => {
                    let _ = child.start_kill();
                }
                order = inbox.recv() => match order {
                    Some(Order::Pause) => self.pause().await,
                    Some(Order::Resume) => self.resume().await,
                    Some(order @ (Order::End(KillSignal::Term) | Order::Quit)) => {
                        let _ = self.process.signal(if order == Order::Quit { Signal::SIGINT } else { Signal::SIGTERM });
                        let _ = self.process.signal(Signal::SIGCONT);
                        grace.set(tokio::time::sleep(SHUTDOWN_TIMEOUT));
                    }
                    Some(Order::End(KillSignal::Kill)) => {
                        RunLog::end(&self.data_dir, RunEnd::KilledOnRequest);
                        let _ = child.start_kill();
                    }
                    None => {
                        let _ = child.start_kill();
                        break child.wait().await;
                    }
                },
            }
        };
        let why = match status {
            Ok(status) => ExitReason {
                text: self.why_ended(status),
                is_removal: status.code() == Some(ErrorKind::REMOVED_EXIT_CODE.into()),
            },
            Err(error) => ExitReason::other(format!("cannot wait for its process: {error}")),
        };
        self.report.send_replace(RunState::Ended(why));
    }

    async fn pause(&self) {
        let _ = self.process.signal(Signal::SIGSTOP);
        if wait_until(SIGNAL_EFFECT, || self.process.is_paused() || !self.process.is_alive()).await {
            self.report.send_replace(RunState::Paused);
        }
    }

    async fn resume(&self) {
        let _ = self.process.signal(Signal::SIGCONT);
        if wait_until(SIGNAL_EFFECT, || !self.process.is_paused()).await {
            self.report.send_replace(RunState::Running);
        }
    }

    fn why_ended(&self, status: ExitStatus) -> String {
        if let Some(signal) = status.signal() {
            let name =
                Signal::try_from(signal).map_or_else(|_| signal.to_string(), |signal| signal.to_string());
            return format!("killed by {name}");
        }
        match last_error(&self.log, self.log_start) {
            Some(error) if !status.success() => error,
            _ if status.success() => "exited by itself".to_owned(),
            _ => {
                format!("exited with code {}; its log is {}", status.code().unwrap_or(-1), self.log.display())
            }
        }
    }
}

/// The last line with `error:` in a log after the offset `from`, or else the last line.
pub(crate) fn last_error(log: &Path, from: u64) -> Option<String> {
    let mut file = fs::File::open(log).ok()?;
    let length = file.metadata().ok()?.len();
    // The log may have been rotated.
    let from = if from > length { 0 } else { from };
    file.seek(SeekFrom::Start(from.max(length.saturating_sub(LOG_TAIL_BYTES)))).ok()?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let error = lines.iter().rev().find_map(|line| error_message(line));
    error.or_else(|| lines.last().copied()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervisor::node_handle::wait;

    fn shell(script: &str, log: &Path) -> NodeHandle {
        spawn(Path::new("/bin/sh"), &["-c".to_owned(), script.to_owned()], log, log.with_extension("data"))
            .unwrap()
    }

    #[tokio::test]
    async fn a_member_runs_once_it_says_so_and_can_be_paused_and_killed() {
        let temp = tempfile::tempdir().unwrap();
        let member = shell("echo ready; exec sleep 60", &temp.path().join("log"));
        assert_eq!(wait(member.watch(), |state| *state == RunState::Running).await, RunState::Running);
        member.order(Order::Pause);
        assert_eq!(wait(member.watch(), |state| *state == RunState::Paused).await, RunState::Paused);
        assert!(member.process.is_paused());
        member.order(Order::End(KillSignal::Kill));
        let ended = wait(member.watch(), |_| false).await;
        assert_eq!(ended, RunState::Ended(ExitReason::other("killed by SIGKILL")));
        assert!(!member.process.is_alive());
    }

    #[tokio::test]
    async fn a_paused_member_can_shut_down_cleanly() {
        let temp = tempfile::tempdir().unwrap();
        let member =
            shell("trap 'exit 0' TERM; echo ready; while :; do sleep 0.01; done", &temp.path().join("log"));
        wait(member.watch(), |state| *state == RunState::Running).await;
        member.order(Order::Pause);
        wait(member.watch(), |state| *state == RunState::Paused).await;
        member.order(Order::End(KillSignal::Term));
        assert_eq!(
            wait(member.watch(), |_| false).await,
            RunState::Ended(ExitReason::other("exited by itself"))
        );
    }

    #[tokio::test]
    async fn a_failed_member_reports_the_last_error_of_its_own_incarnation() {
        let temp = tempfile::tempdir().unwrap();
        let log = temp.path().join("log");
        fs::write(&log, "error: of an earlier run\n").unwrap();
        let member = shell("echo 'error: disk full' >&2; echo 'hint: free some' >&2; exit 1", &log);
        assert_eq!(wait(member.watch(), |_| false).await, RunState::Ended(ExitReason::other("disk full")));
        let member = shell("exit 3", &log);
        let RunState::Ended(why) = wait(member.watch(), |_| false).await else {
            panic!("expected it to exit")
        };
        assert!(why.text.starts_with("exited with code 3"), "{why:?}");
    }

    #[tokio::test]
    async fn a_removed_member_is_recognized_by_its_exit_code() {
        let temp = tempfile::tempdir().unwrap();
        let member = shell("echo 'error: x' >&2; exit 7", &temp.path().join("log"));
        let removal = ExitReason { text: "x".to_owned(), is_removal: true };
        assert_eq!(wait(member.watch(), |_| false).await, RunState::Ended(removal));
    }
}
