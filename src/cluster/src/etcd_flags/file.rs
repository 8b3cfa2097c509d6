//! Reads `--config-file`, whose keys are mostly the names of the flags.

use std::path::Path;

use yaml_rust2::{Yaml, YamlLoader};

use super::EtcdFlags;
use super::parse::{default_of, is_switch};
use crate::{Error, Result};

impl EtcdFlags {
    /// Reads the flags in a YAML file.
    pub(super) fn from_file(path: &Path) -> Result<Self> {
        let invalid = |why: &dyn std::fmt::Display| Error::usage(format!("{}: {why}", path.display()));
        let text = std::fs::read_to_string(path).map_err(|error| invalid(&error))?;
        let documents = YamlLoader::load_from_str(&text).map_err(|error| invalid(&error))?;
        let mut flags = Self::default();
        let read = documents.first().map_or(Ok(()), |document| flags.read_section(document, &str::to_owned));
        read.map(|()| flags).map_err(|error| invalid(&error.message))
    }

    /// Reads the settings of a mapping. `flag_of` turns a key into the name of its flag.
    fn read_section(&mut self, section: &Yaml, flag_of: &dyn Fn(&str) -> String) -> Result<()> {
        let settings = match section {
            Yaml::Null => return Ok(()),
            Yaml::Hash(settings) => settings,
            _ => return Err(Error::usage("expected settings, as in `name: value`")),
        };
        for (key, value) in settings {
            let key = key.as_str().ok_or_else(|| Error::usage("the name of a setting is not a text"))?;
            match key {
                "client-transport-security" => self.read_section(value, &client_flag)?,
                "peer-transport-security" => self.read_section(value, &peer_flag)?,
                _ => self.read_setting(flag_of(key).trim_start_matches("experimental-"), value)?,
            }
        }
        Ok(())
    }

    fn read_setting(&mut self, name: &str, value: &Yaml) -> Result<()> {
        let text = match (default_of(name), value) {
            (_, Yaml::Null) => return Ok(()),
            // etcd ignores an unknown key.
            (None, _) if name != "client-cert-allowed-cn" => {
                self.warnings.push(format!("`{name}` in the configuration file is not a setting of etcd"));
                return Ok(());
            }
            (None, _) => {
                return Err(Error::usage(
                    "`allowed-cn` for clients is not supported; use `allowed-hostname`",
                ));
            }
            // The file has durations in nanoseconds.
            (_, Yaml::Integer(nanoseconds)) if name == "watch-progress-notify-interval" => {
                format!("{nanoseconds}ns")
            }
            // etcd reads YAML 1.1, in which these words are booleans.
            (Some(default), Yaml::String(word)) if is_switch(default) => match &*word.to_ascii_lowercase() {
                "yes" | "on" => "true".to_owned(),
                "no" | "off" => "false".to_owned(),
                _ => word.clone(),
            },
            _ => text_of(value).ok_or_else(|| Error::usage(format!("`{name}` must be a value or a list")))?,
        };
        self.set(name, &text)
    }
}

/// The flag for a key in the section `client-transport-security`.
fn client_flag(key: &str) -> String {
    if key.starts_with("allowed-") { format!("client-cert-{key}") } else { key.to_owned() }
}

/// The flag for a key in the section `peer-transport-security`.
fn peer_flag(key: &str) -> String {
    if key.starts_with("allowed-") { format!("peer-cert-{key}") } else { format!("peer-{key}") }
}

/// A value as it would be written on the command line.
fn text_of(value: &Yaml) -> Option<String> {
    match value {
        Yaml::String(text) | Yaml::Real(text) => Some(text.clone()),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(switch) => Some(switch.to_string()),
        Yaml::Array(items) => Some(items.iter().map(text_of).collect::<Option<Vec<_>>>()?.join(",")),
        _ => None,
    }
}
