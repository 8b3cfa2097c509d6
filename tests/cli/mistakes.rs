//! Mistakes and accidents around a cluster: each gives a clear error, and no data is lost.

use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::process::Stdio;

use crate::support::{Lab, Mode, ONLY_CRASHES, Running, eventually, files, signal};

/// The error for a node whose address this test uses.
fn in_use(lab: &Lab, id: u64) -> String {
    format!(
        "error: node {id}: {} is in use by … (pid {})\n\
         hint: stop that process, or choose other ports with --port BASE",
        lab.address(id),
        std::process::id()
    )
}

#[test]
fn a_port_in_use_is_reported_with_its_process_before_anything_starts() {
    let lab = Lab::new(3, Mode::Processes);
    let taken = TcpListener::bind(("127.0.0.1", lab.ports[1])).unwrap();
    lab.start().fails(1, &in_use(&lab, 2));
    assert_eq!(lab.processes(), Vec::<u32>::new(), "something was started");
    drop(taken);
    lab.start().ok();
}

#[test]
fn a_cluster_that_is_refused_leaves_nothing_behind() {
    let lab = Lab::new(3, Mode::Processes);
    let taken = TcpListener::bind(("127.0.0.1", lab.ports[0])).unwrap();
    let nowhere = lab.dir.path().join("nowhere.toml");
    let keys = lab.dir.path().join("keys");
    let nowhere = nowhere.to_str().unwrap();
    let config = lab.config();
    let missing = format!("error: {nowhere}: cannot be read: No such file or directory (os error 2)");
    let too_many = "error: a cluster can have 1 to 31 nodes, not 1000";
    let up = |more: &[&str]| lab.run(&[&["cluster", "up", "--name", "lab"][..], more].concat());
    for foreground in [&[][..], &["--foreground"]] {
        let up = |more: &[&str]| up(&[more, foreground].concat());
        up(&["--protocol", "paxos"]).fails(2, "error: unknown protocol paxos; known protocols: raft, pbft");
        up(&["--nodes", "1000"]).fails(2, too_many);
        up(&["--port", "0"])
            .fails(2, "error: invalid value '0' for '--port <BASE>': a port is a number from 1 to 65535");
        up(&["--config", nowhere]).fails(2, &missing);
        up(&["--config", config.to_str().unwrap()]).fails(1, &in_use(&lab, 1));
        up(&["--malicious", "2"]).fails(2, ONLY_CRASHES);
    }
    drop(taken);
    let out = ["--out", keys.to_str().unwrap()];
    lab.run(&[&["keys", "generate", "--nodes", "1000"], &out[..]].concat()).fails(2, too_many);
    lab.run(&[&["keys", "generate", "--config", nowhere], &out[..]].concat()).fails(2, &missing);
    assert!(!lab.state_dir().exists(), "{:?}", files(&lab.state_dir()));
    assert!(!keys.exists(), "{:?}", files(&keys));
}

#[test]
fn a_second_up_changes_nothing_and_says_so() {
    let lab = Lab::up(3, Mode::Processes);
    let before = lab.pids();
    let unchanged = "the cluster lab is already up; nothing was changed\n\
                     a cluster of 3 nodes tolerates 1 fault (a minority of the nodes may crash)\n";
    // On a loaded machine, a warning may follow that a node did not answer in time.
    let again = lab.start_with(&["--protocol", "raft"]).ok().stderr;
    assert!(again.starts_with(unchanged), "{again}");
    lab.run(&["cluster", "up", "--name", "lab", "--nodes", "3"]).ok();
    lab.run(&["cluster", "up", "--name", "lab", "--nodes", "4", "--fresh"]).fails(
        1,
        "error: the cluster lab is running, so --nodes, --fresh cannot take effect; nothing was changed\n\
         hint: take it down first: consensusctl cluster down …",
    );
    let unmet = |option| {
        format!(
            "error: the cluster lab is running, so {option} cannot take effect; nothing was changed\nhint: …"
        )
    };
    lab.start_with(&["--metrics-port", "9"]).fails(1, &unmet("--metrics-port"));
    let config = std::fs::read_to_string(lab.config()).unwrap();
    std::fs::write(lab.config(), format!("# A comment changes nothing.\n{config}")).unwrap();
    lab.start().ok();
    std::fs::write(lab.config(), format!("keep_revisions = 77\n{config}")).unwrap();
    lab.start().fails(1, &unmet("--config"));
    assert_eq!(lab.pids(), before);
}

#[test]
fn a_second_up_with_the_same_file_succeeds_after_the_first_has_made_keys() {
    let lab = Lab::of("pbft", 4, Mode::InProcess);
    lab.start().ok();
    assert!(lab.start().ok().stderr.starts_with("the cluster lab is already up"));
}

