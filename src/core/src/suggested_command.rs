//! [`SuggestedCommand`]: a command that a message suggests, ready to be pasted into a shell.

use std::fmt::{self, Display};

use crate::text::shell_word;

/// An option of a command line: its name with the dashes, and its value.
pub type CommandOption = (&'static str, String);

/// A command that a message suggests. Its `Display` is a line for a shell, with quotes where they are needed.
///
/// A command has options of its own, and inherits the options with which the user has selected a cluster. If both set
/// the same option, the command's own value counts.
///
/// ```
/// use consensusctl_core::SuggestedCommand;
///
/// let given = [("--config", "my cluster.toml".to_owned()), ("--cert", "alice.pem".to_owned())];
/// let status = SuggestedCommand::new("status").inherit(given).option("--cert", "operator.pem");
/// assert_eq!(status.to_string(), "consensusctl status --cert operator.pem --config 'my cluster.toml'");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct SuggestedCommand {
    /// The program, followed by its subcommands and switches.
    head: Vec<String>,
    arguments: Vec<String>,
    options: Vec<CommandOption>,
    inherited: Vec<CommandOption>,
    flags: Vec<&'static str>,
}

impl SuggestedCommand {
    /// A command of this program. `subcommand` has plain words with spaces between them, such as `cluster down --wipe`.
    pub fn new(subcommand: &str) -> Self {
        Self::external(&format!("consensusctl {subcommand}"))
    }

    /// A command of another program. `words` has plain words with spaces between them, such as `systemctl restart`.
    pub fn external(words: &str) -> Self {
        let head = words.split_whitespace().map(str::to_owned).collect();
        Self { head, arguments: Vec::new(), options: Vec::new(), inherited: Vec::new(), flags: Vec::new() }
    }

    /// Adds a positional argument, which may contain any characters.
    pub fn arg(self, argument: impl Display) -> Self {
        self.args([argument])
    }

    /// Adds several positional arguments.
    pub fn args(mut self, arguments: impl IntoIterator<Item: Display>) -> Self {
        self.arguments.extend(arguments.into_iter().map(|argument| argument.to_string()));
        self
    }

    /// Adds one positional argument that lists the items, such as `1,2,3`.
    pub fn list(self, items: impl IntoIterator<Item: Display>) -> Self {
        let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
        self.arg(items.join(","))
    }

    /// Sets an option, in place of any earlier or inherited value.
    pub fn option(self, name: &'static str, value: impl Display) -> Self {
        self.option_for_each(name, [value])
    }

    /// Sets an option once for each of the values, in place of any earlier value.
    pub fn option_for_each(mut self, name: &'static str, values: impl IntoIterator<Item: Display>) -> Self {
        self.options.retain(|(other, _)| *other != name);
        self.options.extend(values.into_iter().map(|value| (name, value.to_string())));
        self
    }

    /// Adds an option without a value, which is printed after all other options.
    pub fn flag(mut self, name: &'static str) -> Self {
        self.flags.retain(|other| *other != name);
        self.flags.push(name);
        self
    }

    /// Adds options that apply unless the command sets them itself, or has inherited them before.
    pub fn inherit(mut self, options: impl IntoIterator<Item = CommandOption>) -> Self {
        self.inherited.extend(options);
        self
    }

    /// The words of the command without quotes, beginning with the program.
    pub fn words(&self) -> Vec<String> {
        let mut words = self.head.clone();
        if self.arguments.iter().any(|argument| looks_like_option(argument)) {
            words.extend(self.option_words());
            words.push("--".to_owned());
            words.extend_from_slice(&self.arguments);
        } else {
            words.extend_from_slice(&self.arguments);
            words.extend(self.option_words());
        }
        words
    }

    /// Returns the options as command-line arguments.
    ///
    /// The command's own options come first. The inherited options follow, except for those that the command already
    /// has.
    fn option_words(&self) -> Vec<String> {
        let mut options = self.options.clone();
        for (name, value) in &self.inherited {
            let is_in_head = self.head.iter().any(|word| word == name);
            if !is_in_head && options.iter().all(|(other, _)| other != name) {
                options.push((*name, value.clone()));
            }
        }
        let mut words = Vec::new();
        for (name, value) in options {
            if looks_like_option(&value) {
                words.push(format!("{name}={value}"));
            } else {
                words.extend([name.to_owned(), value]);
            }
        }
        words.extend(self.flags.iter().copied().map(str::to_owned));
        words
    }
}

fn looks_like_option(word: &str) -> bool {
    word.starts_with('-') && word != "-"
}

impl Display for SuggestedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted: Vec<String> = self.words().iter().map(|word| shell_word(word)).collect();
        f.write_str(&quoted.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_option_is_never_repeated_by_accident() {
        let given = [("--cert", "a".to_owned()), ("--cluster", "a".to_owned())];
        let command = SuggestedCommand::new("status --cluster b").inherit(given);
        let command = command.option("--cert", "b").option("--cert", "c");
        assert_eq!(command.to_string(), "consensusctl status --cluster b --cert c");
    }

    #[test]
    fn values_are_taken_neither_for_options_nor_for_syntax() {
        let command = SuggestedCommand::new("kv put").args(["a; b", "-3"]).option("--config", "-x");
        assert_eq!(command.to_string(), "consensusctl kv put --config=-x -- 'a; b' -3");
    }
}
