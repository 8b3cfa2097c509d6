//! [`Job`]: a program and the processes that it starts, which can be ended together.
//!
//! A job is a process group of its own. A process that leaves the group, as daemons do, is no longer part of it.
//!
//! # Invariants
//!
//! 1. The job does not outlive this process. Nothing can react to its own SIGKILL, so a [`Guard`] process waits for the
//!    end of a pipe from this one, and then kills the group.
//! 2. The terminal never stops this process, because the job might go on without it. So Ctrl-Z has no lasting effect.
//! 3. The job gets the terminal when it needs it, whenever this process has it, as from a shell.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::{self, Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, getpgrp, tcgetpgrp, tcsetpgrp};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::shell::signals::ignore;
use crate::{CliError, CliResult, Exit};

/// How often to poll for what no signal announces: the end of a process group, and a change of the terminal's
/// foreground.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long to wait for a job's processes to disappear after SIGKILL.
///
/// The wait is limited because a zombie that is never reaped stays in the process group forever. Such a process is
/// harmless.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// A shell script that reads the id of a process group from standard input, and kills the group when the input ends.
const GUARD: &str =
    r#"trap '' HUP INT QUIT TERM; read -r group && { read -r _; kill -s KILL -- "-$group"; }"#;

/// A child process that kills a job when `consensusctl` exits.
///
/// The child is a shell, so that it survives `killall consensusctl`.
pub(super) struct Guard(Child);

impl Guard {
    pub(super) fn start() -> CliResult<Self> {
        let mut command = Command::new("/bin/sh");
        // In a group of its own, so that what kills this process's group spares it.
        command.args(["-c", GUARD]).process_group(0).current_dir("/");
        let started = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        started
            .map(Self)
            .map_err(|error| CliError::failed(format!("cannot start the guard process: {error}")))
    }
}

impl Drop for Guard {
    /// Kills the guard process.
    ///
    /// If it kept running, it could later kill an unrelated process group that has reused the id of the finished job.
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A running program. Dropping it kills its process group.
pub(super) struct Job {
    /// The id of the job's process group, which is also the process id of the spawned program.
    group: Pid,
    /// How the program has ended, once it has.
    exit: Option<Exit>,
    /// Whether all processes in the job's process group are known to have exited.
    is_gone: bool,
    /// Whether the program is stopped until it gets the terminal.
    needs_terminal: bool,
    /// The sender of a SIGINT to the job, if known.
    interrupter: Option<Interrupter>,
    terminal: Option<File>,
    children: unix::Signal,
    _guard: Guard,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Interrupter {
    ThisProcess,
    Other,
}

impl Job {
    /// Spawns a child process, adding the given variables to the environment that it inherits.
    #[expect(
        unsafe_code,
        reason = "only the child itself can tell the guard about its group before the program runs"
    )]
    pub(super) fn start(
        mut guard: Guard,
        program: &[OsString],
        variables: &[(&str, OsString)],
    ) -> CliResult<Self> {
        let cannot =
            |error| CliError::failed(format!("cannot run {}: {error}", program[0].to_string_lossy()));
        if guard.0.try_wait().map_err(cannot)?.is_some() {
            return Err(cannot(io::Error::other("the guard process has ended")));
        }
        let children = unix::signal(SignalKind::child()).map_err(cannot)?;
        let pipe = guard.0.stdin.as_ref().expect("the guard's input is a pipe");
        let mut pipe = File::from(pipe.as_fd().try_clone_to_owned().map_err(cannot)?);
        let mut command = Command::new(&program[0]);
        command.args(&program[1..]).envs(variables.iter().cloned()).process_group(0);
        // SAFETY: the closure calls only `getpid` and `write`, which are async-signal-safe, and does not allocate.
        unsafe { command.pre_exec(move || writeln!(pipe, "{}", process::id())) };
        let group = Pid::from_raw(command.spawn().map_err(cannot)?.id().cast_signed());
        // Only now, or the program would ignore them, too.
        for signal in [Signal::SIGTSTP, Signal::SIGTTIN, Signal::SIGTTOU] {
            ignore(signal);
        }
        let job = Self {
            group,
            exit: None,
            is_gone: false,
            needs_terminal: false,
            interrupter: None,
            terminal: File::open("/dev/tty").ok(),
            children,
            _guard: guard,
        };
        // In a pipeline, another command may need the terminal.
        if io::stdin().is_terminal() && io::stdout().is_terminal() {
            job.pass_terminal(getpgrp(), group);
        }
        Ok(job)
    }

