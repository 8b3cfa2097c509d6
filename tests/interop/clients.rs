//! Client libraries for etcd work with a cluster, and pass the tests that they come with.
//!
//! `tests/clients/install` installs the libraries. Tests of a library that is not installed are skipped.

use std::path::PathBuf;
use std::process::Command;

use crate::support::{Gateway, Lab, Mode, is_installed};

/// The tests of the Python library `etcd3` that are left out, in pytest's syntax. They read a snapshot with `etcdctl`,
/// expect a cluster that was started with a certain tool or on a fixed port, or fail with etcd, too.
const LEFT_OUT: &str = "not TestAlarms and not test_snapshot and not test_member_list and not serializable and not \
                        (TestClient and test_compact) and not user_pwd_auth";

/// Runs the tests for alarms, which connect to the default port.
const ALARMS: &str = "import functools, os, sys, etcd3, pytest
etcd3.client = functools.partial(etcd3.client, port=int(os.environ['PORT']))
sys.exit(pytest.main(['-q', '-k', 'TestAlarms', 'tests/test_etcd3.py']))";

/// A file of the installed libraries. `None` if they are not installed.
pub(crate) fn installed(file: &str) -> Option<PathBuf> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("target/clients").join(file);
    crate::support::has_tool(path.exists(), "a client library", "run tests/clients/install").then_some(path)
}

/// Runs a program that must succeed.
fn run(command: &mut Command) {
    let output = command.output().unwrap();
    let text = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    assert!(output.status.success(), "{command:?}\n{}", text.concat());
}

#[test]
fn the_python_library_passes_its_own_tests() {
    let (Some(python), Some(sources)) = (installed("python/bin/python"), installed("etcd3-0.12.0")) else {
        return;
    };
    if !is_installed("etcdctl", "etcd-client") {
        return;
    }
    let lab = Lab::up(3, Mode::Processes);
    run(Command::new(&python)
        .args(["-m", "pytest", "-q", "--hypothesis-seed=1", "-k", LEFT_OUT, "tests/test_etcd3.py"])
        .env("PYTHON_ETCD_HTTP_URL", format!("http://127.0.0.1:{}", lab.ports[0]))
        .env("TEST_ETCD_VERSION", "v3.4.0")
        .current_dir(&sources));
    let port = lab.ports[0].to_string();
    run(Command::new(&python).args(["-c", ALARMS]).env("PORT", port).current_dir(&sources));
}

/// This library uses JSON over HTTP.
#[test]
fn the_python_library_for_http_passes_its_own_tests() {
    let Some(python) = installed("python/bin/python") else { return };
    let lab = Lab::up(3, Mode::Processes);
    run(Command::new(python)
        .args(["-m", "pytest", "-q", "--pyargs", "etcd3gw.tests.test_etcd3gw"])
        .env("TOOZ_TEST_HTTP_URL", format!("http://127.0.0.1:{}", lab.ports[0]))
        .env("TOOZ_TEST_ETCD_PORT", lab.ports[0].to_string()));
}

#[test]
fn the_npm_library_works_with_nodes_and_gateways() {
    let Some(modules) = installed("node_modules") else { return };
    let with = |endpoints: &[String]| {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/etcd3.js");
        run(Command::new("node").arg(script).args(endpoints).env("NODE_PATH", &modules));
    };
    let lab = Lab::up(3, Mode::Processes);
    with(&lab.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>());
    let replicas = Lab::of("pbft", 4, Mode::InProcess);
    replicas.start_with(&["--malicious", "1=equivocate"]).ok();
    with(&[Gateway::start(&replicas, &[]).address.clone()]);
}
