//! The top-level help, with the subcommands in groups, which clap does not offer.

use std::fmt::Write as _;

use clap::{Command, CommandFactory as _};

use crate::Cli;

const GROUPS: [(&str, &[&str]); 7] = [
    (
        "Run clusters",
        &["cluster", "node", "etcd", "gateway", "member", "config", "backup", "import", "export"],
    ),
    ("Use the store", &["kv"]),
    ("Control access", &["user", "role", "auth", "keys"]),
    ("See what happens", &["status", "doctor", "wait", "ui", "top", "logs", "trace", "evidence", "wal"]),
    ("Inject faults", &["kill", "pause", "resume", "partition", "link", "disk", "byzantine", "heal"]),
    ("Learn, test and measure", &["learn", "test", "sim", "check", "bench"]),
    ("This program", &["version", "completions"]),
];

/// The command line with a top-level help that lists the subcommands in groups.
pub(crate) fn grouped() -> Command {
    let cli = Cli::command();
    let header = cli.get_styles().get_header();
    let literal = cli.get_styles().get_literal();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for name in names {
            let about = cli.find_subcommand(name).and_then(Command::get_about).cloned().unwrap_or_default();
            let _ = writeln!(template, "  {literal}{name:<11}{literal:#}  {about}");
        }
    }
    let _ = write!(template, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    cli.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grammar::args::TOUR;

    #[test]
    fn every_subcommand_is_in_one_group() {
        consensusctl_protocols::register();
        let cli = grouped();
        let mut all: Vec<_> =
            cli.get_subcommands().filter(|it| !it.is_hide_set()).map(Command::get_name).collect();
        let mut listed = GROUPS.map(|(_, names)| names).concat();
        all.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, all);
        cli.debug_assert();
    }

    /// Checks the help of `command` and of all commands below it. clap would wrap an example that is too long, and so
    /// make it unfit for pasting.
    fn assert_help_fits(command: &mut Command) {
        let help = command.render_long_help().to_string();
        let after_help = command.get_after_help().map_or_default(ToString::to_string);
        let examples = after_help.lines().filter(|line| line.starts_with("  "));
        let too_long: Vec<&str> =
            help.lines().chain(examples).filter(|line| line.chars().count() > 100).collect();
        assert!(too_long.is_empty(), "{too_long:#?}");
        command.get_subcommands_mut().for_each(assert_help_fits);
    }

    #[test]
    fn all_help_fits_a_hundred_columns() {
        consensusctl_protocols::register();
        assert_help_fits(&mut grouped());
        assert_help_fits(&mut Command::new("tour").after_help(TOUR));
        assert_eq!(TOUR.lines().count(), 10);
    }
}
