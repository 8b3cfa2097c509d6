//! [`Leases`]: when a lease ends, the keys that are attached to it are deleted.
//!
//! The store has no clock. Each grant and each keep-alive is a *renewal* and gets the next number. Each replica
//! measures the time since it executed a renewal, and reports the leases that have expired as [`ExpiryVote`]s, in
//! commands. A lease ends once [enough](crate::StoreConfig::expiry_votes) replicas have voted that its latest renewal
//! has expired. So under BFT, no Byzantine replica or fast clock can end a lease alone. An expiry vote that is ordered
//! after a keep-alive has no effect.
//!
//! The number of leases is limited, and no lease may end early to make room. So a user is refused before the table is
//! full: see [`Grantee`].

use std::collections::BTreeMap;

use bytes::{BufMut, BytesMut};
use consensusctl_core::{Decode, DecodeError, Digest, Encode, NodeId, Reader, probe};
use imbl::{OrdMap, Vector};

use super::index::KeyIndex;
use super::leaf::{IndexEntry, Leaf};
use crate::codec::invalid;
use crate::hash::{Domain, Hasher};
use crate::types::interval::Bounds;
use crate::types::key::Key;
use crate::{ExpiryVote, KvError};

/// The shortest time to live of a lease, in seconds, as in etcd with its default settings. A shorter time is raised to
/// this minimum, because a lease must outlast an election.
pub const MIN_LEASE_TTL: i64 = 2;

/// The longest time to live, in seconds: the same as in etcd.
pub const MAX_LEASE_TTL: i64 = 9_000_000_000;

/// How many sections the leases form. A lease's id determines its section, which is hashed and transferred as a whole.
const SECTION_COUNT: u64 = 64;

/// The maximum number of leases in a section, so that a section fits into a piece of a snapshot. Only ids that were chosen to
/// collide reach this limit.
pub(crate) const MAX_SECTION_LEASES: usize = 100_000;

/// The size of an encoded lease, in bytes.
const LEASE_BYTES: usize = 41;

/// The maximum number of leases for a user who cannot attach any key to a lease. etcd grants such leases, so a few are
/// allowed.
pub(crate) const MAX_LEASES_WITHOUT_KEYS: usize = 100;

/// A user who requests a lease and is subject to the per-user limit, which applies to everyone without the role `root`.
///
/// The lease is granted only if the user holds fewer leases than the store still has room for. One user can thus take
/// at most half of the capacity that other users have left (Choudhury and Hahne's dynamic thresholds, 1998).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grantee {
    /// A hash of the user's name.
    owner: u64,
    /// Whether the user has write permission for at least one key. Users without it may hold at most
    /// `MAX_LEASES_WITHOUT_KEYS` leases.
    may_write: bool,
}

impl Grantee {
    pub(crate) fn new(name: &str, may_write: bool) -> Self {
        Self { owner: Hasher::new(Domain::Owner).bytes(name.as_bytes()).number(), may_write }
    }
}

/// All leases. A clone shares its data with the original.
#[derive(Clone, Debug, Default)]
pub struct Leases {
    /// The number of the latest renewal of any lease. Each grant and each keep-alive is a renewal, and gets the next
    /// number.
    pub(crate) renewals: u64,
    /// The leases by section and id.
    table: OrdMap<(u64, i64), Lease>,
    /// The number of leases in each section that has any.
    sections: OrdMap<u64, usize>,
    /// Maps the number of each lease's latest renewal to the lease's id.
    by_renewal: OrdMap<u64, i64>,
    /// The number of leases of each owner that has any.
    held: OrdMap<u64, usize>,
    /// The cached digest of each section (group of leases). An entry is removed when a lease in its section changes.
    digests: OrdMap<u64, Digest>,
    /// Keys that were detached from their leases in bulk, and whose memory is yet to be freed. Freeing a million keys
    /// at once would hold up other commands.
    detached: Vector<Leaf>,
}

#[derive(Clone, Debug, PartialEq)]
struct Lease {
    terms: LeaseState,
    /// The keys that are attached to the lease.
    ///
    /// They are not part of the lease's digest, because they can be derived from the keys' version histories.
    keys: KeyIndex,
}

