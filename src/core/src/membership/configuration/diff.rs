//! [`ConfigurationDiff`]: a configuration, stored as its differences from an earlier one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Configuration, Member};
use crate::{Decode, Encode, Index, NodeId, PublicKey};

/// What distinguishes a configuration from an earlier one, its *base*.
///
/// Each configuration repeats all members, keys and former ids. So a series of whole configurations grows with the
/// square of the number of changes. A series of diffs grows linearly.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ConfigurationDiff {
    /// The index of the base. The empty and the bootstrap configuration both have the index zero, so the user of a diff
    /// must know which of the two it takes as a base.
    pub base: Index,
    /// The index of the configuration that the diff describes.
    pub index: Index,
    /// That configuration's [`previous`](Configuration::previous) index.
    pub previous: Index,
    members: MapDiff<Member>,
    /// As in a configuration, a client's key is `None` once it is revoked.
    keys: MapDiff<Option<PublicKey>>,
    /// The ids that only one of the two configurations lists as removed.
    toggled: BTreeSet<NodeId>,
}

/// The entries in which a map differs from its base. `None` stands for an entry that only the base has.
type MapDiff<V> = Vec<(NodeId, Option<V>)>;

impl ConfigurationDiff {
    /// The differences of `configuration` from `base`. Any two configurations will do.
    pub fn between(base: &Configuration, configuration: &Configuration) -> Self {
        Self {
            base: base.index,
            index: configuration.index,
            previous: configuration.previous,
            members: map_diff(base.members.iter(), configuration.members.iter()),
            keys: map_diff(base.keys.iter(), configuration.keys.iter()),
            toggled: &*base.removed ^ &*configuration.removed,
        }
    }

    /// The configuration that this diff describes, given the base with which the diff was made.
    pub fn apply(&self, base: &Configuration) -> Configuration {
        let members = apply_map_diff(&self.members, base.members.iter());
        let keys = apply_map_diff(&self.keys, base.keys.iter());
        let removed = if self.toggled.is_empty() {
            Arc::clone(&base.removed)
        } else {
            Arc::new(&*base.removed ^ &self.toggled)
        };
        Configuration {
            index: self.index,
            previous: self.previous,
            members: members.into_iter().collect(),
            removed,
            keys,
        }
    }

    /// The approximate size of the encoded diff in bytes.
    pub fn size(&self) -> usize {
        const ENTRY_BYTES: usize = 64;
        let addresses = self.members.iter().flat_map(|(_, member)| member).map(|member| member.address.len());
        let entries = self.members.len() + self.keys.len();
        ENTRY_BYTES * entries + addresses.sum::<usize>() + size_of::<NodeId>() * self.toggled.len()
    }
}

fn map_diff<'a, V: Clone + PartialEq + 'a>(
    base: impl Iterator<Item = (&'a NodeId, &'a V)>,
    map: impl Iterator<Item = (&'a NodeId, &'a V)>,
) -> MapDiff<V> {
    let mut unmatched: BTreeMap<_, _> = base.collect();
    let mut diff = Vec::new();
    for (id, value) in map {
        if unmatched.remove(id) != Some(value) {
            diff.push((*id, Some(value.clone())));
        }
    }
    diff.extend(unmatched.into_keys().map(|id| (*id, None)));
    diff
}

fn apply_map_diff<'a, V: Clone + 'a>(
    diff: &MapDiff<V>,
    base: impl Iterator<Item = (&'a NodeId, &'a V)>,
) -> BTreeMap<NodeId, V> {
    let mut map: BTreeMap<_, _> = base.map(|(id, value)| (*id, value.clone())).collect();
    for (id, value) in diff {
        match value {
            Some(value) => map.insert(*id, value.clone()),
            None => map.remove(id),
        };
    }
    map
}
