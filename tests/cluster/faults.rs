//! Injects faults into a running cluster from the command line, and checks that no data is lost and that it recovers.

use crate::support::{Lab, Mode, eventually, signal};

fn partition_without_quorum(mode: Mode) {
    let lab = Lab::up(5, mode);
    lab.put("a", "1");
    lab.run(&["partition", "1", "2", "3", "4", "5"]).ok();
    let shown = lab.run(&["partition", "show"]).ok();
    assert_ne!(shown.stdout.trim(), "");

    // Writes are refused in time, with a reason.
    let others = ["2, 3, 4, 5", "1, 3, 4, 5", "1, 2, 4, 5", "1, 2, 3, 5", "1, 2, 3, 4"];
    let why = others
        .iter()
        .zip(1..)
        .map(|(others, id)| format!("node {id}: partitioned from {others}, …no quorum: 1 of 5 reachable…"));
    let why: Vec<String> = why.collect();
    let put = lab.run(&["kv", "put", "a", "2", "--timeout", "3s"]);
    // The leader may have received the write before it noticed the partition.
    let (code, refused) = if put.code == 4 {
        let unknown = format!(
            "error: the outcome is unknown: …\n  {}\n\
             hint: it may have been executed, or may still be: check that before you try again",
            why.join("\n  ")
        );
        (4, unknown)
    } else {
        (1, lab.no_quorum(&why))
    };
    put.fails(code, &refused);
    lab.run(&["kv", "get", "a", "--timeout", "3s"]).fails(1, &lab.no_quorum(&why));
    // A serializable read is answered by a single node and needs no quorum.
    assert_eq!(lab.run(&["kv", "get", "a", "--serializable"]).ok().stdout.trim_end(), "1");
    let status = lab.status();
    assert!(status["why"].to_string().contains("quorum"), "{status:#}");

    lab.run(&["partition", "heal"]).ok();
    lab.put("a", "3");
    assert_eq!(lab.get("a"), "3");
    lab.wait_until("converged");
}

#[test]
fn a_partition_without_quorum_refuses_and_heals() {
    partition_without_quorum(Mode::Processes);
}

#[test]
fn a_partition_without_quorum_refuses_and_heals_in_process() {
    partition_without_quorum(Mode::InProcess);
}

/// Cuts all links from the leader, but not those to it. The fault survives a restart of the leader.
fn silence_the_leader(lab: &Lab, leader_word: &str) {
    lab.start().ok();
    lab.put("a", "1");
    let leader = || lab.status()["leader"].as_u64();
    let old = eventually("there is a leader", leader);
    let shown = lab.run(&["link", "set", leader_word, "all", "--cut"]).ok();
    assert!(shown.stdout.starts_with(&format!("links from {old} to ")), "{shown:#?}");
    assert!(shown.stdout.trim_end().ends_with(": cut"), "{shown:#?}");
    lab.put("a", "2");
    eventually("another node leads", || leader().filter(|id| *id != old));
    let warning = shown.stdout.trim_end().to_owned();
    assert_eq!(lab.status()["warnings"], serde_json::json!([warning]));

    lab.run(&["cluster", "restart", &old.to_string()]).ok();
    let shown = lab.run(&["link", "show", "--output", "json"]).ok().json();
    assert_eq!(shown["links"][0]["from"], serde_json::json!([old]), "{shown}");
    assert_eq!(shown["links"][0]["effect"]["lose"], 1000, "{shown}");
    // The old leader receives messages from the new one, but cannot lead itself.
    lab.put("a", "3");
    eventually("the old leader has stepped down", || {
        let status = lab.status();
        let new = status["leader"].as_u64().filter(|id| *id != old)?;
        let old_node = &status["nodes"][old as usize - 1];
        let new_node = &status["nodes"][new as usize - 1];
        let follows = old_node["leader"] == new;
        // A PBFT replica soon asks for a later view, because its own requests do not reach the primary.
        let has_moved_on = lab.protocol == Some("pbft")
            && old_node["role"] == "candidate"
            && old_node["epoch"].as_u64() > new_node["epoch"].as_u64();
        (follows || has_moved_on).then_some(())
    });
    assert_eq!(lab.run(&["link", "heal"]).ok().stdout, "links: no faults\n");
    lab.wait_until("converged");
    assert_eq!(lab.status()["warnings"], serde_json::json!([]));
}

