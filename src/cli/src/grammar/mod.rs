//! The command line as a whole: the list of subcommands, the top-level help, and usage errors.

pub(crate) mod args;
pub(crate) mod help;
pub(crate) mod usage;
