//! Passwords, from the command line, the environment, a terminal or standard input.

use std::io::IsTerminal;

use consensusctl_client::User;
use consensusctl_core::text::one_line;

use crate::{CliError, CliResult};

/// The variable with the password of `--user`, for scripts.
const PASSWORD: &str = "CONSENSUSCTL_PASSWORD";

/// Parses `NAME` or `NAME:PASSWORD`. A missing password comes from the environment, or is asked for.
pub(crate) fn log_in_as(text: &str) -> CliResult<User> {
    let (name, password) = match text.split_once(':') {
        Some((name, password)) => (name, password.to_owned()),
        None => match std::env::var(PASSWORD) {
            Ok(password) => (text, password),
            Err(_) => (
                text,
                ask_password(text)
                    .map_err(|error| error.hint(format!("write --user NAME:PASSWORD, or set {PASSWORD}")))?,
            ),
        },
    };
    Ok(User { name: name.to_owned(), password })
}

/// Asks for a password on the terminal, or reads a line from standard input if there is no terminal.
fn ask_password(name: &str) -> CliResult<String> {
    let read = if std::io::stdin().is_terminal() {
        rpassword::prompt_password(format!("password of {}: ", one_line(name)))
    } else {
        std::io::stdin().lines().next().unwrap_or_else(|| Err(std::io::ErrorKind::UnexpectedEof.into()))
    };
    read.map_err(|error| CliError::usage(format!("cannot read a password: {error}")))
}

/// Asks for a new password, on a terminal twice.
pub(crate) fn new_password(name: &str) -> CliResult<String> {
    let password = ask_password(name)?;
    if password.is_empty() {
        return Err(CliError::usage("the password is empty"));
    }
    if std::io::stdin().is_terminal() {
        let again = rpassword::prompt_password("again: ");
        if again.ok().as_ref() != Some(&password) {
            return Err(CliError::usage("the passwords differ"));
        }
    }
    Ok(password)
}
