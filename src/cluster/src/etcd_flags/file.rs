//! Reads `--config-file`, whose keys are mostly the names of the flags.
//!
//! etcd skips whatever it does not know. This reader skips a key only if that cannot change what the node does.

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
        let documents = YamlLoader::load_from_str(text.trim_start_matches('\u{feff}'))
            .map_err(|error| invalid(&error))?;
        let mut documents =
            documents.iter().filter(|document| !document.is_null() && !document.is_badvalue());
        // A failed copy leaves such a file, and the defaults would serve an empty store.
        let document = documents.next().ok_or_else(|| invalid(&"it has no settings"))?;
        let mut flags = Self::default();
        flags.read_document(document).map_err(|error| invalid(&error.message))?;
        if documents.next().is_some() {
            return Err(invalid(&"it has several documents; remove the `---` between them"));
        }
        Ok(flags)
    }

    fn read_document(&mut self, document: &Yaml) -> Result<()> {
        let mut unknown = Vec::new();
        for (key, value) in settings_in(document)? {
            let name = key.trim_start_matches("experimental-");
            match name {
                "client-transport-security" => self.read_security(&key, value, client_flag)?,
                "peer-transport-security" => self.read_security(&key, value, peer_flag)?,
                "socket-options" => self.warnings.push("`socket-options` has no effect here".to_owned()),
                _ if default_of(name).is_some() => self.read_setting(name, value)?,
                _ if value.is_hash() => {
                    return Err(Error::usage(format!("`{key}` is not a section of etcd")));
                }
                // A key of a section that has lost its indentation.
                _ if name.starts_with("allowed-") => {
                    return Err(Error::usage(format!("`{key}` belongs into a section *-transport-security")));
                }
                _ => unknown.push(key),
            }
        }
        for key in unknown {
            self.skip_unknown(key.trim_start_matches("experimental-"), &format!("`{key}`"))?;
        }
        Ok(())
    }

    /// Reads the section `title`, which has settings for TLS. `flag_of` turns a key into the name of its flag.
    fn read_security(&mut self, title: &str, section: &Yaml, flag_of: fn(&str) -> String) -> Result<()> {
        for (key, value) in settings_in(section)? {
            let name = flag_of(&key);
            if default_of(&name).is_some() {
                self.read_setting(&name, value)?;
            } else if text_of(value).is_none_or(|text| !text.is_empty()) {
                return Err(Error::usage(if name == "client-cert-allowed-cn" {
                    "`allowed-cn` for clients is not supported; use `allowed-hostname`".to_owned()
                } else {
                    format!("`{key}` is not a setting of `{title}`")
                }));
            }
        }
        Ok(())
    }

    fn read_setting(&mut self, name: &str, value: &Yaml) -> Result<()> {
        let text = match value {
            // The file has durations in nanoseconds.
            Yaml::Integer(nanoseconds) if name == "watch-progress-notify-interval" => {
                format!("{nanoseconds}ns")
            }
            // etcd reads YAML 1.1, in which these words are booleans.
            Yaml::String(word) if default_of(name).is_some_and(is_switch) => {
                match &*word.to_ascii_lowercase() {
                    "y" | "yes" | "on" => "true".to_owned(),
                    "n" | "no" | "off" => "false".to_owned(),
                    _ => word.clone(),
                }
            }
            _ => text_of(value).ok_or_else(|| Error::usage(format!("`{name}` must be a value or a list")))?,
        };
        let earlier = self.has(name).then(|| self.text(name).to_owned());
        self.set(name, &text)?;
        if earlier.is_some_and(|earlier| earlier != self.text(name)) {
            return Err(Error::usage(format!("`{name}` is set twice, with different values")));
        }
        Ok(())
    }
}

/// The keys of a mapping that have a value. As in etcd, their case does not matter.
fn settings_in(section: &Yaml) -> Result<Vec<(String, &Yaml)>> {
    let Yaml::Hash(settings) = section else {
        return Err(Error::usage("expected settings, as in `name: value`"));
    };
    let mut found = Vec::new();
    for (key, value) in settings.iter().filter(|(_, value)| !value.is_null()) {
        let key = key.as_str().ok_or_else(|| Error::usage("the name of a setting is not a text"))?;
        found.push((key.to_ascii_lowercase(), value));
    }
    Ok(found)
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
