//! Usage errors, reported in the same form as all other errors.

use std::ffi::OsString;

use clap::CommandFactory as _;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::{Cli, CliError, Exit, Format, Output};

/// Pairs of a word that other tools use and the matching subcommand of this program, for suggestions.
const SYNONYMS: [(&str, &str); 4] = [("start", "up"), ("stop", "down"), ("delete", "del"), ("rm", "del")];

/// Reports what is wrong with the command line `words`: as clap prints it, or as an object with `--output json`.
pub(crate) fn refuse(mut error: clap::Error, words: impl IntoIterator<Item = OsString>) -> Exit {
    suggest(&mut error);
    if wants_json(words) {
        Output::new(Format::Json).error(&explain(&error));
    } else {
        // If standard error is closed, the exit code has to do.
        let _ = error.print();
    }
    Exit::Usage
}

/// Improves the suggestions in clap's error for an unknown subcommand, for example by suggesting `kv get` for `get`.
///
/// This is needed because clap looks for similar names only on the same level, and also suggests hidden subcommands.
fn suggest(error: &mut clap::Error) {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else { return };
    let cli = Cli::command();
    let name = SYNONYMS.iter().find(|(other, _)| other == word).map_or(word.as_str(), |(_, name)| name);
    let mut suggestions = Vec::new();
    for group in cli.get_subcommands() {
        let found = group.get_subcommands().filter(|command| command.get_name() == name);
        suggestions.extend(found.map(|command| format!("{} {}", group.get_name(), command.get_name())));
    }
    if suggestions.is_empty()
        && let Some(ContextValue::Strings(similar)) = error.get(ContextKind::SuggestedSubcommand)
    {
        let is_hidden = |name: &String| cli.find_subcommand(name).is_some_and(clap::Command::is_hide_set);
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
fn wants_json(words: impl IntoIterator<Item = OsString>) -> bool {
    let words: Vec<OsString> = words.into_iter().take_while(|word| word != "--").collect();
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

    fn explained(line: &str) -> (String, Option<String>) {
        consensusctl_protocols::register();
        let mut error = Cli::try_parse_from(line.split(' ')).unwrap_err();
        suggest(&mut error);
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
        assert!(hint("consensusctl get a").starts_with(&format!("{some}'kv get', 'bench get'")));
        assert!(hint("consensusctl up").starts_with(&format!("{one}'cluster up'")));
        assert!(hint("consensusctl cluster start").starts_with(&format!("{one}'cluster up'")));
        assert!(!hint("consensusctl supervised-nod").contains("supervis"));
    }

    #[test]
    fn output_json_is_recognized_anywhere_before_a_double_dash() {
        let wanted = |line: &str| wants_json(line.split(' ').map(OsString::from));
        assert!(wanted("kill --output json") && wanted("--output=json kill"));
        assert!(!wanted("kill --output table") && !wanted("kv put --output -- --output json"));
    }
}