#[test]
fn up_and_down_clean_up_after_a_killed_supervisor() {
    for command in ["up", "down"] {
        let lab = Lab::up(3, Mode::Processes);
        lab.put("a", "1");
        // A paused node does not notice that its supervisor is gone.
        lab.run(&["pause", "2"]).ok();
        let nodes = lab.pids();
        let supervisor = lab.processes().into_iter().find(|pid| !nodes.contains(pid)).unwrap();
        signal(supervisor, "KILL");
        eventually("the supervisor is gone", || (!lab.processes().contains(&supervisor)).then_some(()));
        // The kernel closes its socket a little later.
        eventually("its socket is closed", || {
            (!lab.run(&["status"]).stderr.contains("exited before it answered")).then_some(())
        });
        let lost = format!(
            "error: the cluster lab has lost its supervisor\n\
             hint: start it again with: consensusctl cluster up {}",
            lab.choice()
        );
        lab.run(&["status"]).fails(5, &lost);
        if command == "up" {
            lab.start().ok();
            assert_eq!(lab.get("a"), "1");
            assert!(lab.pids().iter().all(|pid| !nodes.contains(pid)), "an orphan was kept");
        } else {
            lab.run(&["cluster", "down"]).ok();
            assert_eq!(lab.processes(), Vec::<u32>::new());
        }
    }
}

#[test]
fn up_works_after_all_processes_were_killed() {
    let lab = Lab::up(3, Mode::Processes);
    lab.put("a", "1");
    for pid in lab.processes() {
        signal(pid, "KILL");
    }
    eventually("all processes are gone", || lab.processes().is_empty().then_some(()));
    lab.start().ok();
    assert_eq!(lab.get("a"), "1");
}

#[test]
fn a_different_number_of_nodes_than_in_the_data_is_refused_with_a_hint() {
    let mut lab = Lab::up(3, Mode::Processes);
    lab.put("a", "1");
    lab.run(&["cluster", "down"]).ok();
    let ports = lab.ports.clone();
    let more = consensusctl_cluster::free_ports(2).unwrap();
    lab.ports.extend(more.ports());
    lab.write_config("");
    let refused = format!(
        "error: the cluster lab in {} already exists with 3 nodes, not 5\n\
         hint: to keep the data, use the old value or choose another --name; to delete the data: consensusctl cluster \
         up --fresh --config {} {}",
        lab.state_dir().join("lab").display(),
        lab.config().display(),
        lab.choice()
    );
    lab.start().fails(1, &refused);
    lab.ports = ports;
    lab.write_config("");
    lab.start().ok();
    assert_eq!(lab.get("a"), "1");
}

#[test]
fn an_unknown_protocol_is_refused_with_a_list_of_protocols() {
    let lab = Lab::new(3, Mode::Processes);
    lab.run(&["cluster", "up", "--protocol", "paxos"])
        .fails(2, "error: unknown protocol paxos; known protocols: raft, pbft");
}

#[test]
fn an_unknown_target_is_refused_with_a_list_of_targets() {
    let lab = Lab::up(3, Mode::Processes);
    let hint = "hint: valid targets are 1, 2, 3, `leader`, `follower` and `all`";
    lab.run(&["kill", "9"]).fails(2, &format!("error: there is no node 9\n{hint}"));
    lab.run(&["resume", "0"]).fails(2, &format!("error: there is no node 0\n{hint}"));
    lab.run(&["pause", "nobody"]).fails(
        2,
        "error: invalid value 'nobody' for '<TARGET>...': unknown target `nobody`; use an id, `leader`, `follower`, \
         `all`, or a list like 1,2 (`primary` and `backup` also work)",
    );
    let missing = format!(
        "error: the cluster other does not exist\n\
         hint: create it with: consensusctl cluster up --cluster other --state-dir {}",
        lab.state_dir().display()
    );
    lab.run(&["status", "--cluster", "other"]).fails(5, &missing);
    assert_eq!(lab.pids().len(), 3);
}

#[test]
fn a_request_that_is_too_large_is_refused() {
    let lab = Lab::up(3, Mode::Processes);
    let value = "x".repeat(100_000);
    lab.put("fits", &value);
    // The system limits the length of arguments, so the large value comes from a transaction on standard input.
    let mut child = lab.command(&["kv", "txn"]);
    let mut child =
        child.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let text = format!("then\nput big {}\n", "x".repeat(2 << 20));
    // The command may refuse before it has read everything.
    let _ = child.stdin.take().unwrap().write_all(text.as_bytes());
    let output = crate::support::CommandOutput::from(child.wait_with_output().unwrap());
    output.fails(
        1,
        "error: 127.0.0.1:… refused: grpc: received message larger than max (… vs. 2097152)\n\
         hint: the request is too large: the limit is 1.5 MiB, unless [api] sets another max_request_bytes",
    );
    assert_eq!(lab.get("fits"), value);
}