/// The part of a lease that is hashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode)]
struct LeaseState {
    /// The time to live, in seconds.
    ttl: i64,
    /// The store-wide sequence number of this lease's latest renewal (its grant or a keep-alive).
    renewal: u64,
    /// The replicas that have voted that the lease has expired: a bit for each position among the members.
    voters: u64,
    /// A hash of the name of the user who was granted the lease.
    ///
    /// It is used only to limit the number of leases per user (see [`Grantee`]), and gives the user no special rights
    /// to the lease.
    owner: Option<u64>,
}

/// The latest renewal of a lease: its grant, or its most recent keep-alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Renewal {
    /// The number of the renewal, which is higher than all earlier ones.
    pub number: u64,
    /// The id of the lease that was renewed.
    pub lease: i64,
    /// How long the renewal lasts, in seconds.
    pub ttl: i64,
}

impl Leases {
    /// The latest renewal of each lease that was renewed after renewal `number`, in order.
    pub fn renewed_after(&self, number: u64) -> impl Iterator<Item = Renewal> {
        // Usually nothing was renewed, and even an empty range is slow to create.
        let has_later = self.by_renewal.get_max().is_some_and(|(latest, _)| *latest > number);
        let later = has_later.then(|| self.by_renewal.range(number + 1..));
        later.into_iter().flatten().map(|(number, lease)| Renewal {
            number: *number,
            lease: *lease,
            ttl: self.table[&place_of(*lease)].terms.ttl,
        })
    }

    /// Whether `vote` still applies: its lease exists, and has not been renewed since.
    pub fn is_current(&self, vote: ExpiryVote) -> bool {
        self.by_renewal.get(&vote.renewal) == Some(&vote.lease)
    }

    /// Returns the sequence number of the most recent lease renewal. All leases share one sequence.
    pub fn latest_renewal(&self) -> u64 {
        self.renewals
    }

    /// The number of leases.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Whether there are no leases.
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    pub(crate) fn contains(&self, id: i64) -> bool {
        self.table.contains_key(&place_of(id))
    }

    /// The ids of all leases, in no useful order.
    pub(crate) fn ids(&self) -> impl Iterator<Item = i64> {
        self.table.keys().map(|(_, id)| *id)
    }

    /// The leases of a section, in the order of their ids.
    fn section(&self, number: u64) -> impl Iterator<Item = (i64, LeaseState)> {
        self.table.range((number, i64::MIN)..=(number, i64::MAX)).map(|((_, id), lease)| (*id, lease.terms))
    }

    /// The latest renewal of a lease, and its keys.
    pub(crate) fn get(&self, id: i64) -> Option<(Renewal, &KeyIndex)> {
        let Lease { terms, keys } = self.table.get(&place_of(id))?;
        Some((Renewal { number: terms.renewal, lease: id, ttl: terms.ttl }, keys))
    }

    /// Creates a lease and returns its time to live, which is at least `MIN_LEASE_TTL`.
    ///
    /// Fails if `id` is 0 or in use, `ttl` is too large, or there are too many leases.
    pub(crate) fn grant(
        &mut self,
        id: i64,
        ttl: i64,
        grantee: Option<Grantee>,
        max_leases: usize,
    ) -> Result<i64, KvError> {
        if id == 0 {
            return Err(KvError::LeaseNotFound);
        }
        if ttl > MAX_LEASE_TTL {
            return Err(KvError::LeaseTtlTooLarge);
        }
        if self.contains(id) {
            return Err(KvError::LeaseExists);
        }
        let is_section_full =
            self.sections.get(&section_of(id)).is_some_and(|count| *count >= MAX_SECTION_LEASES);
        if is_section_full || !self.has_room(grantee, max_leases) {
            probe!("there are too many leases");
            return Err(KvError::TooManyLeases);
        }
        let ttl = ttl.max(MIN_LEASE_TTL);
        let owner = grantee.map(|grantee| grantee.owner);
        self.insert(id, LeaseState { ttl, renewal: 0, voters: 0, owner });
        self.renew(id);
        Ok(ttl)
    }

    fn has_room(&self, grantee: Option<Grantee>, max_leases: usize) -> bool {
        let free = max_leases.saturating_sub(self.table.len());
        let Some(Grantee { owner, may_write }) = grantee else { return free > 0 };
        let held = self.held.get(&owner).copied().unwrap_or(0);
        held < free && (may_write || held < MAX_LEASES_WITHOUT_KEYS)
    }

