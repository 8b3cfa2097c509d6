//! [`SystemCalls`]: counts the system calls of processes, with Linux's `perf`.

use std::collections::BTreeSet;
use std::io;
use std::process::Stdio;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};

/// The kernel's event for the beginning of any system call.
const EVENT: &str = "raw_syscalls:sys_enter";

/// A running `perf` process that counts system calls. Counting makes each system call a little slower.
#[derive(Debug)]
pub struct SystemCalls(Child);

impl SystemCalls {
    /// Finds out whether system calls can be counted. Usually, only root may do so.
    pub async fn check() -> io::Result<()> {
        Self::start(&[std::process::id()].into()).await?.finish().await.map(drop)
    }

    /// Starts counting the system calls of `processes` with `perf`, and waits until counting has begun.
    pub(crate) async fn start(processes: &BTreeSet<u32>) -> io::Result<Self> {
        let processes = processes.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
        // `perf` counts for as long as a command runs. `cat` shows when it has started, and ends with its input.
        let mut perf = Command::new("perf")
            .args(["stat", "--field-separator", ";", "--event", EVENT, "--pid", &processes, "--", "cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        if let (Some(input), Some(output)) = (&mut perf.stdin, &mut perf.stdout) {
            // If `perf` has failed, `finish` says why.
            let _ = (input.write_u8(0).await, output.read_u8().await);
        }
        Ok(Self(perf))
    }

    /// Stops counting, and returns the number of system calls that `perf` has counted.
    pub(crate) async fn finish(self) -> io::Result<u64> {
        count_in(&String::from_utf8_lossy(&self.0.wait_with_output().await?.stderr))
    }
}

fn count_in(report: &str) -> io::Result<u64> {
    let count = report
        .lines()
        .filter(|line| line.contains(EVENT))
        .find_map(|line| line.split(';').next()?.parse().ok());
    count.ok_or_else(|| io::Error::other(report.split_whitespace().collect::<Vec<_>>().join(" ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_without_a_count_is_an_error() {
        assert_eq!(count_in("4711;;raw_syscalls:sys_enter;998;100.00;;\n").unwrap(), 4711);
        let error = count_in("Error:\n\tno permission for raw_syscalls:sys_enter\n").unwrap_err();
        assert_eq!(error.to_string(), "Error: no permission for raw_syscalls:sys_enter");
    }
}
