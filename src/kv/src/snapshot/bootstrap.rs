//! The bootstrap state of a new cluster that takes over the data of another one.

use std::collections::BTreeMap;
use std::sync::Arc;

use consensusctl_core::Index;

use crate::mvcc::effort::Effort;
use crate::mvcc::version::{Content, Moment};
use crate::types::interval::Interval;
use crate::{KeyValue, KvError, Store};

impl Store {
    /// Converts this store into the initial state of the new cluster `cluster_id`, with `index` as its last applied
    /// slot.
    ///
    /// Keys, leases, users and settings are kept. Sessions, tokens, alarms and all votes of members are discarded,
    /// because they belong to the old cluster.
    #[must_use]
    pub fn for_new_cluster(mut self, cluster_id: u64, index: Index) -> Self {
        self.mvcc.leases.change_members(&[], &[]);
        let validity = self.validity.next_epoch(cluster_id);
        Self {
            applied: index,
            mvcc: self.mvcc,
            auth: self.auth,
            validity,
            settings: self.settings,
            ..Self::new()
        }
    }

    /// Advances the store's revision to `revision` without changing any key. With `mark_compacted`, also compacts the
    /// history, so that no client can resume from an earlier revision.
    pub fn skip_to(&mut self, revision: i64, mark_compacted: bool) {
        self.mvcc.skip_to(revision);
        if mark_compacted {
            // This fails only if it is compacted already.
            let _ = self.mvcc.compact(self.mvcc.revision);
        }
    }

    /// Disables auth, for an operator who has lost root's password. Users and roles stay.
    pub fn disable_auth(&mut self) {
        Arc::make_mut(&mut self.auth).enabled = false;
    }

    /// A store with this store's values, users and roles, as if the first command of a new store had written them.
    /// Leases and their keys are left out.
    #[must_use]
    pub fn without_history(&self) -> Self {
        const FIRST_WRITE: i64 = 2;
        let now = self.revision();
        let effort = Effort::default();
        let all = self.mvcc.scan(Interval::From(&[]), now, &effort).filter_map(|history| history.at(now));
        let mut keys = all.filter(|kv| kv.lease == 0).map(|kv| KeyValue {
            create_revision: FIRST_WRITE,
            mod_revision: FIRST_WRITE,
            version: 1,
            ..kv
        });
        let new = Self::with_keys(FIRST_WRITE, &mut keys, &BTreeMap::new()).expect("no key has a lease");
        Self { auth: self.auth.clone(), settings: self.settings.clone(), ..new }
            .for_new_cluster(0, self.applied)
    }

    /// Creates a store at `revision` that contains `keys` and `leases`.
    ///
    /// `leases` maps each lease id to its time to live in seconds. Earlier revisions count as compacted.
    ///
    /// # Errors
    ///
    /// If a lease is invalid, or if a key is attached to a lease that is not in `leases`.
    pub fn with_keys(
        revision: i64,
        keys: &mut dyn Iterator<Item = KeyValue>,
        leases: &BTreeMap<i64, i64>,
    ) -> Result<Self, KvError> {
        let mut store = Self::new();
        store.mvcc.revision = revision;
        store.mvcc.compacted = revision;
        for (&id, &ttl) in leases {
            store.mvcc.leases.grant(id, ttl, None, store.config.max_leases)?;
        }
        // The order of writes within a revision is not known.
        let mut writes: BTreeMap<i64, u32> = BTreeMap::new();
        for KeyValue { key, create_revision, mod_revision, version, value, lease } in keys {
            store.mvcc.check_lease(lease)?;
            let sub = writes.entry(mod_revision).or_default();
            let at = Moment { revision: mod_revision, sub: *sub };
            *sub += 1;
            store.mvcc.tree.push(&key, |_| Content {
                at,
                create: create_revision,
                count: version,
                value: Some(&value),
                lease,
            });
        }
        store.mvcc.index_restored_tree();
        Ok(store)
    }
}
