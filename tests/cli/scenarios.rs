//! `consensusctl test`: what it prints, what it leaves behind, and that a failure can be understood. The scenarios
//! themselves are run by `consensusctl test all`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use consensusctl_cluster::ErrorKind;
use consensusctl_lab::scenario;
use consensusctl_lab::scenario::{ClusterSpec, Failure, RunError, Scenario, TestResult, TestSetup};
use tokio::sync::watch;

use crate::support::{CommandOutput, Running, eventually, signal};

/// A command with its own directory for temporary files, so that the test can see what it leaves behind.
fn command(temp: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_consensusctl"));
    command.args(args).env("TMPDIR", temp).env("NO_COLOR", "1").env_remove("RUST_LOG").stdin(Stdio::null());
    command
}

fn run(temp: &Path, args: &[&str]) -> CommandOutput {
    command(temp, args).output().unwrap().into()
}

/// The directories of test clusters.
fn cluster_dirs(temp: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(temp).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.to_string_lossy().contains("consensusctl-test-")).collect()
}

/// The command lines of processes that mention a directory.
fn processes(dir: &Path) -> Vec<String> {
    let output = Command::new("ps").args(["-A", "-o", "args="]).output().unwrap();
    let listing = String::from_utf8_lossy(&output.stdout).into_owned();
    listing.lines().filter(|line| line.contains(dir.to_str().unwrap())).map(str::to_owned).collect()
}

#[track_caller]
fn assert_nothing_is_left(temp: &Path) {
    assert_eq!(cluster_dirs(temp), Vec::<PathBuf>::new());
    assert_eq!(processes(temp), Vec::<String>::new());
}

#[test]
fn the_list_names_every_scenario() {
    let temp = tempfile::tempdir().unwrap();
    let listed = run(temp.path(), &["test", "list", "--output", "json"]).ok().json();
    let listed: Vec<&str> =
        listed.as_array().unwrap().iter().map(|one| one["scenario"].as_str().unwrap()).collect();
    for known in ["election/failover", "replication/wal-persistence", "chaos/network-partition"] {
        assert!(listed.contains(&known), "{known} is not in {listed:?}");
    }
    run(temp.path(), &["test", "chaos/weather"]).fails(
        2,
        "error: unknown suite or scenario `chaos/weather`\n\
         hint: the suites are election, replication, members, watch, lease, lock, chaos, pbft, byzantine; list all scenarios \
         with: consensusctl test list",
    );
    run(temp.path(), &["test", "all", "--protocol", "paxos"])
        .fails(2, "error: unknown protocol paxos; known protocols: raft, pbft");
}

#[test]
fn a_scenario_passes_and_leaves_only_the_requested_history() {
    let temp = tempfile::tempdir().unwrap();
    let histories = temp.path().join("histories");
    let histories = histories.to_str().unwrap();
    let args = [
        "test",
        "election/leader-election",
        "--protocol",
        "raft",
        "--in-process",
        "--seed",
        "5",
        "--history",
    ];
    let passed = run(temp.path(), &[&args[..], &[histories]].concat()).ok();
    let lines: Vec<&str> = passed.stdout.lines().collect();
    assert!(lines[0].starts_with("passed   raft election/leader-election"), "{passed:#?}");
    assert_eq!(lines[1..], ["1 passed, 0 failed"]);
    let history = format!("{histories}/raft-election-leader-election.jsonl");
    run(temp.path(), &["check", &history]).ok();
    assert!(fs::read_to_string(&history).unwrap().contains("--seed 5"));
    assert_nothing_is_left(temp.path());
}

#[test]
fn ctrl_c_stops_all_processes() {
    let temp = tempfile::tempdir().unwrap();
    let mut command = command(temp.path(), &["test", "replication", "--protocol", "raft"]);
    let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let mut child = Running(child);
    eventually("nodes run", || {
        let nodes = processes(temp.path()).iter().filter(|line| line.contains(" supervised-node ")).count();
        (nodes == 5).then_some(())
    });
    signal(child.0.id(), "INT");
    assert_eq!(child.0.wait().unwrap().code(), Some(1));
    assert_nothing_is_left(temp.path());
}

/// A scenario that always fails, whatever the cluster does.
static RIGGED: Scenario = Scenario {
    suite: "rigged",
    name: "to-fail",
    shows: "what a failure looks like",
    cluster: ClusterSpec { faults: 1, spare_nodes: 0, settings: &[], adversaries: None },
    script: |cluster| {
        Box::pin(async move {
            cluster.wait_for_writes(20).await?;
            cluster.kill(&[1]).await?;
            Err(Failure::new("pigs fly", "they do not"))
        })
    },
};

fn setup(program: &str) -> TestSetup {
    TestSetup { in_process: false, program: program.into(), keep: false, histories: None, seed: 1, log: None }
}

#[tokio::test]
async fn a_failed_scenario_keeps_its_logs_and_history() {
    let (_interrupt, interrupted) = watch::channel(false);
    let setup = setup(env!("CARGO_BIN_EXE_consensusctl"));
    let report =
        Box::pin(scenario::run(&RIGGED, consensusctl_protocols::raft(), &setup, interrupted, |_| {}))
            .await
            .unwrap();
    assert_eq!(report.outcome(), TestResult::Failed);
    let (trouble, kept) = (report.failure_details(), report.directory.clone().unwrap());
    for words in
        ["expected: pigs fly", "found:    they do not", "node 1: stopped", "node-2.log", "check it: "]
    {
        assert!(trouble.contains(words), "{words:?} is missing:\n{trouble}");
    }
    run(&kept, &["check", report.history.unwrap().to_str().unwrap()]).ok();
    assert!(kept.join("to-fail").join("node-1.log").exists());
    assert_eq!(processes(&kept), Vec::<String>::new());
    fs::remove_dir_all(kept).unwrap();
}

#[tokio::test]
async fn a_cluster_that_does_not_start_gives_no_verdict() {
    let (_interrupt, interrupted) = watch::channel(false);
    let ended = Box::pin(scenario::run(
        &RIGGED,
        consensusctl_protocols::raft(),
        &setup("/there/is/no/such/program"),
        interrupted,
        |_| {},
    ))
    .await;
    let Err(RunError::Failed(error)) = ended else { panic!("{ended:?}") };
    assert_eq!(error.kind, ErrorKind::Failed);
    assert!(error.message.contains("/there/is/no/such/program"), "{error}");
    let hint = error.hint.unwrap();
    fs::remove_dir_all(hint.strip_prefix("the cluster's files are in ").unwrap()).unwrap();
}
