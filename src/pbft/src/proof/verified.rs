//! A cache of valid signatures. A NEW-VIEW repeats most of what a replica has already seen.

#![expect(clippy::disallowed_types, reason = "the sets are never iterated")]

use std::collections::HashSet;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, Mutex, PoisonError};

/// The number of signatures in each of the two generations of the signature cache.
///
/// A generation fits a whole NEW-VIEW, which has at most 6,500 signatures with seven replicas and the default window.
/// The remaining room is for client requests. These are worth caching because each arrives several times: from the
/// client, from relaying backups, and in a batch.
const GENERATION_SIZE: usize = 32_768;

/// A bounded cache of the signatures that were found valid, identified by SHA-256 hashes.
///
/// The cache keeps two generations of up to [`GENERATION_SIZE`] recently used hashes. An attacker who fills the cache
/// only causes other signatures to be verified again.
#[derive(Clone, Default)]
pub(crate) struct Verified(Arc<Mutex<Entries>>);

#[derive(Default)]
struct Entries {
    young: HashSet<Name>,
    old: HashSet<Name>,
}

/// The SHA-256 hash that identifies a signature. The sets compare the whole name, but hash only a prefix.
#[derive(PartialEq, Eq)]
struct Name([u8; 32]);

impl Hash for Name {
    fn hash<H: Hasher>(&self, state: &mut H) {
        /// Enough bytes that an attacker cannot find many names with the same prefix.
        const PREFIX_BYTES: usize = 8;
        state.write(&self.0[..PREFIX_BYTES]);
    }
}

/// Omits the cached entries, because they are not part of a replica's state.
impl fmt::Debug for Verified {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

impl Verified {
    /// Whether the signature with this hash is known to be valid.
    pub(crate) fn contains(&self, name: &[u8; 32]) -> bool {
        let mut names = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if names.young.contains(&Name(*name)) {
            return true;
        }
        let known = names.old.contains(&Name(*name));
        if known {
            names.insert(*name);
        }
        known
    }

    /// Adds the hash of a valid signature. Always returns `true`.
    pub(crate) fn insert(&self, name: [u8; 32]) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(name);
        true
    }
}

impl Entries {
    fn insert(&mut self, name: [u8; 32]) {
        if self.young.len() >= GENERATION_SIZE {
            // Reuses the table, because growing a new one would scatter large blocks over the heap.
            std::mem::swap(&mut self.old, &mut self.young);
            self.young.clear();
        }
        self.young.insert(Name(name));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: u64) -> [u8; 32] {
        let mut name = [0; 32];
        name[..8].copy_from_slice(&number.to_le_bytes());
        name
    }

    #[test]
    fn unused_entries_are_forgotten() {
        let verified = Verified::default();
        verified.insert(name(0));
        verified.insert(name(1));
        for number in 2..3 * GENERATION_SIZE as u64 {
            verified.insert(name(number));
            assert!(verified.contains(&name(0)), "in constant use");
        }
        assert!(!verified.contains(&name(1)), "unused for two generations");
        let names = verified.0.lock().unwrap();
        assert!(names.young.len() + names.old.len() <= 2 * GENERATION_SIZE);
    }
}