#[test]
fn a_leader_whose_messages_are_lost_is_replaced() {
    for mode in [Mode::Processes, Mode::InProcess] {
        silence_the_leader(&Lab::new(3, mode), "leader");
    }
}

#[test]
fn a_primary_whose_messages_are_lost_is_replaced() {
    silence_the_leader(&Lab::of("pbft", 4, Mode::InProcess), "primary");
}

#[test]
fn no_data_is_lost_when_links_lose_duplicate_and_delay_messages() {
    let lab = Lab::up(3, Mode::InProcess);
    for fault in [
        &["--lose", "0.2"][..],
        &["--duplicate", "0.5", "--kinds", "AppendEntries,AppendEntriesResponse"],
        &["--reorder", "0.3", "--by", "10ms"],
        &["--delay", "1ms", "--jitter", "5ms"],
        &["--throttle", "1000000"],
    ] {
        lab.run(&[&["link", "set", "all", "all"], fault].concat()).ok();
    }
    // A fault replaces one of the same type on the same links.
    let shown = lab.run(&["link", "set", "all", "all", "--lose", "0.1"]).ok().stdout;
    let expected = "\
links from 1, 2, 3 to 1, 2, 3: AppendEntries, AppendEntriesResponse 50% duplicated
links from 1, 2, 3 to 1, 2, 3: 30% held back for 10ms
links from 1, 2, 3 to 1, 2, 3: delayed by 1ms to 6ms
links from 1, 2, 3 to 1, 2, 3: at most 1000000 bytes per second
links from 1, 2, 3 to 1, 2, 3: 10% lost
";
    assert_eq!(shown, expected);
    for round in 0..20 {
        lab.put("a", &round.to_string());
        assert_eq!(lab.get("a"), round.to_string());
    }
    lab.run(&["link", "heal"]).ok();
    lab.wait_until("converged");
}

#[test]
fn invalid_links_and_partitions_are_refused() {
    let lab = Lab::up(3, Mode::InProcess);
    let set = |args: &[&str]| lab.run(&[&["link", "set"], args].concat());
    set(&["1", "9", "--cut"]).fails(
        2,
        "error: there is no node 9\nhint: valid targets are 1, 2, 3, `leader`, `follower` and `all`",
    );
    set(&["1", "1", "--cut"]).fails(2, "error: a node has no link to itself: name two different nodes");
    set(&["1", "2"]).fails(
        2,
        "error: the following required arguments were not provided:\n  \
         <--cut|--lose <P>|--delay <TIME>|--duplicate <P>|--reorder <P>|--throttle <BYTES>>",
    );
    set(&["1", "2", "--cut", "--lose", "0.5"])
        .fails(2, "error: the argument '--cut' cannot be used with '--lose <P>'");
    set(&["1", "2", "--lose", "2"])
        .fails(2, "error: invalid value '2' for '--lose <P>': must be between 0.001 and 1");
    set(&["1", "2", "--cut", "--kinds", "Gossip"]).fails(
        2,
        "error: raft has no message type Gossip\n\
         hint: its message types are PreVote, RequestVote, PreVoteResponse, RequestVoteResponse, AppendEntries, \
         AppendEntriesResponse, InstallSnapshot, InstallSnapshotResponse, TimeoutNow, Forward, ForwardRejected, \
         ReadIndex, ReadIndexResponse",
    );
    set(&["1", "2", "--cut", "--jitter", "1s"])
        .fails(2, "error: the argument '--cut' cannot be used with '--jitter <TIME>'");
    assert_eq!(lab.run(&["link", "show"]).ok().stdout, "links: no faults\n");
    let partition = |args: &[&str]| lab.run(&[&["partition"], args].concat());
    partition(&["--ring"])
        .fails(2, "error: a ring needs at least four nodes, as a ring of 3 nodes cuts no links");
    partition(&["--bridge", "all"])
        .fails(2, "error: invalid value 'all' for '--bridge <TARGET>': must be a single node, not all");
    partition(&["--bridge", "1", "--ring"])
        .fails(2, "error: the argument '--bridge <TARGET>' cannot be used with '--ring'");
    assert_eq!(partition(&["--bridge", "2"]).ok().stdout, "partition: 1, 2 | 2, 3\n");
    assert_eq!(partition(&["--sees-all", "3"]).ok().stdout, "partition: 1, 3 | 2, 3\n");
    assert_eq!(partition(&["heal"]).ok().stdout, "partition: none\n");
}

