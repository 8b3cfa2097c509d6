//! What it takes to stand in for etcd, as scripts for [`Shell`].

use crate::support::is_installed;
use crate::support::shell::Shell;

/// Shell definitions for the scripts. `e PORT …` is etcdctl, `post PORT PATH BODY …` makes a call with JSON, and
/// `says TEXT COMMAND…` looks for output.
const DEFINITIONS: &str = r#"
= e() { port=$1; shift; etcdctl --endpoints 127.0.0.1:$port --dial-timeout 30s --command-timeout 30s "$@"; }
= post() { url=http://127.0.0.1:$1/v3/$2; shift 2; curl -sN -m 60 $url -d "$@"; }
= says() { text=$1; shift; said=$("$@" 2>&1); echo "$said"; echo "$said" | grep -q -e "$text"; }
"#;

fn follow(protocol: &str, script: &str) {
    let tools = [("etcd", "etcd-server"), ("etcdctl", "etcd-client"), ("curl", "curl")];
    if tools.iter().all(|(tool, package)| is_installed(tool, package)) {
        Shell::new().follow(&format!("{DEFINITIONS}= PROTOCOL={protocol}\n{script}"));
    }
}

#[test]
fn a_static_cluster_survives_a_lost_disk() {
    follow("raft", include_str!("static_cluster.txt"));
}

#[test]
fn one_older_copy_loses_no_write_and_all_members_can_go_back_together() {
    follow("raft", include_str!("older_copies.txt"));
}

#[test]
fn limits_make_callers_wait_or_tell_them_why() {
    follow("raft", include_str!("limits.txt"));
}

#[test]
fn data_moves_in_and_out() {
    follow("raft", include_str!("migration.txt"));
}

#[test]
fn restores_never_repeat_revisions() {
    follow("raft", include_str!("restore.txt"));
}

#[test]
fn nodes_and_gateways_serve_the_whole_api_on_raft() {
    follow("raft", include_str!("api.txt"));
}

#[test]
fn nodes_and_gateways_serve_the_whole_api_on_pbft() {
    follow("pbft", include_str!("api.txt"));
}

#[test]
fn a_gateway_outlives_all_first_members() {
    follow("raft", include_str!("gateway_members.txt"));
}

#[test]
fn a_json_stream_ends_at_an_event_that_is_too_large() {
    follow("raft", include_str!("large_event.txt"));
}

#[test]
fn a_gateway_serves_maintenance_after_a_replica_from_a_file_was_replaced() {
    follow("pbft", include_str!("own_file.txt"));
}
