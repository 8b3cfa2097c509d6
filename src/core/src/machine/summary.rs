//! [`OperationSummary`]: how traces and the web UI show a command or a query.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::StateMachine;

/// How traces and the web UI show a command or a query.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OperationSummary {
    /// The operation in one line, such as `put colour=green`.
    pub text: String,
    /// One word that labels the operation's arrow in a diagram, such as `put`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verb: Option<Cow<'static, str>>,
    /// A shorter text for the narrow cells of a log, such as `colour=green`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub short: Option<String>,
    /// Why a program sends the operation.
    pub purpose: OperationPurpose,
}

impl OperationSummary {
    /// The summary of an application's operation that has only a text.
    pub fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), ..Self::default() }
    }

    /// The summary of an operation that programs send on their own, and that has only a text.
    pub fn housekeeping(text: impl Into<String>) -> Self {
        Self { purpose: OperationPurpose::Housekeeping, ..Self::new(text) }
    }
}

/// Why a program sends an operation. The web UI leaves out housekeeping, unless the user asks for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OperationPurpose {
    /// The operation reads or changes the application's data.
    #[default]
    Application,
    /// No user has asked for the operation. It is a probe, for example, or opens a session, or is a vote on a lease.
    Housekeeping,
    /// The operation reads or changes users and their permissions.
    AccessControl,
}

/// Whether an encoded command of `M` is [housekeeping](OperationPurpose::Housekeeping). An empty command is a barrier,
/// and so is housekeeping for any state machine.
pub fn is_housekeeping<M: StateMachine>(command: &Bytes) -> bool {
    let purpose = || M::describe_command(command.clone()).map(|summary| summary.purpose);
    command.is_empty() || purpose() == Some(OperationPurpose::Housekeeping)
}
