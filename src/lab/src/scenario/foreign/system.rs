//! [`System`]: how to start the nodes of another program.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use consensusctl_client::Consistency;
use consensusctl_cluster::{Access, Error, free_ports, open_log};
use consensusctl_core::NodeId;
use consensusctl_core::text::shell_path;
use consensusctl_kv::RangeRequest;
use consensusctl_scenario::{Action, DiskFault, Failure, Fault, Invalid, KillSignal, LinkEffect, Mistake};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::Deserialize;
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::{Instant, sleep, timeout};
use toml::Spanned;

use super::relay::Relay;
use super::{Control, Foreign, LinkConditions, NodeFault, shell};
use crate::scenario::driver::{Ended, Keep, RecordedRun, ScenarioRun};
use crate::scenario::soak::Usage;
use crate::scenario::{Diagnostics, POLL_INTERVAL, RunError, STEP_TIMEOUT, StepResult};

/// A shell script that runs the node command in `$1`, and ensures that the node does not outlive this program.
///
/// A background process kills the node's process group when the script's standard input is closed, which happens
/// however this program ends. This also works for a paused group, because the kernel then sends it SIGHUP and SIGCONT.
///
/// On SIGTERM, the script waits for the command to exit.
const WRAPPER: &str = r#"exec 3<&0 </dev/null; (trap "" HUP TERM; read -r _ <&3; kill -KILL 0) & exec sh -c "trap 'exit 143' TERM; $1" 3<&-"#;

/// The names of the placeholders that are allowed in the per-node shell commands of an external system.
const OF_NODE: [&str; 6] = ["node", "dir", "client", "peer", "relay", "members"];

/// A program that serves etcd's API, and how to start a cluster of it.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct System {
    /// The system's name in reports.
    #[serde(skip)]
    pub(crate) name: String,
    /// The system's name on the command line.
    #[serde(skip)]
    pub(crate) source: String,
    start: Spanned<String>,
    member: Option<Spanned<String>>,
    ready: Option<Spanned<String>>,
}

impl System {
    /// Returns the bundled TOML definition of the external system `name`, if there is one. Only `etcd` is bundled.
    pub fn built_in(name: &str) -> Option<&'static str> {
        (name == "etcd").then_some(include_str!("../../../systems/etcd.toml"))
    }

    /// Parses the file that describes a system. `source` is its path, or the name of a built-in system.
    pub fn parse(source: &str, text: &str) -> Result<Self, Mistake> {
        let system: Self = toml::from_str(text).map_err(|error| Mistake::of_toml(text, &error))?;
        system
            .ready
            .iter()
            .chain([&system.start])
            .try_for_each(|command| shell::check(text, command, &OF_NODE))?;
        system.member.iter().try_for_each(|member| shell::check(text, member, &OF_NODE[..5]))?;
        let name = Path::new(source).file_stem().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Self { name, source: source.to_owned(), ..system })
    }

    /// Checks that `action` can be performed on a third-party system.
    ///
    /// Only some actions are supported, because faults can be injected into such a system only with process signals and
    /// a TCP proxy.
    pub(crate) fn accepts(action: &Action) -> Result<(), Invalid> {
        let why = match action {
            Action::Fault(Fault::Partition(_) | Fault::Link(_)) if !cfg!(target_os = "linux") => {
                "the relay between the nodes of other systems needs Linux"
            }
            Action::Fault(Fault::Link(link))
                if !matches!(
                    link.effect,
                    LinkEffect::CUT | LinkEffect::Delay { .. } | LinkEffect::Throttle(_)
                ) =>
            {
                "the links of other systems are streams, which can only be cut, delayed or throttled"
            }
            Action::Fault(Fault::Disk { fault, .. }) if *fault != DiskFault::Ok => {
                "the disks of other systems cannot be made to fail"
            }
            Action::Fault(Fault::Disk { .. }) => "the disks of other systems have no faults to heal",
            Action::Scale(_) | Action::Replace(_) => "the members of other systems cannot be changed",
            Action::Run(_) => "routines run only on the protocols of this program",
            _ => return Ok(()),
        };
        Err(Invalid::new(why))
    }
}

