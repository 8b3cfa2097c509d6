//! `consensusctl bench`: its output, whether its figures are consistent, and what it leaves behind. The tests do not
//! check the figures themselves.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use clap::Parser;
use serde_json::Value;

use crate::support::{CommandOutput, Lab, Mode, Running, eventually, is_installed, signal};

/// Options for a short benchmark with few callers.
const BRIEF: &[&str] = &["--seconds", "0.5", "--warm-up", "0.1", "--concurrency", "4", "--output", "json"];

/// A command with its own directory for temporary files, so that the test can see what it leaves behind.
fn command(temp: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_consensusctl"));
    command.args(args).env("TMPDIR", temp).env("CONSENSUSCTL_STATE_DIR", temp.join("state"));
    command.env("NO_COLOR", "1").env_remove("RUST_LOG").stdin(Stdio::null());
    command
}

fn run(temp: &Path, args: &[&str]) -> CommandOutput {
    command(temp, args).output().unwrap().into()
}

#[track_caller]
fn assert_nothing_is_left(temp: &Path) {
    let names = fs::read_dir(temp).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert_eq!(names.filter(|name| name.contains("bench")).collect::<Vec<_>>(), Vec::<String>::new());
    let listing = Command::new("ps").args(["-A", "-o", "args="]).output().unwrap();
    let listing = String::from_utf8_lossy(&listing.stdout).into_owned();
    assert!(!listing.lines().any(|line| line.contains(temp.to_str().unwrap())), "{listing}");
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or_else(|| panic!("not a number: {value}"))
}

#[track_caller]
fn assert_sound(one: &Value) {
    assert!(one["commands"].as_u64().unwrap() > 0 && number(&one["per_second"]) > 0.0, "{one:#}");
    let latency = ["p50", "p90", "p99", "p99_9", "max"].map(|at| number(&one["latency_ms"][at]));
    assert!(latency[0] > 0.0 && latency.is_sorted(), "{one:#}");
    for kind in ["refused", "unknown", "unreachable"] {
        assert!(one["errors"][kind].is_u64(), "{one:#}");
    }
}

#[test]
fn an_attack_is_compared_with_a_control_in_both_roles() {
    let temp = tempfile::tempdir().unwrap();
    let args = ["bench", "attacks", "--attack", "delay:by=10ms"];
    let results = run(temp.path(), &[&args[..], BRIEF].concat()).ok().json();
    let costs = results["attacks"].as_array().unwrap();
    let roles: Vec<_> = costs.iter().map(|cost| cost["role"].as_str().unwrap()).collect();
    assert_eq!(roles, ["primary", "backup"]);
    for cost in costs {
        assert_eq!(cost["attack"], "delay:by=10ms");
        let goodput = number(&cost["attacked"]["per_second"]) / number(&cost["control"]["per_second"]);
        assert!((number(&cost["goodput_ratio"]) - goodput).abs() < 1e-6, "{cost:#}");
        assert!(cost["attacked"]["unplanned_epochs"].is_u64(), "{cost:#}");
    }
    let refused = run(temp.path(), &["bench", "attacks", "--attack", "delay:by=soon"]).stderr;
    assert!(refused.contains("`soon` is not a whole number of ms or s"), "{refused}");
    assert_nothing_is_left(temp.path());
}

