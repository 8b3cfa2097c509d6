//! [`Shell`]: runs scripts with these lines:
//!
//! | line | meaning |
//! |---|---|
//! | `! COMMAND => TEXT` | the command fails, with this text in its hint |
//! | `$ COMMAND` | it succeeds |
//! | `$ paste N` | the Nth command in the last hint succeeds |
//! | `& COMMAND` | it runs in the background |
//! | `~ COMMAND` | it succeeds eventually |
//! | `= TEXT` | a definition for all later commands |
//! | `? KIND [NODES]` | `doctor` eventually finds this, such as `link-cut 2,3`. A fault must be the only fault |
//! | `$ fix` | the commands in the fix of that finding succeed |
//! | `? healthy` | that finding is eventually gone, and the cluster is healthy |
//! | `? remembered` | the cluster is eventually healthy, while the nodes still remember that finding |
//!
//! `doctor` is a shell function, which a script can define anew.
//!
//! Commands run in a shell, in which `c` is the program, and `$P1` to `$P9` are free ports.

use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::Value;

use super::{CommandOutput, Lab, Mode, eventually};

pub(crate) struct Shell {
    lab: Lab,
    jobs: Vec<Child>,
    definitions: String,
}

impl Shell {
    pub(crate) fn new() -> Self {
        let lab = Lab::new(9, Mode::InProcess);
        std::fs::create_dir(lab.dir.path().join("work")).unwrap();
        for name in ["c", "consensusctl"] {
            symlink(env!("CARGO_BIN_EXE_consensusctl"), lab.dir.path().join(name)).unwrap();
        }
        Self { lab, jobs: Vec::new(), definitions: "doctor() { c doctor \"$@\"; }\n".to_owned() }
    }

    fn command(&self, line: &str) -> Command {
        let mut shell = Command::new("sh");
        let dir = self.lab.dir.path();
        shell
            .args(["-c", &format!("{}{line}", self.definitions)])
            .current_dir(dir.join("work"))
            .stdin(Stdio::null());
        shell.env("PATH", format!("{}:{}", dir.display(), std::env::var("PATH").unwrap()));
        shell.env("CONSENSUSCTL_STATE_DIR", self.lab.state_dir()).env_remove("RUST_LOG");
        shell.envs(self.lab.ports.iter().zip(1..).map(|(port, n)| (format!("P{n}"), port.to_string())));
        shell
    }

    fn run(&self, line: &str) -> CommandOutput {
        self.command(line).output().unwrap().into()
    }

    /// Asks `doctor` until `select` accepts its report. Prints each report that differs from the previous one.
    fn await_report<T>(&self, what: &str, select: impl Fn(&Value, &[Value]) -> Option<T>) -> T {
        let mut previous = String::new();
        eventually(what, || {
            let output = self.run("doctor --output json");
            let report: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
            let findings = report["findings"].as_array().map_or(&[][..], Vec::as_slice);
            let sentences: Vec<&str> = findings.iter().filter_map(|it| it["what"].as_str()).collect();
            let summary = format!("  {}: {}{}", report["health"], sentences.join(" | "), output.stderr);
            if summary != previous {
                println!("{summary}");
                previous = summary;
            }
            select(&report["health"], findings)
        })
    }

    /// Waits for the finding that `expected` describes as `KIND [NODES]`.
    fn await_finding(&self, expected: &str) -> Value {
        let (kind, nodes) = expected.split_once(' ').unwrap_or((expected, ""));
        let nodes: Value = serde_json::from_str(&format!("[{nodes}]")).unwrap();
        self.await_report(expected, |_, findings| {
            let found = findings.iter().find(|it| it["kind"] == kind && it["nodes"] == nodes)?;
            let is_alone = findings.iter().all(|it| it == found || it["severity"] != "fault");
            (is_alone || found["severity"] != "fault").then(|| found.clone())
        })
    }

    fn await_health(&self, finding: &Value, is_remembered: bool) {
        self.await_report("the cluster is healthy", |health, findings| {
            let remains = findings.iter().any(|it| it["kind"] == finding["kind"]);
            (health == "healthy" && remains == is_remembered).then_some(())
        });
    }

    pub(crate) fn follow(mut self, script: &str) {
        let mut hint = String::new();
        let mut finding = Value::Null;
        for line in script.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            println!("{line}");
            match line.split_at(2) {
                ("& ", command) => {
                    self.jobs
                        .push(self.command(command).stdout(Stdio::null()).process_group(0).spawn().unwrap());
                }
                ("= ", text) => self.definitions.extend([text, "\n"]),
                ("~ ", command) => eventually(command, || (self.run(command).code == 0).then_some(())),
                ("! ", case) => {
                    let (command, expected) = case.split_once(" => ").unwrap();
                    let output = self.run(command);
                    hint = output.stderr.lines().filter_map(|line| line.strip_prefix("hint: ")).collect();
                    assert!(output.code != 0 && hint.contains(expected), "{output:#?}");
                }
                ("? ", "healthy") => self.await_health(&finding, false),
                ("? ", "remembered") => self.await_health(&finding, true),
                ("? ", expected) => finding = self.await_finding(expected),
                ("$ ", "fix") => {
                    let commands = finding["fix"].as_str().unwrap().rsplit(": ").next().unwrap();
                    println!("  {commands}");
                    self.run(commands).ok();
                }
                ("$ ", command) => {
                    let pasted = command.strip_prefix("paste ").map(|number| {
                        let rest = hint.split("consensusctl ").nth(number.parse().unwrap()).unwrap();
                        format!("consensusctl {}", rest.split([';', '`']).next().unwrap())
                    });
                    self.run(pasted.as_deref().unwrap_or(command)).ok();
                }
                _ => panic!("the line has no known prefix"),
            }
        }
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        for job in &mut self.jobs {
            // The group includes the commands of a pipeline.
            let _ = killpg(Pid::from_raw(job.id().cast_signed()), Signal::SIGKILL);
            let _ = job.wait();
        }
    }
}
