//! Processes identified by pid *and* start time, so that a reused pid is never mistaken for one of ours.

use std::fs;
use std::os::fd::{BorrowedFd, RawFd};
use std::path::PathBuf;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{self, Signal};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::Error;

/// How often to poll for conditions that the operating system cannot notify us of.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Prevents child processes from inheriting the files that this process inherited. A supervisor and its nodes outlive
/// the caller of `up`, and would otherwise keep the caller's locks taken and its pipes open.
#[expect(unsafe_code, reason = "there is no other way to turn a number into a descriptor")]
pub(crate) fn keep_inherited_files() {
    let Ok(open) = fs::read_dir("/dev/fd") else { return };
    let numbers = open.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<RawFd>().ok());
    for number in numbers.filter(|number| *number > 2).collect::<Vec<_>>() {
        // SAFETY: nothing is read or closed through it. If the descriptor has been closed since it was listed, the call
        // fails. If this program has opened it again, it has the flag already.
        let file = unsafe { BorrowedFd::borrow_raw(number) };
        let _ = fcntl(file, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC));
    }
}

/// The unique identity of a process: pids are reused, but pairs of pid and start time are not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    /// The pid, which another process may have by now.
    pub pid: u32,
    /// When the process was started, in a format of the operating system. Useful only to compare for equality.
    pub started: String,
}

impl ProcessId {
    /// The process that currently has this pid. `None` if there is none, or if it has exited and waits to be reaped.
    pub fn of(pid: u32) -> Option<Self> {
        let (state, started) = look_up(pid)?;
        (!matches!(state, 'Z' | 'X')).then_some(Self { pid, started })
    }

    /// This process.
    pub fn current() -> Self {
        let pid = std::process::id();
        Self::of(pid).unwrap_or_else(|| Self { pid, started: String::new() })
    }

    /// Whether the process still exists, running or stopped.
    pub fn is_alive(&self) -> bool {
        Self::of(self.pid).as_ref() == Some(self)
    }

    /// Whether the process is stopped by a signal.
    pub fn is_paused(&self) -> bool {
        look_up(self.pid)
            .is_some_and(|(state, started)| matches!(state, 'T' | 't') && started == self.started)
    }

    /// Sends a signal if the pid still belongs to this process.
    pub fn signal(&self, signal: Signal) -> Result<(), Errno> {
        if !self.is_alive() {
            return Err(Errno::ESRCH);
        }
        signal::kill(Pid::from_raw(self.pid as i32), signal)
    }

    /// Waits until the process has exited. Returns `false` if it still exists after `limit`.
    pub(crate) async fn wait_gone(&self, limit: Duration) -> bool {
        wait_until(limit, || !self.is_alive()).await
    }

    /// Kills the process, and returns whether it has exited within `limit`.
    ///
    /// Sends SIGCONT after SIGKILL, because on some systems a stopped process does not react to SIGKILL alone.
    pub async fn kill(&self, limit: Duration) -> bool {
        let _ = self.signal(Signal::SIGKILL);
        let _ = self.signal(Signal::SIGCONT);
        self.wait_gone(limit).await
    }
}

/// Waits until `condition` holds. Returns `false` if it does not within `limit`.
pub(crate) async fn wait_until(limit: Duration, condition: impl Fn() -> bool) -> bool {
    let poll = async {
        while !condition() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(limit, poll).await.is_ok()
}

/// State letter and start time of a process.
#[cfg(target_os = "linux")]
fn look_up(pid: u32) -> Option<(char, String)> {
    use procfs_core::FromRead;
    let stat = procfs_core::process::Stat::from_file(format!("/proc/{pid}/stat")).ok()?;
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    Some((stat.state, format!("{}/{}", boot.trim(), stat.starttime)))
}

/// State letter and start time of a process.
#[cfg(not(target_os = "linux"))]
fn look_up(pid: u32) -> Option<(char, String)> {
    let output = std::process::Command::new("ps")
        .args(["-o", "state=,lstart=", "-p", &pid.to_string()])
        .env("LC_ALL", "C")
        .output()
        .ok()?;
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let (state, started) = text.split_once(char::is_whitespace)?;
    Some((state.chars().next()?, started.trim().to_owned()))
}

/// The path of this program, which nodes and supervisors run, too.
pub fn this_program() -> Result<PathBuf, Error> {
    std::env::current_exe().map_err(|error| Error::io("cannot find this program's executable", &error))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_reused_pid_is_not_the_same_process() {
        let me = ProcessId::current();
        assert!(me.is_alive());
        let before = ProcessId { started: "another boot/1".into(), ..me.clone() };
        assert!(!before.is_alive());
        assert_eq!(before.signal(Signal::SIGKILL), Err(Errno::ESRCH));
    }

    #[tokio::test]
    async fn a_killed_process_that_was_not_reaped_counts_as_gone() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let process = ProcessId::of(child.id()).unwrap();
        process.signal(Signal::SIGSTOP).unwrap();
        assert!(wait_until(Duration::from_secs(5), || process.is_paused()).await);
        assert!(process.kill(Duration::from_secs(5)).await);
        child.wait().unwrap();
    }
}