#[test]
fn two_protocols_are_measured_side_by_side() {
    let temp = tempfile::tempdir().unwrap();
    let plot = temp.path().join("put.svg");
    let args = ["bench", "put", "--protocol", "raft,pbft", "--in-process", "--rounds", "2"];
    let more = ["--fault", "none,one", "--plot", plot.to_str().unwrap()];
    let results = run(temp.path(), &[&args[..], &more, BRIEF].concat()).ok().json();

    let measurements = results["measurements"].as_array().unwrap();
    let of = |one: &Value| format!("{} {} {}", one["round"], one["protocol"], one["fault"]).replace('"', "");
    let order = ["1 raft none", "1 raft one", "1 pbft none", "1 pbft one", "2 pbft none", "2 pbft one"];
    assert_eq!(measurements.iter().map(of).collect::<Vec<_>>()[..6], order);
    assert_eq!(measurements.len(), 8);
    for one in measurements {
        assert_sound(one);
        let cost = |what: &str| number(&one["per_command"][what]);
        let signs = one["protocol"] == "pbft";
        for what in ["fsyncs", "messages", "message_bytes", "wal_bytes"] {
            assert!(cost(what) > 0.0, "{what}: {one:#}");
        }
        assert_eq!(cost("signatures") > 0.0, signs, "{one:#}");
        assert_eq!(cost("verifications") > 0.0, signs, "{one:#}");
    }
    assert_eq!(results["summary"].as_array().unwrap().len(), 4);
    let ratios = results["ratios"].as_array().unwrap();
    assert_eq!(ratios.len(), 2);
    for ratio in ratios {
        assert_eq!((&ratio["protocol"], &ratio["to"]), (&"pbft".into(), &"raft".into()));
        let spread = ["min", "median", "max"].map(|at| number(&ratio["per_second"][at]));
        assert!(spread[0] > 0.0 && spread.is_sorted(), "{ratio:#}");
    }
    assert!(fs::read_to_string(plot).unwrap().contains("pbft, one node down"));
    assert_nothing_is_left(temp.path());
}

#[test]
fn the_protocols_own_clients_can_be_measured_too() {
    let temp = tempfile::tempdir().unwrap();
    let args =
        ["bench", "get", "--protocol", "raft,pbft", "--in-process", "--rounds", "1", "--api", "client"];
    let results = run(temp.path(), &[&args[..], &["--keys", "20"], BRIEF].concat()).ok().json();
    results["measurements"].as_array().unwrap().iter().for_each(assert_sound);
    assert_eq!(results["load"]["api"], "client");
}

#[test]
fn each_command_of_a_batch_counts() {
    let temp = tempfile::tempdir().unwrap();
    let args =
        ["bench", "put", "--protocol", "raft,pbft", "--in-process", "--rounds", "1", "--api", "client"];
    let results = run(temp.path(), &[&args[..], &["--batch", "7"], BRIEF].concat()).ok().json();
    for one in results["measurements"].as_array().unwrap() {
        assert_sound(one);
        assert_eq!(one["commands"].as_u64().unwrap() % 7, 0, "{one:#}");
    }
}