fn isolated_leader(mode: Mode) {
    let lab = Lab::up(3, mode);
    lab.put("a", "1");
    lab.run(&["partition", "--isolate", "leader"]).ok();
    lab.put("a", "2");
    assert_eq!(lab.get("a"), "2");
    lab.run(&["partition", "heal"]).ok();
    lab.wait_until("converged");
    assert_eq!(lab.get("a"), "2");
}

#[test]
fn an_isolated_leader_is_replaced() {
    isolated_leader(Mode::Processes);
}

#[test]
fn an_isolated_leader_is_replaced_in_process() {
    isolated_leader(Mode::InProcess);
}

fn paused_leader(mode: Mode) {
    let lab = Lab::up(3, mode);
    lab.put("a", "1");
    lab.run(&["pause", "leader"]).ok();
    let paused = lab.status();
    let states: Vec<_> =
        paused["nodes"].as_array().unwrap().iter().map(|node| node["state"].clone()).collect();
    assert!(states.contains(&"paused".into()), "{paused:#}");
    lab.put("a", "2");
    lab.run(&["resume", "all"]).ok();
    assert_eq!(lab.get("a"), "2");
    lab.wait_until("healthy");
    // `all` skips nodes that are not running; an id does not.
    lab.run(&["kill", "1"]).ok();
    lab.run(&["pause", "2"]).ok();
    let stopped = format!(
        "error: node 1 cannot be resumed: it is not running\n\
         hint: first run: consensusctl cluster restart 1 {}",
        lab.choice()
    );
    lab.run(&["resume", "1,2"]).fails(1, &stopped);
    lab.run(&["resume", "all"]).ok();
    let states: Vec<_> = (0..2).map(|node| lab.status()["nodes"][node]["state"].clone()).collect();
    assert_eq!(states, ["stopped", "running"]);
}

#[test]
fn a_paused_leader_is_replaced() {
    paused_leader(Mode::Processes);
}

#[test]
fn a_paused_leader_is_replaced_in_process() {
    paused_leader(Mode::InProcess);
}

fn all_killed(mode: Mode) {
    let lab = Lab::up(5, mode);
    for number in 0..20 {
        lab.put(&format!("key-{number}"), &number.to_string());
    }
    lab.run(&["kill", "all"]).ok();
    lab.run(&["kv", "get", "key-0", "--timeout", "1s"]).fails(5, &lab.unreachable());
    lab.run(&["cluster", "restart"]).ok();
    for number in 0..20 {
        assert_eq!(lab.get(&format!("key-{number}")), number.to_string());
    }
}

#[test]
fn nothing_acknowledged_is_lost_when_all_nodes_are_killed() {
    all_killed(Mode::Processes);
}

#[test]
fn nothing_acknowledged_is_lost_when_all_tasks_are_killed() {
    all_killed(Mode::InProcess);
}

