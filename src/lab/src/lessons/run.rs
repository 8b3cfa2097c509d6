//! [`LessonRun`]: carries out a lesson.

use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use consensusctl_cluster::{
    Boot, ClusterDir, Error, FreePorts, LaunchOptions, Result, StateDir, SupervisedCluster, Tether,
    free_ports,
};
use consensusctl_core::NodeId;
use consensusctl_core::text::error_message;
use futures_util::future::join_all;
use serde::Serialize;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::command::{LIAR, LessonCommand, place_of};
use super::lesson::{AnswerSource, ClusterSpec, Lesson, LessonStep, Question};

/// How many clusters of lessons a state directory can hold.
const MAX_CLUSTERS: usize = 20;
/// How long a lesson waits for something to happen. An idle machine needs a few seconds at most.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The exit code of a command that is used wrongly.
const USAGE_EXIT_CODE: i32 = 2;
/// How often a lesson checks a condition that it waits for.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A lesson in progress. Dropping it ends its clusters in the background.
#[derive(Debug)]
pub struct LessonRun {
    lesson: Lesson,
    clusters: Vec<LessonCluster>,
}

/// A command that was carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Ran {
    /// The command line, as one could type it.
    pub command: String,
    /// What the command printed: results, and then messages.
    pub output: String,
    /// Whether the command succeeded.
    pub succeeded: bool,
}

impl LessonRun {
    /// Launches the clusters of `lesson` using the executable `program`. Call [`begin`](Self::begin) to wait until they
    /// are ready.
    pub fn new(lesson: Lesson, program: &Path, state: &StateDir) -> Result<Self> {
        let clusters = lesson.clusters.iter().map(|spec| LessonCluster::launch(spec, program, state));
        Ok(Self { clusters: clusters.collect::<Result<_>>()?, lesson })
    }

    /// Waits until the clusters are ready for the first step.
    pub async fn begin(&mut self) -> Result<()> {
        for (cluster, spec) in self.clusters.iter_mut().zip(&self.lesson.clusters) {
            cluster.prepare(spec).await?;
        }
        Ok(())
    }

    /// Waits until the clusters and their data are gone.
    pub async fn end(self) -> Result<()> {
        join_all(self.clusters.into_iter().map(|cluster| cluster.tether.cut())).await.into_iter().collect()
    }

    /// The lesson that is being carried out.
    pub fn lesson(&self) -> &Lesson {
        &self.lesson
    }

    /// The clusters, in the order of [`Lesson::protocols`].
    pub fn clusters(&self) -> impl Iterator<Item = &ClusterDir> {
        self.clusters.iter().map(|cluster| &cluster.dir)
    }

    /// Runs the commands of a step. Stops at a command that does not do what the lesson says; the error names that
    /// command.
    pub async fn run(&self, step: &LessonStep, on_command: impl FnMut(&Ran)) -> Result<()> {
        self.clusters[self.lesson.cluster_of(step)].run_all(&step.run, on_command).await
    }

    /// The right answer to the question of a step, as text.
    pub async fn answer(&self, step: &LessonStep) -> Result<String> {
        match &step.question {
            Some(Question { answer: Some(answer), .. }) => Ok(answer.clone()),
            Some(Question { from: Some(AnswerSource { run, field }), .. }) => {
                let read = |document: &Value| match document.pointer(field) {
                    None | Some(Value::Null) => Err(format!("`{run}` does not show the answer, {field}")),
                    Some(Value::String(text)) => Ok(text.clone()),
                    Some(value) => Ok(value.to_string()),
                };
                self.clusters[self.lesson.cluster_of(step)].poll(run, read).await
            }
            _ => Err(Error::usage("this step asks nothing")),
        }
    }
}

/// A cluster that exists only for a lesson.
#[derive(Debug)]
struct LessonCluster {
    program: PathBuf,
    dir: ClusterDir,
    tether: Tether,
    /// The address of the proxy that falsifies a node's responses, if the lesson has one. The proxy runs in `tasks`.
    liar: Option<SocketAddr>,
    tasks: JoinSet<()>,
    _ports: FreePorts,
}

impl LessonCluster {
    fn launch(spec: &ClusterSpec, program: &Path, state: &StateDir) -> Result<Self> {
        let ports = free_ports(spec.nodes as u16)?;
        let settings = toml::Table::from_iter([(spec.protocol.clone(), spec.settings.clone().into())]);
        let dir = reserve(state, &settings.to_string())?;
        let options = LaunchOptions {
            protocol: Some(spec.protocol.clone()),
            nodes: Some(spec.nodes),
            port: Some(ports.first()),
            config: Some(dir.lesson()),
            ..LaunchOptions::default()
        };
        let tether = Tether::launch(Boot::new(dir.clone(), options, program.to_owned()))
            // No supervisor has started that would remove the directory.
            .inspect_err(|_| drop(fs::remove_dir_all(dir.path())))?;
        Ok(Self {
            program: program.to_owned(),
            dir,
            tether,
            liar: None,
            tasks: JoinSet::new(),
            _ports: ports,
        })
    }

