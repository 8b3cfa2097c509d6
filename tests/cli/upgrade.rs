//! Nodes are upgraded to another binary while clients write.
//!
//! `OLD_CONSENSUSCTL` names the program of an earlier release, which `tests/versions/run` builds. Without it, the nodes
//! are upgraded to the version that they have.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use consensusctl_telemetry::{Version, WireVersions};

use crate::support::{CommandOutput, Lab, Mode};

const NEW: &str = env!("CARGO_BIN_EXE_consensusctl");

fn versions(lab: &Lab) -> Vec<Version> {
    let status = crate::support::eventually("all nodes answer", || {
        Some(lab.status()).filter(|status| status["healthy"] == true)
    });
    status["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|node| serde_json::from_value(node["version"].clone()).unwrap())
        .collect()
}

#[test]
fn versions_are_mixed_under_load_and_no_write_is_lost() {
    let old = std::env::var("OLD_CONSENSUSCTL").unwrap_or_else(|_| NEW.to_owned());
    let printed =
        CommandOutput::from(Command::new(&old).args(["version", "--output", "json"]).output().unwrap());
    let was: Version = serde_json::from_value(printed.ok().json()).unwrap();
    let is = consensusctl_server::version();
    for protocol in ["raft", "pbft"] {
        let lab = Lab::of(protocol, 4, Mode::Processes);
        let up = Command::new(&old).args(lab.up_args(&["--state-dir"])).arg(lab.state_dir()).output();
        CommandOutput::from(up.unwrap()).ok();
        let steps = [
            (NEW, "1,2", [&is, &is, &was, &was]),
            (&*old, "1", [&was, &is, &was, &was]),
            (NEW, "all", [&is; 4]),
        ];
        let mut writes = 0;
        std::thread::scope(|scope| {
            let operator = scope.spawn(|| {
                for (program, nodes, expected) in steps {
                    lab.run(&["cluster", "upgrade", "--rolling", program, nodes]).ok();
                    assert_eq!(versions(&lab).iter().collect::<Vec<_>>(), expected);
                }
            });
            while !operator.is_finished() {
                writes += 1;
                lab.put("a", &writes.to_string());
                assert_eq!(lab.get("a"), writes.to_string());
            }
        });
        lab.wait_until("converged");
        assert_eq!(lab.run(&["kv", "get", "a", "--output", "json"]).ok().json()["version"], writes);
    }
}

#[test]
fn a_program_that_does_not_fit_changes_nothing() {
    let lab = Lab::up(3, Mode::Processes);
    let ours = consensusctl_server::version();
    let pids = lab.pids();
    let upgrade = |name: &str, version: Option<Version>| {
        let program = lab.dir.path().join(name);
        let version = serde_json::to_string(&version).unwrap();
        fs::write(
            &program,
            format!(
                "#!/bin/sh\n[ $1 = version ] && exec echo '{version}'\necho 'error: broken' >&2\nexit 1\n"
            ),
        )
        .unwrap();
        fs::set_permissions(&program, Permissions::from_mode(0o700)).unwrap();
        lab.run(&["cluster", "upgrade", "--rolling", program.to_str().unwrap()])
    };
    upgrade("ancient", None)
        .fails(1, "error: … does not say which versions it speaks; nothing was changed\nhint: …");
    upgrade("format", Some(Version { log_format: 99, ..ours.clone() })).fails(
        1,
        "error: node 1 has log format …, but the new program needs log format 99 …\nhint: move the data: …",
    );
    upgrade("wire", Some(Version { wire: WireVersions { oldest: 98, newest: 99 }, ..ours.clone() }))
        .fails(1, "error: node 1 speaks …, but the new program speaks wire versions 98 to 99; nothing was changed\nhint: …");
    assert_eq!(lab.pids(), pids);
    upgrade("broken", Some(ours.clone())).fails(1, "error: node … failed to start: broken\nhint: …");
    assert_eq!(versions(&lab), vec![ours; 3]);
}
