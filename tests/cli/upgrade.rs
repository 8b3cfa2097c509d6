//! Nodes are upgraded to another binary, and downgraded again, while clients write.
//!
//! `OLD_CONSENSUSCTL` and `NEW_CONSENSUSCTL` name the two programs; `tests/versions/run` builds one of them. The default
//! for both is the program of this checkout.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::{Duration, Instant};

use consensusctl_check::{CallOutcome, Consistency, Invocation, Limits, Recorder, Verdict, check};
use consensusctl_client::Options;
use consensusctl_cluster::{Connector, StateDir};
use consensusctl_kv::{Op, PutRequest, RangeRequest, Response};
use consensusctl_telemetry::{Version, WireVersions};
use futures_util::future::join_all;

use crate::support::{CommandOutput, Lab, Mode, TIMEOUT};

/// How many clients share the key.
const CLIENTS: u64 = 4;
/// The pause after a client's read, which leaves processor time to the nodes that restart.
const PAUSE: Duration = Duration::from_millis(20);

/// A build of consensusctl.
struct Program {
    path: String,
    version: Version,
}

impl Program {
    fn named_by(variable: &str) -> Self {
        let path = std::env::var(variable).unwrap_or_else(|_| env!("CARGO_BIN_EXE_consensusctl").to_owned());
        let printed = Command::new(&path).args(["version", "--output", "json"]).output().unwrap();
        let version = serde_json::from_value(CommandOutput::from(printed).ok().json()).unwrap();
        Self { path, version }
    }
}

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

/// Lets several clients write and read one key until `is_over`. Every call must succeed, and the history must be
/// linearizable.
#[expect(clippy::disallowed_methods, reason = "a history is in real time")]
async fn run_checked_load(lab: &Lab, is_over: impl Fn() -> bool) {
    let dir = StateDir::new(Some(lab.state_dir())).unwrap().cluster(&lab.name).unwrap();
    let connector = Connector::to_local(&dir).unwrap();
    let recorder = Recorder::default();
    let began = Instant::now();
    let now = || began.elapsed().as_micros() as u64;
    let run_client = async |id: u64| {
        let invoke = |op| {
            let call = Invocation { client: id, session: None, op, consistency: Consistency::Linearizable };
            recorder.invoke(now(), call)
        };
        let options = Options { timeout: TIMEOUT, ..Options::default() };
        let client = connector.connect(options).await.unwrap();
        while !is_over() {
            let value = format!("{id} at {}", now()).into();
            let put = PutRequest { key: "a".into(), value, prev_kv: true, ..PutRequest::default() };
            let ticket = invoke(Op::Put(put.clone()));
            let written = client.put(put).await.unwrap();
            recorder.complete(now(), ticket, None, CallOutcome::Ok(Response::Put(written)));

            let range = RangeRequest { key: "a".into(), ..RangeRequest::default() };
            let ticket = invoke(Op::Range(range.clone()));
            let read = client.get(range, consensusctl_client::Consistency::Linearizable).await.unwrap();
            recorder.complete(now(), ticket, None, CallOutcome::Ok(Response::Range(read)));
            tokio::time::sleep(PAUSE).await;
        }
    };
    join_all((1..=CLIENTS).map(run_client)).await;
    let history = recorder.finish();
    let verdict = check(&history, &Limits::steps(u64::MAX));
    assert!(matches!(&verdict, Verdict::Passed(summary) if summary.operations > 0), "{verdict:?}");
    let latencies = history.operations.iter().filter_map(|call| Some(call.completed? - call.invoked));
    let slowest = Duration::from_micros(latencies.max().unwrap());
    println!("all {} calls succeeded, the slowest in {slowest:.1?}", history.operations.len());
}

fn upgrade_and_downgrade_under_load(protocol: &'static str) {
    let old = Program::named_by("OLD_CONSENSUSCTL");
    let new = Program::named_by("NEW_CONSENSUSCTL");
    let lab = Lab::of(protocol, 4, Mode::Processes);
    let up = Command::new(&old.path).args(lab.up_args(&["--state-dir"])).arg(lab.state_dir()).output();
    CommandOutput::from(up.unwrap()).ok();
    // A quorum is three nodes, so after the first step, each quorum includes both versions.
    let steps = [(&new, "1,2", [&new, &new, &old, &old]), (&new, "3,4", [&new; 4]), (&old, "all", [&old; 4])];
    std::thread::scope(|scope| {
        let operator = scope.spawn(|| {
            for (program, nodes, expected) in steps {
                lab.run(&["cluster", "upgrade", "--rolling", &program.path, nodes]).ok();
                assert_eq!(versions(&lab), expected.map(|program| program.version.clone()));
            }
        });
        let load = run_checked_load(&lab, || operator.is_finished());
        tokio::runtime::Runtime::new().unwrap().block_on(load);
    });
    lab.wait_until("converged");
}

#[test]
fn raft_is_upgraded_and_downgraded_under_load_and_no_write_fails() {
    upgrade_and_downgrade_under_load("raft");
}

#[test]
fn pbft_is_upgraded_and_downgraded_under_load_and_no_write_fails() {
    upgrade_and_downgrade_under_load("pbft");
}

#[test]
fn the_patch_for_the_next_wire_version_still_applies() {
    let mut patch = Command::new("patch");
    patch.args(["-p1", "--dry-run", "--force", "-i", "tests/versions/next.patch"]);
    let tried = patch.current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    CommandOutput::from(tried).ok();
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
