//! What all commands share: arguments, output, errors, logging and completions.
//!
//! `args` lists the subcommands, so it imports the folders that import the rest of this one.

pub(crate) mod args;
pub(crate) mod candidates;
pub(crate) mod complete;
pub(crate) mod context;
pub(crate) mod error;
pub(crate) mod exit;
pub(crate) mod files;
pub(crate) mod help;
pub(crate) mod logging;
pub(crate) mod man;
pub(crate) mod output;
pub(crate) mod parse;
pub(crate) mod select;
pub(crate) mod signals;
pub(crate) mod usage;
