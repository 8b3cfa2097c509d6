//! An everyday command names a goal. Whatever the state of the clusters, the command succeeds or gives a hint that works,
//! also when it is typed again.

use std::process::{Command, Stdio};

use crate::support::{CommandOutput, Lab, Mode, signal};

/// The commands. `$UP` and `$OTHER` stand for the options of two small clusters on free ports.
const COMMANDS: [&str; 9] = [
    "",
    "cluster up $UP",
    "cluster down",
    "cluster down --wipe",
    "cluster restart",
    "cluster restart 1",
    "wal clean",
    "wal clean --all",
    "node --id 1",
];

/// A user with a state directory and a working directory of their own.
struct User(Lab);

impl User {
    fn new() -> Self {
        Self(Lab::new(2, Mode::InProcess))
    }

    fn run(&self, arguments: &str) -> CommandOutput {
        let options = |name, port| format!("--name {name} --in-process --nodes 1 --port {port}");
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("\"$0\" {arguments}"), env!("CARGO_BIN_EXE_consensusctl")]);
        shell.env("UP", options("raft", self.0.ports[0])).env("OTHER", options("other", self.0.ports[1]));
        shell.env("CONSENSUSCTL_STATE_DIR", self.0.state_dir());
        let work = tempfile::tempdir().unwrap();
        shell.current_dir(work.path()).stdin(Stdio::null()).output().unwrap().into()
    }

    /// Runs a command. If the command fails, does what the hint says, until the command succeeds.
    fn reach_goal(&self, arguments: &str, hints_left: usize) {
        let output = self.run(arguments);
        if output.code == 0 {
            return;
        }
        let hint = output.stderr.lines().find_map(|line| line.strip_prefix("hint: "));
        let hint = hint.filter(|_| hints_left > 0).unwrap_or_else(|| panic!("{arguments}: {output:#?}"));
        if let Some(options) = hint.strip_prefix("choose one with ") {
            let option = options.split(" or ").next().unwrap();
            return self.reach_goal(&format!("{arguments} {option}"), hints_left - 1);
        }
        let commands = hint.split("consensusctl ").skip(1).map(|rest| rest.split(';').next().unwrap());
        // A new cluster must not take the default ports.
        let pasted = commands.last().unwrap_or_else(|| panic!("{arguments}: {output:#?}"));
        let is_new_cluster = pasted.starts_with("cluster up") && !pasted.contains("--cluster");
        self.run(if is_new_cluster { "cluster up $UP" } else { pasted }).ok();
    }
}

impl Drop for User {
    fn drop(&mut self) {
        for name in ["raft", "other"] {
            self.run(&format!("cluster down --cluster {name}"));
        }
    }
}

/// Types each command twice, each time for a user who has reached a state with `prepare`.
fn try_all_commands(prepare: impl Fn(&User)) {
    for command in COMMANDS {
        let user = User::new();
        prepare(&user);
        user.reach_goal(command, 2);
        user.reach_goal(command, 2);
    }
}

fn try_all_commands_after(steps: &[&str]) {
    try_all_commands(|user| steps.iter().for_each(|step| drop(user.run(step).ok())));
}

const TWO_STOPPED: [&str; 4] = ["cluster up $UP", "cluster down", "cluster up $OTHER", "cluster down"];

#[test]
fn without_a_cluster() {
    try_all_commands_after(&[]);
}

#[test]
fn with_one_cluster_that_is_up_down_or_cleaned() {
    let steps = ["cluster up $UP", "cluster down", "wal clean"];
    (1..=steps.len()).for_each(|count| try_all_commands_after(&steps[..count]));
}

#[test]
fn with_two_clusters() {
    try_all_commands_after(&TWO_STOPPED);
    try_all_commands_after(&TWO_STOPPED[..3]);
    try_all_commands_after(&["cluster up $UP", "cluster up $OTHER"]);
}

#[test]
fn after_the_supervisor_was_killed() {
    try_all_commands(|user| {
        user.run("cluster up $UP").ok();
        let clusters = user.run("cluster list --output json").ok().json();
        signal(clusters[0]["supervisor"].as_u64().unwrap().try_into().unwrap(), "KILL");
    });
}

#[test]
fn goals_that_already_hold_need_no_hint() {
    let user = User::new();
    for command in ["wal clean", "wal clean --all", "cluster down", "cluster down --wipe --cluster raft"] {
        user.run(command).ok();
    }
    for step in TWO_STOPPED {
        user.run(step).ok();
    }
    for command in ["cluster down", "cluster restart --cluster raft", "kv put a b", "wal clean --all"] {
        user.run(command).ok();
    }
    let clusters = user.run("cluster list --output json").ok().json();
    assert_eq!(clusters.as_array().unwrap().len(), 1, "only the stopped cluster is removed: {clusters}");
    assert_eq!(user.run("kv get a").ok().stdout, "b\n");
}

#[test]
fn naming_a_node_does_not_start_a_whole_cluster() {
    let user = User::new();
    user.run("cluster up $UP").ok();
    user.run("cluster down").ok();
    assert_eq!(user.run("cluster restart 99").code, 1);
    assert_eq!(user.run("cluster list --output json").ok().json()[0]["supervisor"], serde_json::Value::Null);
}

#[test]
fn a_cleaned_cluster_has_no_liar() {
    let lab = Lab::of("pbft", 4, Mode::InProcess);
    lab.start_with(&["--malicious", "4"]).ok();
    let liars =
        || lab.run(&["cluster", "list", "--output", "json"]).ok().json()[0]["adversaries"].to_string();
    assert_ne!(liars(), "{}");
    lab.run(&["cluster", "down"]).ok();
    lab.run(&["wal", "clean"]).ok();
    lab.start().ok();
    assert_eq!(liars(), "{}");
}
