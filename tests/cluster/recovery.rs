//! Data that is damaged, old, or left over from a lost cluster, and data that is imported from etcd.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::{Etcd, Lab, Mode, eventually, files, free_port, is_installed};

/// Copies a directory with everything in it.
fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(copied.is_ok_and(|status| status.success()), "{} to {}", from.display(), to.display());
}

/// Flips a bit in the middle of a node's log. Returns the file and its new content.
fn damage_log(lab: &Lab, id: u64) -> (PathBuf, Vec<u8>) {
    let segment = files(&lab.node_dir(id).join("wal")).swap_remove(0);
    let mut bytes = fs::read(&segment).unwrap_or_default();
    bytes[4000] ^= 1;
    assert!(fs::write(&segment, &bytes).is_ok());
    (segment, bytes)
}

#[test]
fn a_cluster_that_lost_its_quorum_goes_on_with_the_data_of_a_survivor() {
    let lab = Lab::up(3, Mode::InProcess);
    lab.put("a", "1");
    let recover = |more: &[&str]| lab.run(&[&["cluster", "recover", "--nodes", "1"], more].concat());
    recover(&[])
        .fails(1, "error: the cluster lab is running\nhint: if a quorum of its nodes can be started, …");
    lab.run(&["cluster", "down"]).ok();
    for lost in [1, 3] {
        assert!(fs::remove_dir_all(lab.node_dir(lost)).is_ok());
    }
    let saved = lab.dir.path().join("saved");
    copy(&lab.node_dir(2), &saved);
    recover(&["--from", "7"]).fails(2, "error: the cluster lab has no node 7\nhint: its nodes are 1, 2, 3");
    let notes = recover(&["--in-process", "--port", &free_port()]).ok().stderr;
    for expected in ["the data of node 2 leads to index", "it would take 2 of 3 to be sure"] {
        assert!(notes.contains(expected), "{notes}");
    }
    let new = ["--cluster", "lab-recovered"];
    assert_eq!(lab.run(&[&["kv", "get", "a"], &new[..]].concat()).ok().stdout, "1\n");
    let content = |dir: &Path| files(dir).iter().map(|file| fs::read(file).ok()).collect::<Vec<_>>();
    for part in ["", "wal"] {
        assert!(
            content(&lab.node_dir(2).join(part)) == content(&saved.join(part)),
            "the old data was changed"
        );
    }
    lab.run(&[&["cluster", "down"], &new[..]].concat()).ok();
}

#[test]
fn a_recovered_pbft_cluster_has_the_state_of_members_that_joined_after_bootstrap() {
    let lab = Lab::of("pbft", 1, Mode::InProcess);
    lab.start().ok();
    lab.run(&["member", "replace", "1"]).ok();
    // Only members can end a lease.
    let lease = lab.run(&["kv", "lease", "grant", "3s"]).ok().stdout;
    lab.run(&["kv", "put", "leased", "1", "--lease", lease.trim()]).ok();
    eventually("the lease ends", || (lab.run(&["kv", "get", "leased"]).code == 1).then_some(()));
    lab.put("a", "1");
    let all = |cluster| {
        lab.run(&["kv", "get", "", "--prefix", "--output", "json", "--cluster", cluster]).ok().json()
    };
    let before = all("lab");
    lab.run(&["cluster", "down"]).ok();
    let recovered =
        lab.run(&["cluster", "recover", "--nodes", "1", "--in-process", "--port", &free_port()]).ok();
    assert!(recovered.stderr.contains("has everything that was acknowledged"), "{recovered:#?}");
    assert_eq!(all("lab-recovered")["kvs"], before["kvs"]);
    lab.run(&["cluster", "down", "--cluster", "lab-recovered"]).ok();
}

#[test]
fn an_old_copy_does_not_count_towards_the_quorum_that_has_everything() {
    let lab = Lab::up(1, Mode::InProcess);
    lab.run(&["cluster", "down"]).ok();
    let old = lab.dir.path().join("old");
    copy(&lab.node_dir(1), &old);
    lab.start().ok();
    lab.put("a", "1");
    lab.run(&["cluster", "down"]).ok();
    fs::remove_dir_all(lab.node_dir(1)).and_then(|()| fs::rename(old, lab.node_dir(1))).unwrap();
    let recovered =
        lab.run(&["cluster", "recover", "--nodes", "1", "--in-process", "--port", &free_port()]).ok();
    assert!(recovered.stderr.contains("writes may be missing"), "{recovered:#?}");
    lab.run(&["cluster", "down", "--cluster", "lab-recovered"]).ok();
}

