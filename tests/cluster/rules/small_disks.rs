//! Clients fill disks that are smaller than the quota. The node has a small file system in a mount namespace of its own.

use std::process::Command;

use crate::support::shell::Shell;
use crate::support::{has_tool, is_installed};

fn fill_and_free(protocol: &str) {
    let mounted = Command::new("unshare").args(["-rm", "mount", "-t", "tmpfs", "none", "/tmp"]).output();
    let can_mount = mounted.is_ok_and(|output| output.status.success());
    if has_tool(can_mount, "unshare", "it needs Linux with user namespaces")
        && is_installed("etcdctl", "etcd-client")
    {
        Shell::new().follow(&format!("= PROTOCOL={protocol}\n{}", include_str!("small_disks.txt")));
    }
}

#[test]
fn the_alarm_leaves_a_way_out_on_raft() {
    fill_and_free("raft");
}

#[test]
fn the_alarm_leaves_a_way_out_on_pbft() {
    fill_and_free("pbft");
}
