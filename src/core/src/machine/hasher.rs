//! [`Hasher`]: SHA-256 with domain separation.

use crate::{Digest, Sha256};

/// A domain separation tag for each kind of data that this module hashes.
///
/// A state machine must not use these numbers for its own tags.
#[derive(Clone, Copy, Debug)]
pub(super) enum Domain {
    /// The tag for hashing the ids of one node's recently executed requests.
    Requests = 9,
    /// The executed requests of one incarnation (process) of a client.
    Incarnation = 11,
    /// The hash domain for the executed requests of one client, across all processes that share its key.
    Origin = 12,
    /// The hash of one block of a reply cache: the replies to a range of consecutive request numbers.
    ReplyBlock = 14,
    /// The hash of a whole reply cache, which covers all of its blocks.
    ReplyCache = 15,
    /// Piece 0 of a simple state machine's snapshot.
    Manifest = 254,
    /// Any piece of a simple state machine's snapshot after piece 0.
    Piece = 255,
}

impl From<Domain> for u8 {
    fn from(domain: Domain) -> Self {
        domain as Self
    }
}

/// An incremental SHA-256 hasher.
///
/// The caller must ensure that different values never produce the same input bytes, by giving fields a fixed width and
/// prefixing strings with their length.
#[derive(Debug)]
pub struct Hasher(Sha256);

impl Hasher {
    /// Begins a hash. Each kind of data has its own `domain`, so that no hash of one kind is also that of another.
    #[inline]
    pub fn new(domain: impl Into<u8>) -> Self {
        Self(Sha256::new().chain_update([domain.into()]))
    }

    /// Adds bytes, without their length.
    #[inline]
    #[must_use]
    pub fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.update(bytes);
        self
    }

    /// Feeds `value` into the hash as eight little-endian bytes.
    #[inline]
    #[must_use]
    pub fn u64(self, value: u64) -> Self {
        self.bytes(&value.to_le_bytes())
    }

    /// Feeds the 32 bytes of `digest` into the hash.
    #[inline]
    #[must_use]
    pub fn digest(self, digest: &Digest) -> Self {
        self.bytes(&digest.0)
    }

    /// The first 64 bits of the digest.
    pub fn number(self) -> u64 {
        self.finish().0.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }

    /// The hash of all that was added.
    #[inline]
    pub fn finish(self) -> Digest {
        self.0.finalize()
    }
}
