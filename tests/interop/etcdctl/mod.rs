//! `etcdctl` works against any node of a real cluster, and against a gateway to one: see `commands.rs` for what
//! it goes through.

mod commands;

use crate::support::{Gateway, Lab, Mode, is_installed};

#[test]
fn etcdctl_works_with_a_cluster_as_it_does_with_etcd() {
    if !is_installed("etcdctl", "etcd-client") {
        return;
    }
    let lab = Lab::up(3, Mode::Processes);
    let endpoints: Vec<String> = lab.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    commands::session(&endpoints);
}

#[test]
fn etcdctl_works_with_a_gateway_even_if_the_primary_lies() {
    if !is_installed("etcdctl", "etcd-client") {
        return;
    }
    let lab = Lab::of("pbft", 4, Mode::InProcess);
    lab.start_with(&["--malicious", "1=equivocate"]).ok();
    commands::session_through(&Gateway::start(&lab, &[]).address);
    let lab = Lab::up(3, Mode::InProcess);
    commands::session_through(&Gateway::start(&lab, &[]).address);
}

#[test]
fn etcdctl_learns_that_there_is_no_leader_before_it_gives_up() {
    if !is_installed("etcdctl", "etcd-client") {
        return;
    }
    let lab = Lab::up(3, Mode::Processes);
    lab.run(&["kill", "2,3"]).ok();
    let endpoint = format!("127.0.0.1:{}", lab.ports[0]);
    let mut put = std::process::Command::new("etcdctl");
    put.args(["--endpoints", &endpoint, "put", "a", "1"]).env("ETCDCTL_API", "3");
    let put = put.output().unwrap();
    let stderr = String::from_utf8_lossy(&put.stderr).into_owned();
    assert!(!put.status.success() && stderr.contains("etcdserver: no leader"), "{stderr}");
}
