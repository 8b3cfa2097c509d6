//! Lessons on real clusters: the clusters do what the lessons say, answers are judged, and nothing outlives a lesson.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::Stdio;

use clap::Parser as _;
use consensusctl_cli::Cli;
use consensusctl_lab::lessons::built_in;
use serde_json::{Value, json};

use crate::support::{CommandOutput, Lab, Mode, eventually, http, signal};

const LESSON: &str = r#"
    title = "One node"
    summary = "It leads itself."
    cluster = [{ protocol = "raft", nodes = 1 }]
    [[step]]
    say = "Look."
    run = ["kv put a b", { run = "kv get a", prints = "b" }]
    [step.question]
    ask = "Which node leads?"
    from = { run = "status", field = "/leader" }
    because = "There is no other."
"#;

fn write(lab: &Lab, name: &str, text: &str) -> String {
    let file = lab.dir.path().join(name);
    std::fs::write(&file, text).unwrap();
    file.display().to_string()
}

fn has_lesson(lab: &Lab) -> bool {
    ["lesson", "lesson-2"].iter().any(|name| lab.state_dir().join(name).exists())
}

/// Runs all lessons. A lesson fails unless its commands behave as it says, and their results rule out every wrong
/// answer to its questions.
#[test]
fn all_lessons_can_be_carried_out() {
    consensusctl_protocols::register();
    let lab = Lab::new(1, Mode::Processes);
    for (name, lesson) in built_in() {
        let shown = lab.run(&["learn", name, "--demo"]).ok().stdout;
        let questions = lesson.steps.iter().filter(|step| step.question.is_some()).count();
        assert_eq!(shown.matches("The answer is: ").count(), questions, "{shown}");
        assert!(!has_lesson(&lab), "{name} leaves a cluster behind");
    }
}

#[test]
fn commands_in_lessons_are_valid() {
    consensusctl_protocols::register();
    for command in built_in().flat_map(|(_, lesson)| lesson.steps).flat_map(|step| step.run) {
        let line = format!("consensusctl {}", command.run.replace("{node ", "{"));
        let parsed = Cli::try_parse_from(line.split_whitespace());
        assert!(parsed.is_ok(), "{line}: {}", parsed.unwrap_err());
    }
}

#[test]
fn a_lesson_fails_if_its_cluster_contradicts_it() {
    let lab = Lab::new(1, Mode::Processes);
    for (claim, error) in
        [("prints = 'c'", "did not print `c`"), ("fails = true", "succeeded, although it should have failed")]
    {
        let lesson = write(&lab, "lesson.toml", &LESSON.replace(r#"prints = "b""#, claim));
        lab.run(&["learn", &lesson, "--demo"])
            .fails(1, &format!("error: `consensusctl kv get a` {error}\nhint: …"));
        assert!(!has_lesson(&lab));
    }
}

#[test]
fn answers_are_compared_with_what_happened() {
    let lab = Lab::new(1, Mode::Processes);
    let lesson = write(&lab, "lesson.toml", LESSON);
    let other = lab.state_dir().join("lesson");
    std::fs::create_dir_all(&other).unwrap();
    let answered = |answers: &str| {
        let input = std::fs::File::open(write(&lab, "input", answers)).unwrap();
        CommandOutput::from(lab.command(&["learn", &lesson]).stdin(input).output().unwrap()).ok().stdout
    };
    assert!(answered("what?\nnode 1\n").contains("not understood. Try again.\nRight.\nThere is no other."));
    assert!(answered("2\n").contains("\nNo, the answer is: 1\n"));
    assert!(other.exists(), "a cluster that only has the name belongs to the user");
    assert!(!lab.state_dir().join("lesson-2").exists());
    lab.run(&["learn", "nonsense"]).fails(
        2,
        "error: there is no lesson nonsense, and no such file\nhint: the lessons are leader-election, split-vote, …",
    );
}

#[test]
fn a_lesson_ends_when_learn_is_killed() {
    let lab = Lab::new(1, Mode::Processes);
    let mut command = lab.command(&["learn", &write(&lab, "lesson.toml", LESSON)]);
    let mut learn =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut lines = BufReader::new(learn.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap() == "Which node leads?"));
    assert!(has_lesson(&lab));
    learn.kill().unwrap();
    learn.wait().unwrap();
    eventually("the lesson is gone", || (!has_lesson(&lab) && lab.processes().is_empty()).then_some(()));
}

/// The API of a lab's web UI.
struct Api {
    address: String,
    path: String,
}

impl Api {
    const JSON: &str = "Content-Type: application/json";

    fn of(lab: &Lab) -> Self {
        let page = lab.run(&["ui", "--no-open"]).ok().stdout;
        let parts: Vec<&str> = page.split('/').collect();
        Self { address: parts[2].to_owned(), path: format!("/{}/api", parts[3]) }
    }

    /// Starts a lesson. Returns the first JSON line of the response, and the open connection.
    fn begin(&self, lesson: &str) -> (Value, TcpStream) {
        let Self { address, path } = self;
        let json = Self::JSON;
        let mut stream = TcpStream::connect(address).unwrap();
        let headers = format!("Host: {address}\r\n{json}\r\nContent-Length: 2\r\n");
        write!(stream, "POST {path}/lessons/{lesson} HTTP/1.1\r\n{headers}\r\n{{}}").unwrap();
        let first = BufReader::new(&stream).lines().map(Result::unwrap).find(|line| line.starts_with('{'));
        (first.unwrap().parse().unwrap(), stream)
    }

    fn post(&self, path: &str, body: &Value) -> Value {
        let call = format!("POST {}/{path}", self.path);
        http(&self.address, &call, &[Self::JSON], &body.to_string()).1.parse().unwrap()
    }
}

#[test]
fn a_lesson_in_the_web_ui_lasts_as_long_as_its_connection() {
    let lab = Lab::up(1, Mode::InProcess);
    let api = Api::of(&lab);
    let own = lab.processes();
    assert_eq!(api.begin("nonsense").0["error"], "there is no lesson nonsense");

    let (begun, connection) = api.begin("three-phases");
    assert_eq!(begun["clusters"], json!([{"name": "lesson", "protocol": "pbft"}]));
    assert_eq!(lab.status()["name"], "lab", "commands still choose the user's cluster");
    let step = format!("lesson-runs/{}/0", begun["run"]);
    let ran = api.post(&step, &json!({}));
    assert_eq!((&ran["commands"][0]["succeeded"], &ran["problem"]), (&json!(true), &Value::Null));
    let judged = |answer: &str| {
        let verdict = api.post(&format!("{step}/answer"), &json!({"answer": answer}));
        json!([verdict["right"], verdict["answer"]])
    };
    assert_eq!(judged("three"), json!([true, "three"]));
    assert_eq!(judged("2"), json!([false, "three"]));
    assert_eq!(judged("1"), json!([null, null]));

    drop(connection);
    eventually("the lesson is gone", || (!has_lesson(&lab) && lab.processes() == own).then_some(()));
    assert_eq!(api.post(&step, &json!({}))["error"], "the lesson has ended");
}

#[test]
fn a_lesson_in_the_web_ui_ends_when_its_server_is_killed() {
    let lab = Lab::up(1, Mode::InProcess);
    let supervisor = lab.pids()[0];
    let (begun, _connection) = Api::of(&lab).begin("the-same-liar");
    assert_eq!(begun["clusters"][1], json!({"name": "lesson-2", "protocol": "pbft"}));
    signal(supervisor, "KILL");
    eventually("the lesson is gone", || (!has_lesson(&lab) && lab.processes().is_empty()).then_some(()));
}