#[test]
fn a_node_killed_from_outside_is_detected_and_can_be_restarted() {
    let lab = Lab::up(3, Mode::Processes);
    lab.put("a", "1");
    signal(lab.pids()[0], "KILL");
    eventually("the status shows that the node has failed", || {
        let status = lab.status();
        (status["nodes"][0]["state"] == "failed").then_some(())
    });
    let killed = format!(
        "error: timed out after 300ms: …node 1: killed by SIGKILL…\n\
         hint: find the cause and its fix with: consensusctl doctor {}",
        lab.choice()
    );
    let waited = eventually("a status is collected within the timeout", || {
        let waited = lab.run(&["wait", "--until", "healthy", "--timeout", "300ms"]);
        assert_eq!(waited.code, 1, "{waited:?}");
        waited.stderr.contains("node 1").then_some(waited)
    });
    waited.fails(1, &killed);
    lab.run(&["cluster", "restart", "1"]).ok();
    lab.wait_until("healthy");
    assert_eq!(lab.get("a"), "1");
}

#[test]
fn a_rolling_restart_serves_throughout() {
    let lab = Lab::up(3, Mode::Processes);
    let before = lab.pids();
    let mut writes = 0;
    std::thread::scope(|scope| {
        let restart = scope.spawn(|| lab.run(&["cluster", "restart", "--rolling"]).ok());
        while !restart.is_finished() {
            writes += 1;
            lab.put("a", &writes.to_string());
        }
    });
    assert!(writes > 0, "no call was made during the restart");

    // A put also succeeds after waiting for a quorum to come back, so only the logs show every outage.
    let is_stop = |line: &str| line.contains("stopped node=");
    let changes = eventually("each node has logged its stop and two starts", || {
        let logs = [1, 2, 3].map(|id| std::fs::read_to_string(lab.log(id)).unwrap());
        let lines = logs.iter().flat_map(|log| log.lines());
        let changes = lines.filter(|line| is_stop(line) || line.contains("listening node="));
        let mut changes: Vec<_> = changes.map(str::to_owned).collect();
        // A line begins with its time.
        changes.sort();
        (changes.len() == 9).then_some(changes)
    });
    let two_are_down = changes.array_windows().any(|[one, next]| is_stop(one) && is_stop(next));
    assert!(!two_are_down, "more than one node was down: {changes:#?}");
    let after = lab.pids();
    assert!(before.iter().all(|pid| !after.contains(pid)), "a node was not restarted: {before:?} {after:?}");
    lab.wait_until("healthy");
    assert_eq!(lab.get("a"), writes.to_string());
}

#[test]
fn a_rolling_restart_or_upgrade_stops_no_node_that_the_quorum_needs() {
    let lab = Lab::up(3, Mode::Processes);
    lab.run(&["partition", "3", "1,2"]).ok();
    eventually("the majority serves", || (lab.status()["tolerates_more"] == 0).then_some(()));
    let before = lab.pids();
    for command in [&["restart"][..], &["upgrade", env!("CARGO_BIN_EXE_consensusctl")]] {
        let refusal = "error: the quorum cannot spare node 1, …\nhint: …";
        lab.run(&[&["cluster"], command, &["1", "--rolling"]].concat()).fails(1, refusal);
    }
    assert_eq!(lab.pids(), before);

    lab.run(&["kill", "3"]).ok();
    lab.run(&["partition", "heal"]).ok();
    let notes = lab.run(&["cluster", "restart", "1,3", "--rolling"]).ok().stderr;
    assert!(notes.find("restarted node 3").unwrap() < notes.find("restarted node 1").unwrap(), "{notes}");
}

