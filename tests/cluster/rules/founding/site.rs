//! [`Site`]: the hosts of one cluster, whose nodes are all started in one [`Way`].

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::support::{CommandOutput, Lab, Mode, Running, eventually};

const OURS: &str = env!("CARGO_BIN_EXE_consensusctl");

/// How long a read waits for its answer. Empty nodes that found a cluster do so well within this time.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The program that gets etcd's flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Program {
    Ours,
    Etcd,
}

/// What a founder begins with whenever it has no data directory. A snapshot is one of an empty store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Nothing,
    /// A snapshot in `--restore`.
    RestoreFlag,
    /// A directory from `etcdutl snapshot restore`.
    Etcdutl,
}

/// A way to start nodes. Every start of a node repeats the same steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// `cluster up`, which starts all nodes when node 1 is started.
    Up,
    /// `node --create`, with this protocol.
    Create(&'static str),
    /// `node init`, which may refuse, and then `node`.
    Init,
    /// `node --rejoin`, in a cluster that was founded with `--create`.
    Rejoin,
    /// etcd's flags, with all members as founders.
    Static(Program),
    /// etcd's flags in kubeadm's order: one founder, and `member add` for the others.
    Grown(Program, Origin),
}

impl Way {
    pub(super) const ALL: [Self; 11] = [
        Self::Up,
        Self::Create("raft"),
        Self::Create("pbft"),
        Self::Init,
        Self::Rejoin,
        Self::Static(Program::Ours),
        Self::Static(Program::Etcd),
        Self::Grown(Program::Ours, Origin::Nothing),
        Self::Grown(Program::Etcd, Origin::Nothing),
        Self::Grown(Program::Ours, Origin::RestoreFlag),
        Self::Grown(Program::Ours, Origin::Etcdutl),
    ];

    pub(super) fn has_etcd_flags(self) -> bool {
        matches!(self, Self::Static(_) | Self::Grown(..))
    }

    pub(super) fn is_ours(self) -> bool {
        !matches!(self, Self::Static(Program::Etcd) | Self::Grown(Program::Etcd, _))
    }

    /// Whether a node that has lost its disk comes back by itself. PBFT needs a new key, and etcd a new member.
    pub(super) fn catches_up(self) -> bool {
        self.is_ours() && !self.signs() && self != Self::Up && self.origin() == Origin::Nothing
    }

    pub(super) fn origin(self) -> Origin {
        if let Self::Grown(_, origin) = self { origin } else { Origin::Nothing }
    }

    fn signs(self) -> bool {
        self == Self::Create("pbft")
    }
}

/// The outcome of a linearizable read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Written,
    Empty,
    None,
}

pub(super) struct Site {
    way: Way,
    is_founding: bool,
    processes: BTreeMap<u64, Running>,
    lab: Lab,
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-RLp").arg(from).arg(to).status().unwrap().success());
}

fn remove(dir: &Path) {
    if dir.exists() {
        fs::remove_dir_all(dir).unwrap();
    }
}

impl Site {
    /// Prepares the hosts of a cluster that has never run.
    pub(super) fn new(way: Way) -> Self {
        let nodes = if way.signs() { 4 } else { 3 };
        let ports = if way.has_etcd_flags() { 2 * nodes } else { nodes };
        let lab = Lab::new(ports, Mode::InProcess);
        let mut site = Self { way, is_founding: false, processes: BTreeMap::new(), lab };
        let addresses: Vec<_> = (1..=site.size()).map(|id| site.lab.address(id)).collect();
        match way {
            Way::Create(_) | Way::Init | Way::Rejoin => {
                let protocol = if way.signs() { "pbft" } else { "raft" };
                let members = addresses.join(",");
                site.lab
                    .run(&["cluster", "new", &site.config(), "--protocol", protocol, "--member", &members])
                    .ok();
            }
            Way::Up | Way::Static(_) | Way::Grown(..) => {}
        }
        if way.origin() != Origin::Nothing {
            site.save_snapshot();
        }
        (1..=site.size()).for_each(|id| site.rebuild(id));
        site
    }

    /// Saves the snapshot of an empty store.
    fn save_snapshot(&mut self) {
        self.rebuild(1);
        self.processes.insert(1, Running(self.command(1).args(self.etcd_flags(1)).spawn().unwrap()));
        let save = ["snapshot", "save", &self.snapshot()];
        eventually("the snapshot", || (self.etcdctl(1, &save).code == 0).then_some(()));
        self.stop(1);
    }