    fn insert(&mut self, id: i64, terms: LeaseState) {
        if let Some(owner) = terms.owner {
            *self.held.entry(owner).or_default() += 1;
        }
        *self.sections.entry(section_of(id)).or_default() += 1;
        self.table.insert(place_of(id), Lease { terms, keys: KeyIndex::default() });
    }

    /// Renews a lease, and returns its time to live; 0 if it does not exist.
    pub(crate) fn renew(&mut self, id: i64) -> i64 {
        let Some(Lease { terms, .. }) = self.table.get_mut(&place_of(id)) else { return 0 };
        probe!(Bft, "a keep-alive saves a lease that has votes to expire", if terms.voters != 0);
        self.renewals += 1;
        self.by_renewal.remove(&terms.renewal);
        self.by_renewal.insert(self.renewals, id);
        terms.renewal = self.renewals;
        terms.voters = 0;
        self.digests.remove(&section_of(id));
        terms.ttl
    }

    /// Records a replica's vote that a lease has expired. `place` is the replica's index in the list of members.
    ///
    /// Returns the lease's number of expiry votes, or 0 if the lease no longer exists or was renewed after the vote was
    /// cast.
    pub(crate) fn record_vote(&mut self, vote: ExpiryVote, place: usize) -> usize {
        if !self.is_current(vote) {
            probe!("a keep-alive overtakes a vote to expire its lease", if self.contains(vote.lease));
            return 0;
        }
        let Some(Lease { terms, .. }) = self.table.get_mut(&place_of(vote.lease)) else { return 0 };
        terms.voters |= 1 << place;
        self.digests.remove(&section_of(vote.lease));
        terms.voters.count_ones() as usize
    }

    /// Whether the member with the index `place` has voted that lease `id` has expired.
    pub(crate) fn has_vote(&self, id: i64, place: usize) -> bool {
        self.table.get(&place_of(id)).is_some_and(|lease| lease.terms.voters & 1 << place != 0)
    }

    /// Updates the expiry votes of all leases when the list of members changes from `before` to `now`.
    ///
    /// This is needed because votes are stored by the voter's index in that list. The votes of removed members are
    /// dropped.
    pub(crate) fn change_members(&mut self, before: &[NodeId], now: &[NodeId]) {
        let found: Vec<i64> =
            self.table.iter().filter(|(_, lease)| lease.terms.voters != 0).map(|((_, id), _)| *id).collect();
        for id in found {
            let Some(Lease { terms, .. }) = self.table.get_mut(&place_of(id)) else { continue };
            let voters = before.iter().enumerate().filter(|(place, _)| terms.voters & 1 << place != 0);
            let places = voters.filter_map(|(_, voter)| now.binary_search(voter).ok());
            terms.voters = places.map(|place| 1 << place).sum();
            self.digests.remove(&section_of(id));
        }
    }

    /// Removes a lease, and returns the keys that were attached to it.
    pub(crate) fn remove(&mut self, id: i64) -> Option<KeyIndex> {
        let Lease { terms, keys } = self.table.remove(&place_of(id))?;
        if let Some(owner) = terms.owner
            && let Some(held @ 2..) = self.held.remove(&owner)
        {
            self.held.insert(owner, held - 1);
        }
        if let Some(count @ 2..) = self.sections.remove(&section_of(id)) {
            self.sections.insert(section_of(id), count - 1);
        }
        self.by_renewal.remove(&terms.renewal);
        self.digests.remove(&section_of(id));
        self.detached.extend(keys.clone().into_leaves());
        Some(keys)
    }

    /// Attaches a key to its lease, if it has one.
    pub(crate) fn attach(&mut self, entry: &IndexEntry) {
        if let Some(lease) = self.table.get_mut(&place_of(entry.lease)) {
            lease.keys.insert(entry.clone());
            // So keys are dropped at least as fast as they are attached, however busy the store is.
            self.settle(1);
        }
    }

    /// Detaches a key from its lease, if it has one.
    pub(crate) fn detach(&mut self, id: i64, key: &Key) {
        if let Some(lease) = self.table.get_mut(&place_of(id)) {
            lease.keys.remove(key);
        }
    }