    async fn prepare(&mut self, spec: &ClusterSpec) -> Result<()> {
        self.tether.served().await?;
        if let Some(liar) = spec.liar.clone() {
            let node = self.addresses().await?.into_iter().find(|(id, _)| *id == liar.node);
            let (_, node) = node.ok_or_else(|| Error::usage(format!("there is no node {}", liar.node)))?;
            let started = liar.start(node, &mut self.tasks).await;
            self.liar = Some(started.map_err(|error| Error::io("cannot start the liar", &error))?);
        }
        self.run_all(&spec.prepare, |_| {}).await
    }

    async fn run_all(&self, commands: &[LessonCommand], mut on_command: impl FnMut(&Ran)) -> Result<()> {
        for LessonCommand { run, fails, may_fail, prints, until, .. } in commands {
            let ran = self.run(run).await?;
            on_command(&ran);
            if ran.succeeded == *fails && !may_fail {
                let what = if *fails { "succeeded, although it should have failed" } else { "failed" };
                return Err(unexpected(format!("`{}` {what}", ran.command)));
            }
            if !ran.output.contains(prints) {
                return Err(unexpected(format!("`{}` did not print `{prints}`", ran.command)));
            }
            if !until.is_empty() {
                self.poll("status", |status| until.iter().try_for_each(|it| it.check(status))).await?;
            }
        }
        Ok(())
    }

    /// Repeats a command until `read` accepts its JSON output.
    async fn poll<T>(
        &self,
        line: &str,
        read: impl Fn(&Value) -> std::result::Result<T, String>,
    ) -> Result<T> {
        let line = format!("{line} --output json");
        let limit = Instant::now() + WAIT_TIMEOUT;
        loop {
            let output = self.run(&line).await?.output;
            // What it prints to standard error follows the document.
            let document = serde_json::Deserializer::from_str(&output).into_iter().next();
            match read(&document.and_then(std::result::Result::ok).unwrap_or_default()) {
                Ok(found) => return Ok(found),
                Err(why) if Instant::now() >= limit => return Err(unexpected(why)),
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn run(&self, line: &str) -> Result<Ran> {
        let line = self.fill_in(line).await?;
        let mut command = tokio::process::Command::new(&self.program);
        command.args(line.split_whitespace()).arg("--state-dir").arg(self.dir.state_dir().path());
        // A client that is told where to go does not choose a cluster.
        if !line.split_whitespace().any(|word| word == "--endpoints") {
            command.args(["--cluster", self.dir.name()]);
        }
        let output = command
            .env_remove("CONSENSUSCTL_CACERT")
            .env_remove("CONSENSUSCTL_CERT")
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output()
            .await
            .map_err(|error| Error::io(format!("cannot run {}", self.program.display()), &error))?;
        // A mistake in a lesson must not pass for the failure that it wants to show.
        if output.status.code() == Some(USAGE_EXIT_CODE) {
            let why = String::from_utf8_lossy(&output.stderr);
            return Err(Error::usage(format!(
                "`{line}` is invalid: {}",
                error_message(&why).unwrap_or(why.trim())
            )));
        }
        Ok(Ran {
            command: format!("consensusctl {line}"),
            // The exit code of `status` is a verdict on the cluster, which a lesson breaks on purpose.
            succeeded: output.status.success() || line.starts_with("status") && !output.stdout.is_empty(),
            output: String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        })
    }

    /// Replaces the `{…}` placeholders in a lesson's command line with the addresses of the nodes that they name.
    async fn fill_in(&self, line: &str) -> Result<String> {
        if !line.contains('{') {
            return Ok(line.to_owned());
        }
        let nodes = self.addresses().await?.into_iter().map(|(id, address)| (place_of(id), address));
        let liar = self.liar.map(|address| (LIAR.to_owned(), address.to_string()));
        Ok(nodes.chain(liar).fold(line.to_owned(), |line, (place, address)| line.replace(&place, &address)))
    }

    async fn addresses(&self) -> Result<Vec<(NodeId, String)>> {
        let info = SupervisedCluster::open(self.dir.clone()).await?.info().await?;
        Ok(info.nodes.into_iter().map(|node| (node.id, node.address)).collect())
    }
}

/// Creates the directory for a cluster with these settings, under a name that no cluster has: `lesson`, or else
/// `lesson-2` and so on.
fn reserve(state: &StateDir, settings: &str) -> Result<ClusterDir> {
    fs::create_dir_all(state.path()).map_err(|error| Error::at("cannot create", state.path(), &error))?;
    for number in 1..=MAX_CLUSTERS {
        let name = if number == 1 { "lesson".to_owned() } else { format!("lesson-{number}") };
        let dir = state.cluster(&name)?;
        match fs::DirBuilder::new()
            .mode(0o700)
            .create(dir.path())
            .and_then(|()| fs::write(dir.lesson(), settings))
        {
            Ok(()) => return Ok(dir),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(Error::at("cannot create", dir.path(), &error)),
        }
    }
    let list = state.command("cluster list");
    let wipe = state.command("cluster down --wipe --cluster NAME");
    Err(Error::failed("too many lessons are in progress")
        .hint(format!("`{list}` shows their clusters; remove one that is down with `{wipe}`")))
}

/// The error for a cluster that has not done what the lesson says.
fn unexpected(what: String) -> Error {
    Error::failed(what).hint("the cluster may need more time on this machine: begin the lesson again")
}
