//! The guard: the process between `kv lock` and its [`Job`]. [`Guard`] is the side of `kv lock`, and [`run`] the guard's.
//!
//! Nothing can react to its own SIGKILL, so it takes two processes to keep a job from outliving its lock.
//!
//! # Invariants
//!
//! 1. The guard exits only after all processes of the job, with the exit code of the program.
//! 2. If `kv lock` ends, the guard kills the job. If the guard is killed, `kv lock` does that.
//! 3. What kills `kv lock` spares the guard, which has its own process group and its own name.
//! 4. The terminal stops neither process, because the job might go on without them.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::{Pid, getpgrp, getpid, getppid};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::descendants::{adopt_orphans, descendants};
use super::job::{Job, POLL_INTERVAL, ignore_terminal_stops, pass_on};
use crate::shell::signals::Signals;
use crate::{CliError, CliResult, Exit, Output};

/// The guard's subcommand, and its name in the list of processes.
const NAME: &str = "lock-guard";

/// Tells the guard to kill the job at once.
const KILL_JOB: Signal = Signal::SIGUSR1;

/// How long a job may take to end after SIGTERM, at most.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// How long `kv lock` waits for a killed job once the lock is lost. A process may be stuck in the kernel, or belong to
/// another user.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct GuardArgs {
    /// The process id of `kv lock`
    holder: i32,
    /// The process group of `kv lock`
    holder_group: i32,
    /// The program and its arguments
    #[arg(last = true, required = true)]
    program: Vec<OsString>,
}

/// Runs a job in this process, which `kv lock` has started.
pub(crate) async fn run(args: &GuardArgs) -> CliResult {
    let holder = Pid::from_raw(args.holder);
    let mut signals = Signals::listen(&[Signal::SIGCHLD, Signal::SIGQUIT, KILL_JOB])?;
    if getppid() != holder {
        return pass_on(Exit::Failed);
    }
    // The allocator switches huge pages off, and the user's program would inherit that. A failure costs only speed.
    #[cfg(target_os = "linux")]
    let _ = nix::sys::prctl::set_thp_disable(false);
    let mut job = Job::start(&args.program, Pid::from_raw(args.holder_group))?;
    let mut kill_at = None;
    while !job.poll() {
        if getppid() != holder {
            kill_at = Some(Instant::now());
        }
        if job.exit().is_some() && kill_at.is_none() {
            job.signal(Signal::SIGTERM);
            kill_at = Some(Instant::now() + GRACE_PERIOD);
        }
        // In every round, because a process may have started another one just before it was killed.
        if kill_at.is_some_and(|time| time <= Instant::now()) {
            job.signal(Signal::SIGKILL);
        }
        tokio::select! {
            signal = signals.next() => match signal {
                Signal::SIGCHLD => {}
                KILL_JOB => kill_at = Some(Instant::now()),
                _ => job.signal(signal),
            },
            () = sleep(POLL_INTERVAL) => {}
        }
    }
    pass_on(job.exit().unwrap_or(Exit::Failed))
}

/// A running guard.
pub(super) struct Guard {
    process: Child,
    /// The descendants that are not part of the job: a shell that becomes `kv lock` with `exec` leaves its children.
    inherited: Vec<Pid>,
}

impl Guard {
    /// Starts a guard that runs `program`, with `variables` added to its environment.
    pub(super) fn start(
        program: &[OsString],
        variables: &[(&str, OsString)],
        out: &Output,
    ) -> CliResult<Self> {
        let cannot = |error: io::Error| CliError::failed(format!("cannot start the guard process: {error}"));
        adopt_orphans().map_err(cannot)?;
        let inherited = descendants(&[]);
        let mut command = Command::new(running_program().map_err(cannot)?);
        command.arg0(NAME).process_group(0).envs(variables.iter().cloned());
        command.args([NAME, &getpid().to_string(), &getpgrp().to_string()]);
        if out.is_json() {
            command.args(["--output", "json"]);
        }
        let process = command.arg("--").args(program).spawn().map_err(cannot)?;
        ignore_terminal_stops();
        Ok(Self { process, inherited })
    }

    /// Passes a signal on to the job.
    pub(super) fn signal(&self, signal: Signal) {
        if let Some(pid) = self.process.id() {
            // It may have ended in the meantime.
            let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
        }
    }

    /// Waits until all processes of the job have ended, and returns the program's exit code. This method is cancel safe.
    pub(super) async fn wait(&mut self) -> Exit {
        let Ok(status) = self.process.wait().await else { return Exit::Failed };
        let Some(signal) = status.signal() else {
            return Exit::Program(status.code().unwrap_or(1) as u8);
        };
        while let orphans @ [_, ..] = &descendants(&self.inherited)[..] {
            for &orphan in orphans {
                let _ = kill(orphan, Signal::SIGKILL);
                let _ = waitpid(orphan, Some(WaitPidFlag::WNOHANG));
            }
            sleep(POLL_INTERVAL).await;
        }
        Exit::Program(128 + signal as u8)
    }

    /// Ends the job: with SIGTERM if `deadline` has not passed, and then with SIGKILL.
    pub(super) async fn end(mut self, deadline: Instant) {
        if Instant::now() < deadline {
            self.signal(Signal::SIGTERM);
            let _ = timeout_at(deadline, self.wait()).await;
        }
        self.signal(KILL_JOB);
        self.signal(Signal::SIGCONT);
        let _ = timeout(KILL_TIMEOUT, self.wait()).await;
    }
}

/// The file of this program. On Linux, the path stays valid if an upgrade has replaced the file during the wait for the
/// lock.
fn running_program() -> io::Result<PathBuf> {
    if cfg!(target_os = "linux") { Ok("/proc/self/exe".into()) } else { std::env::current_exe() }
}
