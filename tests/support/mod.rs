//! A lab for tests of the real binary: each test has its own cluster, on free ports and in a temporary directory.

#![allow(dead_code, reason = "every test binary compiles this module, and uses only a part of it")]
#![expect(clippy::disallowed_methods, reason = "tests wait in real time")]

pub(crate) mod golden;
pub(crate) mod shell;

use std::fmt::Write;
use std::io::{BufRead, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use consensusctl_cluster::{FreePorts, free_ports};
use consensusctl_server::registry::Entry;
use serde_json::Value;

/// How long a test waits for anything: far longer than a small machine under load needs.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);

/// Returns `found`. If the tool is missing, the calling test must skip its work, and this function prints a note
/// that says so. With `CONSENSUSCTL_NO_SKIP` set, a missing tool fails the test instead.
pub(crate) fn has_tool(found: bool, tool: &str, remedy: &str) -> bool {
    if !found {
        assert!(std::env::var_os("CONSENSUSCTL_NO_SKIP").is_none(), "{tool} is missing: {remedy}");
        let test = std::thread::current().name().unwrap_or("a test").to_owned();
        let note = format!("SKIPPED {test}: {tool} is missing ({remedy})\n");
        // `cargo test` hides what a passing test prints with `eprintln!`, but not a direct write.
        let _ = std::io::stderr().write_all(note.as_bytes());
    }
    found
}

/// [`has_tool`] for a program, and its package on Debian and Ubuntu.
pub(crate) fn is_installed(program: &str, package: &str) -> bool {
    let version = Command::new(program).arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status();
    has_tool(version.is_ok(), program, &format!("apt-get install {package}"))
}

/// [`has_tool`] for mounts in a namespace of a process's own.
pub(crate) fn can_mount() -> bool {
    let mounted = Command::new("unshare").args(["-rm", "mount", "-t", "tmpfs", "none", "/tmp"]).output();
    has_tool(
        mounted.is_ok_and(|output| output.status.success()),
        "unshare",
        "it needs Linux with user namespaces",
    )
}

/// A running etcd with one member and no data.
pub(crate) struct Etcd {
    _process: Running,
    _data: tempfile::TempDir,
    _ports: FreePorts,
    pub(crate) address: String,
}

impl Etcd {
    /// Starts etcd. Returns `None`, and prints a note, if etcd is not installed.
    pub(crate) fn start() -> Option<Self> {
        if !is_installed("etcd", "etcd-server") {
            return None;
        }
        let data = tempfile::tempdir().unwrap();
        let ports = free_ports(2).unwrap();
        let urls: Vec<String> = ports.ports().map(|port| format!("http://127.0.0.1:{port}")).collect();
        let process = Command::new("etcd")
            .args(["--data-dir", data.path().to_str().unwrap(), "--name", "compare"])
            .args(["--listen-client-urls", &urls[0], "--advertise-client-urls", &urls[0]])
            .args(["--listen-peer-urls", &urls[1], "--initial-advertise-peer-urls", &urls[1]])
            .args(["--initial-cluster", &format!("compare={}", urls[1])])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let address = urls[0].trim_start_matches("http://").to_owned();
        Some(Self { _process: Running(process), _data: data, _ports: ports, address })
    }
}

/// The error for an attack on a Raft node.
pub(crate) const ONLY_CRASHES: &str = "error: raft tolerates crashes only: its nodes cannot be made to lie\n\
                                       hint: protocols whose nodes can lie: pbft";

/// The error for an attack that the protocol does not have.
pub(crate) fn unknown_attack(name: &str, entry: &Entry) -> String {
    let names: Vec<&str> = entry.attacks.iter().map(|known| known.name).collect();
    let known = entry.attacks.iter().map(|known| format!("  {}: {}…", known.name, known.summary));
    format!(
        "error: there is no attack `{name}`; available: {}\nhint: attacks of {}:\n{}",
        names.join(", "),
        entry.name,
        known.collect::<Vec<_>>().join("\n")
    )
}

/// Whether a line has this text, in which `…` stands for any characters.
fn matches(line: &str, text: &str) -> bool {
    let Some((before, after)) = text.split_once('…') else { return line == text };
    let Some(rest) = line.strip_prefix(before) else { return false };
    (0..=rest.len()).any(|at| rest.get(at..).is_some_and(|end| matches(end, after)))
}

/// How the nodes of a cluster run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Processes,
    InProcess,
}