#[test]
fn garbage_on_the_port_does_no_harm() {
    let lab = Lab::up(3, Mode::Processes);
    for (number, port) in lab.ports.iter().enumerate() {
        for garbage in
            [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0xff; 4096], &[0; 3], b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nxxxx"]
        {
            let mut stream = TcpStream::connect(("127.0.0.1", *port)).unwrap();
            // The node may hang up before it has read everything.
            let _ = stream.write_all(garbage);
        }
        lab.put("a", &number.to_string());
    }
    lab.wait_until("healthy");
}

#[test]
fn a_torn_tail_is_cut_off_and_logged() {
    let lab = Lab::up(1, Mode::Processes);
    lab.put("a", "1");
    lab.run(&["kill", "1"]).ok();
    let segment = first_segment(&lab, 1);
    let mut bytes = std::fs::read(&segment).unwrap();
    // Add the beginning of an unfinished batch after the last complete one.
    let end = end_of_batches(&bytes);
    bytes.copy_within(FIRST_BATCH..FIRST_BATCH + 48, end);
    std::fs::write(&segment, bytes).unwrap();
    lab.run(&["cluster", "restart"]).ok();
    assert_eq!(lab.get("a"), "1");
    let logs = lab.run(&["logs", "1"]).ok();
    assert!(logs.stdout.contains("torn"), "the log does not mention the torn tail");
}

#[test]
fn damage_before_the_tail_stops_the_node_with_an_error_that_locates_it() {
    let lab = Lab::up(1, Mode::Processes);
    for number in 0..10 {
        lab.put("a", &number.to_string());
    }
    lab.run(&["kill", "1"]).ok();
    let segment = flip_a_bit(&lab, 1);
    let bytes = std::fs::read(&segment).unwrap();
    lab.run(&["cluster", "restart", "1"]).fails(1, &lab.failed_to_start(1, &damage(&lab, 1)));
    let dir = lab.node_dir(1);
    let dir = dir.to_str().unwrap();
    let damaged =
        format!("error: found damage in {dir}\nhint: inspect it with: consensusctl wal inspect {dir}");
    lab.run(&["wal", "verify", dir]).fails(1, &damaged);
    assert_eq!(std::fs::read(&segment).unwrap(), bytes, "the damaged file was changed");
}

#[test]
fn a_quorum_serves_without_a_node_that_cannot_start_and_up_says_why() {
    for mode in [Mode::Processes, Mode::InProcess] {
        let lab = Lab::up(3, mode);
        for number in 0..10 {
            lab.put("a", &number.to_string());
        }
        lab.run(&["cluster", "down"]).ok();
        flip_a_bit(&lab, 2);
        let why = damage(&lab, 2);
        let partly_up = format!(
            "error: the cluster lab is up, but node 2 is not running: {why}\n\
             hint: its log is {}; once the problem is fixed, run: consensusctl cluster restart 2 {}",
            lab.log(2),
            lab.choice()
        );
        lab.start().fails(6, &partly_up);
        assert_eq!(lab.get("a"), "9");
        lab.start().fails(6, &partly_up);
        lab.run(&["cluster", "restart"]).fails(6, &lab.failed_to_start(2, &why));
        lab.run(&["cluster", "restart", "2"]).fails(1, &lab.failed_to_start(2, &why));
        lab.put("a", "more");

        lab.run(&["cluster", "down"]).ok();
        flip_a_bit(&lab, 3);
        let both = format!("node 2: {why}; node 3: {}", damage(&lab, 3));
        lab.start().fails(1, &both_failed_to_start(&lab, &both));
        assert_eq!(lab.processes(), Vec::<u32>::new(), "processes are left running");
        flip_a_bit(&lab, 2);
        flip_a_bit(&lab, 3);
        lab.start().ok();
        assert_eq!(lab.get("a"), "more");
    }
}

#[test]
fn a_new_cluster_starts_with_all_of_its_nodes_or_not_at_all() {
    let lab = Lab::new(3, Mode::InProcess);
    std::fs::create_dir_all(lab.node_dir(2).parent().unwrap()).unwrap();
    std::fs::write(lab.node_dir(2), "in the way").unwrap();
    let why = format!(
        "cannot access {}: Not a directory (os error 20)",
        lab.node_dir(2).join("restoring").display()
    );
    lab.start().fails(1, &lab.failed_to_start(2, &why));
    std::fs::remove_file(lab.node_dir(2)).unwrap();
    lab.start().ok();
}