    /// Sends a signal to the whole job, and lets it continue if it is stopped.
    pub(super) fn signal(&mut self, signal: Signal) {
        if signal == Signal::SIGINT {
            self.interrupter = Some(Interrupter::ThisProcess);
        }
        // It may have ended in the meantime.
        let _ = killpg(self.group, signal);
        let _ = killpg(self.group, Signal::SIGCONT);
    }

    /// Waits for the job's main process to exit, and returns its exit status.
    ///
    /// Other processes in its process group may still be running. This method is cancel safe.
    pub(super) async fn wait(&mut self) -> Exit {
        loop {
            self.reap();
            if let Some(exit) = self.exit {
                return exit;
            }
            if self.needs_terminal
                && (self.pass_terminal(getpgrp(), self.group) || self.has_terminal(self.group))
            {
                self.needs_terminal = false;
                let _ = killpg(self.group, Signal::SIGCONT);
            }
            tokio::select! {
                _ = self.children.recv() => {}
                () = sleep(POLL_INTERVAL), if self.needs_terminal => {}
            }
        }
    }

    /// Terminates all processes of the job.
    ///
    /// Sends SIGTERM and waits until `deadline`, unless that has already passed. Any remaining processes then get
    /// SIGKILL. This method is cancel safe.
    pub(super) async fn end(&mut self, deadline: Instant) {
        if Instant::now() < deadline {
            self.signal(Signal::SIGTERM);
            let _ = timeout_at(deadline, self.gone()).await;
        }
        if !self.is_gone {
            let _ = killpg(self.group, Signal::SIGKILL);
            let _ = timeout(KILL_TIMEOUT, self.gone()).await;
        }
    }

    async fn gone(&mut self) {
        loop {
            self.reap();
            self.is_gone = self.exit.is_some() && killpg(self.group, None).is_err();
            if self.is_gone {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks, without blocking, whether the job's main process has exited or been suspended, and updates the job's
    /// state.
    ///
    /// If a signal killed the process, the recorded exit code is above 128, as in a shell.
    fn reap(&mut self) {
        if self.exit.is_some() {
            return;
        }
        match waitpid(self.group, Some(WaitPidFlag::WNOHANG | WaitPidFlag::WUNTRACED)) {
            Ok(WaitStatus::Exited(_, code)) => self.exit = Some(Exit::Program(code as u8)),
            Ok(WaitStatus::Signaled(_, signal, _)) => {
                if signal == Signal::SIGINT {
                    self.interrupter.get_or_insert(Interrupter::Other);
                }
                self.exit = Some(exit_by(signal));
            }
            Ok(WaitStatus::Stopped(_, Signal::SIGTTIN | Signal::SIGTTOU)) => self.needs_terminal = true,
            Ok(WaitStatus::Stopped(_, Signal::SIGTSTP)) => _ = killpg(self.group, Signal::SIGCONT),
            Ok(_) => {}
            // It was killed by a signal that has no name.
            Err(_) => self.exit = Some(Exit::Failed),
        }
    }

    /// Whether a process group is in the foreground of the terminal.
    fn has_terminal(&self, group: Pid) -> bool {
        self.terminal.as_ref().is_some_and(|tty| tcgetpgrp(tty) == Ok(group))
    }

    /// Brings the group `to` to the foreground, if `from` is there. Returns whether it did.
    fn pass_terminal(&self, from: Pid, to: Pid) -> bool {
        let terminal = self.terminal.as_ref().filter(|_| self.has_terminal(from));
        terminal.is_some_and(|tty| tcsetpgrp(tty, to).is_ok())
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if !self.is_gone {
            let _ = killpg(self.group, Signal::SIGKILL);
        }
        let had_terminal = self.pass_terminal(self.group, getpgrp());
        if had_terminal && self.interrupter == Some(Interrupter::Other) {
            // Ctrl-C has reached only the job, but is also meant for the script that runs this command.
            let _ = killpg(getpgrp(), Signal::SIGINT);
        }
    }
}

/// The exit code of a process that a signal has ended.
pub(super) fn exit_by(signal: Signal) -> Exit {
    Exit::Program(128 + signal as u8)
}