    /// Detaches all keys of a lease within these bounds.
    pub(crate) fn detach_within(&mut self, id: i64, bounds: Bounds<'_>) {
        if let Some(lease) = self.table.get_mut(&place_of(id)) {
            self.detached.extend(lease.keys.cut(bounds));
        }
    }

    /// Whether no memory remains to be freed for keys that were detached from their leases in bulk.
    pub(crate) fn is_settled(&self) -> bool {
        self.detached.is_empty()
    }

    /// Frees the memory of about `keys` keys that were detached from their leases in bulk.
    pub(crate) fn settle(&mut self, mut keys: usize) {
        while keys > 0
            && let Some(leaf) = self.detached.pop_back()
        {
            keys = keys.saturating_sub(leaf.count());
        }
    }

    /// The digests of the sections that are not empty, by section number.
    ///
    /// A section is a group of entries that is hashed and transferred as a unit.
    pub(crate) fn section_digests(&mut self) -> BTreeMap<u64, Digest> {
        let stale: Vec<u64> =
            self.sections.keys().copied().filter(|number| !self.digests.contains_key(number)).collect();
        for number in stale {
            let hasher = self
                .section(number)
                .fold(Hasher::new(Domain::LeaseSection), |hasher, (id, terms)| terms.hash(id, hasher));
            self.digests.insert(number, hasher.finish());
        }
        self.digests.iter().map(|(number, digest)| (*number, *digest)).collect()
    }

    pub(crate) fn encode_section(&self, number: u64, buf: &mut BytesMut) {
        buf.put_u32_le(self.section(number).count() as u32);
        self.section(number).for_each(|lease| lease.encode(buf));
    }

    /// Decodes one section of a snapshot, and returns it with its digest, as in [`Self::section_digests`].
    pub(crate) fn decode_section(reader: &mut Reader) -> Result<(LeaseSection, Digest), DecodeError> {
        let mut leases = Vec::new();
        let mut hasher = Hasher::new(Domain::LeaseSection);
        for _ in 0..reader.u32()? {
            let id = i64::decode(reader)?;
            if id == 0 {
                return Err(invalid("the id of a lease", 0_u32));
            }
            let terms = LeaseState {
                ttl: i64::decode(reader)?,
                renewal: reader.u64()?,
                voters: reader.u64()?,
                owner: Decode::decode(reader)?,
            };
            hasher = terms.hash(id, hasher);
            leases.push((id, terms));
        }
        Ok((LeaseSection(leases), hasher.finish()))
    }

    /// Restores the leases in one section of a snapshot, without attaching their keys. The section's digest must
    /// already have been verified.
    pub(crate) fn restore_section(&mut self, section: LeaseSection) {
        for (id, terms) in section.0 {
            self.by_renewal.insert(terms.renewal, id);
            self.insert(id, terms);
        }
    }

    /// Returns the number of bytes that each section of the lease table takes in a snapshot, by section number.
    pub(crate) fn weights(&self) -> BTreeMap<u64, usize> {
        self.sections.iter().map(|(number, count)| (*number, count * LEASE_BYTES)).collect()
    }
}

/// The leases of one section of a snapshot.
#[derive(Debug)]
pub(crate) struct LeaseSection(Vec<(i64, LeaseState)>);

fn section_of(id: i64) -> u64 {
    id as u64 % SECTION_COUNT
}

/// The key of a lease in the table.
fn place_of(id: i64) -> (u64, i64) {
    (section_of(id), id)
}

impl LeaseState {
    /// Adds the lease to `hasher`.
    fn hash(&self, id: i64, hasher: Hasher) -> Hasher {
        let Self { ttl, renewal, voters, owner } = *self;
        let hasher = hasher.u64(id as u64).u64(ttl as u64).u64(renewal).u64(voters);
        hasher.u64(owner.is_some().into()).u64(owner.unwrap_or_default())
    }
}

/// Ignores the cached counts and digests, and the memory that is yet to be freed.
impl PartialEq for Leases {
    fn eq(&self, other: &Self) -> bool {
        let Self { renewals, table, by_renewal, held, sections: _, digests: _, detached: _ } = self;
        *renewals == other.renewals
            && *table == other.table
            && *by_renewal == other.by_renewal
            && *held == other.held
    }
}