#[test]
fn a_damaged_log_is_repaired_only_if_the_others_have_everything() {
    let lab = Lab::up(3, Mode::Processes);
    for key in ["a", "b", "c", "d"] {
        lab.put(key, &"x".repeat(2000));
    }
    let repair = |more: &[&str]| lab.run(&[&["wal", "repair", "2"], more].concat());
    repair(&[])
        .fails(1, "error: … is in use by a running node; stop it first, or choose another data directory");
    lab.run(&["kill", "2"]).ok();
    assert!(repair(&[]).ok().stderr.contains("the log of node 2 is not damaged"));

    let (segment, bytes) = damage_log(&lab, 2);
    assert_eq!(lab.run(&["cluster", "restart", "2"]).code, 1);
    let shown = repair(&["--dry-run"]).ok();
    assert!(shown.stdout.contains("behind the damage can still be read:\n  "), "{shown:#?}");
    assert!(fs::read(&segment).is_ok_and(|now| now == bytes), "nothing was changed");
    lab.run(&["kill", "1"]).ok();
    repair(&[]).fails(
        1,
        "error: the remaining nodes cannot form a quorum without node 2, so its log may be the only copy of some writes; nothing was \
         changed\nhint: start the others first; …",
    );
    lab.run(&["cluster", "restart", "1"]).ok();
    repair(&[]).ok();
    let kept = lab.node_dir(2).with_file_name("node-2-lost").join("wal");
    assert!(files(&kept).iter().any(|file| fs::read(file).is_ok_and(|old| old == bytes)), "a copy is kept");
    lab.run(&["cluster", "restart", "2"]).ok();
    lab.wait_until("healthy");
    lab.run(&["kill", "1"]).ok();
    assert_eq!(lab.get("d").trim().len(), 2000, "node 2 counts again");
}

#[test]
fn a_pbft_primary_with_a_repaired_log_keeps_its_data_but_not_its_key() {
    let lab = Lab::of("pbft", 4, Mode::Processes);
    lab.start().ok();
    for key in ["a", "b", "c", "d"] {
        lab.put(key, &"x".repeat(2000));
    }
    // No client writes, so the others have no reason of their own to replace it.
    lab.run(&["kill", "1"]).ok();
    damage_log(&lab, 1);
    lab.run(&["wal", "repair", "1"]).ok();
    let repaired = lab.dir.path().join("repaired");
    let newest = lab.dir.path().join("newest");
    copy(&lab.node_dir(1), &repaired);
    lab.run(&["cluster", "restart", "1"]).ok();
    let status = lab.run(&["status", "--output", "json"]).json();
    assert_eq!(status["nodes"][0]["needs_key"], true, "{status}");
    lab.run(&["member", "recover", "2"])
        .fails(1, "error: node 2 cannot be recovered: the remaining nodes cannot form a quorum…\nhint: …");
    let notes = lab.run(&["member", "recover", "1"]).ok().stderr;
    assert!(notes.contains("started node 1 with its data and a new key"), "{notes}");
    lab.wait_until("healthy");

    // The repaired directory is an older copy by now. To start with it by mistake does no harm.
    for (away, back, needs_key) in [(&newest, &repaired, true), (&repaired, &newest, false)] {
        lab.run(&["kill", "1"]).ok();
        fs::rename(lab.node_dir(1), away).and_then(|()| fs::rename(back, lab.node_dir(1))).unwrap();
        lab.run(&["cluster", "restart", "1"]).ok();
        lab.put("e", "1");
        assert_eq!(lab.run(&["status", "--output", "json"]).json()["nodes"][0]["needs_key"], needs_key);
    }
    lab.wait_until("healthy");
    let notes = lab.run(&["cluster", "restart", "--rolling", "leader"]).ok().stderr;
    assert!(notes.contains("transferred leadership to node"), "{notes}");
    lab.run(&["kill", "4"]).ok();
    assert_eq!(lab.get("d").trim().len(), 2000, "node 1 counts again");
    assert_eq!(lab.status()["convicted"], serde_json::json!([]));
}

#[test]
fn a_new_cluster_takes_over_the_keys_and_leases_of_an_etcd() {
    let lab = Lab::new(1, Mode::InProcess);
    if !is_installed("etcdctl", "etcd-client") {
        return;
    }
    let Some(etcd) = Etcd::start() else { return };
    let etcdctl = |args: &[&str]| {
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").args(["--endpoints", &etcd.address]).args(args);
        command.output().ok().filter(|done| done.status.success()).map(|done| done.stdout)
    };
    eventually("etcd", || etcdctl(&["put", "a", "1"]));
    let granted = etcdctl(&["lease", "grant", "3600"]).unwrap_or_default();
    let lease = String::from_utf8_lossy(&granted).split(' ').nth(1).unwrap_or_default().to_owned();
    let name = lease.trim_start_matches('0');
    assert!(etcdctl(&["put", "leased", "2", "--lease", &lease]).is_some());
    assert!(etcdctl(&["put", "a", "3"]).is_some() && etcdctl(&["put", "gone", "4"]).is_some());
    assert!(etcdctl(&["del", "gone"]).is_some());
    for protocol in ["raft", "pbft"] {
        let new = ["--in-process", "--nodes", "1", "--port", &free_port(), "--protocol", protocol];
        let import = ["import", "--from-etcd", &etcd.address, "--name", protocol];
        let notes = lab.run(&[&import[..], &new[..]].concat()).ok().stderr;
        assert!(notes.contains("imported and compared 2 keys and 1 lease at revision 6"), "{notes}");
        let get = |key| lab.run(&["kv", "get", key, "--output", "json", "--cluster", protocol]).ok().json();
        let a = get("a");
        let numbers = ["create_revision", "mod_revision", "version"].map(|name| a[name].as_i64());
        assert_eq!((a["value"].as_str(), numbers), (Some("3"), [Some(2), Some(4), Some(2)]));
        assert_eq!(lab.run(&["kv", "lease", "list", "--cluster", protocol]).ok().stdout, format!("{name}\n"));
        lab.run(&["cluster", "down", "--cluster", protocol]).ok();
    }
}
