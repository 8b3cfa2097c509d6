//! SHA-256 with a separate domain for each kind of node, so that no node has the same hash as a node of another kind.

use consensusctl_core::Digest;
pub(crate) use consensusctl_core::machine::Hasher;

/// The digest of an empty node of the Merkle tree.
pub(crate) const EMPTY: Digest = Digest([0; 32]);

/// The kind of data that is hashed, for domain separation. The numbers that are skipped here belong to the client table
/// and the reply caches in `consensusctl_core`.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub(crate) enum Domain {
    /// The tag for hashing a key's name. This hash starts the hash chain of the key's versions.
    Key = 1,
    /// The tag for hashing one version of a key together with the digest of its earlier versions.
    Version,
    /// The hash domain for the version histories of the keys in one bucket of the store's Merkle tree.
    Bucket,
    /// The hash of an inner node of the store's Merkle tree, which covers a group of buckets.
    Group,
    /// All groups of buckets: the root of the Merkle tree.
    Root,
    /// The tag for hashing one client session.
    Session,
    /// The hash of one section (subset) of the client sessions.
    SessionSection,
    /// The hash of the store's entire state.
    State = 10,
    /// The tag for hashing the leases in one section of a snapshot.
    LeaseSection = 16,
    /// The keys and values at a revision, in the order of keys.
    KeyValues = 18,
    /// The hash that derives the next epoch number of auth tokens from the current one.
    TokenEpoch = 23,
    /// The hash of a `Delegation` and its user's key, under which the result of a verification is cached.
    Delegation,
    /// The hash domain for the owner of a client session.
    Owner,
    /// The hash from which a store derives the id of its first client session.
    FirstSession,
}

impl From<Domain> for u8 {
    fn from(domain: Domain) -> Self {
        domain as Self
    }
}