#[test]
fn a_rolling_restart_does_not_forget_a_cut_link_of_the_node_that_it_has_just_restarted() {
    let lab = Lab::up(3, Mode::Processes);
    let bridge = lab.status()["leader"].as_u64().unwrap();
    let [low, high] = [1, 2, 3].into_iter().filter(|id| *id != bridge).collect::<Vec<_>>()[..] else {
        unreachable!("one of the three nodes leads")
    };
    lab.run(&["link", "set", &low.to_string(), &high.to_string(), "--cut", "--both"]).ok();
    eventually("the cut is measured", || (lab.status()["tolerates_more"] == 0).then_some(()));
    let before = lab.pids();
    lab.run(&["cluster", "restart", &high.to_string()]).ok();
    let refusal = format!("error: the quorum cannot spare node {bridge}, …\nhint: …");
    lab.run(&["cluster", "restart", &bridge.to_string(), "--rolling"]).fails(1, &refusal);
    assert!(lab.pids().contains(&before[bridge as usize - 1]));
}

#[test]
fn a_rolling_restart_does_not_rely_on_a_node_that_is_not_ready() {
    let lab = Lab::up(3, Mode::Processes);
    lab.run(&["disk", "3", "--slow", "100ms"]).ok();
    lab.run(&["cluster", "restart", "1", "--rolling"])
        .fails(1, "error: the quorum cannot spare node 1, …\nhint: …");
}

fn failing_disk(mode: Mode) {
    let lab = Lab::up(3, mode);
    lab.put("a", "1");
    lab.run(&["disk", "1", "--fail"]).ok();
    for number in 0..3 {
        lab.put("a", &number.to_string());
    }
    let why = eventually("the node is quarantined, because it cannot trust its disk", || {
        let node = lab.status()["nodes"][0].clone();
        (node["quarantine"]["kind"] == "io").then(|| node["why"].to_string())
    });
    assert!(why.contains("sync") || why.contains("write"), "the node's last error is missing: {why}");
    // The fault survives a restart of the node, until it is healed.
    let file = lab.node_dir(1).join("boots.tmp");
    let failed = format!("cannot write {}: input/output error (injected)", file.display());
    lab.run(&["cluster", "restart", "1"]).fails(1, &lab.failed_to_start(1, &failed));
    lab.run(&["disk", "1", "--heal"]).ok();
    lab.run(&["cluster", "restart", "1"]).ok();
    lab.wait_until("converged");

    lab.run(&["disk", "2", "--fail"]).ok();
    lab.put("a", "last");
    eventually("node 2 is quarantined", || lab.status()["nodes"][1]["quarantine"].is_object().then_some(()));
    lab.run(&["heal"]).ok();
    lab.wait_until("healthy");
}

#[test]
fn a_failing_fsync_quarantines_the_node_and_loses_nothing() {
    failing_disk(Mode::Processes);
}

#[test]
fn a_failing_fsync_quarantines_the_task_and_loses_nothing() {
    failing_disk(Mode::InProcess);
}

#[test]
fn a_leader_whose_fsync_stalls_is_replaced() {
    let lab = Lab::up(3, Mode::Processes);
    lab.put("a", "1");
    let leader = lab.status()["leader"].as_u64().unwrap();
    lab.run(&["disk", "leader", "--stall"]).ok();
    lab.put("a", "2");
    eventually("another node leads", || {
        let now = lab.status()["leader"].as_u64()?;
        (now != leader).then_some(())
    });
    lab.run(&["disk", &leader.to_string(), "--heal"]).ok();
    lab.wait_until("converged");
    assert_eq!(lab.get("a"), "2");
}

#[test]
fn the_status_shows_a_slow_disk() {
    let lab = Lab::up(3, Mode::Processes);
    lab.run(&["disk", "3", "--slow", "1s"]).ok();
    eventually("the status says how long the fsync of node 3 takes", || {
        lab.put("a", "1");
        lab.status()["nodes"][2]["why"].to_string().contains("last fsync took 1.").then_some(())
    });
    lab.run(&["disk", "all", "--heal"]).ok();
    lab.wait_until("converged");
}
