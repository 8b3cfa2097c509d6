//! Sessions: the executed commands of clients, with their replies.
//!
//! A session belongs to the principal that opened it. For everyone else the session does not exist, so they can neither
//! read its replies nor use up its sequence numbers. A user who opens too many sessions evicts their own sessions.

use std::collections::BTreeMap;

use bytes::{BufMut, BytesMut};
use consensusctl_core::machine::{Lookup, ReplyCache, ReplyLimits};
use consensusctl_core::{Decode, DecodeError, Digest, Encode, Reader, probe};
use imbl::OrdMap;

use crate::hash::{Domain, Hasher};
use crate::{KvError, Reply, SessionTag, StoreConfig};

/// The default of [`StoreConfig::max_sessions`](crate::StoreConfig::max_sessions): how many client sessions the store
/// keeps.
pub const MAX_SESSIONS: usize = 10_000;

/// How many of a session's most recent sequence numbers the store tracks.
///
/// An older command is neither executed nor answered again, so this limits the number of commands that a client may
/// have in flight.
pub const SESSION_WINDOW: u64 = 256;

/// The maximum total size of the encoded replies that a session keeps, in bytes.
///
/// The oldest replies are dropped first. The limit fits the replies to `SESSION_WINDOW` plain writes, and bounds the
/// replies of all sessions together to 160 MB.
pub const SESSION_REPLY_BYTES: usize = 16 * 1024;

/// The limits of each session's reply cache.
fn limits(&StoreConfig { session_window, session_reply_bytes, .. }: &StoreConfig) -> ReplyLimits {
    ReplyLimits { window: session_window, reply_bytes: session_reply_bytes, total_bytes: session_reply_bytes }
}

/// How many consecutive session ids share a section. A snapshot transfers a section as a whole.
const SESSIONS_PER_SECTION: u64 = 64;

/// The user who opened a session; `None` if auth was not enabled.
pub(crate) type Owner = Option<Digest>;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Sessions {
    /// The id of the newest session; 0 before the first.
    pub(crate) opened: u64,
    /// The number of uses of any session, used as a clock to find the least recently used one.
    pub(crate) uses: u64,
    table: OrdMap<u64, Session>,
    /// The session ids of each owner, keyed by time of last use. Owners without sessions have no entry.
    by_use: OrdMap<Owner, OrdMap<u64, u64>>,
}

#[derive(Clone, Debug)]
struct Session {
    owner: Owner,
    last_use: u64,
    replies: ReplyCache,
    /// The session's digest; `None` if it must be recomputed.
    digest: Option<Digest>,
}

/// Whether a command in a client session is new and must be executed, or is a duplicate.
pub(crate) enum Admission {
    /// Execute the command, then call [`Sessions::executed`].
    Execute,
    /// The command was executed earlier: return the same reply again.
    Duplicate(Reply),
}

impl Sessions {
    /// Opens a session for `owner`, and returns its id.
    ///
    /// If `most` sessions are open already, the owner with the most sessions first loses its least recently used one.
    /// Recency is determined by log order.
    ///
    /// The first id is derived from `seed`, and later ids are consecutive. The seed keeps the ids of different clusters
    /// apart, because a client may outlive one cluster and reach another at the same addresses.
    pub(crate) fn open(&mut self, owner: Owner, seed: u64, most: usize) -> u64 {
        if self.table.len() >= most {
            self.evict();
        }
        self.opened = 1 + if self.opened == 0 { seed >> 2 } else { self.opened };
        self.uses += 1;
        let session = Session { owner, last_use: self.uses, replies: ReplyCache::default(), digest: None };
        self.table.insert(self.opened, session);
        self.by_use.entry(owner).or_default().insert(self.uses, self.opened);
        self.opened
    }

    fn evict(&mut self) {
        probe!("a session is evicted while several users have some", if self.by_use.len() > 1);
        let Some((&owner, _)) = self.by_use.iter().max_by_key(|(_, sessions)| sessions.len()) else { return };
        let sessions = self.by_use.entry(owner).or_default();
        if let Some((last_use, id)) = sessions.get_min().copied() {
            sessions.remove(&last_use);
            self.table.remove(&id);
        }
        if sessions.is_empty() {
            self.by_use.remove(&owner);
        }
    }

