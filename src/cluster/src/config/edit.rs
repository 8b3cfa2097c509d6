//! Writes changed members and keys back into a configuration file. Its other settings and its comments stay.

use std::fs;
use std::path::Path;

use consensusctl_core::{NodeId, TrustedCheckpoint};
use consensusctl_wal::{RealDisk, replace_file};
use toml_edit::{ArrayOfTables, DocumentMut, Item, Table, value};

use super::keys::key_owner;
use super::{ClusterConfig, ConfigError, Draft, MemberConfig};

/// A member's or client's section of the configuration file: its id, and the name and value of each string setting.
type Section = (NodeId, Vec<(&'static str, Option<String>)>);

impl ClusterConfig {
    /// Updates the members and keys in the configuration file at `path`. Fails if the result would be invalid.
    ///
    /// The trusted checkpoint in the file is left unchanged, because it may be newer than the checkpoint in `self`.
    pub fn update_file(&self, path: &Path) -> Result<(), ConfigError> {
        rewrite(path, |text| {
            let mut document: DocumentMut = text.parse().map_err(|error| unchanged(path, error))?;
            self.update(&mut document, path.parent().unwrap_or(Path::new("")));
            Ok(document.to_string())
        })
    }

    fn update(&self, document: &mut DocumentMut, dir: &Path) {
        let relative = |file: &Path| file.strip_prefix(dir).unwrap_or(file).to_string_lossy().into_owned();
        let member = |MemberConfig { id, address, endpoints, public_key, key_file }: &MemberConfig| {
            let key = public_key.map(|key| key.to_string());
            let file = key_file.as_deref().map(relative);
            let own = [("address", Some(address.clone())), ("public_key", key), ("key_file", file)];
            (*id, own.into_iter().chain(endpoints.clone().settings()).collect())
        };
        let clients = self.clients.iter().map(|client| {
            let file = client.key_file.as_deref().map(relative);
            (client.id, vec![("public_key", Some(client.public_key.to_string())), ("key_file", file)])
        });
        for short_form in ["nodes", "host", "base_port"] {
            document.remove(short_form);
        }
        set(document, "operator_key", self.operator_key.map(|key| key.to_string()));
        set_sections(document, "member", self.members.iter().map(member));
        set_sections(document, "client", clients);
        set_sections(document, "bootstrap_member", self.bootstrap_members.iter().map(member));
        if self.first_keys.is_empty() {
            document.remove("first_keys");
        } else {
            let keys = self.first_keys.iter().map(|(id, key)| (key_owner(*id), key.to_string()));
            document.entry("first_keys").or_insert(Item::Table(keys.collect()));
        }
    }
}

/// Replaces or removes the checkpoint in the file at `path`.
pub fn write_checkpoint(path: &Path, checkpoint: Option<&TrustedCheckpoint>) -> Result<(), ConfigError> {
    rewrite(path, |text| {
        let mut document: DocumentMut = text.parse().map_err(|error| unchanged(path, error))?;
        document.remove("checkpoint");
        let section =
            checkpoint.map(|checkpoint| format!("\n[checkpoint]\n{}", super::checkpoint::lines(checkpoint)));
        Ok(format!("{document}{}", section.unwrap_or_default()))
    })
}

/// Replaces the text of a configuration file, unless the new text is invalid. The file keeps its permissions, and a
/// symbolic link to it stays a link.
pub fn rewrite(
    path: &Path,
    edit: impl FnOnce(&str) -> Result<String, ConfigError>,
) -> Result<(), ConfigError> {
    let failed = |error: std::io::Error| unchanged(path, error);
    let real = fs::canonicalize(path).map_err(failed)?;
    let text = edit(&fs::read_to_string(&real).map_err(failed)?)?;
    Draft::parse(&text, path, None).map_err(|invalid| unchanged(path, invalid.message))?;
    let permissions = fs::metadata(&real).map_err(failed)?.permissions();
    replace_file(&RealDisk, &real, text.as_bytes()).map_err(|error| unchanged(path, error))?;
    fs::set_permissions(&real, permissions).map_err(failed)
}

fn unchanged(path: &Path, why: impl std::fmt::Display) -> ConfigError {
    ConfigError::new(path, format!("cannot be changed: {why}"))
}

/// Replaces the array of tables `name` with these sections.
fn set_sections(document: &mut Table, name: &str, wanted: impl Iterator<Item = Section>) {
    let old = document.get(name).and_then(Item::as_array_of_tables);
    let section = |(id, texts): Section| {
        let is_same = |table: &&Table| table.get("id").and_then(Item::as_integer) == Some(id.0 as i64);
        let table = old.into_iter().flatten().find(is_same).cloned();
        let mut table = table.unwrap_or_else(|| Table::from_iter([("id", id.0 as i64)]));
        for (key, text) in texts {
            set(&mut table, key, text);
        }
        table
    };
    let sections: ArrayOfTables = wanted.map(section).collect();
    document[name] = Item::ArrayOfTables(sections);
}

/// Sets or removes a string value. An unchanged value keeps its comment.
fn set(table: &mut Table, key: &str, text: Option<String>) {
    match text {
        None => drop(table.remove(key)),
        Some(text) if table.get(key).and_then(Item::as_str) == Some(&text) => {}
        Some(text) => table[key] = value(text),
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_net::tls::ClientPolicy;

    use super::*;

    #[test]
    fn the_first_member_that_other_hosts_can_reach_closes_the_cluster() {
        consensusctl_protocols::register();
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("cluster.toml");
        for (first, section, added, expected) in [
            ("127.0.0.1:1", "", "127.0.0.1:2", ClientPolicy::Optional),
            ("127.0.0.1:1", "", "b:1", ClientPolicy::Certificate),
            ("127.0.0.1:1", "[client_tls]\nmode = 'required'", "b:1", ClientPolicy::Required),
            ("a:1", "", "b:1", ClientPolicy::Certificate),
        ] {
            fs::write(&path, format!("cluster_id = 7\n[[member]]\nid = 1\naddress = '{first}'\n{section}"))
                .unwrap();
            let mut config = ClusterConfig::load(&path).unwrap();
            config.members.push(MemberConfig::new(NodeId(2), added));
            config.update_file(&path).unwrap();
            assert_eq!(ClusterConfig::load(&path).unwrap().client_tls, expected, "{first} {section} {added}");
        }
    }

    #[test]
    fn members_change_and_comments_stay() {
        consensusctl_protocols::register();
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("cluster.toml");
        let kept =
            "# Ours.\ncluster_id = 7\n\n# In the cellar.\n[[member]]\nid = 1\naddress = 'a:1' # by name\n";
        fs::write(&path, format!("{kept}\n[[member]]\nid = 2\naddress = 'b:1'\n")).unwrap();
        let mut config = ClusterConfig::load(&path).unwrap();
        config.members[1] = MemberConfig::new(NodeId(3), "c:1");
        config.update_file(&path).unwrap();
        let expected = format!("{kept}\n[[member]]\nid = 3\naddress = \"c:1\"\n");
        assert_eq!(fs::read_to_string(&path).unwrap(), expected);
        config.members.push(MemberConfig::new(NodeId(4), "c:1"));
        assert_eq!(
            config.update_file(&path).unwrap_err().message,
            "cannot be changed: duplicate address c:1"
        );
        assert_eq!(fs::read_to_string(&path).unwrap(), expected);
    }
}
