//! Shell commands from the user's files.

use std::process::Stdio;

use consensusctl_cluster::Error;
use consensusctl_core::text::{joined, one_line};
use consensusctl_scenario::{Invalid, Mistake, STEP_TIMEOUT, line_at};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::Command;
use tokio::time::timeout;
use toml::Spanned;

/// Refuses a command in `file` that has a placeholder which is not in `known`. `${NAME}` is left to the shell.
pub(super) fn check(file: &str, command: &Spanned<String>, known: &[&str]) -> Result<(), Mistake> {
    let text = command.get_ref();
    let starts = text.match_indices('{').filter(|(at, _)| !text[..*at].ends_with('$'));
    let mut names = starts.filter_map(|(at, _)| text[at + 1..].split_once('}')).map(|(name, _)| name);
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_lowercase() || c == '_');
    names.find(|name| is_name(name) && !known.contains(name)).map_or(Ok(()), |name| {
        let known = joined(known.iter().map(|name| format!("{{{name}}}")));
        let why = Invalid::new(format!("there is no placeholder {{{name}}} here"));
        Err(if known.is_empty() { why } else { why.hint(format!("use {known}")) }
            .at(line_at(file, command.span().start)))
    })
}

/// A command with values in place of its placeholders.
pub(super) fn fill(command: &Spanned<String>, values: &[(&str, String)]) -> String {
    values
        .iter()
        .fold(command.get_ref().clone(), |text, (name, value)| text.replace(&format!("{{{name}}}"), value))
}

/// Runs a command, and fails unless it succeeds in time. Processes that it leaves in the background go on.
pub(super) async fn run(command: &str) -> Result<(), Error> {
    let failed =
        |why: &dyn std::fmt::Display| Error::failed(format!("`{}`: {why}", one_line(command.trim())));
    // With a pipe, this would wait for those processes.
    let errors = tempfile::NamedTempFile::new().map_err(|error| failed(&error))?;
    let mut shell = Command::new("sh");
    shell
        .args(["-c", command])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .process_group(0)
        .kill_on_drop(true);
    let mut child =
        errors.reopen().and_then(|errors| shell.stderr(errors).spawn()).map_err(|error| failed(&error))?;
    let Ok(status) = timeout(STEP_TIMEOUT, child.wait()).await else {
        child.id().map(|group| killpg(Pid::from_raw(group as i32), Signal::SIGKILL));
        return Err(failed(&format!("no end within {STEP_TIMEOUT:?}")));
    };
    match status.map_err(|error| failed(&error))? {
        status if status.success() => Ok(()),
        status => Err(failed(&format!("{status}{}", last_line(errors.path())))),
    }
}

/// Returns the last line of `file` prefixed with `": "`, for appending to a message. Returns an empty string if the
/// file is empty or unreadable.
pub(super) fn last_line(file: &std::path::Path) -> String {
    let lines = crate::scenario::diagnostics::tail(file).unwrap_or_default();
    lines.last().map_or_default(|line| format!(": {line}"))
}
