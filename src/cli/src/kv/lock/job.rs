//! [`Job`]: a program and all processes that descend from it, which can be ended together.
//!
//! The program leads a process group of its own. The process that starts a job must have no other children, because it
//! adopts the job's orphans, and counts all its descendants as the job.
//!
//! The job gets the terminal when it needs it, whenever `kv lock` has it, as from a shell. Ctrl-Z has no lasting effect.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill, killpg};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, getpgid, tcgetpgrp, tcsetpgrp};

use super::descendants::{adopt_orphans, descendants};
use crate::shell::signals::ignore;
use crate::{CliError, CliResult, Exit};

/// How often to look whether processes have ended, and whether the terminal's foreground has changed.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running program.
pub(super) struct Job {
    /// The id of the program's process group, which is also the process id of the program.
    group: Pid,
    /// The process group that lends the terminal to the job.
    caller: Pid,
    /// How the program has ended, once it has.
    exit: Option<Exit>,
    /// Whether the program is stopped until it gets the terminal.
    needs_terminal: bool,
    /// The sender of a SIGINT to the job, if known.
    interrupter: Option<Interrupter>,
    terminal: Option<File>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Interrupter {
    ThisProcess,
    Other,
}

impl Job {
    /// Starts `program` on behalf of the process group `caller`.
    pub(super) fn start(program: &[OsString], caller: Pid) -> CliResult<Self> {
        let cannot =
            |error| CliError::failed(format!("cannot run {}: {error}", program[0].to_string_lossy()));
        adopt_orphans().map_err(cannot)?;
        let started = Command::new(&program[0]).args(&program[1..]).process_group(0).spawn();
        ignore_terminal_stops();
        let group = Pid::from_raw(started.map_err(cannot)?.id().cast_signed());
        let terminal = File::open("/dev/tty").ok();
        let job = Self { group, caller, exit: None, needs_terminal: false, interrupter: None, terminal };
        // In a pipeline, another command may need the terminal.
        if io::stdin().is_terminal() && io::stdout().is_terminal() {
            job.pass_terminal(caller, group);
        }
        Ok(job)
    }

    /// How the program has ended, if it has. After a signal, the exit code is above 128, as in a shell.
    pub(super) fn exit(&self) -> Option<Exit> {
        self.exit
    }

    /// Sends a signal to each process of the job, and lets it continue if it is stopped.
    pub(super) fn signal(&mut self, signal: Signal) {
        if signal == Signal::SIGINT {
            self.interrupter = Some(Interrupter::ThisProcess);
        }
        let mut outside_group = descendants(&[]);
        outside_group.retain(|pid| getpgid(Some(*pid)) != Ok(self.group));
        for signal in [signal, Signal::SIGCONT] {
            // Any of them may have ended in the meantime.
            let _ = killpg(self.group, signal);
            for &pid in &outside_group {
                let _ = kill(pid, signal);
            }
        }
    }

    /// Attends to the processes that have ended or stopped, without blocking. Returns whether all have ended.
    pub(super) fn poll(&mut self) -> bool {
        let has_children = self.reap();
        if self.needs_terminal
            && (self.pass_terminal(self.caller, self.group) || self.has_terminal(self.group))
        {
            self.needs_terminal = false;
            let _ = killpg(self.group, Signal::SIGCONT);
        }
        // Where orphans cannot be adopted, only their group shows them.
        !has_children && killpg(self.group, None).is_err()
    }

    /// Collects the news of all children. Returns whether any child is left.
    fn reap(&mut self) -> bool {
        loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG | WaitPidFlag::WUNTRACED)) {
                Ok(WaitStatus::StillAlive) => return true,
                Ok(status) if status.pid() == Some(self.group) && self.exit.is_none() => {
                    self.on_program_status(status);
                }
                Ok(_) => {}
                Err(error) => {
                    // A child that a signal without a name has killed is reported as an error, without its id.
                    if self.exit.is_none() && kill(self.group, None) == Err(Errno::ESRCH) {
                        self.exit = Some(Exit::Failed);
                    }
                    return error != Errno::ECHILD;
                }
            }
        }
    }

    fn on_program_status(&mut self, status: WaitStatus) {
        match status {
            WaitStatus::Exited(_, code) => self.exit = Some(Exit::Program(code as u8)),
            WaitStatus::Signaled(_, signal, _) => {
                if signal == Signal::SIGINT {
                    self.interrupter.get_or_insert(Interrupter::Other);
                }
                self.exit = Some(exit_by(signal));
            }
            WaitStatus::Stopped(_, Signal::SIGTTIN | Signal::SIGTTOU) => self.needs_terminal = true,
            WaitStatus::Stopped(_, Signal::SIGTSTP) => _ = killpg(self.group, Signal::SIGCONT),
            _ => {}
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
        let had_terminal = self.pass_terminal(self.group, self.caller);
        if had_terminal && self.interrupter == Some(Interrupter::Other) {
            // Ctrl-C has reached only the job, but is also meant for the script that runs `kv lock`.
            let _ = killpg(self.caller, Signal::SIGINT);
        }
    }
}

/// Keeps the terminal from stopping this process. A child that is started afterwards would inherit that.
pub(super) fn ignore_terminal_stops() {
    for signal in [Signal::SIGTSTP, Signal::SIGTTIN, Signal::SIGTTOU] {
        ignore(signal);
    }
}

/// The exit code of a process that a signal has ended.
pub(super) fn exit_by(signal: Signal) -> Exit {
    Exit::Program(128 + signal as u8)
}

/// Ends a command with a program's exit code, and without a message.
pub(super) fn pass_on(exit: Exit) -> CliResult {
    if exit.code() == 0 { Ok(()) } else { Err(CliError::new(exit, "")) }
}
