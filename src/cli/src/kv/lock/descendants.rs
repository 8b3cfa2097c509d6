//! The processes that descend from this one, whatever process group or session they have moved to.

use std::collections::BTreeMap;
use std::io;

use nix::unistd::{Pid, getpid};

/// Makes this process the parent of each descendant whose own parent ends, so that it stays a descendant.
#[cfg(target_os = "linux")]
pub(super) fn adopt_orphans() -> io::Result<()> {
    Ok(nix::sys::prctl::set_child_subreaper(true)?)
}

/// Does nothing: only Linux lets a process adopt orphans.
#[cfg(not(target_os = "linux"))]
#[expect(clippy::unnecessary_wraps, reason = "it can fail on Linux")]
pub(super) fn adopt_orphans() -> io::Result<()> {
    Ok(())
}

/// Lists the descendants of this process, parents first, without those in `except` and their descendants.
///
/// The list may lack a process that was started or adopted in the meantime.
pub(super) fn descendants(except: &[Pid]) -> Vec<Pid> {
    let mut children: BTreeMap<Pid, Vec<Pid>> = BTreeMap::new();
    for Process { pid, parent } in processes() {
        if !except.contains(&pid) {
            children.entry(parent).or_default().push(pid);
        }
    }
    let mut found = children.remove(&getpid()).unwrap_or_default();
    let mut visited = 0;
    while let Some(pid) = found.get(visited) {
        found.extend(children.remove(pid).unwrap_or_default());
        visited += 1;
    }
    found
}

struct Process {
    pid: Pid,
    parent: Pid,
}

#[cfg(target_os = "linux")]
fn processes() -> Vec<Process> {
    use procfs_core::FromRead as _;
    let mut all = Vec::new();
    for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let is_process = entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit);
        if is_process && let Ok(stat) = procfs_core::process::Stat::from_file(entry.path().join("stat")) {
            all.push(Process { pid: Pid::from_raw(stat.pid), parent: Pid::from_raw(stat.ppid) });
        }
    }
    all
}

#[cfg(not(target_os = "linux"))]
fn processes() -> Vec<Process> {
    use std::process::{Command, Stdio};
    let mut command = Command::new("ps");
    let Ok(ps) = command.args(["-A", "-o", "pid=,ppid="]).stdout(Stdio::piped()).spawn() else {
        return Vec::new();
    };
    let own = Pid::from_raw(ps.id().cast_signed());
    let Ok(output) = ps.wait_with_output() else { return Vec::new() };
    let parse = |line: &str| {
        let mut numbers = line.split_whitespace().flat_map(str::parse).map(Pid::from_raw);
        Some(Process { pid: numbers.next()?, parent: numbers.next()? })
    };
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().filter_map(parse).filter(|process| process.pid != own).collect()
}