pub(crate) struct Lab {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) name: String,
    pub(crate) ports: Vec<u16>,
    pub(crate) mode: Mode,
    /// The cluster's protocol, if it is not the default.
    pub(crate) protocol: Option<&'static str>,
    /// More environment variables for all commands.
    pub(crate) environment: Vec<(&'static str, String)>,
    /// Keeps other tests from using these ports.
    _reserved: FreePorts,
}

/// The exit code and output of a command.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl CommandOutput {
    #[track_caller]
    pub(crate) fn ok(self) -> Self {
        assert_eq!(self.code, 0, "{self:#?}");
        self
    }

    /// Checks that the command failed with this code and this error. `expected` is everything from the line `error: …`
    /// on, such as the line `hint: …`, but not the usage, which follows an empty line. In `expected`, `…` stands for
    /// any characters within a line, if a test cannot know them. `expected` is empty if no such line is printed.
    #[track_caller]
    pub(crate) fn fails(self, code: i32, expected: &str) -> Self {
        assert_eq!(self.code, code, "{self:#?}");
        let lines = self.stderr.lines().skip_while(|line| !line.starts_with("error: "));
        let error: Vec<&str> = lines.take_while(|line| !line.is_empty()).collect();
        let expected: Vec<&str> = expected.lines().collect();
        let is_same =
            error.len() == expected.len() && error.iter().zip(&expected).all(|(a, b)| matches(a, b));
        assert!(is_same, "{error:#?} is not the expected error {expected:#?}");
        self
    }

    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("not JSON: {error}: {self:#?}"))
    }
}

impl From<Output> for CommandOutput {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

impl Lab {
    /// A lab with ports for `nodes` nodes; the cluster is not started. Registers the protocols in this process.
    pub(crate) fn new(nodes: usize, mode: Mode) -> Self {
        consensusctl_protocols::register();
        let dir = tempfile::Builder::new().prefix("cctl-test-").tempdir().unwrap();
        let reserved = free_ports(nodes as u16).unwrap();
        let ports = reserved.ports().collect();
        let name = "lab".to_owned();
        let lab =
            Self { dir, name, ports, mode, protocol: None, environment: Vec::new(), _reserved: reserved };
        lab.write_config("");
        lab
    }

    /// A lab for `nodes` nodes of this protocol. The cluster is not started.
    pub(crate) fn of(protocol: &'static str, nodes: usize, mode: Mode) -> Self {
        let mut lab = Self::new(nodes, mode);
        lab.protocol = Some(protocol);
        lab.write_config("");
        lab
    }

    /// A lab with a running cluster.
    #[track_caller]
    pub(crate) fn up(nodes: usize, mode: Mode) -> Self {
        let lab = Self::new(nodes, mode);
        lab.start().ok();
        lab
    }

    /// Writes the configuration, and appends `more` to it.
    pub(crate) fn write_config(&self, more: &str) {
        let mut text = format!("name = \"{}\"\n", self.name);
        if let Some(protocol) = self.protocol {
            writeln!(text, "protocol = \"{protocol}\"").unwrap();
        }
        for (position, port) in self.ports.iter().enumerate() {
            writeln!(text, "[[member]]\nid = {}\naddress = \"127.0.0.1:{port}\"", position + 1).unwrap();
        }
        std::fs::write(self.config(), text + more).unwrap();
    }

    pub(crate) fn config(&self) -> PathBuf {
        self.dir.path().join("lab.toml")
    }

    pub(crate) fn state_dir(&self) -> PathBuf {
        self.dir.path().join("state")
    }

    pub(crate) fn node_dir(&self, id: u64) -> PathBuf {
        self.state_dir().join(&self.name).join(format!("node-{id}"))
    }

    /// The command-line options that select this cluster, as they appear in the hints of error messages.
    pub(crate) fn choice(&self) -> String {
        format!("--cluster {} --state-dir {}", self.name, self.state_dir().display())
    }

    /// The file to which a node writes its log.
    pub(crate) fn log(&self, id: u64) -> String {
        let name = match self.mode {
            Mode::Processes => format!("node-{id}.log"),
            Mode::InProcess => "supervisor.log".to_owned(),
        };
        self.state_dir().join(&self.name).join(name).display().to_string()
    }

