//! Does what the tutorial says, with processes, on both protocols.

#![expect(clippy::unwrap_used, reason = "tests panic on anything unexpected")]

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

const OLD: &str = env!("CARGO_BIN_EXE_queue-1");
const NEW: &str = env!("CARGO_BIN_EXE_queue-2");

const CLIENT: &str = "operator/client-1001.json";

const UNKNOWN_CALL: &str =
    "error: version 1 of the state machine, which the cluster runs, does not know this call";

/// A node's process, which is killed when it is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Site {
    nodes: BTreeMap<u64, Process>,
    dir: TempDir,
}

impl Site {
    fn command(&self, program: &str, line: &str) -> Command {
        let mut command = Command::new(program);
        command.args(line.split(' ')).current_dir(self.dir.path());
        command
    }

    /// Runs a command, and returns its output, or its error message.
    fn run(&self, program: &str, line: &str) -> Result<String, String> {
        let output = self.command(program, line).output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    fn execute(&self, program: &str, command: &str) -> Result<String, String> {
        self.run(program, &format!("execute {CLIENT} {command}"))
    }

    fn start(&mut self, id: u64, program: &str, line: &str) {
        self.nodes.remove(&id);
        let child = self.command(program, line).stdout(Stdio::piped()).spawn().unwrap();
        self.nodes.insert(id, Process(child));
    }

    fn join(&mut self, id: u64) {
        self.start(id, OLD, &format!("join operator/node-{id}.json node-{id}"));
    }

    fn open(&mut self, id: u64, program: &str) {
        self.start(id, program, &format!("open node-{id}"));
    }

    fn await_ready(&mut self, id: u64) {
        let output = self.nodes.get_mut(&id).unwrap().0.stdout.as_mut().unwrap();
        let line = BufReader::new(output).lines().next().unwrap().unwrap();
        assert_eq!(line, format!("node {id} is ready"));
    }
}

/// Free addresses that stay free, because the host is one that only this test uses.
fn addresses(host: &str, count: u64) -> Vec<String> {
    let ports: Vec<_> = (0..count).map(|_| TcpListener::bind((host, 0)).unwrap()).collect();
    ports.iter().map(|port| port.local_addr().unwrap().to_string()).collect()
}

fn follow_the_tutorial(protocol: &str, size: u64) {
    // Only Linux has more than one loopback address.
    let host = if cfg!(target_os = "linux") { format!("127.77.0.{size}") } else { "127.0.0.1".to_owned() };
    let addresses = addresses(&host, size);
    let mut lab = Site { nodes: BTreeMap::new(), dir: tempfile::tempdir().unwrap() };
    lab.run(OLD, &format!("create operator {protocol} {}", addresses.join(" "))).unwrap();
    (1..=size).for_each(|id| lab.join(id));
    (1..=size).for_each(|id| lab.await_ready(id));
    assert_eq!(lab.run(OLD, "add-client operator").unwrap(), CLIENT);
    assert_eq!(lab.execute(OLD, r#"{"Push":"a"}"#).unwrap(), r#"{"Length":1}"#);

    lab.nodes.clear();
    (1..=size).for_each(|id| lab.open(id, OLD));
    (1..=size).for_each(|id| lab.await_ready(id));
    assert_eq!(lab.run(OLD, &format!(r#"query {CLIENT} "Length""#)).unwrap(), r#"{"Length":1}"#);

    lab.nodes.remove(&1);
    fs::remove_dir_all(lab.dir.path().join("node-1")).unwrap();
    assert!(lab.run(OLD, "open node-1").unwrap_err().contains("cannot come back"));
    let new: u64 = lab.run(OLD, &format!("invite operator {}", addresses[0])).unwrap().parse().unwrap();
    assert_eq!(new, size + 1);
    lab.join(new);
    lab.run(OLD, &format!("replace operator 1 {new}")).unwrap();
    lab.await_ready(new);

    let mut length = 1;
    for id in 2..=new {
        assert!(lab.run(NEW, "upgrade operator").unwrap_err().contains("has only version 1"));
        lab.open(id, NEW);
        lab.await_ready(id);
        length += 1;
        assert_eq!(lab.execute(NEW, r#"{"Push":"b"}"#).unwrap(), format!(r#"{{"Length":{length}}}"#));
        assert_eq!(lab.execute(NEW, r#"{"PushUrgent":"c"}"#).unwrap_err(), UNKNOWN_CALL);
    }
    lab.run(NEW, "upgrade operator").unwrap();
    length += 1;
    assert_eq!(lab.execute(NEW, r#"{"PushUrgent":"c"}"#).unwrap(), format!(r#"{{"Length":{length}}}"#));
    assert_eq!(lab.execute(NEW, r#""Pop""#).unwrap(), r#"{"Item":"c"}"#);
    assert_eq!(lab.execute(OLD, r#""Pop""#).unwrap(), r#"{"Item":"a"}"#);

    lab.nodes.remove(&2);
    assert!(lab.run(OLD, "open node-2").unwrap_err().contains("start this node with the version"));
}

#[test]
fn a_queue_on_raft_is_restarted_repaired_and_upgraded() {
    follow_the_tutorial("raft", 3);
}

#[test]
fn a_queue_on_pbft_is_restarted_repaired_and_upgraded() {
    follow_the_tutorial("pbft", 4);
}

#[test]
fn the_tutorial_shows_the_whole_code() {
    let tutorial = include_str!("../../../docs/tutorials/state-machine.md");
    for code in [
        include_str!("../src/v1.rs"),
        include_str!("../src/v2.rs"),
        include_str!("../src/program.rs"),
        include_str!("../src/simulated.rs"),
        UNKNOWN_CALL,
    ] {
        assert!(tutorial.contains(code), "the tutorial lacks:\n{code}");
    }
}
