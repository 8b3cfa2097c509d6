//! `learn`: lessons in a terminal. The crate `playground` tests what the lessons' steps do.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::thread;

use serde_json::{Value, json};

use crate::support::{CommandOutput, Lab, Mode, Running, http};

const LESSON: &str = r#"title = "Two nodes"
steps = """
partition --isolate 3
wait elected 1,2
lead 1
wait leader except 2
say Look.
kv put a b --label X
kv get a --returns b
ask Which node leads?
right node 1
because It was asked to.
"""
"#;

fn write(lab: &Lab, name: &str, text: &str) -> String {
    let file = lab.dir.path().join(name);
    std::fs::write(&file, text).unwrap();
    file.display().to_string()
}

fn built_in(lab: &Lab) -> Vec<String> {
    let listed = lab.run(&["learn", "--output", "json"]).ok().json();
    listed.as_array().unwrap().iter().map(|lesson| lesson["name"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn each_lesson_is_the_same_in_ten_runs_at_once() {
    let lab = Lab::new(1, Mode::Processes);
    let names = built_in(&lab);
    assert_eq!(names.len(), 14);
    for name in &names {
        let shown = || lab.run(&["learn", name, "--demo"]).ok().stdout;
        let runs =
            thread::scope(|scope| [(); 10].map(|()| scope.spawn(shown)).map(|run| run.join().unwrap()));
        assert!(runs.iter().all(|run| *run == runs[0]), "{name}: {runs:#?}");
        assert!(
            runs[0].contains("The answer is: ") && runs[0].ends_with("The lesson is over.\n"),
            "{}",
            runs[0]
        );
        assert!(runs[0].lines().all(|line| line.chars().count() <= 100), "{}", runs[0]);
    }
    assert_eq!(lab.processes(), [] as [u32; 0]);
}

#[test]
fn sim_repeats_a_page_from_its_link() {
    let lab = Lab::new(1, Mode::Processes);
    let lesson = lab.run(&["learn", "figure-8", "--output", "json"]).ok().json();
    let page = lesson["pages"].as_array().unwrap().last().unwrap();
    let until = |field: &str| format!("until={}", page[field]);
    let link = page["link"].as_str().unwrap().replace(&until("from_us"), &until("to_us"));
    assert_eq!(lab.run(&["sim", "--link", &link, "--output", "json"]).ok().json()["digest"], page["digest"]);
}

#[test]
fn a_lesson_fails_if_its_cluster_contradicts_it() {
    let lab = Lab::new(1, Mode::Processes);
    let lesson = write(&lab, "lesson.toml", &LESSON.replace("--returns b", "--returns c"));
    let shown = lab.run(&["learn", &lesson, "--demo"]);
    assert_eq!((shown.code, shown.stdout.as_str()), (1, ""));
    assert!(shown.stderr.contains("expected that the read returns c, but: b ("), "{}", shown.stderr);
    assert!(shown.stderr.contains("(line 9: kv get a --returns c)"), "{}", shown.stderr);
}

#[test]
fn lessons_and_other_scenarios_name_the_command_that_runs_them() {
    let lab = Lab::new(1, Mode::Processes);
    let lesson = write(&lab, "lesson.toml", LESSON);
    let scenario = write(&lab, "scenario.toml", "steps = 'kill leader'");
    for (command, hint) in [
        (&["test", &lesson][..], "consensusctl learn FILE"),
        (&["sim", "--scenario", &lesson], "consensusctl learn FILE"),
        (&["learn", &scenario], "consensusctl test"),
    ] {
        let refused = lab.run(command);
        assert!(refused.code == 2 && refused.stderr.contains(hint), "{command:?}: {}", refused.stderr);
    }
    lab.run(&["learn", "nonsense"]).fails(
        2,
        "error: there is no lesson nonsense, and no such file\nhint: the lessons are leader-election, split-vote, …",
    );
}

#[test]
fn answers_are_compared_with_what_happened() {
    let lab = Lab::new(1, Mode::Processes);
    let lesson = write(&lab, "lesson.toml", LESSON);
    let answered = |answers: &str| {
        let input = std::fs::File::open(write(&lab, "input", answers)).unwrap();
        CommandOutput::from(lab.command(&["learn", &lesson]).stdin(input).output().unwrap()).ok().stdout
    };
    let shown = answered("what?\nnode 1\n");
    assert!(
        shown.contains("not understood. Type a choice, or its letter.\nRight.\nIt was asked to."),
        "{shown}"
    );
    assert!(shown.contains(" X: a=b\n"), "{shown}");
    assert!(answered("2\n").contains("\nNo, the answer is: node 1\n"));
}

#[test]
fn the_browser_gets_the_same_pages_as_the_terminal() {
    let lab = Lab::new(1, Mode::Processes);
    let lesson = write(&lab, "my lesson.toml", LESSON);
    let mut command = lab.command(&["learn", &lesson, "--ui"]);
    // Without a search path, no browser is found.
    command.env("PATH", "").stdout(Stdio::piped()).stderr(Stdio::null());
    let mut learn = Running(command.spawn().unwrap());
    let page = BufReader::new(learn.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let ["http:", "", address, token, file] = page.split('/').collect::<Vec<_>>()[..] else {
        panic!("{page}")
    };
    assert!(file.starts_with("playground.html#lesson=") && file.ends_with("my%20lesson.toml"), "{page}");

    let call = json!({"call": "lesson", "name": lesson}).to_string();
    let post =
        |path: &str| http(address, &format!("POST /{path}"), &["Content-Type: application/json"], &call);
    let served: Value = post(&format!("{token}/api/playground")).1.parse().unwrap();
    assert_eq!(served, lab.run(&["learn", &lesson, "--output", "json"]).ok().json());
    assert_eq!(post("api/playground").0, 403, "without the token");
}
