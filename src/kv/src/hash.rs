//! SHA-256 with a separate domain for each kind of node, so that no node has the same hash as a node of another kind.

use std::collections::BTreeMap;

use consensusctl_core::Digest;
pub(crate) use consensusctl_core::machine::Hasher;

/// The digest of an empty node of the Merkle tree.
pub(crate) const EMPTY: Digest = Digest([0; 32]);

/// The kind of data that is hashed, for domain separation. The numbers that are skipped here belong to the client table
/// and the reply caches in `consensusctl_core`.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub(crate) enum Domain {
    /// A key: the start of its chain of versions.
    Key = 1,
    /// A version, chained to the ones before it.
    Version,
    /// The histories of a bucket.
    Bucket,
    /// The buckets of a group.
    Group,
    /// All groups of buckets: the root of the Merkle tree.
    Root,
    /// One session.
    Session,
    /// The sessions of a section.
    SessionSection,
    /// All sections of sessions.
    Sessions,
    /// The whole state.
    State = 10,
    /// All sections of requests.
    RequestSections = 13,
    /// The leases of a section.
    LeaseSection = 16,
    /// All sections of leases.
    Leases,
    /// The keys and values at a revision, in the order of keys.
    KeyValues,
    /// All alarms.
    Alarms,
    /// Users, roles and permissions.
    Auth,
    /// The votes of the members, and the validity of tokens.
    Votes = 22,
    /// The next epoch of tokens.
    TokenEpoch,
    /// A delegation, with the key of its user.
    Delegation,
    /// The owner of a session.
    Owner,
    /// The id of a store's first session.
    FirstSession,
}

impl From<Domain> for u8 {
    fn from(domain: Domain) -> Self {
        domain as Self
    }
}

/// The digest of all sections of one kind, given their numbers and digests.
///
/// A section is a group of entries that is hashed and transferred as a unit.
pub(crate) fn digest_of_sections<N: Copy + Into<u64>>(
    domain: Domain,
    sections: &BTreeMap<N, Digest>,
) -> Digest {
    let add = |hasher: Hasher, (number, digest): (&N, &Digest)| hasher.u64((*number).into()).digest(digest);
    sections.iter().fold(Hasher::new(domain), add).finish()
}
