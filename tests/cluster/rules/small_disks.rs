//! Clients fill disks that are smaller than the quota. The node has a small file system in a mount namespace of its own.

use std::process::Command;

use crate::support::shell::Shell;
use crate::support::{has_tool, is_installed};

fn follow_with_mounts(script: &str) {
    let mounted = Command::new("unshare").args(["-rm", "mount", "-t", "tmpfs", "none", "/tmp"]).output();
    let can_mount = mounted.is_ok_and(|output| output.status.success());
    if has_tool(can_mount, "unshare", "it needs Linux with user namespaces")
        && is_installed("etcdctl", "etcd-client")
    {
        Shell::new().follow(script);
    }
}

fn fill_and_free(protocol: &str) {
    follow_with_mounts(&format!("= PROTOCOL={protocol}\n{}", include_str!("small_disks.txt")));
}

#[test]
fn a_node_with_etcds_flags_starts_again_on_a_full_disk() {
    follow_with_mounts(include_str!("full_disk_restart.txt"));
}

#[test]
fn the_alarm_leaves_a_way_out_on_raft() {
    fill_and_free("raft");
}

#[test]
fn the_alarm_leaves_a_way_out_on_pbft() {
    fill_and_free("pbft");
}