    /// Closes all sessions of an owner.
    pub(crate) fn close_all(&mut self, owner: Owner) {
        for id in self.by_use.remove(&owner).unwrap_or_default().values() {
            self.table.remove(id);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// Decides what to do with a command of `sender`. The command counts as a use of the sender's session in any case.
    pub(crate) fn admit(
        &mut self,
        tag: SessionTag,
        sender: Owner,
        config: &StoreConfig,
    ) -> Result<Admission, KvError> {
        let session = self.table.get_mut(&tag.session).filter(|session| session.owner == sender);
        let session = session.ok_or(KvError::SessionExpired)?;
        self.uses += 1;
        let by_use = self.by_use.entry(sender).or_default();
        by_use.remove(&session.last_use);
        by_use.insert(self.uses, tag.session);
        session.last_use = self.uses;
        session.digest = None;
        session.admit(tag.sequence, limits(config))
    }

    /// Keeps the reply of a command that was executed.
    pub(crate) fn executed(&mut self, tag: SessionTag, reply: Option<&Reply>, config: &StoreConfig) {
        if let Some(session) = self.table.get_mut(&tag.session) {
            session.replies.executed(tag.sequence, reply.map(Reply::to_bytes), limits(config));
            // The command itself may have had it computed.
            session.digest = None;
        }
    }

    /// The digests of the sections that are not empty, by section number.
    ///
    /// A section is a group of entries that is hashed and transferred as a unit.
    pub(crate) fn section_digests(&mut self) -> BTreeMap<u64, Digest> {
        let stale: Vec<u64> =
            self.table.iter().filter(|(_, session)| session.digest.is_none()).map(|(id, _)| *id).collect();
        for id in stale {
            if let Some(session) = self.table.get_mut(&id) {
                session.digest = Some(session.compute_digest(id));
            }
        }
        let mut sections: Vec<(u64, Hasher)> = Vec::new();
        for (id, session) in &self.table {
            let number = id / SESSIONS_PER_SECTION;
            let begun = sections.pop_if(|(last, _)| *last == number);
            let hasher = begun.map_or_else(|| Hasher::new(Domain::SessionSection), |(_, hasher)| hasher);
            let digest = session.digest.as_ref().expect("stale digests were computed above");
            sections.push((number, hasher.digest(digest)));
        }
        sections.into_iter().map(|(number, hasher)| (number, hasher.finish())).collect()
    }

    pub(crate) fn encode_section(&self, number: u64, buf: &mut BytesMut) {
        let first = number * SESSIONS_PER_SECTION;
        let sessions = || self.table.range(first..=first + (SESSIONS_PER_SECTION - 1));
        buf.put_u32_le(sessions().count() as u32);
        for (id, session) in sessions() {
            buf.put_u64_le(*id);
            session.owner.encode(buf);
            session.last_use.encode(buf);
            session.replies.encode(buf);
        }
    }

    /// Decodes one snapshot section of client sessions.
    ///
    /// Also returns the section's digest, as [`Self::section_digests`] computes it. `has_owners` is `false` for the
    /// previous snapshot format, which did not record who owns a session.
    pub(crate) fn decode_section(reader: &mut Reader) -> Result<(SessionSection, Digest), DecodeError> {
        let mut sessions = Vec::new();
        let mut hasher = Hasher::new(Domain::SessionSection);
        for _ in 0..reader.u32()? {
            let id = reader.u64()?;
            let owner = Owner::decode(reader)?;
            let (last_use, replies) = Decode::decode(reader)?;
            let mut session = Session { owner, last_use, replies, digest: None };
            let digest = session.compute_digest(id);
            session.digest = Some(digest);
            hasher = hasher.digest(&digest);
            sessions.push((id, session));
        }
        Ok((SessionSection(sessions), hasher.finish()))
    }

    /// Restores the sessions in one section of a snapshot. The caller must have verified the section's digest.
    pub(crate) fn restore_section(&mut self, section: SessionSection) {
        for (id, session) in section.0 {
            self.by_use.entry(session.owner).or_default().insert(session.last_use, id);
            self.table.insert(id, session);
        }
    }

    /// The approximate size of each section in a snapshot, in bytes.
    pub(crate) fn weights(&self) -> BTreeMap<u64, usize> {
        let mut weights = BTreeMap::new();
        for (id, session) in &self.table {
            *weights.entry(id / SESSIONS_PER_SECTION).or_default() += 64 + session.replies.weight();
        }
        weights
    }
}

/// The sessions of one section of a snapshot.
#[derive(Debug)]
pub(crate) struct SessionSection(Vec<(u64, Session)>);

impl Session {
    fn admit(&self, sequence: u64, limits: ReplyLimits) -> Result<Admission, KvError> {
        match self.replies.find(sequence, limits) {
            Lookup::Reply(reply) => {
                let reply = Reply::from_bytes(reply).expect("a kept reply was encoded by this store");
                probe!("a retry gets the cached reply");
                Ok(Admission::Duplicate(reply))
            }
            Lookup::Lost => Err(KvError::SessionReplyLost),
            Lookup::TooOld => Err(KvError::SessionSequenceTooOld),
            // Sequence numbers start at 1.
            Lookup::New if sequence == 0 => Err(KvError::SessionSequenceTooOld),
            Lookup::New => Ok(Admission::Execute),
        }
    }

    fn compute_digest(&mut self, id: u64) -> Digest {
        let hasher = Hasher::new(Domain::Session).u64(id).u64(self.last_use).digest(&self.replies.digest());
        self.owner.iter().fold(hasher, Hasher::digest).finish()
    }
}

/// Ignores the cached digest.
impl PartialEq for Session {
    fn eq(&self, other: &Self) -> bool {
        let Self { owner, last_use, replies, digest: _ } = self;
        *owner == other.owner && *last_use == other.last_use && *replies == other.replies
    }
}
