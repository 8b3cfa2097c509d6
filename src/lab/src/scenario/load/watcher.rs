//! [`Watcher`]: builds a copy of the store from nothing but the changes that a watch returns.
//!
//! A change that is omitted, repeated, reordered or made up does not fit the copy: revisions have no gaps, and each
//! change comes with the key as it was before.

use std::collections::BTreeMap;

use bytes::Bytes;
use consensusctl_client::Client;
use consensusctl_kv::{Change, Changes, KeyRange, KeyValue, RangeResponse};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::scenario::{Failure, STEP_TIMEOUT, StepResult};

/// A watch of all keys since the first revision. Dropping it ends the watch.
#[derive(Debug)]
pub(crate) struct Watcher {
    copy: watch::Receiver<StoreCopy>,
    _task: JoinSet<()>,
    /// The client that opened the watch. It is kept alive so that the watch continues to learn of membership changes.
    _client: Client,
}

/// A copy of the key-value store, rebuilt from the events of a watch.
#[derive(Debug)]
struct StoreCopy {
    revision: i64,
    keys: BTreeMap<Bytes, KeyValue>,
    /// Why the watch has ended, or what was wrong.
    error: Option<String>,
}

impl Watcher {
    /// Spawns a task that watches all keys from revision 1, and builds a copy of the store from the changes.
    pub(crate) fn start(client: &Client) -> Self {
        let mut changes = client.watch(&KeyRange::ALL, 1);
        let (sender, copy) = watch::channel(StoreCopy::new());
        let mut task = JoinSet::new();
        task.spawn(async move {
            while sender.borrow().error.is_none() {
                let next = changes.next().await.map_err(|end| end.to_string());
                sender.send_modify(|copy| copy.error = next.and_then(|changes| copy.apply(changes)).err());
            }
        });
        Self { copy, _task: task, _client: client.clone() }
    }

    /// Checks that the copy of the store that was built from watch events matches `store`, the result of reading all
    /// keys.
    ///
    /// First waits until the watch has reached the revision of that read.
    pub(crate) async fn compare(&mut self, store: &RangeResponse) -> StepResult {
        let there = |copy: &StoreCopy| copy.error.is_some() || copy.revision >= store.revision;
        // The watch is over if this fails, and the copy says why.
        let _ = timeout(STEP_TIMEOUT, self.copy.wait_for(there)).await;
        let found = self.copy.borrow().compare(store);
        found.map_err(|found| Failure::new("a watch returns each change once, in order", found))
    }
}

impl StoreCopy {
    /// Creates an empty copy at revision 1, the revision of a new store.
    fn new() -> Self {
        Self { revision: 1, keys: BTreeMap::new(), error: None }
    }

    fn apply(&mut self, changes: Changes) -> Result<(), String> {
        for Change { is_deletion, kv, prev_kv } in changes.changes {
            let key = kv.key.clone();
            let revision = kv.mod_revision;
            if ![self.revision, self.revision + 1].contains(&revision) {
                return Err(format!("a change of revision {revision} came after revision {}", self.revision));
            }
            self.revision = revision;
            let before = if is_deletion { self.keys.remove(&key) } else { self.keys.insert(key.clone(), kv) };
            if before != prev_kv {
                let key = key.escape_ascii();
                return Err(format!(
                    "revision {revision} changed {key} from {prev_kv:?}, but it was {before:?}"
                ));
            }
        }
        if changes.through != self.revision {
            return Err(format!("no changes between revisions {} and {}", self.revision, changes.through));
        }
        Ok(())
    }

    fn compare(&self, store: &RangeResponse) -> Result<(), String> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        if self.revision != store.revision {
            return Err(format!(
                "the store is at revision {}, the watch at {}",
                store.revision, self.revision
            ));
        }
        let differs = store.kvs.iter().find(|kv| self.keys.get(&kv.key) != Some(kv));
        match differs {
            Some(kv) => {
                Err(format!("the store contains {kv:?}, the watch returned {:?}", self.keys.get(&kv.key)))
            }
            None if self.keys.len() > store.kvs.len() => {
                Err("the watch did not return the deletion of some keys".to_owned())
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kv(revision: i64) -> KeyValue {
        KeyValue { key: "a".into(), mod_revision: revision, ..KeyValue::default() }
    }

    fn written(revision: i64, before: Option<i64>) -> Change {
        Change { is_deletion: false, kv: kv(revision), prev_kv: before.map(kv) }
    }

    /// Applies `changes` to an empty copy of the store, as if a watch had delivered them, and returns the error found,
    /// if any.
    ///
    /// The copy is expected to end up with a single key at revision 3.
    fn error(changes: &[Change]) -> Option<String> {
        let mut copy = StoreCopy::new();
        let through = changes.last().map_or(1, Change::revision);
        copy.error = copy.apply(Changes { through, changes: changes.to_vec() }).err();
        let store = RangeResponse { revision: 3, kvs: vec![kv(3)], more: false, count: 1 };
        copy.compare(&store).err()
    }

    #[test]
    fn omitted_repeated_and_wrong_changes_are_named() {
        assert_eq!(error(&[written(2, None), written(3, Some(2))]), None);
        assert!(error(&[written(2, None)]).unwrap().contains("the watch at 2"));
        assert!(error(&[written(3, None)]).unwrap().contains("revision 3 came after revision 1"));
        assert!(error(&[written(2, None), written(2, None)]).unwrap().contains("revision 2 changed a"));
        let deleted = Change { is_deletion: true, ..written(3, Some(2)) };
        assert!(error(&[written(2, None), deleted]).unwrap().contains("the watch returned None"));
    }
}
