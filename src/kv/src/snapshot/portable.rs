//! A store as a list of writes, for formats other than our own: [`StoredWrites`] lists them, and [`StoreBuilder`] takes them.

use std::collections::BTreeSet;
use std::sync::Arc;

use consensusctl_core::Encode as _;

use crate::mvcc::history::{Compaction, History};
use crate::mvcc::merkle::Tree;
use crate::mvcc::version::{Content, Moment, Version};
use crate::types::auth::MAX_AUTH_BYTES;
use crate::{Auth, KeyValue, KvError, Settings, Store};

/// The highest revision that a store may begin with, which leaves room for a restore's bump and for all later writes.
const MAX_REVISION: i64 = 1 << 60;

/// One version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredWrite {
    /// The position of the write among those of its revision, `kv.mod_revision`.
    pub sub: u32,
    /// Whether the write has deleted the key. Only the key and the revision in `kv` are then set.
    pub is_deletion: bool,
    /// The key as of this write.
    pub kv: KeyValue,
}

/// All versions that a store can still be asked for, oldest first. Shares the values with the store.
#[derive(Debug)]
pub struct StoredWrites(Vec<Version>);

impl StoredWrites {
    /// The writes, in the order in which they were made.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = StoredWrite> {
        self.0.iter().map(|version| {
            let Moment { revision, sub } = version.at();
            let deleted =
                || KeyValue { key: version.key().share(), mod_revision: revision, ..KeyValue::default() };
            StoredWrite {
                sub,
                is_deletion: version.value().is_none(),
                kv: version.key_value().unwrap_or_else(deleted),
            }
        })
    }
}

impl Store {
    /// Lists the versions of all keys, without those that a compaction is about to drop.
    pub fn writes(&self) -> StoredWrites {
        let dropped = |history: &History| match history.compaction(self.compacted()) {
            Compaction::Nothing => 0,
            Compaction::Oldest(count) => count,
            Compaction::Everything => history.len(),
        };
        let histories = self.mvcc.tree.filled_buckets().flat_map(|(_, bucket)| bucket.histories());
        let mut versions: Vec<_> =
            histories.flat_map(|(_, history)| history.versions().skip(dropped(history))).cloned().collect();
        versions.sort_unstable_by_key(Version::at);
        StoredWrites(versions)
    }

    /// The users, roles and permissions.
    pub fn auth(&self) -> &Auth {
        &self.auth
    }
}

/// Why a [`StoreBuilder`] refuses its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    /// A write is not later than the one before, or has impossible numbers. Holds the write's revision.
    #[error("the write at revision {0} is not valid")]
    InvalidWrite(i64),
    /// The store is compacted at this impossible revision.
    #[error("the compaction at revision {0} is not valid")]
    InvalidCompaction(i64),
    /// A lease or the users exceed the limits of the store.
    #[error("{0}")]
    Refused(KvError),
}

/// Builds a store from its leases and writes.
#[derive(Debug, Default)]
pub struct StoreBuilder {
    store: Store,
    last: Option<Moment>,
}

impl StoreBuilder {
    /// Adds a lease that lives for `ttl` seconds. The quota does not limit the number of leases here.
    pub fn grant(&mut self, id: i64, ttl: i64) -> Result<(), BuildError> {
        self.store.mvcc.leases.grant(id, ttl, None, usize::MAX).map(drop).map_err(BuildError::Refused)
    }

    /// Adds a write, which must be later than all before it. A write without a key only raises the revision.
    pub fn push(&mut self, StoredWrite { sub, is_deletion, kv }: &StoredWrite) -> Result<(), BuildError> {
        let at = Moment { revision: kv.mod_revision, sub: *sub };
        let has_valid_counts =
            (1..=at.revision).contains(&kv.create_revision) && (1..MAX_REVISION).contains(&kv.version);
        let is_valid = *is_deletion || kv.key.is_empty() || has_valid_counts;
        if !is_valid || !(1..MAX_REVISION).contains(&at.revision) || self.last >= Some(at) {
            return Err(BuildError::InvalidWrite(at.revision));
        }
        self.last = Some(at);
        self.store.mvcc.revision = at.revision;
        let content = if *is_deletion {
            Content { at, create: 0, count: 0, value: None, lease: 0 }
        } else {
            Content {
                at,
                create: kv.create_revision,
                count: kv.version,
                value: Some(&kv.value[..]),
                lease: kv.lease,
            }
        };
        if !kv.key.is_empty() {
            self.store.mvcc.tree.push(&kv.key, |_| content);
        }
        Ok(())
    }

    /// Clears the lease of each existing key whose lease is missing.
    ///
    /// Otherwise, replicas would diverge once a lease with that id is granted: only those that load a snapshot afterwards
    /// would attach the key to the new lease.
    fn clear_missing_leases(&mut self) {
        let mvcc = &self.store.mvcc;
        let histories = mvcc.tree.filled_buckets().flat_map(|(_, bucket)| bucket.histories());
        let latest = histories.map(|(_, history)| history.last().content());
        let orphans: BTreeSet<Moment> = latest
            .filter(|content| mvcc.check_lease(content.lease).is_err())
            .map(|content| content.at)
            .collect();
        if orphans.is_empty() {
            return;
        }
        // A stored version cannot be changed, because it is part of its key's hash chain.
        let mut tree = Tree::new();
        for version in &self.store.writes().0 {
            let content = version.content();
            let lease = if orphans.contains(&content.at) { 0 } else { content.lease };
            tree.push(version.key(), |_| Content { lease, ..content });
        }
        self.store.mvcc.tree = tree;
    }

    /// Returns the store, compacted at the given revision. As in etcd, a key whose lease is missing does not expire.
    pub fn finish(
        mut self,
        compacted: Option<i64>,
        auth: Auth,
        settings: Settings,
    ) -> Result<Store, BuildError> {
        if auth.to_bytes().len() > MAX_AUTH_BYTES {
            return Err(BuildError::Refused(KvError::TooManyUsers));
        }
        self.clear_missing_leases();
        let mut store = Store { auth: Arc::new(auth), settings, ..self.store };
        store.mvcc.index_restored_tree();
        if let Some(revision) = compacted {
            if !(0..MAX_REVISION).contains(&revision) {
                return Err(BuildError::InvalidCompaction(revision));
            }
            // A compaction drops the last write if that is a deletion.
            store.skip_to(revision, false);
            store.mvcc.compact(revision).map_err(BuildError::Refused)?;
            while store.is_compacting() {
                store.mvcc.continue_compaction(store.config.compaction_step);
            }
        }
        Ok(store)
    }
}
