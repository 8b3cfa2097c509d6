//! Patroni keeps a PostgreSQL cluster available with the help of a Raft cluster, or of a PBFT cluster behind a gateway.
//!
//! Patroni uses etcd's API as JSON over HTTP: a lease for the leader's key, transactions, and watches.

#![expect(clippy::disallowed_methods, reason = "tests wait in real time")]

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;
use std::{fs, thread};

use consensusctl_cluster::{FreePorts, free_ports};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, User, chown, geteuid};
use serde_json::Value;

use crate::support::{Gateway, Lab, MAX_POLL_PAUSE, Mode, TIMEOUT, is_installed};

/// The number of PostgreSQL servers.
const MEMBERS: usize = 3;

/// PostgreSQL servers, each managed by a Patroni.
struct Postgres {
    members: Vec<Member>,
    _dir: tempfile::TempDir,
    _ports: FreePorts,
}

struct Member {
    name: String,
    /// The process group of Patroni and the server that it starts.
    group: Pid,
    /// The port of Patroni's own API.
    port: u16,
}

impl Drop for Member {
    fn drop(&mut self) {
        // It may have been killed already.
        let _ = killpg(self.group, Signal::SIGKILL);
    }
}

/// PostgreSQL's programs, which are not on the `PATH`.
fn programs() -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").ok()?;
    versions
        .filter_map(|version| Some(version.ok()?.path().join("bin")))
        .find(|bin| bin.join("initdb").exists())
}

impl Postgres {
    /// Starts the servers. `None` if a program is missing.
    fn start(endpoints: &[String]) -> Option<Self> {
        if !is_installed("patroni", "patroni") {
            return None;
        }
        let programs = programs();
        crate::support::has_tool(programs.is_some(), "PostgreSQL", "apt-get install postgresql");
        let programs = programs?;
        let dir = tempfile::tempdir().unwrap();
        let ports = free_ports(2 * MEMBERS as u16).unwrap();
        // PostgreSQL does not run as root.
        let user = if geteuid().is_root() { User::from_name("postgres").unwrap() } else { None };
        if let Some(user) = &user {
            chown(dir.path(), Some(user.uid), Some(user.gid)).unwrap();
        }
        let all: Vec<u16> = ports.ports().collect();
        let start = |(number, ports): (usize, &[u16])| {
            let name = format!("member{number}");
            let config = dir.path().join(format!("{name}.yml"));
            fs::write(&config, configuration(&name, ports, endpoints, dir.path(), &programs)).unwrap();
            let log = fs::File::create(dir.path().join(format!("{name}.log"))).unwrap();
            let mut patroni = Command::new("patroni");
            patroni.arg(config).current_dir(dir.path()).process_group(0);
            patroni.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
            if let Some(user) = &user {
                patroni.uid(user.uid.as_raw()).gid(user.gid.as_raw());
            }
            let group = Pid::from_raw(patroni.spawn().unwrap().id() as i32);
            Member { name, group, port: ports[0] }
        };
        let members = all.chunks(2).enumerate().map(start).collect();
        Some(Self { members, _dir: dir, _ports: ports })
    }

    /// Waits until one member leads and all others that run follow it. Returns the leader's position.
    fn leader(&self) -> usize {
        let begun = Instant::now();
        loop {
            let roles: Vec<_> = self.members.iter().map(|member| role(member.port)).collect();
            let running = roles.iter().flatten().count();
            let leader = roles.iter().position(|role| role.as_deref() == Some("leader"));
            if let Some(leader) = leader.filter(|_| running == self.members.len()) {
                return leader;
            }
            assert!(begun.elapsed() < 2 * TIMEOUT, "{roles:?}");
            thread::sleep(MAX_POLL_PAUSE);
        }
    }
}

/// Patroni's configuration. It has a short time to live, so that the test need not wait for long.
fn configuration(name: &str, ports: &[u16], endpoints: &[String], dir: &Path, programs: &Path) -> String {
    let api = ports[0];
    let postgres = ports[1];
    let dir = dir.display();
    let programs = programs.display();
    let hosts = endpoints.join(",");
    format!(
        "scope: test\nname: {name}\n\
         restapi: {{listen: '127.0.0.1:{api}', connect_address: '127.0.0.1:{api}'}}\n\
         etcd3: {{hosts: '{hosts}'}}\n\
         bootstrap:\n  dcs: {{ttl: 20, loop_wait: 1, retry_timeout: 5}}\n  initdb: [encoding: UTF8, no-sync]\n\
         postgresql:\n  listen: 127.0.0.1:{postgres}\n  connect_address: 127.0.0.1:{postgres}\n  \
         data_dir: {dir}/{name}\n  bin_dir: {programs}\n  pgpass: {dir}/{name}.pgpass\n  \
         authentication:\n    replication: {{username: replicator, password: r}}\n    \
         superuser: {{username: postgres, password: s}}\n  \
         parameters: {{unix_socket_directories: '{dir}', fsync: 'off', shared_buffers: 16MB}}\n"
    )
}

/// The role of a running member, as the member reports it.
fn role(port: u16) -> Option<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.write_all(b"GET /patroni HTTP/1.0\r\n\r\n").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    let status: Value = serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()?;
    let role = status["role"].as_str().filter(|_| status["state"] == "running")?;
    Some(if role == "master" { "leader" } else { role }.to_owned())
}

/// Checks that the leader of PostgreSQL is replaced when it dies, but not when the leader of the store dies.
fn fails_over(endpoints: &[String], break_store: impl Fn()) {
    let Some(mut postgres) = Postgres::start(endpoints) else { return };
    let first = postgres.leader();
    let name = postgres.members[first].name.clone();
    break_store();
    assert_eq!(postgres.members[postgres.leader()].name, name, "it still leads");
    drop(postgres.members.remove(first));
    assert_ne!(postgres.members[postgres.leader()].name, name);
}

#[test]
fn patroni_works_with_raft() {
    let lab = Lab::up(3, Mode::Processes);
    let endpoints: Vec<String> = lab.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    fails_over(&endpoints, || {
        lab.run(&["kill", "leader"]).ok();
    });
}

#[test]
fn patroni_works_with_a_gateway() {
    let lab = Lab::of("pbft", 4, Mode::InProcess);
    lab.start().ok();
    fails_over(&[Gateway::start(&lab, &[]).address.clone()], || {
        lab.run(&["kill", "leader"]).ok();
    });
}
