//! The model's sessions.

use std::collections::BTreeMap;

use consensusctl_core::Encode as _;

use crate::session::Owner;
use crate::{KvError, Reply, SessionTag, StoreConfig};

#[derive(Clone, Debug, Default)]
pub(super) struct Sessions {
    /// The open sessions, the least recently used first.
    open: Vec<ModelSession>,
    last: Option<u64>,
}

#[derive(Clone, Debug)]
struct ModelSession {
    id: u64,
    owner: Owner,
    /// The replies within the window, by sequence number, with their encoded sizes; `None` for those that were dropped.
    replies: BTreeMap<u64, Option<(Reply, usize)>>,
}

impl Sessions {
    /// Opens a session for `owner` and returns its id. Ids count up from `first`.
    ///
    /// If the session limit is reached, evicts a session of the owner who has the most.
    pub(super) fn open(&mut self, owner: Owner, first: u64, config: &StoreConfig) -> u64 {
        if self.open.len() >= config.max_sessions {
            let share = |owner| (self.open.iter().filter(|session| session.owner == owner).count(), owner);
            let loser = self.open.iter().map(|session| share(session.owner)).max().map(|(_, owner)| owner);
            let oldest = self.open.iter().position(|session| Some(session.owner) == loser);
            oldest.map(|oldest| self.open.remove(oldest));
        }
        let id = *self.last.insert(self.last.map_or(first, |last| last + 1));
        self.open.push(ModelSession { id, owner, replies: BTreeMap::new() });
        id
    }

    pub(super) fn close_all(&mut self, owner: Owner) {
        self.open.retain(|session| session.owner != owner);
    }

    /// The answer to a command that must not be executed; `None` if the command must be executed.
    pub(super) fn answer(&mut self, tag: SessionTag, owner: Owner, config: &StoreConfig) -> Option<Reply> {
        let found = self.open.iter().position(|session| (session.id, session.owner) == (tag.session, owner));
        let Some(found) = found else { return Some(Err(KvError::SessionExpired)) };
        self.open[found..].rotate_left(1);
        let replies = &self.open.last()?.replies;
        let newest = replies.keys().next_back().copied().unwrap_or_default();
        if tag.sequence == 0 || newest.saturating_sub(tag.sequence) >= config.session_window {
            return Some(Err(KvError::SessionSequenceTooOld));
        }
        replies
            .get(&tag.sequence)
            .map(|reply| reply.clone().map_or(Err(KvError::SessionReplyLost), |(reply, _)| reply))
    }

    pub(super) fn executed(&mut self, tag: SessionTag, reply: &Reply, config: &StoreConfig) {
        let Some(ModelSession { replies, .. }) =
            self.open.iter_mut().find(|session| session.id == tag.session)
        else {
            return;
        };
        let size = reply.to_bytes().len();
        replies.insert(tag.sequence, (size <= config.session_reply_bytes).then(|| (reply.clone(), size)));
        let newest = replies.keys().next_back().copied().unwrap_or_default();
        replies.retain(|sequence, _| newest - sequence < config.session_window);
        let mut bytes = 0;
        for reply in replies.values_mut().rev() {
            bytes += reply.as_ref().map_or(0, |(_, size)| *size);
            reply.take_if(|_| bytes > config.session_reply_bytes);
        }
    }
}