    fn snapshot(&self) -> String {
        self.path("snapshot.db").to_str().unwrap().to_owned()
    }

    /// Does what the way's [`Origin`] demands before a node's start. Returns further flags for that start.
    fn restore(&self, id: u64) -> Option<String> {
        if id != 1 || self.data(id).exists() {
            return None;
        }
        match self.way.origin() {
            Origin::Nothing => None,
            Origin::RestoreFlag => Some(format!("--restore={}", self.snapshot())),
            Origin::Etcdutl => {
                let url = self.peer_url(id);
                // Before etcd 3.5, etcdctl does the work of etcdutl.
                let has_etcdutl = Command::new("etcdutl").output().is_ok();
                let mut command = Command::new(if has_etcdutl { "etcdutl" } else { "etcdctl" });
                command.args(["snapshot", "restore", &self.snapshot(), "--name=m1", "--data-dir=data"]);
                command.args([
                    format!("--initial-cluster=m1={url}"),
                    format!("--initial-advertise-peer-urls={url}"),
                ]);
                CommandOutput::from(command.current_dir(self.host(id)).output().unwrap()).ok();
                None
            }
        }
    }

    pub(super) fn size(&self) -> u64 {
        if self.way.signs() { 4 } else { 3 }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.lab.dir.path().join(name)
    }

    fn config(&self) -> String {
        self.path("cluster.toml").to_str().unwrap().to_owned()
    }

    fn host(&self, id: u64) -> PathBuf {
        self.path(&format!("host-{id}"))
    }

    fn data(&self, id: u64) -> PathBuf {
        if self.way == Way::Up { self.lab.node_dir(id) } else { self.host(id).join("data") }
    }

    /// Sets a host up anew, without data and without any record of earlier starts.
    pub(super) fn rebuild(&self, id: u64) {
        let host = self.host(id);
        remove(&self.data(id));
        remove(&host);
        match self.way {
            Way::Create(_) | Way::Init | Way::Rejoin => copy(&self.path(&format!("hosts/node-{id}")), &host),
            Way::Up | Way::Static(_) | Way::Grown(..) => fs::create_dir(&host).unwrap(),
        }
    }

    pub(super) fn remove_data(&self, id: u64) {
        remove(&self.data(id));
    }

    pub(super) fn remove_log(&self, id: u64) {
        let log = match self.way {
            Way::Static(_) | Way::Grown(..) => "member/consensusctl/node",
            Way::Up | Way::Create(_) | Way::Init | Way::Rejoin => "wal",
        };
        remove(&self.data(id).join(log));
    }

    pub(super) fn take_data(&self, id: u64, other: &Self) {
        remove(&self.data(id));
        copy(&other.data(id), &self.data(id));
    }

    /// Founds the cluster, and writes to it. Returns when every node has the write.
    pub(super) fn found(&mut self) {
        self.is_founding = true;
        for id in 1..=self.size() {
            let is_added = matches!(self.way, Way::Grown(..)) && id > 1;
            if is_added {
                let url = self.peer_url(id);
                let add = ["member", "add", &format!("m{id}"), "--peer-urls", &url];
                let has_member = || self.etcdctl(1, &["member", "list"]).stdout.contains(&url);
                eventually("member add", || (has_member() || self.etcdctl(1, &add).code == 0).then_some(()));
            }
            self.start(id);
            if is_added {
                eventually("it has joined", || (self.read(id) != Answer::None).then_some(()));
            }
        }
        self.is_founding = false;
        eventually("the write", || self.write().then_some(()));
        for id in 1..=self.size() {
            eventually("every node has the write", || (self.read(id) == Answer::Written).then_some(()));
        }
        if matches!(self.way, Way::Grown(Program::Ours, _)) {
            for id in 1..=self.size() {
                let ready = || crate::support::http(&self.lab.address(id), "GET /readyz", &[], "").0 == 200;
                eventually("it votes", || ready().then_some(()));
            }
        }
    }

    /// Lets a node create its data, and stops it again.
    pub(super) fn start_once(&mut self, id: u64) {
        self.start(id);
        let log = self.host(id).join("log");
        if self.processes.contains_key(&id) {
            let word = match self.way {
                // If etcd is killed earlier, its log may lack the only member.
                Way::Grown(Program::Etcd, _) => "ready to serve",
                Way::Static(Program::Etcd) => "became follower",
                _ => "listens on",
            };
            eventually("it has started", || fs::read_to_string(&log).ok()?.find(word));
        }
        self.stop(id);
    }