/// The node processes of an external system under test. Each node runs in its own process group.
struct Processes {
    dir: PathBuf,
    /// The command that starts each node.
    commands: BTreeMap<NodeId, String>,
    /// The process, the process group and the input pipe of each running node. Closing the pipe kills the group.
    running: BTreeMap<NodeId, (Child, Pid, Option<ChildStdin>)>,
    relay: Relay,
}

impl Processes {
    fn log(&self, id: NodeId) -> PathBuf {
        self.dir.join(format!("node-{id}.log"))
    }

    fn start(&mut self, id: NodeId) -> Result<(), Error> {
        let failed = |error| Error::io(format!("cannot start node {id}"), &error);
        let log: File = open_log(&self.log(id))?;
        let mut command = Command::new("sh");
        command.args(["-c", WRAPPER, "sh", &self.commands[&id]]).process_group(0).stdin(Stdio::piped());
        let mut child =
            command.stdout(log.try_clone().map_err(failed)?).stderr(log).spawn().map_err(failed)?;
        let group = Pid::from_raw(child.id().expect("it was not waited for") as i32);
        let pipe = child.stdin.take();
        self.relay.register(id, group);
        self.running.insert(id, (child, group, pipe));
        Ok(())
    }
}

impl Control for Processes {
    async fn set_node(&mut self, id: NodeId, fault: NodeFault) -> Result<(), Error> {
        let signal = match fault {
            NodeFault::Start => return self.start(id),
            NodeFault::Kill(KillSignal::Kill) => Signal::SIGKILL,
            NodeFault::Kill(KillSignal::Term) => Signal::SIGTERM,
            NodeFault::Pause => Signal::SIGSTOP,
            NodeFault::Resume => Signal::SIGCONT,
        };
        let Some((child, group, _)) = self.running.get_mut(&id) else { return Ok(()) };
        // The id of the group cannot be reused, because the process that reads the pipe is still in it.
        killpg(*group, signal).map_err(|error| Error::failed(format!("cannot signal node {id}: {error}")))?;
        if let NodeFault::Kill(_) = fault {
            let ended = timeout(STEP_TIMEOUT, child.wait()).await;
            self.running.remove(&id);
            ended
                .map(drop)
                .map_err(|_| Error::failed(format!("node {id} does not end within {STEP_TIMEOUT:?}")))?;
        }
        Ok(())
    }

    async fn set_links(&mut self, links: &LinkConditions) -> Result<(), Error> {
        self.relay.set(links.clone()).await
    }

    fn check(&mut self) -> StepResult {
        let ended =
            self.running.iter_mut().find_map(|(id, (child, ..))| Some((*id, child.try_wait().ok()??)));
        ended.map_or(Ok(()), |(id, status)| {
            let found = format!("node {id} has ended with {status}{}", shell::last_line(&self.log(id)));
            Err(Failure::new("nodes run until they are stopped", found))
        })
    }
}

