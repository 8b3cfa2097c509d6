//! What all commands share: global options, output, errors, logging and completions.

pub(crate) mod candidates;
pub(crate) mod cluster_files;
pub(crate) mod complete;
pub(crate) mod context;
pub(crate) mod error;
pub(crate) mod exit;
pub(crate) mod files;
pub(crate) mod logging;
pub(crate) mod man;
pub(crate) mod output;
pub(crate) mod parse;
pub(crate) mod password;
pub(crate) mod refusal;
pub(crate) mod select;
pub(crate) mod signals;