/// The error for two nodes that failed to start.
fn both_failed_to_start(lab: &Lab, why: &str) -> String {
    let dir = lab.state_dir().join("lab");
    format!(
        "error: 2 nodes of the cluster lab failed to start: {why}\nhint: their logs are in {}",
        dir.display()
    )
}

/// What is wrong with a node's log after [`flip_a_bit`].
fn damage(lab: &Lab, id: u64) -> String {
    format!(
        "the log is damaged: {} at offset {FIRST_BATCH}, batch 1: it cannot be read, but the later batch 2 can. This \
         is not a torn write: acknowledged records may be lost, so the node does not start. Nothing was changed. \
         Examine the log with `consensusctl wal inspect {}`. To let the node catch up from the others, use `wal repair` \
         or `member recover`",
        first_segment(lab, id).display(),
        lab.node_dir(id).join("wal").display()
    )
}

/// What is wrong with a data directory that does not exist.
fn no_data(dir: &std::path::Path) -> String {
    format!(
        "{} holds no data. In a new cluster, use `node --create`. A node that was in the cluster before has forgotten \
         its promises: bring it back with `member recover` or `node --join`. If the protocol does not allow that, put \
         the directory back exactly as the node left it, or start the whole cluster from scratch: with `cluster up --fresh`, or with `node --create` and new data directories on all hosts, after `cluster new --replace-id`",
        dir.display()
    )
}

/// Flips a bit in the first record of a node's log, and returns the file. A second call repairs the record.
fn flip_a_bit(lab: &Lab, id: u64) -> std::path::PathBuf {
    let segment = first_segment(lab, id);
    let mut bytes = std::fs::read(&segment).unwrap();
    // The first batch may have only one short record, right after its header.
    bytes[FIRST_BATCH + 40] ^= 0x10;
    std::fs::write(&segment, &bytes).unwrap();
    segment
}

/// The offset of the first batch in a segment; see `docs/internals/wal-format.md`.
const FIRST_BATCH: usize = 512;

/// The offset after the last batch of a segment.
fn end_of_batches(segment: &[u8]) -> usize {
    let mut at = FIRST_BATCH;
    while segment[at..].starts_with(b"BTCH") {
        let length = u32::from_le_bytes(segment[at + 24..at + 28].try_into().unwrap()) as usize;
        at += (40 + length).next_multiple_of(8);
    }
    at
}

fn first_segment(lab: &Lab, id: u64) -> std::path::PathBuf {
    let wal = lab.node_dir(id).join("wal");
    files(&wal).into_iter().next().unwrap_or_else(|| panic!("no segment in {}", wal.display()))
}

#[test]
fn a_data_directory_of_another_node_is_refused() {
    let lab = Lab::up(3, Mode::Processes);
    lab.put("a", "1");
    lab.run(&["cluster", "down"]).ok();
    let one = lab.node_dir(1);
    let two = lab.node_dir(2);
    let aside = lab.dir.path().join("aside");
    std::fs::rename(&one, &aside).unwrap();
    std::fs::rename(&two, &one).unwrap();
    std::fs::rename(&aside, &two).unwrap();
    let swapped = |dir: &std::path::Path, id: u64, other: u64| {
        format!(
            "node {id}: {} belongs to node {other}, not {id}; point the node at its own data directory",
            dir.join("identity").display()
        )
    };
    let both = format!("{}; {}", swapped(&one, 1, 2), swapped(&two, 2, 1));
    lab.start().fails(1, &both_failed_to_start(&lab, &both));
    std::fs::rename(&one, &aside).unwrap();
    std::fs::rename(&two, &one).unwrap();
    std::fs::rename(&aside, &two).unwrap();
    lab.run(&["cluster", "down"]);
    lab.start().ok();
    assert_eq!(lab.get("a"), "1");
}

#[test]
fn a_node_creates_its_data_directory_only_on_request() {
    let lab = Lab::up(3, Mode::Processes);
    let config = lab.state_dir().join(&lab.name).join("cluster.toml");
    lab.run(&["cluster", "down"]).ok();
    let config = config.to_str().unwrap();
    let nowhere = lab.dir.path().join("nowhere");
    let node = ["node", "--id", "1", "--config", config, "--data-dir", nowhere.to_str().unwrap()];
    let refused = format!("error: {}", no_data(&nowhere));
    lab.run(&node).fails(2, &refused);
    // Messages contain the absolute path.
    let mut relative = lab.command(&[&node[..6], &["nowhere"]].concat());
    let output = crate::support::CommandOutput::from(relative.current_dir(lab.dir.path()).output().unwrap());
    output.fails(2, &refused);
    assert!(!nowhere.exists());
}

