//! Commands in hints can be pasted into a shell: they are valid, and apply to the cluster that the message is about.

mod scripts;
mod sources;

use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::support::{CommandOutput, Lab, Mode};

/// A lab whose state directory is given only on the command line, and whose name contains a space, so that it needs
/// quotes in a shell.
struct ShellLab {
    lab: Lab,
}

impl ShellLab {
    fn new() -> Self {
        Self { lab: Lab::of("pbft", 4, Mode::InProcess) }
    }

    fn state(&self) -> PathBuf {
        self.lab.dir.path().join("my clusters")
    }

    fn prepared(&self, mut command: Command) -> Command {
        command.env_remove("CONSENSUSCTL_STATE_DIR").env_remove("XDG_STATE_HOME");
        command.env("HOME", self.lab.dir.path().join("home")).stdin(Stdio::null());
        command
    }

    fn run(&self, args: &[&str]) -> CommandOutput {
        let mut command = self.prepared(Command::new(env!("CARGO_BIN_EXE_consensusctl")));
        command.args(args).arg("--state-dir").arg(self.state()).output().unwrap().into()
    }

    /// Runs a command that must fail, and returns the commands in its hint.
    #[track_caller]
    fn hints(&self, code: i32, args: &[&str]) -> Vec<String> {
        let output = self.run(args);
        assert_eq!(output.code, code, "{args:?}: {output:#?}");
        let hint = output.stderr.lines().find_map(|line| line.strip_prefix("hint: "));
        let parts = hint.unwrap_or_else(|| panic!("no hint: {output:#?}")).split("consensusctl ").skip(1);
        let mut commands: Vec<String> = Vec::new();
        for part in parts {
            commands.push(format!("consensusctl {}", part.split([';', '`']).next().unwrap()));
        }
        assert!(!commands.is_empty(), "{args:?} names no command: {output:#?}");
        commands
    }

    /// Runs a command that must fail, and returns the only command in its hint.
    #[track_caller]
    fn hint(&self, code: i32, args: &[&str]) -> String {
        let hints = self.hints(code, args);
        assert_eq!(hints.len(), 1, "{hints:?}");
        hints.into_iter().next().unwrap()
    }

    /// Runs a command in a shell, as if it were pasted there.
    #[track_caller]
    fn paste(&self, line: &str, wanted: &str) {
        assert!(line.starts_with(&format!("consensusctl {wanted}")), "{line}");
        let program = env!("CARGO_BIN_EXE_consensusctl");
        let script = format!("consensusctl() {{ '{program}' \"$@\"; }}; {line}");
        let mut shell = self.prepared(Command::new("sh"));
        let output: CommandOutput = shell.args(["-c", &script]).output().unwrap().into();
        assert_eq!(output.code, 0, "{line}: {output:#?}");
    }
}

impl Drop for ShellLab {
    fn drop(&mut self) {
        self.run(&["cluster", "down", "--wipe"]);
    }
}

#[test]
fn commands_in_hints_can_be_pasted() {
    let lab = ShellLab::new();
    let config = lab.lab.config();
    lab.run(&["cluster", "up", "--in-process", "--config", config.to_str().unwrap()]).ok();
    lab.run(&["cluster", "down"]).ok();
    lab.paste(&lab.hint(5, &["status"]), "cluster up");
    lab.paste(&lab.hint(1, &["wait", "--until", "applied>=1000000", "--timeout", "1ms"]), "doctor");
    lab.paste(&lab.hint(1, &["evidence", "show", "nothing"]), "evidence list");

    lab.run(&["pause", "2"]).ok();
    lab.paste(&lab.hint(1, &["byzantine", "set", "2", "silent"]), "resume 2");
    lab.run(&["kill", "3,4"]).ok();
    lab.paste(&lab.hint(1, &["pause", "3"]), "cluster restart 3");
    lab.run(&["kill", "all"]).ok();
    let wait = lab.hint(1, &["kill", "primary"]);
    let helps = lab.hints(5, &["kv", "get", "a", "--timeout", "100ms"]);
    assert_eq!(helps.len(), 2, "{helps:?}");
    lab.paste(&helps[1], "cluster restart");
    lab.paste(&wait, "wait --until primary");
    lab.paste(&helps[0], "status");

    lab.paste(&lab.hint(1, &["wal", "clean"]), "cluster down");
    // The hint repeats the command, with the option that makes it work.
    let other = lab.lab.dir.path().join("other file.toml");
    std::fs::write(&other, std::fs::read_to_string(&config).unwrap().replace("pbft", "raft")).unwrap();
    let fresh = lab.hint(1, &["cluster", "up", "--cluster", "lab", "--config", other.to_str().unwrap()]);
    lab.paste(&fresh, "cluster up --fresh --config");
    let list = lab.run(&["cluster", "list", "--output", "json"]).ok().json();
    assert_eq!((&list[0]["protocol"], &list[0]["state"]), (&"raft".into(), &"running".into()), "{list:#}");
}
