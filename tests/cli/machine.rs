//! Problems that a machine causes besides crashes: limits, locks, closed pipes, missing environment variables.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use crate::support::{CommandOutput, Lab, Mode, Node, Running, eventually, has_tool, signal};

/// Runs a shell script in the lab. `$0` is the program, and `UP` stands for its `cluster up` command.
fn shell(lab: &Lab, script: &str) -> CommandOutput {
    let args = lab.up_args(&[]).join(" ");
    let mut shell = Command::new("bash");
    shell.args(["-c", &script.replace("UP", &format!("$0 {args}")), env!("CARGO_BIN_EXE_consensusctl")]);
    shell.env("CONSENSUSCTL_STATE_DIR", lab.state_dir()).env("NO_COLOR", "1").current_dir(lab.dir.path());
    shell.output().unwrap().into()
}

#[test]
fn a_cluster_inherits_no_lock_or_pipe_from_its_caller() {
    let lab = Lab::new(3, Mode::Processes);
    // Descriptor 9 is a lock, and 8 is a pipe whose reader ends when all writers have closed it.
    shell(&lab, "( flock 9; UP >/dev/null 8>&1 ) 9>l && flock -n l true").ok();
    lab.run(&["cluster", "down"]).ok();
    let read =
        shell(&lab, "exec 7>&1; ( UP >/dev/null 2>&1 7>&- 8>&1; echo up ) 8> >(cat >/dev/null) | cat").ok();
    assert_eq!(read.stdout, "up\n");
}

#[test]
fn a_limit_on_file_sizes_acts_like_a_full_disk_and_stops_no_node() {
    let lab = Lab::new(3, Mode::Processes);
    // Larger than a segment of the log, smaller than a snapshot of what is written below.
    shell(&lab, "ulimit -f 10000 && UP").ok();
    let value = "v".repeat(1_000_000);
    let full = |id: u64| {
        let log = std::fs::read_to_string(lab.state_dir().join(format!("lab/node-{id}.log"))).unwrap();
        log.contains("there is no space for the snapshot")
    };
    let mut written = 0;
    while !(1..=3).all(full) {
        assert!(written < 200, "not every node has noticed that its files cannot grow");
        let mut put =
            lab.command(&["kv", "txn"]).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        put.stdin.take().unwrap().write_all(format!("then\nput {written} {value}\n").as_bytes()).unwrap();
        put.wait().unwrap();
        written += 1;
    }
    let status = lab.status();
    assert!(status["nodes"].as_array().unwrap().iter().all(|node| node["state"] == "running"), "{status:#}");
    assert_eq!(lab.run(&["kv", "get", "0", "--timeout", "30s"]).ok().stdout.len(), value.len() + 1);
}

#[test]
fn idle_connections_leave_enough_descriptors_for_the_log() {
    let lab = Lab::new(3, Mode::Processes);
    let members = std::fs::read_to_string(lab.config()).unwrap();
    std::fs::write(lab.config(), format!("segment_bytes = 2097152\n{members}")).unwrap();
    shell(&lab, "ulimit -n 128 && UP").ok();
    let log = |id: u64| std::fs::read_to_string(lab.state_dir().join(format!("lab/node-{id}.log"))).unwrap();
    let mut idle = Vec::new();
    for id in 1..=3 {
        idle.extend((0..200).map(|_| TcpStream::connect(lab.address(id)).unwrap()));
        eventually("the node closes idle connections", || {
            log(id).contains("been idle the longest").then_some(())
        });
    }
    // Each value needs a new segment.
    let value = "v".repeat(1_200_000);
    for round in 0..10 {
        let mut put =
            lab.command(&["kv", "put", "a", "--timeout", "60s"]).stdin(Stdio::piped()).spawn().unwrap();
        put.stdin.take().unwrap().write_all(format!("{round}{value}").as_bytes()).unwrap();
        assert!(put.wait().unwrap().success());
    }
    lab.wait_until("converged");
    for id in 1..=3 {
        let warnings = log(id).lines().filter(|line| line.contains("WARN")).count();
        assert!(warnings < 20, "node {id} logged {warnings} warnings: {}", log(id));
    }
    let pids = lab.pids();
    drop(idle);
    lab.put("a", "short");
    assert_eq!((lab.get("a").as_str(), lab.pids()), ("short", pids));
}