#[test]
fn a_member_whose_data_was_removed_is_refused() {
    let lab = Lab::up(3, Mode::Processes);
    lab.put("a", "1");
    lab.run(&["kill", "2"]).ok();
    std::fs::remove_dir_all(lab.node_dir(2)).unwrap();
    let refused = lab.failed_to_start(2, &no_data(&lab.node_dir(2)));
    lab.run(&["cluster", "restart", "2"]).fails(1, &refused);
    // The other two continue.
    assert_eq!(lab.get("a"), "1");
}

#[test]
fn with_a_full_disk_writes_are_refused_until_there_is_space_and_no_data_is_lost() {
    let lab = Lab::up(1, Mode::Processes);
    lab.put("kept", "1");
    lab.run(&["disk", "1", "--full"]).ok();
    let value = "x".repeat(100_000);
    let refused = eventually("writes are refused", || {
        let output = lab.run(&["kv", "put", "filler", &value, "--timeout", "2s"]);
        (output.code != 0).then_some(output)
    });
    let full = format!(
        "error: {} refused: etcdserver: the disk is full\n\
         hint: free some space on the nodes' disks; they then continue by themselves",
        lab.address(1)
    );
    refused.fails(1, &full);
    assert_eq!(lab.get("kept"), "1");
    lab.run(&["disk", "1", "--heal"]).ok();
    eventually("writes are accepted again", || {
        (lab.run(&["kv", "put", "kept", "2", "--timeout", "2s"]).code == 0).then_some(())
    });
    assert_eq!(lab.get("kept"), "2");
}

#[test]
fn two_clusters_do_not_disturb_each_other() {
    let first = Lab::up(3, Mode::Processes);
    let second = Lab::up(3, Mode::InProcess);
    first.put("who", "first");
    second.put("who", "second");
    assert_eq!(first.get("who"), "first");
    first.run(&["cluster", "down"]).ok();
    assert_eq!(second.get("who"), "second");
}

#[test]
fn clean_refuses_a_running_node_and_a_dry_run_removes_nothing() {
    let lab = Lab::up(1, Mode::Processes);
    lab.put("a", "1");
    let dir = lab.node_dir(1);
    let in_use = format!(
        "error: {} is in use by a running node\nhint: stop the node first; nothing was removed",
        dir.display()
    );
    lab.run(&["wal", "clean", dir.to_str().unwrap()]).fails(1, &in_use);
    assert_eq!(lab.get("a"), "1");
    lab.run(&["cluster", "down"]).ok();
    let before = files(&dir);
    lab.run(&["wal", "clean", "--dry-run", dir.to_str().unwrap()]).ok();
    assert_eq!(files(&dir), before, "a dry run removed something");
    lab.run(&["wal", "inspect", dir.to_str().unwrap()]).ok();
    lab.run(&["wal", "verify", dir.to_str().unwrap()]).ok();
    lab.run(&["wal", "clean", dir.to_str().unwrap()]).ok();
    assert!(files(&dir).len() < before.len());
}

#[test]
fn ctrl_c_stops_a_foreground_cluster_and_leaves_no_process() {
    let lab = Lab::new(3, Mode::Processes);
    let args = lab.up_args(&["--foreground"]);
    let mut command = lab.command(&args.iter().map(String::as_str).collect::<Vec<_>>());
    let mut child = Running(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    eventually("the cluster serves", || (lab.run(&["kv", "put", "a", "1"]).code == 0).then_some(()));
    signal(child.0.id(), "INT");
    child.0.wait().unwrap();
    eventually("all processes have ended", || lab.processes().is_empty().then_some(()));
}

#[test]
fn the_list_of_clusters_shows_why_a_configuration_is_refused() {
    let lab = Lab::up(1, Mode::Processes);
    let file = lab.state_dir().join(&lab.name).join("cluster.toml");
    let valid = std::fs::read(&file).unwrap();
    lab.write_config("[raft]\ncolour = 1\n");
    std::fs::copy(lab.config(), &file).unwrap();
    let listed = lab.run(&["cluster", "list", "--output", "json"]);
    std::fs::write(&file, valid).unwrap();
    let clusters = listed.ok().json();
    assert_eq!(clusters[0]["state"], "invalid configuration");
    assert!(clusters[0]["error"].as_str().unwrap().contains("colour is unknown"), "{clusters}");
}
