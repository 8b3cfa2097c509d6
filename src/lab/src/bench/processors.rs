//! Confines a node to its share of the machine's cores, as if the node had a host of its own.

use std::fs;
use std::process::{Command, Stdio};

/// Confines all threads of the process `pid` to the share of one of `nodes` nodes, but to at least one core.
///
/// Returns the number of these cores. Returns `None` if the system cannot do this, which takes Linux and `taskset`.
pub(super) fn confine(pid: u32, nodes: usize) -> Option<usize> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let allowed = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?;
    let cores = share_of(allowed.trim(), nodes)?;
    let mut taskset = Command::new("taskset");
    taskset.args(["-a", "-c", "-p"]).arg(cores.join(",")).arg(pid.to_string()).stdin(Stdio::null());
    taskset.output().ok()?.status.success().then_some(cores.len())
}

/// One node's share of the cores in a list such as `0-3,8`. `None` if the list is malformed.
fn share_of(list: &str, nodes: usize) -> Option<Vec<String>> {
    let mut cores = Vec::new();
    for range in list.split(',') {
        let (start, end) = range.split_once('-').unwrap_or((range, range));
        let start: u32 = start.parse().ok()?;
        let end: u32 = end.parse().ok()?;
        cores.extend((start..=end).map(|core| core.to_string()));
    }
    cores.truncate((cores.len() / nodes).max(1));
    Some(cores)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_has_at_least_one_of_the_allowed_cores() {
        assert_eq!(share_of("2-3", 4).unwrap(), ["2"]);
        assert_eq!(share_of("1,4-10", 4).unwrap(), ["1", "4"]);
        assert_eq!(share_of("", 4), None);
    }
}