    /// The error for a node that failed to start.
    pub(crate) fn failed_to_start(&self, id: u64, why: &str) -> String {
        format!(
            "error: node {id} of the cluster {} failed to start: {why}\nhint: its log is {}",
            self.name,
            self.log(id)
        )
    }

    /// The error of `kv` if no node answers.
    pub(crate) fn unreachable(&self) -> String {
        let choice = self.choice();
        format!(
            "error: no node could be reached: …\n\
             hint: see which nodes are running with: consensusctl status {choice}; bring all of them back with: \
             consensusctl cluster restart {choice}"
        )
    }

    /// The error of `kv` if nodes answer, but cannot serve the request, for these reasons.
    pub(crate) fn no_quorum(&self, why: &[String]) -> String {
        format!(
            "error: nothing was done: the nodes respond, but cannot serve requests\n  {}\n{}",
            why.join("\n  "),
            self.quorum_hint()
        )
    }

    /// The hint that commands print if there is no quorum.
    pub(crate) fn quorum_hint(&self) -> String {
        format!(
            "hint: enough nodes must be running and able to reach each other: more than half of them, or at least two \
             thirds under BFT; see: consensusctl status {}",
            self.choice()
        )
    }

    pub(crate) fn address(&self, id: u64) -> String {
        format!("127.0.0.1:{}", self.ports[id as usize - 1])
    }

    /// The certificate and key of the cluster's operator.
    pub(crate) fn operator(&self) -> PathBuf {
        self.state_dir().join(&self.name).join("keys/operator.pem")
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_consensusctl"));
        command.args(args).env("CONSENSUSCTL_STATE_DIR", self.state_dir()).env("NO_COLOR", "1");
        command.env_remove("RUST_LOG").envs(self.environment.clone()).stdin(Stdio::null());
        command
    }

    pub(crate) fn run(&self, args: &[&str]) -> CommandOutput {
        self.command(args).output().unwrap().into()
    }

    /// The command line of `cluster up`, followed by `more`.
    pub(crate) fn up_args(&self, more: &[&str]) -> Vec<String> {
        let config = self.config();
        let mut args = vec!["cluster", "up", "--config", config.to_str().unwrap()];
        if self.mode == Mode::InProcess {
            args.push("--in-process");
        }
        args.extend(more);
        args.into_iter().map(str::to_owned).collect()
    }

    pub(crate) fn start_with(&self, more: &[&str]) -> CommandOutput {
        let args = self.up_args(more);
        self.run(&args.iter().map(String::as_str).collect::<Vec<_>>())
    }

    pub(crate) fn start(&self) -> CommandOutput {
        self.start_with(&[])
    }

    pub(crate) fn status(&self) -> Value {
        self.run(&["status", "--output", "json"]).json()
    }

    #[track_caller]
    pub(crate) fn put(&self, key: &str, value: &str) {
        self.run(&["kv", "put", key, value, "--timeout", "30s"]).ok();
    }

    #[track_caller]
    pub(crate) fn get(&self, key: &str) -> String {
        self.run(&["kv", "get", key, "--timeout", "30s"]).ok().stdout.trim_end().to_owned()
    }

    #[track_caller]
    pub(crate) fn wait_until(&self, condition: &str) {
        self.run(&["wait", "--until", condition, "--timeout", "60s"]).ok();
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        let status = self.status();
        let nodes = status["nodes"].as_array().unwrap();
        nodes.iter().filter_map(|node| node["pid"].as_u64()).map(|pid| pid as u32).collect()
    }

    /// All processes that belong to this lab.
    pub(crate) fn processes(&self) -> Vec<u32> {
        let marker = self.dir.path().to_string_lossy().into_owned();
        let output = Command::new("ps").args(["-A", "-o", "pid=,stat=,args="]).output().unwrap();
        let listing = String::from_utf8_lossy(&output.stdout).into_owned();
        let ours = listing.lines().filter(|line| line.contains("consensusctl") && line.contains(&marker));
        let running = ours.filter(|line| !line.split_whitespace().nth(1).unwrap_or("").starts_with('Z'));
        running.filter_map(|line| line.split_whitespace().next()?.parse().ok()).collect()
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        let _ = self.run(&["cluster", "down", "--wipe"]);
        for pid in self.processes() {
            let _ = Command::new("kill").args(["-9", &pid.to_string()]).status();
        }
    }
}

/// The longest pause between two checks of a condition.
pub(crate) const MAX_POLL_PAUSE: Duration = Duration::from_millis(100);

/// Waits until a condition holds. Panics if it takes too long.
#[track_caller]
pub(crate) fn eventually<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    while start.elapsed() < TIMEOUT {
        if let Some(value) = condition() {
            return value;
        }
        // Many conditions start a process. Without a pause, they would take the processor from the cluster.
        std::thread::sleep((start.elapsed() / 4).min(MAX_POLL_PAUSE));
    }
    panic!("gave up after {TIMEOUT:?}, waiting until {what}");
}

