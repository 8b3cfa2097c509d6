//! SHA-256 with a separate domain for each kind of node, so that no node has the same hash as a node of another kind.

use std::collections::BTreeMap;

use consensusctl_core::Digest;
use sha2::{Digest as _, Sha256};

/// The digest of an empty node.
pub(crate) const EMPTY: Digest = Digest([0; 32]);

/// The kind of data that is hashed.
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
    /// The groups.
    Root,
    /// One session.
    Session,
    /// The sessions of a section.
    SessionSection,
    /// All sections of sessions.
    Sessions,
    /// The windows of request ids.
    Requests,
    /// The whole state.
    State,
    /// The requests executed for one life of an origin.
    Life,
    /// All lives of an origin.
    Origin,
    /// All sections of requests.
    RequestSections,
    /// Some consecutive numbers of a session or life, with their replies.
    ReplyBlock,
    /// All such blocks of a session or life.
    Replies,
    /// The leases of a section.
    LeaseSection,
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

/// Computes a hash. The caller must ensure that different contents never give the same bytes: fields have a fixed
/// width, and strings are preceded by their length.
pub(crate) struct Hasher(Sha256);

impl Hasher {
    pub(crate) fn new(domain: Domain) -> Self {
        Self(Sha256::new_with_prefix([domain as u8]))
    }

    pub(crate) fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.update(bytes);
        self
    }

    pub(crate) fn u64(self, value: u64) -> Self {
        self.bytes(&value.to_le_bytes())
    }

    pub(crate) fn digest(self, digest: &Digest) -> Self {
        self.bytes(&digest.0)
    }

    /// The first 64 bits of the digest.
    pub(crate) fn number(self) -> u64 {
        self.finish().0.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }

    pub(crate) fn finish(self) -> Digest {
        Digest(self.0.finalize().into())
    }
}

/// The digest of all sections of one kind, given their numbers and digests.
pub(crate) fn digest_of_sections<N: Copy + Into<u64>>(
    domain: Domain,
    sections: &BTreeMap<N, Digest>,
) -> Digest {
    let add = |hasher: Hasher, (number, digest): (&N, &Digest)| hasher.u64((*number).into()).digest(digest);
    sections.iter().fold(Hasher::new(domain), add).finish()
}
