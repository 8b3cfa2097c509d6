//! [`ReplyTable`]: the executed requests of every incarnation of every origin, with their replies.
//!
//! If clients sign their requests, an origin is a key, and several processes can share it. Each process is a separate
//! incarnation. The table keeps the most recently used incarnations, and a new incarnation does not end another, so
//! that processes with the same key do not affect each other.
//!
//! What is kept belongs to the key, not to the id. A thief of the key can use up all incarnations, so an origin starts
//! over when its key is replaced. Nothing is executed twice because of that: requests with the old key are no longer
//! ordered.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use imbl::OrdMap;

use crate::machine::hasher::{Domain, Hasher};
use crate::machine::snapshot::ascending;
use crate::machine::{Lookup, ReplyCache, ReplyLimits};
use crate::{
    Decode, DecodeError, Digest, Encode, KeyChanges, NodeId, Outcome, Reader, RequestId, RequestStatus,
};

/// How many of the most recent requests of a client process the client table tracks under BFT.
///
/// An older request is neither executed nor answered again, so this limits the number of requests that a client may
/// have in flight.
pub const REPLY_WINDOW: u64 = 1024;

/// How many incarnations (client processes) the client table tracks for each client key.
///
/// The limit should exceed the number of processes that share a key at a time. Beyond it, the least recently used
/// incarnation is dropped.
pub const MAX_INCARNATIONS: usize = 32;

/// How many bytes of encoded replies are kept for each incarnation (client process). The oldest replies are dropped
/// first.
///
/// This is ten times what a full window of plain writes needs. All incarnations of one client key can take up to 32
/// MiB, and only the owner of the key can fill that space.
pub const INCARNATION_REPLY_BYTES: usize = 1024 * 1024;

/// The maximum size of a kept reply, in bytes. For a larger reply, the table remembers only that the request was
/// applied.
const MAX_REPLY_BYTES: usize = 16 * 1024;

/// The limits of the reply cache of each incarnation.
const LIMITS: ReplyLimits =
    ReplyLimits { window: REPLY_WINDOW, reply_bytes: MAX_REPLY_BYTES, total_bytes: INCARNATION_REPLY_BYTES };

/// The executed requests of every client, with their replies. The table has at most one entry for each client key,
/// because the protocol orders only requests that are signed with a known key.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ReplyTable {
    origins: OrdMap<NodeId, Origin>,
    /// The clients' public keys in the current configuration, used to detect when a key changes.
    ///
    /// They are not saved with the table, because a snapshot already contains the configuration.
    keys: Arc<KeyChanges>,
}

/// The executed requests of all processes that sign with one client key.
#[derive(Clone, Debug, Default)]
struct Origin {
    /// The highest incarnation number that was evicted from the table, if any.
    ///
    /// An unknown incarnation up to this number may have been evicted too, so the table cannot tell which of its
    /// requests were executed.
    dropped: Option<u64>,
    /// The number of executions, used as a clock to find the incarnation that was idle the longest.
    uses: u64,
    incarnations: OrdMap<u64, Incarnation>,
    /// The cached digest of the origin; `None` if the digest must be recomputed.
    digest: Option<Digest>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Incarnation {
    last_use: u64,
    replies: ReplyCache,
    /// The cached digest of the incarnation; `None` if it must be recomputed.
    digest: Option<Digest>,
}

impl ReplyTable {
    pub(super) fn request_status(&self, id: RequestId) -> RequestStatus {
        let origin = self.origins.get(&id.origin);
        origin.map_or(RequestStatus::NotExecuted, |origin| origin.request_status(id.incarnation, id.counter))
    }

    /// Marks a request as executed, with its reply.
    pub(super) fn executed(&mut self, id: RequestId, reply: Option<Bytes>) {
        let origin = self.origins.entry(id.origin).or_default();
        origin.executed(id.incarnation, id.counter, reply);
    }

    /// Forgets the requests of each client whose signing key has changed. Called when a configuration with these `keys`
    /// takes effect.
    pub(super) fn change_keys(&mut self, keys: &KeyChanges) {
        for (id, _) in keys.iter().filter(|(id, key)| self.keys.get(id) != Some(key)) {
            self.origins.remove(id);
        }
        self.keys = Arc::new(keys.clone());
    }

