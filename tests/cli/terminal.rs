//! What commands do differently on a terminal, and when it is closed.

use std::fs;
use std::io::Write as _;
use std::process::{Command, Stdio};

use crate::support::{CommandOutput, Lab, Mode, Running, eventually, files, is_installed, signal};

/// Runs a command on a terminal on which `answer` is typed.
fn on_terminal(lab: &Lab, line: &str, answer: &str) -> CommandOutput {
    let mut script = Command::new("script");
    script.args(["-qec", &format!("'{}' {line}", env!("CARGO_BIN_EXE_consensusctl")), "/dev/null"]);
    script.env("CONSENSUSCTL_STATE_DIR", lab.state_dir()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut script = script.spawn().unwrap();
    script.stdin.as_mut().unwrap().write_all(answer.as_bytes()).unwrap();
    script.wait_with_output().unwrap().into()
}

#[test]
fn data_is_destroyed_only_after_a_yes_and_stray_files_stay() {
    if !cfg!(target_os = "linux") || !is_installed("script", "bsdutils") {
        return;
    }
    let lab = Lab::up(2, Mode::Processes);
    let refuse = |line: &str, listed: &str| {
        let output = on_terminal(&lab, line, "\n");
        let is_refused = output.code == 1 && output.stdout.contains("cancelled");
        assert!(is_refused && output.stdout.contains(listed), "{line}: {output:#?}");
    };
    assert!(
        on_terminal(&lab, "kv put colour green --timeout 60s", "").ok().stdout.contains("OK (revision 2)")
    );
    refuse("kv del --prefix c --timeout 60s", "colour");
    refuse("kv compact", "history");
    refuse("member remove 2 --force", "node-2");
    refuse("cluster down --wipe", "the cluster lab");
    on_terminal(&lab, "cluster down", "").ok();
    refuse("cluster up --fresh --name lab", "the cluster lab");
    refuse("wal clean", "node-1");
    lab.start().ok();
    assert_eq!(lab.get("colour"), "green");

    lab.run(&["cluster", "down"]).ok();
    let stray = ["node-1/.DS_Store", "node-2/lost+found/7", "node-2/wal/.nfs01", "node-77/mine", "node-9"];
    let stray = stray.map(|name| lab.state_dir().join("lab").join(name));
    for file in &stray {
        fs::create_dir_all(file.parent().unwrap()).and_then(|()| fs::write(file, "")).unwrap();
    }
    on_terminal(&lab, "wal clean", "y\n").ok();
    lab.start().ok();
    lab.run(&["kv", "get", "colour", "--timeout", "60s"]).fails(1, "error: key not found: \"colour\"");
    on_terminal(&lab, "cluster down --wipe --yes", "").ok();
    assert_eq!(files(&lab.state_dir()), stray);
}

#[test]
fn a_hangup_leaves_no_temporary_cluster() {
    let lab = Lab::new(1, Mode::Processes);
    // The tests themselves may run under `nohup`.
    let mut bench = Command::new("perl");
    bench.args(["-e", "$SIG{HUP} = 'DEFAULT'; exec @ARGV", env!("CARGO_BIN_EXE_consensusctl")]);
    bench.args("bench put --protocol raft --nodes 1 --rate 10 --seconds 600".split(' '));
    let mut bench = Running(bench.env("TMPDIR", lab.dir.path()).spawn().unwrap());
    eventually("a supervisor and its node run", || (lab.processes().len() >= 2).then_some(()));
    signal(bench.0.id(), "HUP");
    eventually("the command ends", || bench.0.try_wait().unwrap());
    assert_eq!((lab.processes(), files(lab.dir.path())), (vec![], vec![lab.config()]));
}
