//! [`OperationSummary`]: how traces and the web UI show a command or a query.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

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
}

/// Why a program sends an operation. The web UI leaves out the reads that do not serve the application.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OperationPurpose {
    /// The operation reads or changes the application's data.
    #[default]
    Application,
    /// The operation only tests whether the cluster answers.
    Probe,
    /// The operation reads or changes users and their permissions.
    AccessControl,
}