    /// The digest of each origin, numbered in the order of ids.
    ///
    /// An origin is a node or client that proposes requests.
    pub(super) fn section_digests(&mut self) -> BTreeMap<u32, Digest> {
        let stale = self.origins.iter().filter(|(_, origin)| origin.digest.is_none());
        let stale: Vec<NodeId> = stale.map(|(id, _)| *id).collect();
        for id in stale {
            self.origins[&id].rehash(id);
        }
        let digest = |origin: &Origin| origin.digest.expect("stale digests were computed above");
        (0..).zip(self.origins.values().map(digest)).collect()
    }

    /// Encodes one origin for a snapshot, with the digests of its incarnations instead of the incarnations.
    ///
    /// An origin is a node or client that proposes requests, and each start of an origin is a new incarnation.
    pub(super) fn encode_section(&self, number: u32, buf: &mut BytesMut) {
        let (id, origin) = self.at(number);
        buf.put_u64_le(id.0);
        origin.dropped.encode(buf);
        buf.put_u64_le(origin.uses);
        buf.put_u32_le(origin.incarnations.len() as u32);
        for (incarnation, digest) in origin.digests() {
            buf.put_u64_le(incarnation);
            digest.encode(buf);
        }
    }

    /// Encodes the saved replies of one client incarnation into `buf`, for a snapshot. `number` identifies the client
    /// within this table.
    pub(super) fn encode_incarnation(&self, number: u32, incarnation: u64, buf: &mut BytesMut) {
        self.at(number).1.incarnations[&incarnation].encode(buf);
    }

    fn at(&self, number: u32) -> (&NodeId, &Origin) {
        self.origins.iter().nth(number as usize).expect("the layout lists existing origins")
    }

    /// Restores an origin (a node or client that proposes requests) from a snapshot, with no incarnations yet.
    ///
    /// The caller must have verified the digest of `header`.
    pub(super) fn restore_origin(&mut self, header: &OriginHeader) {
        let OriginHeader { id, dropped, uses, .. } = *header;
        self.origins.insert(id, Origin { dropped, uses, ..Origin::default() });
    }

    /// Restores one incarnation of the node or client `id` from a snapshot.
    ///
    /// The entry for `id` must already be restored, and the caller must have verified the digest of `state`.
    pub(super) fn restore_incarnation(&mut self, id: NodeId, incarnation: u64, state: Incarnation) {
        let origin = self.origins.entry(id).or_default();
        origin.incarnations.insert(incarnation, state);
        origin.digest = None;
    }

    /// Yields the approximate snapshot sizes for each client, in bytes: the size of the client's header, and a list of
    /// `(incarnation, size)` pairs.
    pub(super) fn weights(&self) -> impl Iterator<Item = (usize, Vec<(u64, usize)>)> {
        self.origins.values().map(|origin| {
            let incarnations =
                origin.incarnations.iter().map(|(number, state)| (*number, 16 + state.replies.weight()));
            (32 + 40 * origin.incarnations.len(), incarnations.collect())
        })
    }
}

/// The snapshot entry for one client key. It lists the digests of the client's incarnations (processes), whose replies
/// follow as separate parts.
#[derive(Debug)]
pub(super) struct OriginHeader {
    pub(super) id: NodeId,
    dropped: Option<u64>,
    uses: u64,
    /// The number of each incarnation (process) of the client, paired with the digest of that incarnation's replies.
    pub(super) incarnations: Vec<(u64, Digest)>,
}

impl OriginHeader {
    /// Computes the digest of this origin (a node or client that proposes requests), matching the one in
    /// [`ReplyTable::section_digests`].
    pub(super) fn digest(&self) -> Digest {
        let incarnations = self.incarnations.iter().map(|(incarnation, digest)| (*incarnation, digest));
        digest(self.id, self.dropped, self.uses, incarnations)
    }
}

impl Decode for OriginHeader {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let id = NodeId::decode(reader)?;
        let dropped = Option::decode(reader)?;
        let uses = reader.u64()?;
        let count = reader.u32()?;
        let mut incarnations: Vec<(u64, Digest)> = Vec::new();
        for _ in 0..count {
            let incarnation = reader.u64()?;
            ascending(
                "the number of an incarnation",
                incarnation,
                incarnations.last().map(|(last, _)| *last),
            )?;
            incarnations.push((incarnation, Digest::decode(reader)?));
        }
        Ok(Self { id, dropped, uses, incarnations })
    }
}