/// A port for a new cluster of one node. It stays reserved, or a test that runs at the same time would get it, too.
pub(crate) fn free_port() -> String {
    std::mem::ManuallyDrop::new(free_ports(1).unwrap_or_else(|error| panic!("{error}"))).first().to_string()
}

/// Sends a signal to a process.
pub(crate) fn signal(pid: u32, name: &str) {
    Command::new("kill").args([&format!("-{name}"), &pid.to_string()]).status().unwrap();
}

/// Sends a request over plain HTTP, with more headers, and returns the status and the body.
pub(crate) fn http(address: &str, call: &str, headers: &[&str], body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let headers: String = headers.iter().flat_map(|header| [header, "\r\n"]).collect();
    let length = body.len();
    let host = if headers.to_ascii_lowercase().contains("host:") {
        String::new()
    } else {
        format!("Host: {address}\r\n")
    };
    let request = format!(
        "{call} HTTP/1.1\r\n{host}{headers}Connection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

/// All files below a directory.
pub(crate) fn files(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(dir) else { return Vec::new() };
    let mut found = Vec::new();
    for entry in entries.flatten() {
        let path = entry.path();
        if path.is_dir() { found.extend(files(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

/// A child process that does not outlive the test.
pub(crate) struct Running(pub(crate) Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A running gateway.
pub(crate) struct Gateway {
    process: Running,
    pub(crate) address: String,
    /// The JSON object that the gateway printed when it began to listen.
    pub(crate) announced: Value,
}

impl Gateway {
    /// Starts a gateway on a free port, with more options, and waits until it listens.
    #[track_caller]
    pub(crate) fn start(lab: &Lab, more: &[&str]) -> Self {
        let args = [&["gateway", "--output", "json", "--listen", "127.0.0.1:0"], more].concat();
        let child = lab.command(&args).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut process = Running(child);
        let mut line = String::new();
        BufReader::new(process.0.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        let announced: Value =
            serde_json::from_str(&line).unwrap_or_else(|error| panic!("{line:?}: {error}"));
        Self { process, address: announced["address"].as_str().unwrap().to_owned(), announced }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.0.id()
    }

    /// Sends a signal, waits until the process has ended, and returns its exit code.
    pub(crate) fn end(mut self, name: &str) -> i32 {
        signal(self.pid(), name);
        self.process.0.wait().unwrap().code().unwrap()
    }
}

/// A node that was started with `node`, with its data in the lab's directory and its log next to the data.
pub(crate) struct Node {
    process: Running,
}

impl Node {
    /// Starts member `id` of the cluster in `config`, with more options, and waits until it listens.
    #[track_caller]
    pub(crate) fn start(lab: &Lab, id: u64, config: &Path, data_dir: &Path, more: &[&str]) -> Self {
        let id = id.to_string();
        let paths = [config.to_str().unwrap(), data_dir.to_str().unwrap()];
        let args = [&["node", "--id", &id, "--config", paths[0], "--data-dir", paths[1]], more].concat();
        let log = std::fs::File::create(data_dir.with_extension("log")).unwrap();
        let child = lab.command(&args).stdout(Stdio::piped()).stderr(log).spawn().unwrap();
        let mut process = Running(child);
        let mut line = String::new();
        BufReader::new(process.0.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        assert!(line.contains("listens on"), "node {id} does not listen: {line:?}");
        Self { process }
    }

    /// Waits until the node exits by itself, and returns its exit code.
    #[track_caller]
    pub(crate) fn exit_code(&mut self) -> Option<i32> {
        eventually("the node exits", || self.process.0.try_wait().unwrap()).code()
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.0.id()
    }
}
