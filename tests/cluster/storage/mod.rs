//! Files that are lost or damaged, and files of other owners.

mod agreement;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use consensusctl_core::{Scheme, SecretKey};
use consensusctl_wal::{RESULTS, RUNS, RealDisk, file_owners, mark_spent, read_identity, small_file_owner};
use serde_json::Value;

use crate::support::{CommandOutput, Lab, Mode, eventually, files, http};

#[derive(Clone, Copy, Debug)]
enum Damage {
    Removed,
    Emptied,
    Truncated,
    Overwritten,
}

impl Damage {
    const ALL: [Self; 4] = [Self::Removed, Self::Emptied, Self::Truncated, Self::Overwritten];

    fn apply(self, file: &Path) {
        let Ok(content) = fs::read(file) else { return };
        match self {
            Self::Removed => fs::remove_file(file),
            Self::Emptied => fs::write(file, []),
            Self::Truncated => fs::write(file, &content[..content.len() / 2]),
            Self::Overwritten => fs::write(file, vec![b'x'; content.len()]),
        }
        .unwrap();
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum While {
    Running,
    Stopped,
}

fn lab_of(protocol: &'static str) -> Lab {
    Lab::of(protocol, if protocol == "pbft" { 4 } else { 3 }, Mode::InProcess)
}

/// Runs a command in the lab's directory.
fn run(lab: &Lab, line: &str) -> CommandOutput {
    let words: Vec<_> = line.split_whitespace().collect();
    lab.command(&words).current_dir(lab.dir.path()).output().unwrap().into()
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

fn storage_findings(lab: &Lab) -> Vec<Value> {
    let found = run(lab, "doctor --output json").json();
    found["findings"].as_array().unwrap().iter().filter(|it| it["storage"].is_object()).cloned().collect()
}

fn finding_about(lab: &Lab, file: &Path) -> Option<Value> {
    storage_findings(lab).into_iter().find(|it| it["storage"]["file"] == file.to_str().unwrap())
}

#[track_caller]
fn follow_fix(lab: &Lab, finding: &Value) {
    for command in finding["fix"].as_str().unwrap().split("consensusctl ").skip(1) {
        run(lab, command.trim_end_matches(" && ")).ok();
    }
}

/// A stopped cluster whose node 1 also has the optional files.
fn cluster_with_all_files(protocol: &'static str) -> Lab {
    let lab = lab_of(protocol);
    let port = lab.ports[0];
    run(&lab, &format!("cluster up --in-process --protocol {protocol} --nodes 1 --port {port}")).ok();
    lab.put("in-snapshot", "1");
    run(&lab, "backup save saved --timeout 60s").ok();
    run(&lab, "cluster down --wipe").ok();
    let nodes = lab.ports.len();
    run(&lab, &format!("backup restore saved --name lab --in-process --nodes {nodes} --port {port}")).ok();
    lab.wait_until("converged");
    run(&lab, "cluster down").ok();
    let owner = read_identity(&RealDisk, &lab.node_dir(1)).unwrap().unwrap();
    let former_key = SecretKey::from_seed(Scheme::Ed25519, [7; 32]).public();
    mark_spent(&RealDisk, &lab.node_dir(1), &owner, &former_key).unwrap();
    lab
}

/// Damages and repairs the files of a node, and checks that no data is lost.
///
/// A case consists of a file, a kind of damage, and whether the node is running. Only every `stride`th case is tried.
fn damage_files(protocol: &'static str, stride: usize) {
    let lab = cluster_with_all_files(protocol);
    let cluster_dir = lab.state_dir().join("lab");
    let intact = lab.dir.path().join("intact");
    copy(&cluster_dir, &intact);
    let mut cases = Vec::new();
    // A node needs neither the record of its runs, nor that of its results.
    let is_needed = |file: &PathBuf| !file.ends_with(RUNS) && !file.ends_with(RESULTS);
    for file in files(&lab.node_dir(1)).into_iter().filter(is_needed) {
        let owner = file_owners(&RealDisk, &lab.node_dir(1)).remove(&file);
        assert!(
            owner.or_else(|| small_file_owner(&RealDisk, &file)).is_some(),
            "{} names no owner",
            file.display()
        );
        for damage in Damage::ALL {
            cases.extend([While::Running, While::Stopped].map(|time| (file.clone(), damage, time)));
        }
    }
    for (file, damage, time) in cases.into_iter().step_by(stride) {
        println!("{}: {damage:?} while {time:?}", file.display());
        run(&lab, "cluster up --in-process --name lab").ok();
        lab.put("in-log", "2");
        damage_and_repair(&lab, &file, damage, time);
        lab.wait_until("healthy");
        lab.wait_until("converged");
        assert_eq!([lab.get("in-snapshot"), lab.get("in-log")], ["1", "2"]);
        run(&lab, "cluster down --wipe").ok();
        copy(&intact, &cluster_dir);
    }
}

fn damage_and_repair(lab: &Lab, file: &Path, damage: Damage, time: While) {
    if time == While::Stopped {
        run(lab, "kill 1").ok();
    }
    damage.apply(file);
    if time == While::Stopped && file.ends_with("lock") {
        // Each start writes this file anew.
        run(lab, "cluster restart 1").ok();
        return;
    }
    let finding = eventually("doctor names the file", || {
        // A node often replaces `peers`, which may undo the damage before anything has read the file.
        if small_file_owner(&RealDisk, file).is_some() {
            damage.apply(file);
        }
        finding_about(lab, file)
    });
    follow_fix(lab, &finding);
}

// A file has eight cases, so this stride covers each file, each damage and both times.
#[test]
fn doctor_names_each_file_of_a_raft_node_and_its_fix_works() {
    damage_files("raft", 7);
}

#[test]
fn doctor_names_files_of_a_pbft_replica_and_its_fix_works() {
    damage_files("pbft", 27);
}

#[test]
#[ignore = "takes several minutes"]
fn every_damage_to_every_file_on_raft() {
    damage_files("raft", 1);
}

#[test]
#[ignore = "takes several minutes"]
fn every_damage_to_every_file_on_pbft() {
    damage_files("pbft", 1);
}

#[test]
fn a_cluster_without_files_acknowledges_nothing_and_its_memory_can_be_saved() {
    for protocol in ["raft", "pbft"] {
        let lab = lab_of(protocol);
        lab.start().ok();
        lab.put("key", "before");
        let password = lab.dir.path().join("password");
        fs::write(&password, "secret\n").unwrap();
        let added = lab.command(&["user", "add", "root"]).stdin(fs::File::open(password).unwrap()).output();
        CommandOutput::from(added.unwrap()).ok();
        run(&lab, "auth enable").ok();
        lab.wait_until("converged");
        for id in 1..=lab.ports.len() as u64 {
            eventually("the directory is gone", || fs::remove_dir_all(lab.node_dir(id)).ok());
        }
        assert_ne!(run(&lab, "kv put key after --user root:secret --timeout 1s").code, 0);
        let findings = eventually("all nodes are quarantined", || {
            Some(storage_findings(&lab)).filter(|found| found.len() == lab.ports.len())
        });
        let call = |call| http(&lab.address(1), call, &[], "");
        assert_eq!(call("GET /livez").0, 200);
        eventually("the node is not ready", || {
            call("GET /readyz").1.find("[-]disk failed: it is quarantined")
        });
        let anonymous = http(&lab.address(1), "POST /v3/maintenance/snapshot", &[], "{}");
        assert!(anonymous.1.contains("no leader") && !anonymous.1.contains("blob"), "{anonymous:?}");
        run(&lab, "cluster restart").fails(1, "error: node 1 has lost files, …\nhint: …");
        run(&lab, "cluster down").fails(1, "error: nodes have lost files, …\nhint: …");
        // The operator's key may be among the lost files.
        let log_in = |password| {
            let user = serde_json::json!({"name": "root", "password": password});
            http(&lab.address(1), "POST /v3/auth/authenticate", &[], &user.to_string())
        };
        let answer: Value = serde_json::from_str(&log_in("secret").1).unwrap();
        let token = format!("Authorization: {}", answer["token"].as_str().unwrap());
        assert!(http(&lab.address(1), "POST /v3/maintenance/snapshot", &[&token], "{}").1.contains("blob"));
        assert_eq!(log_in("newer").0, 503, "another node may know this password");

        follow_fix(&lab, &findings[0]);
        assert_eq!(run(&lab, "backup verify rescued.backup --output json").json()["may_be_behind"], true);
        lab.wait_until("healthy");
        assert_eq!(run(&lab, "kv get key --user root:secret --timeout 60s").ok().stdout, "before\n");
    }
}

#[test]
fn a_single_node_is_recovered_without_its_identity_file() {
    let lab = Lab::up(1, Mode::InProcess);
    lab.put("key", "1");
    run(&lab, "cluster down").ok();
    let file = lab.node_dir(1).join("identity");
    Damage::Removed.apply(&file);
    follow_fix(&lab, &finding_about(&lab, &file).unwrap());
    assert_eq!(lab.get("key"), "1");
}

#[test]
fn a_node_with_an_empty_rollback_marker_keeps_its_data() {
    let lab = Lab::up(1, Mode::InProcess);
    lab.put("key", "1");
    run(&lab, "kill 1").ok();
    let marker = lab.node_dir(1).with_extension("marker");
    fs::write(&marker, []).unwrap();
    assert!(run(&lab, "cluster restart 1").stderr.contains("Remove the marker"));
    let finding = finding_about(&lab, &marker).unwrap();
    assert!(finding["fix"].as_str().unwrap().contains(&format!(": rm {} && ", marker.display())));
    fs::remove_file(&marker).unwrap();
    follow_fix(&lab, &finding);
    assert_eq!(lab.get("key"), "1");
}

fn contents(dir: &Path) -> Vec<(Vec<u8>, PathBuf)> {
    files(dir).into_iter().map(|file| (fs::read(&file).unwrap(), file)).collect()
}

#[test]
fn no_command_removes_or_trusts_the_files_of_another_cluster() {
    let other = Lab::up(1, Mode::InProcess);
    other.put("secret", "1");
    let foreign_marker = other.node_dir(1).with_extension("marker");
    eventually("the marker is written", || foreign_marker.exists().then_some(()));
    run(&other, "cluster down").ok();
    let lab = lab_of("raft");
    let dir = lab.node_dir(1);
    fs::create_dir_all(dir.parent().unwrap()).unwrap();
    copy(&other.node_dir(1), &dir);
    let before = contents(&dir);
    let assert_refused = |line: &str| {
        let output = run(&lab, line);
        assert!(output.code != 0 && output.stderr.contains("belongs to"), "{line}: {output:#?}");
        assert!(contents(&dir) == before, "{line} has changed the files");
    };
    assert_refused("cluster up --config lab.toml");
    assert_refused("cluster up --config lab.toml --fresh");

    fs::remove_dir_all(&dir).unwrap();
    lab.start().ok();
    run(&lab, "kill 1").ok();
    fs::remove_dir_all(&dir).unwrap();
    copy(&other.node_dir(1), &dir);
    lab.wait_until("leader");
    assert_refused("cluster restart 1");
    assert_refused("member recover 1");
    assert!(run(&lab, "member remove 1").ok().stderr.contains("files of another owner"));

    // A foreign marker is reported, and is neither overwritten nor believed.
    let marker = lab.node_dir(2).with_extension("marker");
    let finding = eventually("doctor names the marker", || {
        copy(&foreign_marker, &marker);
        finding_about(&lab, &marker)
    });
    assert_eq!(finding["kind"], "rollback-marker");
    run(&lab, "kill 2").ok();
    copy(&foreign_marker, &marker);
    assert!(run(&lab, "cluster restart 2").stderr.contains("is the rollback marker of node 1"));

    assert_refused("cluster down --wipe");
    assert_refused("cluster up --name lab --fresh --config lab.toml");
    assert_refused("wal clean");
    fs::remove_dir_all(lab.node_dir(2)).unwrap();
    copy(&other.node_dir(1), &lab.node_dir(2));
    assert_refused("cluster recover --from 2 --out recovered");
    let stray = lab.node_dir(3).join("boots");
    copy(&dir.join("boots"), &stray);
    assert_refused(&format!("wal clean {}", lab.node_dir(3).display()));
}
