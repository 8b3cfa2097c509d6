//! [`Change`]: the store's writes as watches see them.

use serde::{Deserialize, Serialize};

use super::json::is_default;
use super::response::KeyValue;

/// The approximate size of a change in memory, in addition to keys and values.
const CHANGE_BYTES: usize = 200;

/// A write to a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Change {
    /// Whether the key was deleted.
    #[serde(default, rename = "deleted", skip_serializing_if = "is_default")]
    pub is_deletion: bool,
    /// The key after the write. After a deletion, only the key itself and the revision of the deletion.
    pub kv: KeyValue,
    /// The key before the write, if it existed and was not compacted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub prev_kv: Option<KeyValue>,
}

impl Change {
    /// The revision of the write.
    pub fn revision(&self) -> i64 {
        self.kv.mod_revision
    }

    /// The approximate size in memory, in bytes.
    pub fn bytes(&self) -> usize {
        let values = [Some(&self.kv), self.prev_kv.as_ref()].into_iter().flatten();
        CHANGE_BYTES + values.map(|kv| kv.key.len() + kv.value.len()).sum::<usize>()
    }
}

/// Changes in order of revision. The changes of a revision are always together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The revision up to which the list of changes is complete.
    pub through: i64,
    /// The writes, oldest first.
    pub changes: Vec<Change>,
}

/// What a watch that is behind reads from the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MissedChanges {
    /// The next changes.
    Changes(Changes),
    /// The next revision has too many changes to hold them at once. They are read [in parts](RevisionPart).
    LargeRevision,
}

/// Some of the changes of one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RevisionPart {
    /// The changes, each with its position among all writes of the revision.
    pub changes: Vec<(u32, Change)>,
    /// The position at which the next part begins; `None` at the end of the revision.
    pub next: Option<u32>,
}

/// The changes that were requested are no longer kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the changes before revision {revision} have been compacted")]
pub struct Compacted {
    /// The oldest revision whose changes are kept.
    pub revision: i64,
}
