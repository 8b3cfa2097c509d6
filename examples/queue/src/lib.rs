//! A replicated queue in two versions. `docs/tutorials/state-machine.md` explains the code.
//!
//! A real project has one program, which moves on from version to version. This one keeps both releases, `queue-1` and
//! `queue-2`, so that its test can upgrade from one to the other.

#![expect(missing_docs, reason = "the tutorial is the documentation")]
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command line")]

pub mod program;
#[cfg(test)]
mod simulated;
pub mod v1;
pub mod v2;
