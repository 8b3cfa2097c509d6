//! Scenario files, and their interpreter. `docs/reference/scenarios.md` describes the format.
//!
//! A [`Scenario`] has a cluster, a workload, steps and expectations. A [`Script`] decides what its steps do next, and
//! performs no I/O: an *engine* shows it a [`View`] of the cluster, and carries out the [`Action`] that it returns. So
//! real clusters, the simulator and other systems give a file the same meaning.
//!
//! ```
//! use consensusctl_core::{FaultModel, NodeId};
//! use consensusctl_scenario::{Action, Engine, Next, Scenario, Script, View};
//!
//! let scenario = Scenario::parse("example", "steps = 'kill leader'")?;
//! let engine = Engine::new("example", FaultModel::Crash);
//! scenario.check(&engine, &|_| Ok(()))?;
//!
//! let mut script = Script::new(&scenario, engine, 1);
//! let Ok(Next::Do(Action::Fault(fault))) = script.next(&View::of_idle(3, NodeId(2))) else { panic!() };
//! assert_eq!(fault.to_string(), "kill 2");
//! # Ok::<(), consensusctl_scenario::Mistake>(())
//! ```
//!
//! # Invariants
//!
//! 1. Every wait has a time limit, and every loop a fixed length. So every script ends.
//! 2. A script that is done has ended all its faults, except for attacks. A [lesson](Scenario::is_lesson) leaves its
//!    faults to the reader.
//! 3. Equal seeds and equal views give equal actions.

mod active;
mod faults;
mod file;
mod hosts;
mod lesson;
mod performance;
mod random;
mod script;
mod step;
#[cfg(test)]
mod tests;
mod view;
mod writer;

use std::fmt;
use std::time::Duration;

pub use active::{ActiveFaults, FaultSpan};
use consensusctl_core::NodeId;
use consensusctl_core::text::joined;
pub use faults::attack::AttackSpec;
pub use faults::disk::DiskFault;
pub use faults::links::{LinkEffect, LinkFault};
pub use faults::names::{FaultGroup, FaultKind, FaultName};
pub use faults::partition::Partition;
pub use faults::target::Target;
pub use faults::{Fault, KillSignal, args};
pub use file::{
    ClientKind, ClusterSpec, Expectations, MAX_CLIENTS, ReplaySection, ReplayedFault, Scenario, Workload,
};
pub use hosts::HostLimits;
pub use lesson::{LessonStep, Request, RequestOptions};
pub use script::{Engine, Next, Script};
use serde::Serialize;
pub use step::Action;
pub use view::{NodeView, Process, View, WriteEvent, WriteId, Writes};
pub use writer::Writer;

/// The longest that a step may take, unless it has a `--timeout`: about ten times what a small, busy machine needs.
pub const STEP_TIMEOUT: Duration = Duration::from_mins(1);

/// How long a client of `[workload]` keeps repeating a call on our own protocols. This outlasts a fault and the
/// following election, so that few calls end with an unknown outcome.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The shortest mean time between two calls of a client that is bound to a node, so that such clients add little load.
pub const MIN_BOUND_CLIENT_INTERVAL: Duration = Duration::from_millis(10);
/// How long a client that is bound to a node pauses after a call has failed.
pub const BOUND_CLIENT_BACKOFF: Duration = Duration::from_millis(250);

/// How long a client of `[workload]` waits for the first attempt of a call, before the client tries another node.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

/// Why a fault or a step makes no sense.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Invalid {
    /// What is wrong.
    pub message: String,
    /// What to do instead, if known.
    pub hint: Option<String>,
}

type Result<T, E = Invalid> = std::result::Result<T, E>;

impl Invalid {
    /// Creates the error, without a hint.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), hint: None }
    }

    /// The error for an id that is not among `nodes`.
    pub fn no_such_node(id: NodeId, nodes: impl IntoIterator<Item: ToString>) -> Self {
        Self::new(format!("there is no node {id}")).hint(format!("the nodes are {}", joined(nodes)))
    }

    /// Adds what to do instead.
    #[must_use]
    pub fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// Turns this error into a `Mistake` at the given line of a file. Lines are counted from 1.
    pub const fn at(self, line: usize) -> Mistake {
        Mistake { line, why: self }
    }
}

/// An error at a line of a file: the line is invalid, or the system under test does not support it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {why}")]
pub struct Mistake {
    /// The line, counted from 1.
    pub line: usize,
    /// What is wrong in the line.
    pub why: Invalid,
}

impl Mistake {
    /// The mistake that the TOML parser has found in `text`.
    pub fn of_toml(text: &str, error: &toml::de::Error) -> Self {
        Invalid::new(error.message()).at(line_at(text, error.span().map_or(0, |span| span.start)))
    }
}

/// The line of the byte at `offset`, counted from 1.
pub fn line_at(text: &str, offset: usize) -> usize {
    1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
}

/// An expectation that the cluster did not meet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Failure {
    /// The unmet expectation, worded so that it can follow "expected that".
    pub expected: String,
    /// A description of what the scenario observed instead of the `expected` result.
    pub found: String,
    /// The step during which the failure happened, with its line.
    pub step: Option<String>,
}

impl Failure {
    /// Creates a failure. `expected` is a statement, such as "a node leads".
    pub fn new(expected: impl Into<String>, found: impl fmt::Display) -> Self {
        Self { expected: expected.into(), found: found.to_string(), step: None }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "expected that {}, but: {}", self.expected, self.found)?;
        self.step.iter().try_for_each(|step| write!(f, " ({step})"))
    }
}
