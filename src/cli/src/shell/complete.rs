//! `completions`: makes shells ask this program for completions.

use clap::{Args, Command};
use clap_complete::CompleteEnv;
use clap_complete::env::Shells;

use crate::{CliContext, CliError, CliResult};

/// The variable with which a shell asks for completions.
const VARIABLE: &str = "COMPLETE";

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  echo 'source <(consensusctl completions bash)' >> ~/.bashrc
  echo 'source <(consensusctl completions zsh)' >> ~/.zshrc
  consensusctl completions fish > ~/.config/fish/completions/consensusctl.fish")]
pub(crate) struct CompletionsArgs {
    /// The shell
    #[arg(value_name = "SHELL", value_parser = ["bash", "zsh", "fish", "elvish", "powershell"])]
    shell: String,
}

pub(crate) fn run(context: &mut CliContext<'_>, args: &CompletionsArgs) -> CliResult {
    let shells = Shells::builtins();
    let completer = shells.completer(&args.shell).expect("only supported shells are accepted");
    let name = "consensusctl";
    let mut script = Vec::new();
    completer
        .write_registration(VARIABLE, name, name, name, &mut script)
        .map_err(|error| CliError::failed(format!("cannot write the script: {error}")))?;
    context.out.raw(&script)
}

/// Answers a shell that asks for completions, and ends the process. Otherwise, does nothing.
pub(crate) fn answer_shell(program: fn() -> Command) {
    CompleteEnv::with_factory(program).var(VARIABLE).complete();
}