#[test]
fn commands_that_need_no_state_directory_work_without_a_home_directory() {
    let lab = Lab::new(3, Mode::Processes);
    let out = lab.dir.path().join("keys");
    let keys = ["keys", "generate", "--nodes", "4", "--out", out.to_str().unwrap()];
    let all: [&[&str]; 4] = [&["sim", "--seeds", "1"], &["test", "list"], &keys, &["--version"]];
    let bare = |args: &[&str]| -> CommandOutput {
        let mut command = Command::new(env!("CARGO_BIN_EXE_consensusctl"));
        command.args(args).env_clear().output().unwrap().into()
    };
    for args in all {
        bare(args).ok();
    }
    bare(&["kv", "--endpoints", "127.0.0.1:1", "get", "a", "--timeout", "1s"]).fails(
        5,
        "error: no node could be reached: 127.0.0.1:1: Connection refused (os error …)\n\
         hint: enough of the cluster's nodes must be running and reachable from here",
    );

    bare(&["status"]).fails(
        2,
        "error: no state directory: $XDG_STATE_HOME is not set, and $HOME is not set\n\
         hint: name one with --state-dir DIR or CONSENSUSCTL_STATE_DIR",
    );
    let mut command = Command::new(env!("CARGO_BIN_EXE_consensusctl"));
    let output: CommandOutput = command.arg("status").env_clear().env("HOME", "rel").output().unwrap().into();
    output.fails(
        2,
        "error: no state directory: $XDG_STATE_HOME is not set, and $HOME is `rel`, not an absolute path\n\
         hint: name one with --state-dir DIR or CONSENSUSCTL_STATE_DIR",
    );
}

#[test]
fn usage_errors_look_like_other_errors_and_name_only_what_was_typed() {
    let lab = Lab::new(1, Mode::Processes);
    let text = lab.run(&["kill"]);
    assert_eq!(text.code, 2, "{text:#?}");
    assert_eq!(
        text.stderr,
        "error: the following required arguments were not provided:\n  <TARGET>...\n\n\
         Usage: consensusctl kill <TARGET>...\n\n\
         For more information, try '--help'.\n"
    );
    let json = lab.run(&["kill", "--output", "json"]);
    assert_eq!(json.code, 2, "{json:#?}");
    let error: serde_json::Value = serde_json::from_str(&json.stderr).unwrap();
    let expected = serde_json::json!({
        "error": "the following required arguments were not provided: <TARGET>...",
        "exit_code": 2,
        "hint": "Usage: consensusctl kill --output <OUTPUT> <TARGET>...",
    });
    assert_eq!(error, expected);
}

#[test]
fn help_that_cannot_be_written_is_an_error() {
    let lab = Lab::new(1, Mode::Processes);
    if !std::path::Path::new("/dev/full").exists() {
        return;
    }
    shell(&lab, "$0 --help >/dev/full")
        .fails(1, "error: cannot write the output: No space left on device (os error 28)");
}

