//! Every command that a message in the sources names exists, and has the options that the message names.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use crate::shared_code::sources;
use crate::support::CommandOutput;

/// What precedes a subcommand in the sources.
const OPENINGS: [&str; 4] = [".command(\"", "SuggestedCommand::new(\"", "`consensusctl ", ": consensusctl "];

fn commands_in_sources() -> BTreeSet<String> {
    let mut commands = BTreeSet::new();
    let files = sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    for file in files.iter().filter(|file| file.extension().is_some_and(|extension| extension == "rs")) {
        let text = std::fs::read_to_string(file).unwrap();
        // Unit tests are at the end of a file.
        let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
        for line in lines.filter(|line| !line.trim_start().starts_with("//")) {
            for rest in OPENINGS.iter().flat_map(|opening| line.split(*opening).skip(1)) {
                commands.extend(rest.split(['"', '`', '\\']).next().map(str::to_owned));
            }
        }
    }
    commands
}

#[test]
fn messages_name_only_commands_and_options_that_exist() {
    let commands = commands_in_sources();
    assert!(commands.contains("cluster down --wipe"), "{commands:?}");
    for command in commands {
        let subcommand = command.split_whitespace().take_while(|word| word.chars().all(char::is_lowercase));
        let mut program = Command::new(env!("CARGO_BIN_EXE_consensusctl"));
        let help: CommandOutput = program.args(subcommand).arg("--help").output().unwrap().into();
        assert_eq!(help.code, 0, "{command}: {help:#?}");
        for option in command.split_whitespace().filter(|word| word.starts_with("--")) {
            assert!(help.stdout.contains(option), "{command}: there is no {option}");
        }
    }
}
