//! A protection that is named is enforced. Each `.txt` file here is a script for [`Shell`].

use crate::support::is_installed;
use crate::support::shell::Shell;

/// Adds to the functions of the scripts for findings. `serves PORT [OPTION…]` is true if curl can list the members with
/// these options, and `admits PORT FILE` if a connection with the certificate and key in that file is accepted.
const DEFINITIONS: &str = r#"
= https() { page=$1; shift; curl --silent --fail --insecure --max-time 2 https://127.0.0.1:$page "$@"; }
= serves() { port=$1; shift; https $port/v3/cluster/member/list --data {} "$@"; }
= admits() { https $1/version --cert $2; }
"#;

fn follow(protocol: &str, script: &str) {
    if is_installed("curl", "curl") {
        let shared = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/findings/definitions.sh");
        Shell::new().follow(&format!("= PROTOCOL={protocol}\n= . '{shared}'{DEFINITIONS}{script}"));
    }
}

#[test]
fn a_revocation_belongs_to_the_cluster_on_raft() {
    follow("raft", include_str!("revocation.txt"));
}

#[test]
fn a_revocation_belongs_to_the_cluster_on_pbft() {
    follow("pbft", include_str!("revocation.txt"));
}

#[test]
fn a_restored_cluster_keeps_its_revocations_on_raft() {
    follow("raft", include_str!("restored_revocation.txt"));
}

#[test]
fn a_restored_cluster_keeps_its_revocations_on_pbft() {
    follow("pbft", include_str!("restored_revocation.txt"));
}

#[test]
fn the_certificate_of_a_removed_replica_admits_no_client_with_a_key() {
    follow("pbft", include_str!("removed_replica.txt"));
}

#[test]
fn an_external_pki_admits_only_listed_clients_that_no_node_has_revoked() {
    follow("raft", include_str!("pki.txt"));
}

#[test]
fn a_new_cluster_that_other_hosts_can_reach_requires_certificates() {
    follow("raft", include_str!("new_cluster.txt"));
}

#[test]
fn the_flags_of_etcd_close_what_they_name() {
    follow("raft", include_str!("etcd_flags.txt"));
}

#[test]
fn a_token_ends_after_the_ttl_in_etcds_flag() {
    follow("raft", include_str!("token_lifetime.txt"));
}
