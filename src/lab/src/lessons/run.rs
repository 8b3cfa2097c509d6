//! [`LessonRun`]: carries out a lesson.

use std::path::PathBuf;
use std::process::Stdio;
use std::{fs, io};

use consensusctl_cluster::{Cluster, ClusterDir, Error, Result, StateDir, free_ports, remove};
use consensusctl_core::text::counted;
use serde::Serialize;
use tokio::process::Command;

use super::lesson::{Answer, Lesson, Question, Step, place_of};

/// How many lessons can be carried out at once.
const MAX: usize = 20;

/// A lesson in progress, with its cluster.
#[derive(Clone, Debug)]
pub struct LessonRun {
    program: PathBuf,
    dir: ClusterDir,
}

/// A command that was carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Ran {
    /// The command line, as one could type it.
    pub command: String,
    /// What it printed: results, and then messages.
    pub output: String,
    /// Whether it succeeded.
    pub succeeded: bool,
}

impl LessonRun {
    /// A lesson run whose cluster does not exist yet. It gets a name that no cluster has: `lesson`, or else `lesson-2`
    /// and so on. Lessons are carried out with this program.
    pub fn new(program: PathBuf, state: &StateDir) -> Result<Self> {
        fs::create_dir_all(state.path())
            .map_err(|error| Error::io(format!("cannot create {}", state.path().display()), &error))?;
        for number in 1..=MAX {
            let name = if number == 1 { "lesson".to_owned() } else { format!("lesson-{number}") };
            let dir = state.cluster(&name)?;
            let reserved = fs::create_dir(dir.path()).and_then(|()| fs::write(dir.lesson(), ""));
            match reserved {
                Ok(()) => return Ok(Self { program, dir }),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => {
                    return Err(Error::io(format!("cannot create {}", dir.path().display()), &error));
                }
            }
        }
        Err(Error::failed("too many lessons are in progress")
            .hint(format!("`{}` shows their clusters", state.command("cluster list"))))
    }

    /// The lesson run that owns this cluster. Fails if the cluster belongs to no lesson.
    pub fn find(program: PathBuf, dir: ClusterDir) -> Result<Self> {
        if dir.lesson().exists() {
            Ok(Self { program, dir })
        } else {
            Err(Error::usage(format!("the lesson with the cluster {} has ended", dir.name())))
        }
    }

    /// The lesson's cluster.
    pub fn cluster(&self) -> &ClusterDir {
        &self.dir
    }

    /// Starts the cluster.
    pub async fn begin(&self, lesson: &Lesson) -> Result<()> {
        let ports = free_ports(lesson.nodes as u16)?;
        let (nodes, port) = (lesson.nodes.to_string(), ports.first().to_string());
        self.must(&["cluster", "up", "--protocol", &lesson.protocol, "--nodes", &nodes, "--port", &port])
            .await
    }

    /// Removes the cluster and its data.
    pub async fn end(&self) -> Result<()> {
        if self.dir.config().exists() {
            self.must(&["cluster", "down", "--wipe"]).await
        } else {
            remove(&self.dir).await
        }
    }

    async fn must(&self, words: &[&str]) -> Result<()> {
        let ran = self.run_words(words, &[]).await?;
        let why = ran.output.trim();
        if ran.succeeded { Ok(()) } else { Err(Error::failed(why.strip_prefix("error: ").unwrap_or(why))) }
    }

    /// Runs the commands of a step. Stops at one that fails, unless it may. The error says which one did not do what
    /// the lesson expects.
    pub async fn run(&self, step: &Step, mut on_command: impl FnMut(&Ran)) -> Result<()> {
        for (number, command) in step.run.iter().enumerate() {
            let ran = self.run_words(&self.words(command).await?, &[]).await?;
            on_command(&ran);
            let should_fail = step.fails && number + 1 == step.run.len();
            if ran.succeeded == should_fail && !step.may_fail {
                let what = if should_fail { "succeeded, although it should have failed" } else { "failed" };
                return Err(Error::failed(format!("`{}` {what}", ran.command))
                    .hint("the cluster may need more time on this machine: begin the lesson again"));
            }
        }
        Ok(())
    }

    /// The right answer to a question.
    pub async fn answer(&self, question: &Question) -> Result<String> {
        match (&question.answer, &question.from) {
            (Some(choice), _) => Ok(choice.clone()),
            (None, Some(Answer { run, field })) => {
                let ran = self.run_words(&self.words(run).await?, &["--output", "json"]).await?;
                // What it prints to standard error follows the document.
                let mut documents =
                    serde_json::Deserializer::from_str(&ran.output).into_iter::<serde_json::Value>();
                let document = documents.next().and_then(std::result::Result::ok).unwrap_or_default();
                match document.pointer(field) {
                    Some(serde_json::Value::String(text)) => Ok(text.clone()),
                    Some(value) if !value.is_null() => Ok(value.to_string()),
                    _ => Err(Error::failed(format!(
                        "`{run}` did not show the answer, {field}: {}",
                        ran.output.trim()
                    ))),
                }
            }
            (None, None) => Err(Error::failed("the question has no answer")),
        }
    }

    /// The words of a command, with the addresses of the nodes that it names.
    async fn words(&self, command: &str) -> Result<Vec<String>> {
        let mut command = command.to_owned();
        if command.contains("{node ") {
            let info = Cluster::open(self.dir.clone()).await?.info().await?;
            for node in info.nodes {
                command = command.replace(&place_of(node.id as usize), &node.address);
            }
        }
        Ok(command.split_whitespace().map(str::to_owned).collect())
    }

    async fn run_words(&self, words: &[impl AsRef<str>], more: &[&str]) -> Result<Ran> {
        let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
        // A client that is told where to go does not choose a cluster.
        let is_told = words.contains(&"--endpoints");
        let name = if is_told { &[][..] } else { &["--cluster", self.dir.name()] };
        let output = Command::new(&self.program)
            .args(&words)
            .args(name)
            .args(more)
            .arg("--state-dir")
            .arg(self.dir.state_dir().path())
            .env_remove("CONSENSUSCTL_CACERT")
            .env_remove("CONSENSUSCTL_CERT")
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output()
            .await
            .map_err(|error| Error::io(format!("cannot run {}", self.program.display()), &error))?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ok(Ran {
            command: format!("consensusctl {}", words.join(" ")),
            output: text(&output.stdout) + &text(&output.stderr),
            // The exit code of `status` is a verdict on the cluster, which a lesson breaks on purpose.
            succeeded: output.status.success()
                || words.first() == Some(&"status") && !output.stdout.is_empty(),
        })
    }
}

impl Lesson {
    /// Its length for display, such as `5 steps`.
    pub fn length(&self) -> String {
        counted(self.steps.len() as u64, "step", "steps")
    }
}
