//! `status`, `doctor`, the probes and the logs tell the same story, and the fixes that `doctor` names work.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::{Lab, Mode, eventually, http, signal};

fn up(protocol: &'static str, settings: &str) -> Lab {
    let lab = Lab::of(protocol, if protocol == "pbft" { 4 } else { 3 }, Mode::Processes);
    fs::write(lab.config(), format!("{settings}\n{}", fs::read_to_string(lab.config()).unwrap())).unwrap();
    lab.start().ok();
    lab.wait_until("healthy");
    lab
}

#[track_caller]
fn ok(lab: &Lab, line: &str) -> String {
    lab.run(&line.split(' ').collect::<Vec<_>>()).ok().stdout
}

fn finding(lab: &Lab, kind: &str) -> Option<Value> {
    let found = lab.run(&["doctor", "--output", "json"]).json();
    found["findings"].as_array().unwrap().iter().find(|it| it["kind"] == kind).cloned()
}

/// Runs the commands of a finding's fix, and waits until the finding is gone.
#[track_caller]
fn fix(lab: &Lab, found: &Value) {
    for command in found["fix"].as_str().unwrap().split("consensusctl ").skip(1) {
        eventually(command, || {
            (lab.run(&command.trim_end_matches(" && ").split(' ').collect::<Vec<_>>()).code == 0)
                .then_some(())
        });
    }
    let kind = found["kind"].as_str().unwrap();
    eventually(&format!("{kind} is fixed"), || finding(lab, kind).is_none().then_some(()));
}

/// Waits for a log line with all these parts.
#[track_caller]
fn logged(lab: &Lab, id: u64, parts: &[&str]) {
    let has_all = |line: &str| parts.iter().all(|part| line.contains(part));
    eventually(&format!("node {id} logs {parts:?}"), || {
        ok(lab, &format!("logs {id} -n 9999")).lines().any(has_all).then_some(())
    });
}

#[track_caller]
fn probe(lab: &Lab, id: u64, path: &str, code: u16, part: &str) {
    let answer = || http(&lab.address(id), &format!("GET {path}"), &[], "");
    eventually(&format!("{path} is {code}: {part}"), || {
        Some(answer()).filter(|it| it.0 == code && it.1.contains(part))
    });
}

#[test]
fn status_tells_an_outage_from_an_asker_who_cannot_know() {
    let lab = up("pbft", "");
    let verdict = |more: &[&str], expected: Value| {
        eventually(&expected.to_string(), || {
            let output = lab.run(&[&["status", "--output", "json"], more].concat());
            (json!([output.code, output.json()["health"], output.json()["tolerates_more"]]) == expected)
                .then_some(())
        });
    };
    verdict(&[], json!([0, "healthy", 1]));
    let without_keys = lab.dir.path().join("copy.toml");
    fs::copy(lab.node_dir(1).with_file_name("cluster.toml"), &without_keys).unwrap();
    verdict(
        &[
            "--config",
            without_keys.to_str().unwrap(),
            "--state-dir",
            lab.dir.path().join("elsewhere").to_str().unwrap(),
        ],
        json!([4, "unknown", null]),
    );
    ok(&lab, "disk 4 --stall");
    verdict(&[], json!([0, "degraded", 0]));
    probe(&lab, 4, "/readyz", 503, "[-]disk failed: its disk has stalled");
    probe(&lab, 4, "/health", 503, "stalled");
    probe(&lab, 4, "/livez?verbose", 200, "[+]serializable_read ok\nok\n");
    ok(&lab, "kill 3");
    verdict(&[], json!([1, "unavailable", null]));
    assert!(!lab.run(&["wait", "--until", "healthy", "--timeout", "3s"]).stderr.contains("wait longer"));
    ok(&lab, "kill 2");
    probe(&lab, 1, "/health?serializable=true", 200, "true");
    probe(&lab, 1, "/readyz?exclude=linearizable_read", 200, "ok");
    probe(&lab, 1, "/readyz/linearizable_read", 503, "failed");
    fix(&lab, &finding(&lab, "no-quorum").unwrap());
}

