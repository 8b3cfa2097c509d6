//! Usage errors, reported in the same form as all other errors.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory as _};

use crate::{Cli, CliError, Exit, Format, Output};

/// Pairs of a word that other tools use and the matching subcommand of this program, for suggestions.
const SYNONYMS: [(&str, &str); 15] = [
    ("start", "up"),
    ("create", "up"),
    ("stop", "down"),
    ("set", "put"),
    ("write", "put"),
    ("read", "get"),
    ("delete", "del"),
    ("remove", "del"),
    ("rm", "del"),
    ("ls", "list"),
    ("clear", "clean"),
    ("wipe", "clean"),
    ("state", "status"),
    ("info", "status"),
    ("health", "status"),
];

/// Reports what is wrong with the command line `words`: as clap prints it, or as an object with `--output json`.
pub(crate) fn refuse(mut error: clap::Error, words: &[OsString]) -> Exit {
    suggest(&mut error, words);
    if wants_json(words) {
        Output::new(Format::Json).error(&explain(&error));
    } else {
        // If standard error is closed, the exit code has to do.
        let _ = error.print();
    }
    Exit::Usage
}

/// The commands that the user may have meant by the unknown subcommand `word` in the command line `words`.
///
/// A command must have `word` or its synonym as its name. The nearest commands win: those of the group that the user has
/// named, then those of the top level, then those of other groups.
fn meant_commands(cli: &Command, word: &str, words: &[OsString]) -> Vec<String> {
    let synonym = SYNONYMS.iter().find(|(other, _)| *other == word).map(|(_, name)| *name);
    let below = |group: &Command, prefix: &str| -> Vec<String> {
        let names = group.get_subcommands().filter(|it| !it.is_hide_set()).map(Command::get_name);
        let meant = names.filter(|name| *name == word || Some(*name) == synonym);
        meant.map(|name| format!("{prefix} {name}")).collect()
    };
    let in_group = |group: &Command| below(group, &format!("{} {}", cli.get_name(), group.get_name()));
    let named_group =
        words.iter().skip(1).take_while(|it| *it != word).find_map(|it| cli.find_subcommand(it));
    let candidates = [
        named_group.map_or_default(in_group),
        below(cli, cli.get_name()),
        cli.get_subcommands().flat_map(in_group).collect(),
    ];
    candidates.into_iter().find(|commands| !commands.is_empty()).unwrap_or_default()
}

/// Improves the suggestions in clap's error for an unknown subcommand, for example by suggesting `kv get` for `get`.
///
/// This is needed because clap looks for similar names only on the same level, and also suggests hidden subcommands.
fn suggest(error: &mut clap::Error, words: &[OsString]) {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else { return };
    let cli = Cli::command();
    let mut suggestions = meant_commands(&cli, word, words);
    if suggestions.is_empty()
        && let Some(ContextValue::Strings(similar)) = error.get(ContextKind::SuggestedSubcommand)
    {
        let is_hidden = |name: &String| cli.find_subcommand(name).is_some_and(Command::is_hide_set);
        // By clap's measure, a short name is similar to almost any word.
        let is_meant = |name: &&String| !is_hidden(name) && 2 * name.len() >= word.len();
        suggestions.extend(similar.iter().filter(is_meant).cloned());
    }
    if suggestions.is_empty() {
        error.remove(ContextKind::SuggestedSubcommand);
    } else {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(suggestions));
    }
}

/// Whether `--output json` was given, as far as that can be told from a command line that does not parse.
fn wants_json(words: &[OsString]) -> bool {
    let words = words.split(|word| word == "--").next().unwrap_or_default();
    words.iter().any(|word| word == "--output=json")
        || words.windows(2).any(|pair| pair[0] == "--output" && pair[1] == "json")
}

/// Converts a clap error into a usage error, whose hint holds clap's tips and usage line.
///
/// These parts are parsed from the rendered message, because clap generates the tips only while rendering.
fn explain(error: &clap::Error) -> CliError {
    let text = error.render().to_string();
    let mut parts = text.split("\n\n").map(|part| part.split_whitespace().collect::<Vec<_>>().join(" "));
    let is_help = error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
    let message = if is_help {
        "a subcommand or an argument is missing".to_owned()
    } else {
        parts.next().unwrap_or_default().trim_start_matches("error: ").to_owned()
    };
    let is_hint = |part: &String| part.starts_with("Usage: ") || part.starts_with("tip: ");
    let hints: Vec<String> = parts.filter(is_hint).collect();
    let error = CliError::usage(message);
    if hints.is_empty() { error } else { error.hint(hints.join("; ")) }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::Cli;

    fn words_of(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    fn explained(line: &str) -> (String, Option<String>) {
        consensusctl_protocols::register();
        let mut error = Cli::try_parse_from(line.split(' ')).unwrap_err();
        suggest(&mut error, &words_of(line));
        let error = explain(&error);
        assert_eq!(error.exit, Exit::Usage);
        (error.message, error.hint)
    }

    #[test]
    fn claps_message_becomes_the_error_and_its_usage_line_the_hint() {
        let usage = Some("Usage: consensusctl kill <TARGET>...".to_owned());
        let missing = "the following required arguments were not provided: <TARGET>...".to_owned();
        assert_eq!(explained("consensusctl kill"), (missing, usage));
        let (message, hint) = explained("consensusctl statu");
        assert_eq!(message, "unrecognized subcommand 'statu'");
        assert!(hint.unwrap().starts_with("tip: a similar subcommand exists: 'status'; Usage: "));
        let (message, hint) = explained("consensusctl cluster");
        assert_eq!(message, "a subcommand or an argument is missing");
        assert!(hint.unwrap().starts_with("Usage: consensusctl cluster"));
    }

    #[test]
    fn a_subcommand_on_another_level_is_suggested_and_a_hidden_one_is_not() {
        let hint = |line| explained(line).1.unwrap();
        let some = "tip: some similar subcommands exist: ";
        let one = "tip: a similar subcommand exists: ";
        let both = "'consensusctl kv get', 'consensusctl bench get'";
        assert!(hint("consensusctl get a").starts_with(&format!("{some}{both}")));
        for (line, meant) in [
            ("consensusctl up", "cluster up"),
            ("consensusctl cluster start", "cluster up"),
            ("consensusctl cluster status", "status"),
            ("consensusctl cluster clean", "wal clean"),
            ("consensusctl kv set a b", "kv put"),
            ("consensusctl --output json member ls", "member list"),
        ] {
            assert!(hint(line).starts_with(&format!("{one}'consensusctl {meant}';")), "{}", hint(line));
        }
        assert!(!hint("consensusctl supervised-nod").contains("supervis"));
    }

    #[test]
    fn output_json_is_recognized_anywhere_before_a_double_dash() {
        let wanted = |line: &str| wants_json(&words_of(line));
        assert!(wanted("kill --output json") && wanted("--output=json kill"));
        assert!(!wanted("kill --output table") && !wanted("kv put --output -- --output json"));
    }
}