/// Computes the digest of the reply table's entry for the client or node `id`.
///
/// `incarnations` has a digest for each process that has sent requests under that id.
fn digest<'a>(
    id: NodeId,
    dropped: Option<u64>,
    uses: u64,
    incarnations: impl Iterator<Item = (u64, &'a Digest)>,
) -> Digest {
    let hasher = Hasher::new(Domain::Origin)
        .u64(id.0)
        .u64(dropped.is_some().into())
        .u64(dropped.unwrap_or_default())
        .u64(uses);
    incarnations.fold(hasher, |hasher, (incarnation, digest)| hasher.u64(incarnation).digest(digest)).finish()
}

impl Origin {
    fn request_status(&self, incarnation: u64, counter: u64) -> RequestStatus {
        let Some(state) = self.incarnations.get(&incarnation) else {
            return match self.dropped {
                Some(newest) if incarnation <= newest => {
                    RequestStatus::Executed(Outcome::IncarnationEnded { newest })
                }
                _ => RequestStatus::NotExecuted,
            };
        };
        match state.replies.find(counter, LIMITS) {
            Lookup::New => RequestStatus::NotExecuted,
            Lookup::Reply(reply) => RequestStatus::Executed(Outcome::Answered(reply)),
            Lookup::Lost | Lookup::TooOld => RequestStatus::Executed(Outcome::Forgotten),
        }
    }

    fn executed(&mut self, incarnation: u64, counter: u64, reply: Option<Bytes>) {
        self.uses += 1;
        self.digest = None;
        let state = self.incarnations.entry(incarnation).or_default();
        state.last_use = self.uses;
        state.digest = None;
        state.replies.executed(counter, reply, LIMITS);
        if self.incarnations.len() > MAX_INCARNATIONS {
            self.drop_idlest_incarnation();
        }
    }

    fn drop_idlest_incarnation(&mut self) {
        let idlest =
            self.incarnations.iter().min_by_key(|(_, state)| state.last_use).map(|(number, _)| *number);
        let idlest = idlest.expect("there is one incarnation too many");
        self.incarnations.remove(&idlest);
        self.dropped = self.dropped.max(Some(idlest));
    }

    fn rehash(&mut self, id: NodeId) {
        let stale: Vec<u64> = self
            .incarnations
            .iter()
            .filter(|(_, state)| state.digest.is_none())
            .map(|(number, _)| *number)
            .collect();
        for incarnation in stale {
            if let Some(state) = self.incarnations.get_mut(&incarnation) {
                state.digest = Some(state.compute_digest());
            }
        }
        self.digest = Some(digest(id, self.dropped, self.uses, self.digests()));
    }

    /// Iterates over this client's incarnation numbers, each paired with the digest of that incarnation's state.
    fn digests(&self) -> impl Iterator<Item = (u64, &Digest)> {
        self.incarnations.iter().map(|(incarnation, state)| {
            (*incarnation, state.digest.as_ref().expect("stale digests are recomputed first"))
        })
    }
}

/// Ignores the cached digest.
impl PartialEq for Origin {
    fn eq(&self, other: &Self) -> bool {
        let Self { dropped, uses, incarnations, digest: _ } = self;
        *dropped == other.dropped && *uses == other.uses && *incarnations == other.incarnations
    }
}

impl Incarnation {
    fn compute_digest(&mut self) -> Digest {
        Hasher::new(Domain::Incarnation).u64(self.last_use).digest(&self.replies.digest()).finish()
    }

    /// Decodes an incarnation from a snapshot, and returns it with its digest.
    pub(super) fn decode_with_digest(reader: &mut Reader) -> Result<(Self, Digest), DecodeError> {
        let mut state = Self::decode(reader)?;
        let digest = state.compute_digest();
        state.digest = Some(digest);
        Ok((state, digest))
    }
}

impl Encode for Incarnation {
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_u64_le(self.last_use);
        self.replies.encode(buf);
    }
}

impl Decode for Incarnation {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { last_use: reader.u64()?, replies: ReplyCache::decode(reader)?, digest: None })
    }
}

/// Ignores the cached digest.
impl PartialEq for Incarnation {
    fn eq(&self, other: &Self) -> bool {
        let Self { last_use, replies, digest: _ } = self;
        *last_use == other.last_use && *replies == other.replies
    }
}
