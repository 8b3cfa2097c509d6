//! The settings in the configuration files of version 0.2.

use toml_edit::{DocumentMut, TableLike};

/// The section of each setting that has changed, its old name, and its new one unless it is gone.
const CHANGED: [(Option<&str>, &str, Option<&str>); 9] = [
    (None, "log_max_bytes", Some("log_file_max_bytes")),
    (None, "founder", Some("bootstrap_member")),
    (None, "faults_over_network", None),
    (Some("raft"), "max_log_bytes", Some("max_memory_log_bytes")),
    (Some("raft"), "rollback_protection", None),
    (Some("pbft"), "snapshot_bytes", Some("snapshot_log_bytes")),
    (Some("pbft"), "keep_bytes", Some("keep_log_bytes")),
    (Some("pbft"), "max_in_flight", Some("max_inflight_batches")),
    (Some("pbft"), "slow_primary_ms", None),
];

/// Gives the settings in a configuration file their current names, and keeps its comments. Returns `None` if there is
/// nothing to change.
pub(super) fn convert(text: &str) -> Option<String> {
    let mut document: DocumentMut = text.parse().ok()?;
    let mut is_changed = false;
    for (section, old, new) in CHANGED {
        let item = match section {
            Some(name) => document.as_table_mut().get_mut(name),
            None => Some(document.as_item_mut()),
        };
        if let Some(table) = item.and_then(|item| item.as_table_like_mut()) {
            is_changed |= rename(table, old, new).is_some();
        }
    }
    is_changed.then(|| document.to_string())
}

/// Returns `None` if the table lacks the setting `old`.
fn rename(table: &mut dyn TableLike, old: &str, new: Option<&str>) -> Option<()> {
    let comments = table.key(old)?.leaf_decor().clone();
    let value = table.remove(old)?;
    if let Some(new) = new {
        table.insert(new, value);
        *table.key_mut(new)?.leaf_decor_mut() = comments;
    }
    Some(())
}
