//! `consensusctl test`: what it prints, what it leaves behind, and that a failure can be understood. The scenarios
//! themselves are run by `consensusctl test all`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use consensusctl_check::{Consistency, History};
use consensusctl_core::NodeId;

use crate::support::{CommandOutput, Lab, Mode, Running, eventually, is_installed, signal};

/// A command with its own directory for temporary files, so that the test can see what it leaves behind.
fn command(temp: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_consensusctl"));
    command
        .args(args)
        .env("TMPDIR", temp)
        .env("CONSENSUSCTL_STATE_DIR", temp)
        .env("NO_COLOR", "1")
        .env_remove("RUST_LOG")
        .stdin(Stdio::null());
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
         hint: the suites are classic, election, replication, members, watch, lease, lock, chaos, pbft, byzantine, random, soak; list all scenarios \
         with: consensusctl test list",
    );
    run(temp.path(), &["test", "all", "--protocol", "paxos"])
        .fails(2, "error: unknown protocol paxos; known protocols: raft, pbft");
}

#[test]
fn a_scenario_passes_and_leaves_only_its_report_and_the_requested_history() {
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
    assert!(lines[1].starts_with("passed   raft     election/leader-election"), "{passed:#?}");
    assert_eq!(lines[2..], ["1 passed, 0 failed"]);
    let history = format!("{histories}/raft-election-leader-election.jsonl");
    run(temp.path(), &["check", &history]).ok();
    assert!(fs::read_to_string(&history).unwrap().contains("--seed 5"));
    assert!(temp.path().join("_reports/raft-election-leader-election.html").exists());
    assert_nothing_is_left(temp.path());
}

#[test]
fn ctrl_c_stops_all_processes_and_prints_the_tally() {
    let temp = tempfile::tempdir().unwrap();
    let junit = tempfile::NamedTempFile::new().unwrap();
    let mut command = command(temp.path(), &["test", "replication", "--protocol", "raft", "--junit"]);
    let child = command.arg(junit.path()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut child = Running(child);
    eventually("nodes run", || {
        let nodes = processes(temp.path()).iter().filter(|line| line.contains(" supervised-node ")).count();
        (nodes == 5).then_some(())
    });
    signal(child.0.id(), "INT");
    assert_eq!(child.0.wait().unwrap().code(), Some(1));
    let printed = std::io::read_to_string(child.0.stdout.take().unwrap()).unwrap();
    assert!(printed.contains(" passed, 0 failed, ") && printed.ends_with(" not run\n"), "{printed}");
    assert!(std::fs::read_to_string(junit.path()).unwrap().contains("errors=\"1\""));
    assert_nothing_is_left(temp.path());
}

/// Writes a file, and returns its path.
fn file(temp: &Path, name: &str, text: &str) -> String {
    fs::write(temp.join(name), text).unwrap();
    temp.join(name).to_str().unwrap().to_owned()
}

/// The code block of `docs/tutorials/scenario.md` that begins with these words.
fn documented(words: &str) -> &'static str {
    let mut blocks = include_str!("../../docs/tutorials/scenario.md")
        .split("```toml\n")
        .filter_map(|rest| rest.split("```").next());
    blocks.find(|block| block.starts_with(words)).unwrap()
}

#[test]
fn the_documented_scenario_runs_on_both_protocols_in_the_simulator_and_on_etcd() {
    let temp = tempfile::tempdir().unwrap();
    // A loaded machine may well stall for longer than the example allows.
    let text = documented("shows").replace("\"20s\"", "\"60s\"");
    // However generous these targets are, an engine that reports no writes or no leaders misses them.
    let targets = "min_goodput = 0.1\nmax_latency = { p10 = '20s' }\nmax_leader_changes = 1000";
    let text = text.replacen("wait 50 writes", "start writer --count 3\nwait 50 writes", 1) + targets;
    let mine = file(temp.path(), "my.toml", &text);
    assert!(run(temp.path(), &["test", &mine]).ok().stdout.ends_with("2 passed, 0 failed\n"));
    for protocol in ["raft", "pbft"] {
        run(temp.path(), &["sim", "--scenario", &mine, "--protocol", protocol, "--seeds", "2"]).ok();
    }
    if is_installed("etcd", "etcd-server") {
        run(temp.path(), &["test", &mine, "--system", "etcd"]).ok();
        let report = fs::read_to_string(temp.path().join("_reports/etcd-my.html")).unwrap();
        assert!(report.contains("is down") && report.contains("<td>partition"), "the faults are shown");
    }
    assert_nothing_is_left(temp.path());
}