#[test]
fn following_logs_ends_when_the_reader_is_gone() {
    let lab = Lab::up(3, Mode::Processes);
    let mut command = lab.command(&["logs", "--follow", "all"]);
    let mut child = Running(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(child.0.stdout.take().unwrap());
    lines.read_line(&mut String::new()).unwrap();
    // Stop the nodes, so that there are no new lines on which a write would fail.
    for pid in lab.pids() {
        signal(pid, "STOP");
    }
    drop(lines);
    let ended = eventually("the command ends", || child.0.try_wait().unwrap());
    assert_eq!(ended.code(), Some(0));
}

#[test]
fn a_supervisor_whose_socket_was_removed_is_found_by_its_lock() {
    let lab = Lab::up(3, Mode::Processes);
    let nodes = lab.pids();
    let supervisor = lab.processes().into_iter().find(|pid| !nodes.contains(pid)).unwrap().to_string();
    std::fs::remove_file(lab.state_dir().join("lab/supervisor.sock")).unwrap();
    let gone = format!(
        "error: the cluster lab is running, but its supervisor (pid {supervisor}) cannot be reached: its socket {} is \
         gone\n\
         hint: stop the cluster and keep its data with: consensusctl cluster down {}",
        lab.state_dir().join("lab/supervisor.sock").display(),
        lab.choice()
    );
    for command in [&["status"][..], &["cluster", "up", "--cluster", "lab"]] {
        lab.run(command).fails(5, &gone);
    }
    lab.run(&["cluster", "down"]).ok();
    assert_eq!(lab.processes(), Vec::<u32>::new());
    lab.start().ok();
}

#[test]
fn only_one_of_two_processes_runs_as_a_node() {
    for protocol in ["raft", "pbft"] {
        let lab = Lab::of(protocol, 4, Mode::Processes);
        lab.start().ok();
        lab.put("a", "1");
        // This happens when a directory is copied to another host, and the copy is started, too.
        lab.run(&["kill", "2"]).ok();
        let copy = lab.dir.path().join("copy");
        assert!(
            Command::new("cp").arg("-r").args([lab.node_dir(2), copy.clone()]).status().unwrap().success()
        );
        lab.run(&["cluster", "restart", "2"]).ok();
        lab.wait_until("healthy");
        let port = consensusctl_cluster::free_ports(1).unwrap();
        let dir = lab.state_dir().join("lab");
        let elsewhere = lab.dir.path().join("elsewhere.toml");
        let config = std::fs::read_to_string(dir.join("cluster.toml")).unwrap();
        let moved = config.replace(&format!(":{}\"", lab.ports[1]), &format!(":{}\"", port.first()));
        std::fs::write(&elsewhere, moved).unwrap();
        let certificate = dir.join("keys/node-2.pem");
        let key = dir.join("keys/node-2.key");
        let secrets = ["--certificate", certificate.to_str().unwrap(), "--key", key.to_str().unwrap()];
        let secrets = if protocol == "pbft" { &secrets[..] } else { &secrets[..2] };
        let double = Node::start(&lab, 2, &elsewhere, &copy, secrets);
        if protocol == "pbft" {
            // The copy lacks what the other process has signed, so it must not take its place.
            eventually("the copy stops", || {
                std::fs::read_to_string(copy.with_extension("log")).unwrap().find("is an older copy")
            });
            lab.wait_until("healthy");
            continue;
        }
        let warning = "two processes are running as node 2: ";
        let both = [format!("pid {}", double.pid()), format!("pid {}", lab.pids()[1])];
        eventually("the status reports it", || {
            let status = lab.status().to_string();
            (status.contains(warning) && both.iter().all(|pid| status.contains(pid))).then_some(())
        });
        eventually("the log reports it", || {
            lab.run(&["logs", "1"]).ok().stdout.contains(warning).then_some(())
        });
        drop(double);
        lab.wait_until("healthy");
    }
}

#[test]
fn errors_say_that_a_directory_belongs_to_another_user() {
    use std::fs::{Permissions, copy, set_permissions};
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::process::CommandExt;
    /// The id of the user `nobody`.
    const NOBODY: u32 = 65534;
    if !has_tool(
        nix::unistd::Uid::effective().is_root(),
        "root",
        "only root can run a command as another user",
    ) {
        return;
    }
    let lab = Lab::up(3, Mode::InProcess);
    let open = |path: &std::path::Path| set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    open(lab.dir.path());
    // Other users may not have access to the build directory.
    let program = lab.dir.path().join("consensusctl");
    copy(env!("CARGO_BIN_EXE_consensusctl"), &program).unwrap();
    open(&program);
    let run = |args: &[&str]| -> CommandOutput {
        let mut command = Command::new(&program);
        command.args(args).uid(NOBODY).gid(NOBODY).current_dir("/");
        command.env("CONSENSUSCTL_STATE_DIR", lab.state_dir()).output().unwrap().into()
    };
    let status = &["status"][..];
    let list = &["cluster", "list"][..];
    let named = &["status", "--cluster", "lab"][..];
    let up = &["cluster", "up", "--cluster", "lab"][..];
    let all = lab.state_dir().display().to_string();
    let own = format!("{all}/lab");
    let connect = format!("connect to the supervisor of the cluster lab at {own}/supervisor.sock");
    let lock = format!("open {own}/supervisor.lock");
    let denied = |what: &str, dir: &str| {
        format!("cannot {what}: Permission denied (os error 13): {dir} belongs to user root")
    };
    let refused = |args: &[&str], code: i32, why: &str| {
        let hint = "hint: run this as root, or choose another place, for local clusters with --state-dir DIR";
        run(args).fails(code, &format!("error: {why}\n{hint}"));
    };
    // At first, other users have no access to the state directory; later, only to this cluster's directory.
    let list_all = format!("list {all}");
    for (command, what) in [(status, &list_all), (list, &list_all), (named, &connect), (up, &lock)] {
        refused(command, 5, &denied(what, &all));
    }
    open(&lab.state_dir());
    let read = format!("read {own}");
    for (command, what) in [(status, &read), (named, &connect), (up, &lock)] {
        refused(command, 5, &denied(what, &own));
    }
    let listed = run(list).ok();
    assert_eq!(listed.stderr, format!("no clusters in {all}; {}\n", denied(&read, &own)));
    refused(&["cluster", "up", "--cluster", "mine"], 1, &denied(&format!("create {all}/mine"), &all));
}

#[test]
fn up_refuses_another_protocol_than_the_running_cluster_has() {
    let lab = Lab::up(3, Mode::InProcess);
    let output = lab.run(&["cluster", "up", "--protocol", "pbft", "--name", "lab"]);
    assert_eq!(
        (output.code, output.stderr.as_str()),
        (
            1,
            "error: the cluster lab runs raft, not pbft; nothing was changed\n\
             hint: to start another cluster, give it a different name with --name NAME\n"
        )
    );
    lab.run(&["kill", "2"]).ok();
    let again = lab.run(&["kill", "2"]).ok();
    assert_eq!(again.stderr, "node 2 was already down\n");
    let down = lab.run(&["cluster", "down", "--output", "json"]).ok().json();
    assert_eq!(
        (&down["name"], &down["was_up"], &down["wiped"]),
        (&"lab".into(), &true.into(), &false.into())
    );
}

#[test]
fn a_warning_says_that_other_hosts_can_reach_the_cluster() {
    let lab = Lab::new(3, Mode::InProcess);
    let port = lab.ports[0];
    let file = format!(
        "name = \"lab\"\n[[member]]\nid = 1\naddress = \"127.0.0.1:{port}\"\nlisten = \"0.0.0.0:{port}\"\n\
         [client_tls]\nmode = \"required\"\n"
    );
    std::fs::write(lab.config(), &file).unwrap();
    let up = lab.start().ok();
    let warning = format!(
        "warning: other hosts can reach node 1 at 0.0.0.0:{port}, and anyone who can reach it can read and write the \
         store: use a network that you trust\n"
    );
    assert!(up.stderr.starts_with(&warning), "{up:#?}");
}

#[test]
fn a_value_from_standard_input_may_be_longer_than_an_argument() {
    let lab = Lab::up(3, Mode::InProcess);
    let value = vec![b'v'; 1 << 20];
    std::fs::write(lab.dir.path().join("value"), &value).unwrap();
    shell(&lab, "$0 kv put text @value && $0 kv put typed < value").ok();
    assert_eq!(lab.get("typed").len(), value.len());
    assert_eq!(lab.get("text"), "@value");
}
