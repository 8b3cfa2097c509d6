//! [`ChangeFeed`]: turns what happens to a store into updates for its watches.

use consensusctl_core::machine::Observer;
use consensusctl_core::probe;

use super::event_buffer::Update;
use crate::{KeyRange, Store};

/// Collects the changes of a store while somebody watches it.
#[derive(Debug, Default)]
pub struct ChangeFeed {
    /// The store's revision and its permissions version at the time of the last update, or `None` while there are no
    /// watches.
    seen: Option<(i64, u64)>,
    updates: Vec<Update>,
}

impl ChangeFeed {
    /// Starts or stops collecting changes. On starting, the first update reports the store's current revision.
    pub fn set_watched(&mut self, is_watched: bool, store: &Store) {
        if is_watched && self.seen.is_none() {
            self.updates.push(Update::Jump(store.revision()));
        }
        self.seen = is_watched.then(|| position(store));
    }

    /// Takes the updates so far, in order.
    pub fn drain(&mut self) -> impl Iterator<Item = Update> {
        self.updates.drain(..)
    }

    fn report(&mut self, store: &Store, from: i64) {
        if store.mvcc.writes.exceed(from, store.config.max_reported_changes) {
            probe!("a command has too many changes to report");
            self.updates.push(Update::Jump(store.revision()));
            return;
        }
        let new = store.changes(&KeyRange::ALL, from, usize::MAX);
        let new = new.expect("a command does not compact its own changes");
        match self.updates.last_mut() {
            Some(Update::Changes(changes)) => {
                changes.through = new.through;
                changes.changes.extend(new.changes);
            }
            _ => self.updates.push(Update::Changes(new)),
        }
    }
}

impl Observer<Store> for ChangeFeed {
    fn on_applied(&mut self, store: &Store) {
        let Some(seen) = &mut self.seen else { return };
        let (revision, permissions) = std::mem::replace(seen, position(store));
        if permissions != seen.1 {
            self.updates.push(Update::Permissions);
        }
        if store.revision() > revision {
            self.report(store, revision + 1);
        }
    }

    fn on_replaced(&mut self, store: &Store) {
        let Some(seen) = &mut self.seen else { return };
        *seen = position(store);
        self.updates.extend([Update::Permissions, Update::Jump(store.revision())]);
    }
}

fn position(store: &Store) -> (i64, u64) {
    (store.revision(), store.auth_status().version())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{delete, put};
    use crate::{AuthOp, Op, StoreConfig};

    #[test]
    fn small_changes_are_merged_and_large_ones_are_reported_as_jumps() {
        let mut store = Store::with_config(StoreConfig { max_reported_changes: 1, ..StoreConfig::default() });
        let mut feed = ChangeFeed::default();
        let add_role = Op::Auth(AuthOp::AddRole("role".to_owned()));
        for op in [Op::Put(put("a", "")), Op::Put(put("b", "")), add_role, Op::DeleteRange(delete("a", "z"))]
        {
            feed.set_watched(true, &store);
            store.execute(&op).unwrap();
            feed.on_applied(&store);
        }
        let both_puts = Update::Changes(store.changes(&KeyRange::ALL, 2, 400).unwrap());
        assert!(feed.drain().eq([Update::Jump(1), both_puts, Update::Permissions, Update::Jump(4)]));
        feed.on_replaced(&Store::new());
        assert!(feed.drain().eq([Update::Permissions, Update::Jump(1)]));
    }
}
