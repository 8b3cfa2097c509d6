//! The built-in lessons on real clusters: all commands do what the text says, and all questions have an answer.

use clap::Parser as _;
use consensusctl_cli::Cli;
use consensusctl_lab::lessons::{Lesson, built_in};

use crate::support::{Lab, Mode};

#[test]
fn all_lessons_can_be_carried_out() {
    let lab = Lab::new(1, Mode::Processes);
    for (name, lesson) in built_in() {
        let shown = lab.run(&["learn", name, "--demo"]).ok().stdout;
        let questions = lesson.steps.iter().filter(|step| step.question.is_some()).count();
        assert_eq!(shown.matches("The answer is: ").count(), questions, "{shown}");
        assert!(!lab.state_dir().join("lesson").exists(), "{name} leaves its cluster behind");
    }
}

#[test]
fn commands_in_lessons_are_valid() {
    consensusctl_protocols::register();
    let words = |command: &str| command.replace("{node 3}", "127.0.0.1:1");
    for command in built_in().flat_map(|(_, lesson)| lesson.steps).flat_map(|step| step.run) {
        let parsed =
            Cli::try_parse_from(["consensusctl"].into_iter().chain(words(&command).split_whitespace()));
        assert!(parsed.is_ok(), "{command}: {}", parsed.unwrap_err());
    }
}

#[test]
fn answers_are_compared_with_what_happened() {
    let lab = Lab::new(1, Mode::Processes);
    let lesson = lab.dir.path().join("lesson.toml");
    let text = r#"
        title = "One node"
        summary = "It leads itself."
        protocol = "raft"
        nodes = 1
        [[step]]
        say = "Look."
        run = ["kv put a b"]
        [step.question]
        ask = "Which node leads?"
        from = { run = "status", field = "/leader" }
        because = "There is no other."
    "#;
    Lesson::parse(text).unwrap();
    std::fs::write(&lesson, text).unwrap();
    let other = lab.state_dir().join("lesson");
    std::fs::create_dir_all(&other).unwrap();
    let answered = |answer: &str| {
        let input = lab.dir.path().join("input");
        std::fs::write(&input, answer).unwrap();
        let mut command = lab.command(&["learn", lesson.to_str().unwrap()]);
        let output = command.stdin(std::fs::File::open(input).unwrap()).output().unwrap();
        crate::support::CommandOutput::from(output).ok().stdout
    };
    assert!(answered("1\n").contains("\nRight.\nThere is no other."));
    assert!(answered("2\n").contains("\nNo, the answer is: 1\n"));
    assert!(other.exists(), "a cluster that only has the name belongs to the user");
    assert!(!lab.state_dir().join("lesson-2").exists());
    lab.run(&["learn", "nonsense"]).fails(
        2,
        "error: there is no lesson nonsense, and no such file\nhint: the lessons are leader-election, split-vote, …",
    );
}
