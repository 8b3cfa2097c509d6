//! The options and the output of `sim`.

mod runs;

use std::process::Command;

use serde_json::Value;

/// Runs `consensusctl sim --trace` for one simulated second, and returns its standard output and standard error.
fn trace(more: &[&str]) -> (String, String) {
    let args = ["sim", "--seed", "1", "--faults", "none", "--time", "1s", "--trace"];
    let output = Command::new(env!("CARGO_BIN_EXE_consensusctl")).args(args).args(more).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    let stdout = text(output.stdout);
    let stderr = text(output.stderr);
    assert!(output.status.success(), "{stderr}");
    (stdout, stderr)
}

fn objects(stdout: &str) -> Vec<Value> {
    stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn a_trace_shows_sent_and_received_messages_and_adversaries() {
    let liar = ["--protocol", "pbft", "--nodes", "4", "--malicious", "2=wrong-digest"];
    let (stdout, stderr) = trace(&liar);
    assert!(stderr.contains("no violation"), "{stderr}");
    for words in
        ["n2 (lies) → n1 Prepare", "n1        ← n2 (lies) Prepare", "n1        → n2 (lies) PrePrepare"]
    {
        assert!(stdout.contains(words), "{words}");
    }
    let (stdout, _) = trace(&[&liar[..], &["--output", "json"]].concat());
    let mut lines = objects(&stdout);
    let result = lines.pop().unwrap();
    assert_eq!((&result["violation"], &result["unknown"]), (&Value::Null, &Value::Null));
    let count = |kind: &str| lines.iter().filter(|line| line["kind"] == kind).count();
    assert!(count("send") >= count("receive") && count("receive") > 100, "{} sent", count("send"));
    assert!(lines.iter().all(|line| line["lies"] == (line["node"] == 2)));
}

#[test]
fn a_trace_can_be_filtered_by_node_and_kind_and_contains_no_debug_output() {
    let only = [
        "--nodes",
        "5",
        "--trace-nodes",
        "1,3",
        "--trace-kinds",
        "AppendEntriesResponse,disk",
        "--output",
        "json",
    ];
    let (stdout, _) = trace(&only);
    let mut lines = objects(&stdout);
    lines.pop();
    assert!(
        lines.iter().any(|line| line["kind"] == "disk") && lines.iter().any(|line| line["kind"] == "send")
    );
    for line in &lines {
        assert!(line["node"] == 1 || line["node"] == 3, "{line}");
        assert!(line["kind"] == "disk" || line["message"] == "AppendEntriesResponse", "{line}");
    }
    let (stdout, _) = trace(&["--nodes", "5"]);
    assert!(stdout.contains("matched up to "));
    for debug in ["Index(", "Some(", "Matched", "Attempt {"] {
        assert!(!stdout.contains(debug), "{debug}");
    }
}

fn sim(args: &[&str]) -> std::process::Output {
    let quick = ["sim", "--faults", "none", "--time", "1s", "--nodes", "1"];
    Command::new(env!("CARGO_BIN_EXE_consensusctl")).args(quick).args(args).output().unwrap()
}

/// Runs `sim --html`, and returns the data of the page and the events of the run's faults, crashes and starts.
fn picture(args: &[&str]) -> (Value, Vec<Value>) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_consensusctl"));
    command.args(["sim", "--trace", "--output", "json", "--html"]).arg(file.path()).args(args);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let page = std::fs::read_to_string(file.path()).unwrap();
    let (_, rest) = page.split_once("id=\"data\">").unwrap();
    let (data, _) = rest.split_once("</script>").unwrap();
    let mut events = objects(&String::from_utf8(output.stdout).unwrap());
    events.retain(|event| ["scheduled", "started"].iter().any(|name| event["type"] == *name));
    (serde_json::from_str(data).unwrap(), events)
}

#[test]
fn a_picture_shows_the_faults_that_happened_when_they_happened() {
    let mut kills = 0;
    for seed in ["42", "43", "44"] {
        let (data, events) = picture(&["--seed", seed, "--nodes", "3", "--time", "12s", "--rate", "10"]);
        let is_injection = |event: &&Value| event["text"].as_str().unwrap().starts_with("✗ #");
        let injections: Vec<&Value> = events.iter().filter(is_injection).collect();
        let bars = data["overview"]["faults"].as_array().unwrap();
        assert_eq!(bars.len(), injections.len(), "seed {seed}");
        for event in injections {
            let number = event["text"].as_str().unwrap().split(' ').nth(1).unwrap();
            let bar = bars
                .iter()
                .find(|bar| bar["text"].as_str().unwrap().starts_with(&format!("{number} ")))
                .unwrap();
            assert_eq!(bar["from_us"], event["at_us"], "seed {seed}: {bar}");
            if ["kill", "power-loss", "torn-writes"].iter().any(|kind| bar["kind"] == *kind) {
                let is_restart = |other: &&Value| {
                    let is_later = other["at_us"].as_u64() > event["at_us"].as_u64();
                    other["type"] == "started" && other["node"] == event["node"] && is_later
                };
                let end = events
                    .iter()
                    .find(is_restart)
                    .map_or(&data["overview"]["length_us"], |start| &start["at_us"]);
                assert_eq!(bar["to_us"], *end, "seed {seed}: {bar}");
                kills += 1;
            }
        }
    }
    assert!(kills > 0);
}