#[test]
fn raft_is_compared_with_etcd_and_with_a_server_that_only_answers() {
    let temp = tempfile::tempdir().unwrap();
    run(temp.path(), &["bench", "mixed", "--compare", "/no/such/etcd"])
        .fails(1, "error: /no/such/etcd is not installed\nhint: …");
    let systems = if is_installed("etcd", "etcd-server") { "etcd,echo" } else { "echo" };
    let args = ["bench", "mixed", "--compare", systems, "--rounds", "1", "--keys", "20"];
    let output = run(temp.path(), &[&args[..], BRIEF].concat()).ok();
    let results = output.json();
    let measurements = results["measurements"].as_array().unwrap();
    measurements.iter().for_each(assert_sound);
    let names: Vec<&str> = measurements.iter().map(|one| one["protocol"].as_str().unwrap()).collect();
    if is_installed("etcd", "etcd-server") {
        assert_eq!(names, ["etcd", "echo", "raft"]);
        let used = |one: &Value| number(&one["cpu_us"]) > 0.0;
        assert!(used(&measurements[0]) && used(&measurements[2]), "{results:#}");
        assert_eq!(results["ratios"][1]["to"], "etcd");
    } else {
        assert_eq!(names, ["echo", "raft"]);
    }
    assert!(measurements[1]["cpu_us"].is_null(), "the server is part of the load generator: {results:#}");
    assert_nothing_is_left(temp.path());
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a rate is in real time")]
fn calls_can_be_made_at_a_fixed_rate() {
    let temp = tempfile::tempdir().unwrap();
    let args = ["bench", "txn", "--protocol", "raft", "--in-process", "--nodes", "1", "--rounds", "1"];
    let started = Instant::now();
    let results = run(temp.path(), &[&args[..], &["--rate", "40"], BRIEF].concat()).ok().json();
    let one = &results["measurements"][0];
    assert_sound(one);
    // Callers catch up after a stall, so the rate bounds the calls of the whole run, not those of the window.
    assert!(number(&one["commands"]) <= 1.0 + 40.0 * started.elapsed().as_secs_f64(), "{one:#}");
}

#[test]
fn growth_is_measured_at_each_size_over_a_whole_snapshot_cycle() {
    let temp = tempfile::tempdir().unwrap();
    let plot = temp.path().join("growth.svg");
    let args = ["bench", "growth", "--nodes", "1", "--rounds", "1", "--mib", "8,4", "--value-size", "262144"];
    let results =
        run(temp.path(), &[&args[..], BRIEF, &["--plot", plot.to_str().unwrap()]].concat()).ok().json();
    let measurements = results["measurements"].as_array().unwrap();
    assert_eq!(measurements.iter().map(|one| &one["keys"]).collect::<Vec<_>>(), [16, 32]);
    for one in measurements {
        assert_sound(one);
        assert!(number(&one["footprint"]["memory_filled"]) > 1.0, "{one:#}");
    }
    assert!(fs::read_to_string(plot).unwrap().contains("stored MiB"));
    assert_nothing_is_left(temp.path());
}

#[test]
fn the_load_of_kubernetes_has_updates_watches_and_lists() {
    let temp = tempfile::tempdir().unwrap();
    let args = ["bench", "kubernetes", "--rounds", "1", "--keys", "100", "--watchers", "20"];
    let results = run(temp.path(), &[&args[..], BRIEF].concat()).ok().json();
    let one = &results["measurements"][0];
    assert_sound(one);
    assert!(one["changes"].is_object() && one["lists"].is_object(), "{one:#}");
    run(temp.path(), &["bench", "kubernetes", "--endpoints", "127.0.0.1:1"])
        .fails(2, "error: --endpoints has no effect: this benchmark runs on temporary clusters");
}

#[test]
fn a_running_cluster_can_be_measured() {
    let lab = Lab::up(3, Mode::InProcess);
    let of = |args: &[&str]| lab.run(&[&["bench"], args, BRIEF].concat()).ok().json();
    let found = of(&["put"]);
    let [one] = &found["measurements"].as_array().unwrap()[..] else { panic!("{found:#}") };
    assert_sound(one);
    assert_eq!((&one["protocol"], &one["nodes"]), (&"raft".into(), &3.into()));

    // After a stall, a window can close between the answer to a put and its events.
    let one = eventually("three watches get more than two changes for each put", || {
        let one = of(&["put", "--watchers", "3"])["measurements"][0].take();
        assert_sound(&one);
        (number(&one["changes"]["per_second"]) > 2.0 * number(&one["per_second"])).then_some(one)
    });
    assert!(number(&one["changes"]["latency_ms"]["p50"]) > 0.0, "{one:#}");

    let endpoint = lab.address(2);
    let operator = lab.operator();
    let read = ["get", "--serializable", "--endpoints", &endpoint, "--keys", "10"];
    let found = of(&read);
    assert!(
        found["measurements"][0]["per_command"].is_null(),
        "only the operator can read counters: {found:#}"
    );
    let found = of(&[&read[..], &["--cert", operator.to_str().unwrap()]].concat());
    let one = &found["measurements"][0];
    assert_sound(one);
    assert!(number(&one["per_command"]["fsyncs"]) < 0.5, "reads need no fsync: {one:#}");
    lab.run(&["bench", "put", "--cluster", "lab", "--protocol", "raft"])
        .fails(2, "error: --cluster has no effect: this benchmark runs on temporary clusters");
}

#[test]
fn a_recorded_history_passes_although_the_store_has_other_writers() {
    let lab = Lab::up(3, Mode::InProcess);
    let temp = tempfile::tempdir().unwrap();
    let file = temp.path().join("history.jsonl");
    let file = file.to_str().unwrap();
    lab.put("bench/00000000", "earlier");
    for load in [&["mixed"][..], &["txn", "--api", "client"], &["get", "--serializable"]] {
        let mut bench = lab.command(&[&["bench"], load, &["--keys", "5", "--history", file], BRIEF].concat());
        let mut bench = bench.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        while bench.try_wait().unwrap().is_none() {
            lab.put("other", "writer");
        }
        let results = CommandOutput::from(bench.wait_with_output().unwrap()).ok().json();
        let checked = run(temp.path(), &["check", file, "--output", "json"]).ok().json();
        let recorded = &checked["summary"]["operations"];
        let measured = &results["measurements"][0]["commands"];
        assert!(number(recorded) >= number(measured), "{checked:#}");
    }
}

#[test]
fn invalid_options_are_refused() {
    let temp = tempfile::tempdir().unwrap();
    let cases = [
        ("--concurrency 0", "invalid value '0' for '--concurrency <LIST>': must be at least 1"),
        (
            "--concurrency 1000000",
            "invalid value '1000000' for '--concurrency <LIST>': must be at most 8192: a node accepts no more \
             concurrent calls",
        ),
        (
            "--batch 2",
            "--batch 2: etcd's API has no batches\nhint: leave out --batch, or add --api client unless you compare with another system",
        ),
        ("--seconds 0", "invalid value '0' for '--seconds <S>': must be greater than 0"),
        ("--seconds soon", "invalid value 'soon' for '--seconds <S>': must be a number of seconds"),
        (
            "--value-size 2000000",
            "invalid value '2000000' for '--value-size <BYTES>': must be at most 1048576: a request is limited to \
             1.5 MiB, with its key and encoding",
        ),
        ("--cert nope.pem", "--cert has no effect: a cluster on this machine is measured as its operator"),
        (
            "--watchers 2 --value-size 7",
            "--value-size 7: too small to watch\n\
             hint: a watched value contains the time at which it was sent, and needs at least 8 bytes",
        ),
        ("--history h --concurrency 1,2", "--history: a history has one --concurrency"),
        ("--history h --watchers 1", "--history: --watchers cannot be recorded"),
        ("--history h --api client --batch 2", "--history: --batch cannot be recorded"),
        ("--history nowhere/h", "--history: there is no directory nowhere"),
        ("--keys 0", "invalid value '0' for '--keys <N>': 0 is not in 1..=10000000"),
        (
            "--connections 9 --concurrency 8",
            "--connections 9, but there are only 8 callers\n\
             hint: use at most one connection per caller, or more callers: --concurrency 9",
        ),
        ("--protocol raft,paxos", "unknown protocol paxos; known protocols: raft, pbft"),
        (
            "--protocol raft --endpoints 127.0.0.1:1",
            "--endpoints has no effect: this benchmark runs on temporary clusters",
        ),
        (
            "--fault one",
            "the following required arguments were not provided:\n  <--protocol <LIST>|--compare <LIST>>",
        ),
        (
            "--protocol raft,pbft --fault two",
            "invalid value 'two' for '--fault <LIST>'\n  [possible values: none, one]",
        ),
        (
            "--protocol raft,pbft --fault one --nodes 3",
            "--fault one: pbft: a cluster of 3 nodes tolerates no faults; it takes 4 nodes to tolerate one\n\
             hint: without --nodes, each cluster has enough nodes to tolerate one fault",
        ),
        (
            "--protocol raft,pbft --api client --connections 40",
            "--connections 40: replicas remember 32 clients of one key\n\
             hint: use at most 32 with --api client; callers share them without waiting for each other",
        ),
        (
            "--protocol raft,pbft --plot /there/is/nothing/put.svg",
            "--plot: there is no directory /there/is/nothing",
        ),
        (
            "--compare raft",
            "--compare raft: this is a protocol\n\
             hint: name the protocols to compare like this: --protocol raft",
        ),
        (
            "--compare etcd --fault one",
            "--fault one: other systems are measured only without a fault\n\
             hint: leave out --compare, or use --fault none,one",
        ),
        ("--compare echo --watchers 1", "--compare echo: nothing changes there, so it cannot be watched"),
        ("--rate 0", "invalid value '0' for '--rate <CALLS>': must be from 0.1 to 1000000 calls per second"),
        ("--endpoints nowhere", "endpoint \"nowhere\" has no port: write it as host:port"),
    ];
    for (options, error) in cases {
        let args: Vec<&str> = ["bench", "put"].into_iter().chain(options.split(' ')).collect();
        run(temp.path(), &args).fails(2, &format!("error: {error}"));
    }

    let free = consensusctl_cluster::free_ports(1).unwrap();
    let unused = format!("127.0.0.1:{}", free.first());
    let silent = format!(
        "error: no node answers at {unused}\nhint: nodes must be running there, and be reachable from here"
    );
    run(temp.path(), &["bench", "put", "--endpoints", &unused]).fails(5, &silent);
    let state = temp.path().join("state");
    let state = state.display();
    let none = format!(
        "error: no cluster is running (looked in {state})\n\
         hint: start one with: consensusctl cluster up --state-dir {state}; or compare protocols on temporary \
         clusters: consensusctl bench put --protocol raft,pbft"
    );
    run(temp.path(), &["bench", "get"]).fails(5, &none);
}

#[test]
fn ctrl_c_prints_the_results_so_far_and_leaves_nothing_behind() {
    let temp = tempfile::tempdir().unwrap();
    let args = ["bench", "put", "--protocol", "raft", "--in-process", "--rounds", "1000", "--nodes", "1"];
    let mut command = command(temp.path(), &[&args[..], BRIEF].concat());
    let mut child = Running(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
    // The second cluster starts once the first has been measured.
    let mut seen = std::collections::BTreeSet::new();
    eventually("a second cluster is measured", || {
        let entries = fs::read_dir(temp.path()).unwrap().flatten().map(|entry| entry.file_name());
        seen.extend(entries.filter(|name| name.to_string_lossy().contains("consensusctl-bench-")));
        (seen.len() > 1).then_some(())
    });
    signal(child.0.id(), "INT");
    let ended = child.0.wait().unwrap();
    let mut stdout = String::new();
    let mut stderr = String::new();
    std::io::Read::read_to_string(child.0.stdout.as_mut().unwrap(), &mut stdout).unwrap();
    std::io::Read::read_to_string(child.0.stderr.as_mut().unwrap(), &mut stderr).unwrap();
    assert_eq!(ended.code(), Some(1), "{stderr}");
    // A warning about the debug build comes first.
    let error = stderr.lines().last().unwrap_or_default();
    let results: Value = serde_json::from_str(&stdout).unwrap();
    let error: Value = serde_json::from_str(error).unwrap();
    let done = results["measurements"].as_array().unwrap().len();
    let expected =
        format!("interrupted: {done} of 1000 measurements, the last one cut short; nothing is left running");
    assert_eq!(error["error"], expected);
    assert_eq!(results["interrupted"], true);
    assert_sound(&results["measurements"][0]);
    assert_nothing_is_left(temp.path());
}

/// The figures in the manual are the output of its commands, so these commands must be valid.
#[test]
fn the_commands_in_the_documents_are_valid() {
    consensusctl_protocols::register();
    let page = fs::read_to_string("docs/explanation/performance.md").unwrap();
    let commands = page.lines().filter_map(|line| line.strip_prefix("$ "));
    let commands: Vec<&str> = commands.filter(|command| command.starts_with("consensusctl bench")).collect();
    assert_eq!(commands.len(), 6, "three for tables of figures, and three examples: {commands:?}");
    for command in commands {
        let parsed = consensusctl_cli::Cli::try_parse_from(command.split_whitespace());
        assert!(parsed.is_ok(), "{command}: {}", parsed.unwrap_err());
    }
}