#[test]
fn a_setting_of_the_cluster_overrides_the_files() {
    for protocol in ["raft", "pbft"] {
        let lab = up(protocol, "quota_bytes = 1048576");
        let value = "v".repeat(100_000);
        eventually("the store is full", || {
            lab.run(&["kv", "put", "a", &value]).stderr.contains("space exceeded").then_some(())
        });
        probe(&lab, 2, "/health", 503, "ALARM NOSPACE");
        probe(&lab, 2, "/health?exclude=NOSPACE", 200, "true");
        fix(&lab, &eventually("it is found", || finding(&lab, "quota-reached")));
        logged(&lab, 3, &["its file disagrees with the cluster: quota_bytes is 2097152, not 1048576"]);
        ok(&lab, "cluster restart");
        lab.put("a", &value);
        ok(&lab, "config set keep_revisions 1 --timeout 60s");
        eventually("it is compacted", || {
            lab.run(&["kv", "get", "a", "--revision", "3"]).stderr.contains("compacted").then_some(())
        });
        lab.run(&["config", "set", "quota_bytes", "1"])
            .fails(2, "error: quota_bytes must be a whole number from 1048576 …");
    }
}

#[test]
fn logs_name_keys_and_users_but_a_bundle_does_not() {
    for (protocol, format) in [("raft", "text"), ("pbft", "json")] {
        let lab = up(protocol, &format!("log_format = \"{format}\"\nslow_request_ms = 5"));
        ok(&lab, "disk all --slow 10ms");
        ok(&lab, &format!("kv put private/key private-value --timeout 60s --endpoints {}", lab.address(1)));
        logged(&lab, 1, &["slow request: put", "private/key", "127.0.0.1"]);
        let password = lab.dir.path().join("password");
        fs::write(&password, "private-password").unwrap();
        assert!(
            lab.command(&["user", "add", "root", "--timeout", "60s"])
                .stdin(fs::File::open(password).unwrap())
                .status()
                .unwrap()
                .success()
        );
        ok(&lab, "auth enable --timeout 60s");
        ok(&lab, "role add private-role --user root:private-password --timeout 60s");
        logged(&lab, 2, &["executed: add the role private-role", "root"]);
        assert_ne!(lab.run(&["config", "set", "keep_minutes", "1", "--user", "root:wrong"]).code, 0);
        eventually("the login is logged", || ok(&lab, "logs").contains("failed login").then_some(()));
        let logs = ok(&lab, "logs -n 9999");
        assert!(!logs.contains("private-value") && !logs.contains("private-password"));

        let bundle = lab.dir.path().join("report.tar.gz");
        lab.run(&["doctor", "--bundle", bundle.to_str().unwrap()]);
        let text =
            String::from_utf8(Command::new("tar").arg("-xzOf").arg(bundle).output().unwrap().stdout).unwrap();
        assert!(text.contains("node 1 starts") && text.contains("measurements"), "{text}");
        assert!(
            ["private/key", "\"private/", "private-", "PRIVATE"].iter().all(|secret| !text.contains(secret)),
            "{text}"
        );
    }
}

#[test]
fn sighup_reloads_and_sigterm_hands_over() {
    let lab = up("raft", "log_file_max_bytes = 100000");
    let file = lab.node_dir(1).with_file_name("cluster.toml");
    let pid = lab.pids()[0];
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.replace("log = \"info\"", "log = \"a=b=c\"")).unwrap();
    signal(pid, "HUP");
    logged(&lab, 1, &["keeps its settings"]);
    fs::write(&file, text.replace("request_timeout_ms = ", "request_timeout_ms = 1")).unwrap();
    signal(pid, "HUP");
    logged(&lab, 1, &["only with a restart: request_timeout_ms"]);
    ok(&lab, "cluster restart 2");
    assert_eq!(eventually("it differs", || finding(&lab, "settings-differ"))["nodes"], json!([2]));
    fs::write(&file, text.replace("log = \"info\"", "log = \"debug,h2=trace\"")).unwrap();
    signal(pid, "HUP");
    eventually("the log is rotated", || file.with_file_name("node-1.log.1").exists().then_some(()));

    for lab in [up("raft", ""), up("pbft", "")] {
        eventually("a leader hands over", || {
            ok(&lab, "heal");
            lab.wait_until("ready");
            lab.run(&["kill", "leader", "--signal", "term"]);
            ok(&lab, "logs").contains("transferred its leadership").then_some(())
        });
    }
}

#[test]
fn doctor_examines_the_directory_of_a_stopped_node() {
    let lab = up("raft", "");
    let dir = lab.node_dir(1);
    let doctor = || lab.run(&["doctor", "--data-dir", dir.to_str().unwrap()]);
    doctor().fails(1, "error: … is in use by a running node\nhint: …");
    ok(&lab, "kill 1");
    assert!(doctor().stdout.contains(": sound: "));
    fs::write(dir.join("boots"), "rot").unwrap();
    let damaged = doctor();
    assert!(damaged.code == 1 && damaged.stdout.contains("member recover 1"), "{damaged:#?}");
}