/// Starts a temporary cluster of an external system such as etcd, runs a scenario against it, and then kills the
/// cluster.
pub(crate) async fn run_system(system: &System, run: &ScenarioRun<'_>) -> Result<(Ended, Keep), RunError> {
    let temp = tempfile::Builder::new().prefix("consensusctl-test-").tempdir();
    let temp = temp.map_err(|error| Error::io("cannot create a temporary directory", &error))?;
    let count = run.scenario.cluster.nodes(consensusctl_core::FaultModel::Crash);
    let ports = free_ports(3 * count as u16)?;
    let addresses: Vec<String> = ports.ports().map(|port| format!("127.0.0.1:{port}")).collect();
    let mut relay = Relay::new();
    let mut nodes = Vec::new();
    for (id, [client, peer, relayed]) in NodeId::up_to(count).zip(addresses.as_chunks().0.iter().cloned()) {
        let dir = temp.path().join(format!("node-{id}"));
        fs::create_dir(&dir).map_err(|error| Error::at("cannot create", &dir, &error))?;
        relay.listen(id, &relayed, &peer).await?;
        nodes.push(
            OF_NODE
                .into_iter()
                .zip([id.to_string(), shell_path(&dir), client, peer, relayed])
                .collect::<Vec<_>>(),
        );
    }
    let member = |node: &Vec<(&str, String)>| {
        system.member.as_ref().map_or_else(|| node[4].1.clone(), |member| shell::fill(member, node))
    };
    let members = nodes.iter().map(member).collect::<Vec<String>>().join(",");
    let for_each = |command| {
        NodeId::up_to(count)
            .zip(&nodes)
            .map(|(id, node)| (id, shell::fill(command, node).replace("{members}", &members)))
            .collect()
    };
    let processes = Processes {
        dir: temp.path().to_owned(),
        commands: for_each(&system.start),
        running: BTreeMap::new(),
        relay,
    };
    let clients: Vec<String> = addresses.iter().step_by(3).cloned().collect();
    let mut cluster = Foreign::new(processes, &clients, &Access::default())?;
    let ended = drive(&mut cluster, &system.ready.as_ref().map_or_default(for_each), run).await;
    for id in NodeId::up_to(count) {
        // It may have ended by itself.
        let _ = cluster.control.set_node(id, NodeFault::Kill(KillSignal::Kill)).await;
    }
    match ended {
        Ok(ended) => Ok((ended, Box::new(|| temp.keep()))),
        Err(RunError::Failed(error)) => {
            let error = Error::failed(format!("{} does not start: {error}", system.name));
            Err(error.hint(format!("the cluster's files are in {}", temp.keep().display())).into())
        }
        Err(interrupted) => Err(interrupted),
    }
}

/// Starts the nodes, and runs the scenario on them. `ready` has the command that tells whether each node is ready, if
/// the system has one.
async fn drive(
    cluster: &mut Foreign<Processes>,
    ready: &BTreeMap<NodeId, String>,
    run: &ScenarioRun<'_>,
) -> Result<Ended, RunError> {
    let start = async {
        let Foreign { control, nodes, .. } = &mut *cluster;
        let began = Instant::now();
        nodes.keys().try_for_each(|id| control.start(*id))?;
        for (id, node) in nodes {
            loop {
                control.check().map_err(|failure| Error::failed(failure.found))?;
                let answer = if let Some(command) = ready.get(id) {
                    shell::run(command).await.map_err(|error| error.message)
                } else {
                    let read =
                        node.client.get(RangeRequest::only_revision(), Consistency::Linearizable).await;
                    read.map(drop).map_err(|error| error.of_read().of_one_node())
                };
                match answer {
                    Ok(()) => break,
                    Err(why) if began.elapsed() > STEP_TIMEOUT => {
                        return Err(Error::failed(format!("node {id} is not ready: {why}")));
                    }
                    Err(_) => sleep(POLL_INTERVAL).await,
                }
            }
        }
        Ok(())
    };
    run.until_interrupted(start).await??;
    let mut clients = cluster.clients(run, String::new(), Access::default());
    let failure = run.drive(cluster, &mut clients).await?;
    let journal = Arc::clone(&clients.journal);
    drop(clients);
    let logs = cluster.nodes.keys().map(|id| cluster.control.log(*id));
    let diagnostics =
        failure.as_ref().map(|_| Diagnostics::collect(logs, None, journal.observations().last_error.clone()));
    Ok(Ended {
        failure,
        history: RecordedRun::of(journal),
        diagnostics,
        outside_the_fault_model: None,
        usage: Usage::default(),
    })
}
