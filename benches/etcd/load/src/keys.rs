//! The keys and values that the workloads use.

/// Numbered keys below a prefix, which sort by their numbers.
#[derive(Clone, Copy)]
pub(crate) struct KeySpace(&'static str);

/// The keys that `fill` writes. No workload changes them.
pub(crate) const STORE: KeySpace = KeySpace("store/");

/// The keys that the workloads write, and that `reset` deletes.
pub(crate) const SCRATCH: KeySpace = KeySpace("scratch/");

impl KeySpace {
    pub(crate) fn prefix(self) -> &'static str {
        self.0
    }

    pub(crate) fn key(self, number: usize) -> String {
        format!("{}{number:09}", self.0)
    }
}

/// A value that no server can compress, or share between keys.
pub(crate) fn random_value(size: usize) -> Vec<u8> {
    let mut value = vec![0; size];
    rand::fill(&mut value[..]);
    value
}
