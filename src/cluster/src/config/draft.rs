//! [`Draft`]: a configuration that may lack a cluster id.

use std::ops::Range;
use std::path::{Path, PathBuf};

use consensusctl_core::SuggestedCommand;
use consensusctl_server::registry::{self, Entry};

use super::error::ParseError;
use super::file::parse;
use super::{ClusterConfig, ConfigError};

/// A configuration as written by the user. Without a `cluster_id` it describes a cluster that does not exist yet.
#[derive(Clone, Debug, PartialEq)]
pub struct Draft {
    file: PathBuf,
    /// The configuration, with a newly generated id if the file has none.
    config: ClusterConfig,
    /// The byte range of `cluster_id` in the configuration file; `None` if the file has none.
    id: Option<Range<usize>>,
}

impl Draft {
    /// Reads and validates the file at `path`. A given `protocol` overrides the one in the file.
    pub fn load(path: &Path, protocol: Option<&'static Entry>) -> Result<Self, ConfigError> {
        let unreadable = |error| ConfigError::new(path, format!("cannot be read: {error}"));
        Self::parse(&std::fs::read_to_string(path).map_err(unreadable)?, path, protocol)
    }

    /// Validates the text of the file at `path`. Errors name the path, and key files are relative to it.
    pub fn parse(text: &str, path: &Path, protocol: Option<&'static Entry>) -> Result<Self, ConfigError> {
        let explain = |error| of_earlier_version(text, path).unwrap_or_else(|| locate(error, text, path));
        let (mut config, id) = parse(text, protocol).map_err(explain)?;
        config.resolve_key_files(path.parent().unwrap_or(Path::new("")));
        Ok(Self { file: path.to_owned(), config, id })
    }

    /// The cluster id in the file, if any.
    pub fn named_id(&self) -> Option<u64> {
        self.id.as_ref().map(|_| self.config.cluster_id)
    }

    /// The configuration of a cluster that may be new. It gets a new id if the file has none.
    pub fn into_new(self) -> ClusterConfig {
        self.config
    }

    /// Converts the draft into the configuration of an existing cluster.
    ///
    /// Fails if the draft has no `cluster_id`, because only the id distinguishes clusters with the same members.
    pub(crate) fn into_existing(self) -> Result<ClusterConfig, ConfigError> {
        if self.id.is_some() {
            return Ok(self.config);
        }
        let hint = format!(
            "add one with `{}`, then copy the file to every host of the cluster",
            SuggestedCommand::new("cluster new").arg(self.file.display())
        );
        let message = "has no cluster_id, which distinguishes this cluster from others with the same members";
        Err(ConfigError { hint: Some(hint), ..ConfigError::new(&self.file, message.to_owned()) })
    }
}

impl ClusterConfig {
    /// Loads the configuration of an existing cluster from the file at `path`.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Draft::load(path, None)?.into_existing()
    }
}

/// Returns the configuration `text` with `cluster_id` and `created_ms` set to the given values.
///
/// The rest of the text, including comments, is unchanged.
pub fn with_cluster_id(text: &str, path: &Path, id: u64, created_ms: u64) -> Result<String, ConfigError> {
    let draft = Draft::parse(text, path, None)?;
    let number = format!("{id:#018x}");
    // At the top, so that nothing ends up in a section. A byte order mark is allowed only there.
    let text = match draft.id {
        Some(Range { start, end }) => {
            format!("{}{number}{}", text[..start].trim_start_matches('\u{feff}'), &text[end..])
        }
        None => format!("cluster_id = {number}\n\n{}", text.trim_start_matches('\u{feff}')),
    };
    let others = text
        .split_inclusive('\n')
        .filter(|line| !line.trim_start().trim_start_matches(['"', '\'']).starts_with("created_ms"));
    Ok(format!("created_ms = {created_ms}\n{}", others.collect::<String>()))
}

/// The error for the configuration of a cluster that an earlier version has run. `None` for any other file.
fn of_earlier_version(text: &str, path: &Path) -> Option<ConfigError> {
    let Ok((_, Some(_id))) = parse(&registry::convert_settings(text)?, None) else { return None };
    let recover = SuggestedCommand::new("cluster recover").option("--config", path.display());
    let hint = format!(
        "convert the cluster's data with: {recover}; if only this file is old, the release notes say how to update it"
    );
    let message = "this cluster is from version 0.2, whose data must be converted; nothing was changed";
    Some(ConfigError { hint: Some(hint), ..ConfigError::new(path, message.to_owned()) })
}

/// Adds the file and line to an error.
fn locate(error: ParseError, text: &str, path: &Path) -> ConfigError {
    ConfigError {
        file: path.to_owned(),
        line: error.at.map(|at| text[..at.start.min(text.len())].matches('\n').count() + 1),
        message: error.message,
        hint: error.hint,
    }
}
