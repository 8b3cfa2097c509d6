//! [`Fix`]: what `doctor` prints below a finding.

use std::fmt;

use consensusctl_core::SuggestedCommand;

/// Advice, followed by commands. The commands come last, so that the end of the line can be pasted into a shell.
#[derive(Debug, Default)]
pub(super) struct Fix {
    /// The advice for the user, as phrases that are joined with commas when printed.
    advice: Vec<String>,
    pub(super) commands: Vec<SuggestedCommand>,
    /// Whether each command runs even if the command before it has failed.
    ignores_failures: bool,
}

impl Fix {
    /// A fix that begins with advice.
    pub(super) fn advise(advice: impl Into<String>) -> Self {
        Self { advice: vec![advice.into()], ..Self::default() }
    }

    /// A fix whose commands all run, even if one of them fails.
    pub(super) fn ignoring_failures() -> Self {
        Self { ignores_failures: true, ..Self::default() }
    }

    /// Appends a command, or the advice and the commands of another fix.
    pub(super) fn then(mut self, next: impl Into<Self>) -> Self {
        let next = next.into();
        self.advice.extend(next.advice);
        self.commands.extend(next.commands);
        self.ignores_failures |= next.ignores_failures;
        self
    }
}

impl From<SuggestedCommand> for Fix {
    fn from(command: SuggestedCommand) -> Self {
        Self { commands: vec![command], ..Self::default() }
    }
}

impl fmt::Display for Fix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.advice.join(", "))?;
        if !self.advice.is_empty() && !self.commands.is_empty() {
            f.write_str(": ")?;
        }
        let commands: Vec<String> = self.commands.iter().map(ToString::to_string).collect();
        f.write_str(&commands.join(if self.ignores_failures { "; " } else { " && " }))
    }
}