/// A follower is cut off, while the workload goes on at the others.
const ISOLATION: &str = r#"steps = """
wait 200 writes
let alone = follower
partition $alone
expect refused $alone
heal
wait 20 writes
"""
[workload]
rate = 100"#;

fn read_history(path: impl AsRef<Path>) -> History {
    History::read(&fs::read(path).unwrap()[..]).unwrap()
}

/// Checks that each node had a write and a linearizable read in progress or begun during the partition, from a client
/// that calls no other node.
#[track_caller]
fn assert_each_node_is_called(history: &History, nodes: u64) {
    let partition = history.facts.iter().find(|fact| fact.what.starts_with("partition")).unwrap();
    let from = partition.at;
    let until = partition.until.unwrap();
    assert!(until - from >= 2_000_000, "{partition:?}");
    for node in NodeId::up_to(nodes).map(Some) {
        let is_bound =
            |client| history.operations.iter().all(|call| call.client != client || call.node == node);
        let has_earlier_call =
            |client| history.operations.iter().any(|call| call.client == client && call.invoked < from);
        for is_read in [false, true] {
            let is_called = history.operations.iter().any(|call| {
                let is_during = call.invoked < until && call.completed > Some(from);
                let is_wanted =
                    call.op.is_read_only() == is_read && call.consistency == Consistency::Linearizable;
                call.node == node
                    && is_during
                    && is_wanted
                    && is_bound(call.client)
                    && has_earlier_call(call.client)
            });
            assert!(is_called, "{}: {node:?}, is_read: {is_read}", history.header.source);
        }
    }
}

fn calls_each_node(subject: &[&str], nodes: u64) {
    let temp = tempfile::tempdir().unwrap();
    let mine = file(temp.path(), "my.toml", ISOLATION);
    let args = ["test", &mine, "--output", "json", "--history", temp.path().to_str().unwrap()];
    let printed = run(temp.path(), &[&args, subject].concat()).ok().stdout;
    let report: serde_json::Value = serde_json::from_str(printed.lines().next().unwrap()).unwrap();
    assert_each_node_is_called(&read_history(report["history"].as_str().unwrap()), nodes);
    for node in 1..=nodes {
        let calls = &report["calls"][node as usize];
        assert!(
            calls["node"] == node && calls["writes"] != 0 && calls["linearizable_reads"] != 0,
            "{report:#}"
        );
    }
    assert!(fs::read_to_string(report["report"].as_str().unwrap()).unwrap().contains("Calls by node"));
}

#[test]
fn each_node_of_raft_is_called_even_while_it_is_cut_off() {
    calls_each_node(&["--protocol", "raft"], 3);
}

#[test]
fn each_node_of_pbft_is_called_even_while_it_is_cut_off() {
    calls_each_node(&["--protocol", "pbft", "--in-process"], 4);
}

#[test]
fn each_node_of_another_system_is_called_even_while_it_is_cut_off() {
    if is_installed("etcd", "etcd-server") {
        calls_each_node(&["--system", "etcd"], 3);
    }
}

#[test]
fn each_simulated_node_is_called_even_while_it_is_cut_off() {
    let temp = tempfile::tempdir().unwrap();
    let mine = file(temp.path(), "my.toml", ISOLATION);
    let history = file(temp.path(), "history.jsonl", "");
    for (protocol, nodes) in [("raft", 3), ("pbft", 4)] {
        let sim = ["sim", "--scenario", &mine, "--protocol", protocol, "--seed", "1"];
        run(temp.path(), &[&sim[..], &["--history", &history]].concat()).ok();
        assert_each_node_is_called(&read_history(&history), nodes);
        assert!(run(temp.path(), &sim).ok().stdout.contains(&format!("calls at node {nodes}")));
    }
}

#[test]
fn a_report_shows_a_fault_for_as_long_as_it_lasted_and_only_if_it_happened() {
    let lab = Lab::up(1, Mode::InProcess);
    let temp = tempfile::tempdir().unwrap();
    let hooks = file(
        temp.path(),
        "hooks.toml",
        "kill = 'true'\nstart = 'sleep 0.3'\npause = 'false'\nresume = 'true'",
    );
    let mine = file(temp.path(), "my.toml", "steps = \"\"\"\ncluster restart 1\npause 1\n\"\"\"");
    let dir = temp.path().to_str().unwrap();
    let ran = run(
        temp.path(),
        &["test", &mine, "--endpoints", &lab.address(1), "--hooks", &hooks, "--history", dir],
    );
    assert_eq!(ran.code, 1, "{ran:#?}");
    let mut facts = read_history(temp.path().join("endpoints-my.jsonl")).facts;
    facts.sort_by_key(|fact| fact.at);
    let [down, failed] = &facts[..] else { panic!("{facts:#?}") };
    assert_eq!((&*down.what, &*failed.what), ("node 1 is down", "`pause 1` fails"));
    assert!(down.until.unwrap() - down.at >= 300_000, "{down:?}");
}

#[test]
fn only_the_simulator_runs_a_scenario_that_limits_hosts() {
    let temp = tempfile::tempdir().unwrap();
    let mine = file(temp.path(), "my.toml", "steps = 'wait 5 writes'\n[hosts]\nuplink = 2_500_000");
    run(temp.path(), &["sim", "--scenario", &mine, "--seed", "1"]).ok();
    let refused = run(temp.path(), &["test", &mine, "--protocol", "raft"]);
    assert!(refused.stderr.contains("only the simulator can limit hosts"), "{refused:#?}");
}

#[test]
fn a_failed_scenario_names_its_step_and_keeps_its_logs_and_history() {
    let temp = tempfile::tempdir().unwrap();
    let mine = file(
        temp.path(),
        "to-fail.toml",
        "steps = \"\"\"\nwait 20 writes\nkill 1\nwait caught-up 1 --timeout 1s\n\"\"\"",
    );
    let failed = run(temp.path(), &["test", &mine, "--protocol", "raft"]);
    assert_eq!(failed.code, 1, "{failed:#?}");
    for words in [
        "step:     line 4: wait caught-up 1",
        "found:    not within 1s",
        "node 1: stopped",
        "node-2.log",
        "check it: ",
    ] {
        assert!(failed.stdout.contains(words), "{words:?} is missing:\n{}", failed.stdout);
    }
    let [kept] = &cluster_dirs(temp.path())[..] else { panic!("one directory is kept") };
    run(kept, &["check", kept.join("history.jsonl").to_str().unwrap()]).ok();
    assert!(kept.join("to-fail/node-1.log").exists());
    assert_eq!(processes(temp.path()), Vec::<String>::new());
    let simulated = run(temp.path(), &["sim", "--scenario", &mine]);
    assert!(simulated.code == 3 && simulated.stdout.contains("(line 4: wait caught-up 1"), "{simulated:#?}");
}

#[test]
fn mistakes_and_impossible_steps_are_reported_before_anything_starts() {
    let temp = tempfile::tempdir().unwrap();
    let hooks = file(temp.path(), "hooks.toml", documented("kill"));
    for (step, command, expected) in [
        ("kill 9", &["test"][..], "there is no node 9, in `kill 9`"),
        ("byzantine set 1 rude", &["test"], "there is no attack `rude`"),
        ("run lose-data", &["test"], "there is no routine `lose-data`"),
        ("cluster scale 5", &["sim", "--scenario"], "the simulator changes members only at random"),
        (
            "byzantine set leader",
            &["sim", "--protocol", "pbft", "--scenario"],
            "the simulator must know beforehand",
        ),
        ("disk 1 --stall", &["test", "--system", "etcd"], "the disks of other systems cannot"),
        ("kill 1", &["test", "--endpoints", "127.0.0.1:1"], "this needs the hooks `kill` and `start`"),
        (
            "start 1 compactions",
            &["test", "--endpoints", "127.0.0.1:1", "--hooks", &hooks],
            "a compaction would affect all keys",
        ),
    ] {
        let mine = file(temp.path(), "my.toml", &format!("steps = \"\"\"\nwait 1s\n{step}\n\"\"\""));
        let refused = run(temp.path(), &[command, &[&mine]].concat());
        assert!(
            refused.code == 2 && refused.stderr.starts_with(&format!("error: {mine}:3: {expected}")),
            "{refused:#?}"
        );
    }
    assert_nothing_is_left(temp.path());
}

#[test]
fn a_system_that_does_not_start_gives_no_verdict() {
    let temp = tempfile::tempdir().unwrap();
    let system = file(temp.path(), "broken.toml", "start = 'echo no room for {node}; exit 7'");
    let failed = run(temp.path(), &["test", "election/rejoin", "--system", &system]);
    assert!(failed.code == 1 && failed.stdout.is_empty(), "{failed:#?}");
    assert!(failed.stderr.contains("has ended with exit status: 7: no room for"), "{failed:#?}");
}

#[test]
fn paused_and_running_nodes_of_another_system_end_when_the_test_is_killed() {
    if !is_installed("etcd", "etcd-server") {
        return;
    }
    let temp = tempfile::tempdir().unwrap();
    let mine = file(temp.path(), "my.toml", "steps = \"\"\"\npause 1\nwait 10m\n\"\"\"");
    let mut test = Running(command(temp.path(), &["test", &mine, "--system", "etcd"]).spawn().unwrap());
    eventually("a node is paused", || {
        let listing = Command::new("ps").args(["-A", "-ww", "-o", "stat=,args="]).output().unwrap().stdout;
        let is_paused = |line: &str| line.starts_with('T') && line.contains(temp.path().to_str().unwrap());
        String::from_utf8_lossy(&listing).lines().any(is_paused).then_some(())
    });
    test.0.kill().unwrap();
    eventually("no node is left", || processes(temp.path()).is_empty().then_some(()));
}

#[test]
fn a_general_workload_finds_published_bugs_of_etcd_3_4() {
    let version =
        || String::from_utf8(Command::new("etcd").arg("--version").output().unwrap().stdout).unwrap();
    if !is_installed("etcd", "etcd-server") || !version().contains("3.4.23") {
        return;
    }
    let temp = tempfile::tempdir().unwrap();
    let mine =
        file(temp.path(), "my.toml", "steps = 'wait 800 writes'\n[workload]\nwatches = 20\nrate = 200");
    let found = run(temp.path(), &["test", &mine, "--system", "etcd"]);
    let report = fs::read_to_string(temp.path().join("_reports/etcd-my.html")).unwrap();
    for words in ["overtook events that it covers", "progress notification below its start revision"] {
        assert!(
            found.code == 3 && found.stdout.contains(words) && report.contains(words),
            "{words}: {found:#?}"
        );
    }
}

#[test]
fn on_a_running_cluster_only_own_keys_are_touched_and_all_faults_end() {
    let lab = Lab::up(3, Mode::Processes);
    lab.put("mine", "kept");
    let temp = tempfile::tempdir().unwrap();
    let ours = format!("{} --state-dir {}", env!("CARGO_BIN_EXE_consensusctl"), lab.state_dir().display());
    // The hook also writes, as another user of the cluster would.
    let hooks = format!(
        "kill = '{ours} kv put other 1 && {ours} kill {{node}}'\nstart = '{ours} cluster restart {{node}}'"
    );
    let hooks = file(temp.path(), "hooks.toml", &hooks);
    let endpoints = [1, 2, 3].map(|id| lab.address(id)).join(",");
    for (last, code) in [("wait 50 writes", 0), ("wait healthy --timeout 1s", 1)] {
        let steps =
            format!("steps = \"\"\"\nwait 50 writes\nkill leader\n{last}\n\"\"\"\n[workload]\nwatches = 2");
        let ran = run(
            temp.path(),
            &["test", &file(temp.path(), "my.toml", &steps), "--endpoints", &endpoints, "--hooks", &hooks],
        );
        assert_eq!(ran.code, code, "{ran:#?}");
        assert_eq!(lab.run(&["kv", "get", "", "--prefix", "--keys-only"]).ok().stdout, "mine\nother\n");
        assert!(lab.status()["nodes"].as_array().unwrap().iter().all(|node| node["state"] == "running"));
    }

    // A node that can be neither killed nor resumed is left paused, and the result says so.
    let hooks =
        file(temp.path(), "hooks.toml", "pause = 'true'\nkill = 'false'\nresume = 'false'\nstart = 'true'");
    let mine = file(temp.path(), "my.toml", "steps = \"\"\"\npause 2,3\nkill 2\n\"\"\"");
    let ran = run(temp.path(), &["test", &mine, "--endpoints", &endpoints, "--hooks", &hooks]);
    assert!(
        ran.code == 1
            && [2, 3].iter().all(|id| ran.stdout.contains(&format!("node {id} may still be paused"))),
        "{ran:#?}"
    );
}

#[test]
fn a_saved_failure_of_the_simulator_is_repeated_exactly() {
    let temp = tempfile::tempdir().unwrap();
    let saved = temp.path().join("saved.toml");
    let saved = saved.to_str().unwrap();
    let liars =
        ["--nodes", "4", "--malicious", "1=equivocate", "--malicious", "2=accomplice", "--time", "6s"];
    let failure = |args: &[&str]| {
        run(temp.path(), &[&["sim", "--output", "json"], args].concat()).json()["failure"].take()
    };
    let found = failure(&[&["--protocol", "pbft", "--seeds", "4", "--save", saved], &liars[..]].concat());
    let again = failure(&["--scenario", saved]);
    assert!(found["at_us"].is_u64(), "{found}");
    assert_eq!((&again["at_us"], &again["detail"]), (&found["at_us"], &found["detail"]));
}