    /// Starts a node unless it runs. The node may refuse.
    pub(super) fn start(&mut self, id: u64) {
        if self.running().contains(&id) {
            return;
        }
        let mut command = self.command(id);
        match self.way {
            Way::Up if id == 1 => return drop(self.lab.start()),
            Way::Up => return,
            Way::Static(_) | Way::Grown(..) => command.args(self.etcd_flags(id)).args(self.restore(id)),
            Way::Init => {
                self.command(id).args(["node", "init", "--data-dir", "data"]).status().unwrap();
                command.args(["node", "--data-dir", "data"])
            }
            Way::Rejoin if !self.is_founding => command.args(["node", "--data-dir", "data", "--rejoin"]),
            Way::Rejoin | Way::Create(_) => command.args(["node", "--data-dir", "data", "--create"]),
        };
        self.processes.insert(id, Running(command.spawn().unwrap()));
    }

    fn command(&self, id: u64) -> Command {
        let host = self.host(id);
        let log = File::options().create(true).append(true).open(host.join("log")).unwrap();
        let mut command = Command::new(if self.way.is_ours() { OURS } else { "etcd" });
        command.args((self.way.is_ours() && self.way.has_etcd_flags()).then_some("etcd"));
        command.current_dir(&host).env("CONSENSUSCTL_STATE_DIR", host.join("state"));
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        command
    }

    fn peer_url(&self, id: u64) -> String {
        format!("http://{}", self.lab.address(self.size() + id))
    }

    fn etcd_flags(&self, id: u64) -> Vec<String> {
        let is_grown = matches!(self.way, Way::Grown(..));
        let listed = if is_grown { id } else { self.size() };
        let members: Vec<_> = (1..=listed).map(|id| format!("m{id}={}", self.peer_url(id))).collect();
        let state = if is_grown && id > 1 { "existing" } else { "new" };
        let client = self.lab.address(id);
        let peer = self.peer_url(id);
        vec![
            format!("--name=m{id}"),
            "--data-dir=data".to_owned(),
            format!("--listen-client-urls=http://{client}"),
            format!("--advertise-client-urls=http://{client}"),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--initial-cluster={}", members.join(",")),
            format!("--initial-cluster-state={state}"),
        ]
    }

    pub(super) fn stop(&mut self, id: u64) {
        self.processes.remove(&id);
        if self.way == Way::Up && id == 1 {
            self.lab.run(&["cluster", "down", "--cluster", &self.lab.name]).ok();
        }
    }

    /// The nodes that have not ended.
    pub(super) fn running(&mut self) -> Vec<u64> {
        self.processes.retain(|_, process| process.0.try_wait().unwrap().is_none());
        self.processes.keys().copied().collect()
    }

    fn etcdctl(&self, id: u64, args: &[&str]) -> CommandOutput {
        let mut command = Command::new("etcdctl");
        command.args(["--endpoints", &self.lab.address(id), &format!("--command-timeout={READ_TIMEOUT:?}")]);
        command.args(args).env("ETCDCTL_API", "3").output().unwrap().into()
    }

    /// Runs `get` or `put` at a node. On PBFT, and under `cluster up`, the call goes to the whole cluster.
    fn call(&self, id: u64, args: &[&str]) -> CommandOutput {
        let target = match self.way {
            Way::Static(_) | Way::Grown(..) => return self.etcdctl(id, args),
            Way::Up => format!("--cluster={}", self.lab.name),
            _ if self.way.signs() => format!("--config={}", self.config()),
            _ => format!("--endpoints={}", self.lab.address(id)),
        };
        self.lab.run(&[&["kv"], args, &[&target, &format!("--timeout={READ_TIMEOUT:?}")]].concat())
    }

    fn write(&self) -> bool {
        self.call(1, &["put", "key", "precious"]).code == 0
    }

    pub(super) fn read(&self, id: u64) -> Answer {
        let output = self.call(id, &["get", "--prefix", "key"]);
        match output.code {
            0 if output.stdout.contains("precious") => Answer::Written,
            0 => Answer::Empty,
            _ => Answer::None,
        }
    }
}