#[test]
fn a_picture_of_a_scenario_has_one_bar_from_a_fault_to_its_healing() {
    let file = tempfile::NamedTempFile::with_suffix(".toml").unwrap();
    std::fs::write(&file, "steps = \"\"\"\npause 2\nwait 1s\nheal\n\"\"\"\n[workload]\nrate = 10").unwrap();
    let (data, events) = picture(&["--scenario", file.path().to_str().unwrap(), "--seed", "1"]);
    let steps: Vec<_> = events.iter().filter(|event| event["type"] == "scheduled").collect();
    let bar = serde_json::json!({
        "kind": "pause", "from_us": steps[0]["at_us"], "to_us": steps[1]["at_us"], "text": data["overview"]["faults"][0]["text"],
    });
    assert_eq!(data["overview"]["faults"], serde_json::json!([bar]));
}

#[test]
fn shards_divide_the_seeds_among_them() {
    let part = |shard| {
        let output = sim(&["--seed", "5", "--seeds", "7", "--shard", shard, "--output", "json"]);
        let summary: Value = serde_json::from_slice(&output.stdout).unwrap();
        (summary["first_seed"].as_u64().unwrap(), summary["runs"].as_u64().unwrap())
    };
    assert_eq!(["0/3", "1/3", "2/3"].map(part), [(5, 2), (7, 2), (9, 3)]);
    for wrong in ["3/3", "0/0", "1", "-1/3", "0/8"] {
        assert_eq!(sim(&["--seeds", "7", "--shard", wrong]).status.code(), Some(2), "{wrong}");
    }
}

#[test]
fn all_runs_of_the_small_cases_pass() {
    for (protocol, deviations) in [("raft", 1), ("pbft", 0)] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_consensusctl"));
        command.args([
            "sim",
            "--protocol",
            protocol,
            "--exhaustive",
            &deviations.to_string(),
            "--output",
            "json",
        ]);
        let output = command.output().unwrap();
        let document: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert!(output.status.success() && document["cases"][1].is_object(), "{document:#}");
        for case in document["cases"].as_array().unwrap() {
            // The scripts do what they say: there is a second leader, who may follow one that lies.
            let leaders = case["leaders"].as_u64().unwrap() + u64::from(case["case"] == "equivocation");
            assert!(case["deviations"] == deviations && leaders > 1 && case["slots"] != 0, "{case:#}");
        }
    }
    assert_eq!(sim(&["--exhaustive", "1", "--seeds", "7"]).status.code(), Some(2));
}

#[test]
fn a_clean_sweep_passes_unless_it_must_reach_all_probes() {
    let stdout = String::from_utf8(sim(&["--seeds", "2"]).stdout).unwrap();
    assert!(
        stdout.contains("  a follower truncates its log\n") && stdout.ends_with("\npassed\n"),
        "{stdout}"
    );
    assert!(!stdout.contains("a replica leaves its view"), "it is a probe of another protocol");
    let strict = sim(&["--seeds", "2", "--require-probes"]);
    assert_eq!(strict.status.code(), Some(4));
    assert!(!String::from_utf8(strict.stdout).unwrap().contains("passed"));
}

#[test]
fn options_that_would_select_nothing_are_reported() {
    let run = |args: &[&str]| {
        let quick = ["sim", "--seed", "1", "--time", "1s", "--nodes", "3"];
        let output =
            Command::new(env!("CARGO_BIN_EXE_consensusctl")).args(quick).args(args).output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    for (args, code, words) in [
        (&["--trace", "--trace-kinds", "sned"][..], 2, "unknown kind `sned`"),
        (&["--trace", "--trace-nodes", "4"], 2, "nodes 1 to 3, but not 4"),
        (&["--faults="], 2, "the list is empty"),
        (&["--faults=stolen-key"], 0, "no fault was injected"),
        (&["--keep", "9999"], 0, "no fault was injected"),
    ] {
        let (status, stderr) = run(args);
        assert!(status == Some(code) && stderr.contains(words), "{args:?}: {status:?} {stderr}");
    }
}

/// Runs `consensusctl sim --link`, and returns its exit code, standard output and standard error.
fn replay(link: &str, more: &[&str]) -> (Option<i32>, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_consensusctl"));
    let output = command.args(["sim", "--link", link]).args(more).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

#[test]
fn a_link_of_the_playground_is_replayed_with_or_without_its_address_and_a_trace() {
    let link = "protocol=pbft&until=3000000&do=1000000:kill+1;1100000:kv+put+colour+green+--node+2";
    let (code, stdout, stderr) = replay(link, &["--output", "json"]);
    assert_eq!(code, Some(0), "{stderr}");
    let digest = objects(&stdout).pop().unwrap()["digest"].as_str().unwrap().to_owned();
    let (code, stdout, stderr) = replay(&format!("https://example.org/playground/#{link}"), &["--trace"]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stderr.contains(&format!("digest {digest}")), "{stderr}");
    assert!(stdout.contains("put colour=green") && stdout.contains("answers command"), "{stdout}");
}

#[test]
fn a_link_fails_on_a_violation_a_mistake_or_another_option_of_a_run() {
    let two_liars = "protocol=pbft&until=3000000&do=1000000:byzantine+set+1+equivocate;1000000:byzantine+set+2+accomplice;\
                     1100000:kv+put+a+b+--node+3;1100000:kv+put+a+c+--node+4";
    for (link, more, expected, words) in [
        (two_liars, &[][..], 3, "outside the fault model"),
        ("do=5:kill+7", &[], 2, "action 1: there is no node 7"),
        ("protocol=paxos", &[], 2, "unknown protocol paxos"),
        ("seed=1", &["--nodes", "3"], 2, "cannot be used with"),
        ("seed=1", &["--seed", "3"], 2, "cannot be used with"),
    ] {
        let (code, _, stderr) = replay(link, more);
        assert_eq!(code, Some(expected), "{link}: {stderr}");
        assert!(stderr.contains(words), "{link}: {stderr}");
    }
}
