//! The memory of executed requests. It ensures that a request that appears twice in the order is executed once.

pub(crate) mod client_table;
pub(crate) mod ids;
mod reply_cache;
pub(crate) mod session;

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use client_table::Lives;
use consensusctl_core::{Digest, Encode, FaultModel, NodeId, Outcome, Recall, RequestId};
use ids::Ids;

use crate::types::response::Reply;

/// What a store remembers about executed requests. This is part of the replicated state, so all replicas of a cluster
/// use the same setting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Retention {
    /// Their ids: for each origin, those of its newest life within [`REQUEST_WINDOW`](crate::REQUEST_WINDOW). This is
    /// enough if clients trust the answer of the node that they asked, because that node has already answered.
    #[default]
    Ids,
    /// Their ids and replies: for each origin, the most recently used lives ([`REPLY_LIVES`](crate::REPLY_LIVES)),
    /// within [`REPLY_WINDOW`](crate::REPLY_WINDOW). This is for clients that repeat a request until enough nodes have
    /// answered.
    Replies,
}

impl From<FaultModel> for Retention {
    fn from(fault_model: FaultModel) -> Self {
        match fault_model {
            FaultModel::Crash => Self::Ids,
            FaultModel::Byzantine => Self::Replies,
        }
    }
}

/// The result of a request in the order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answered {
    /// It was executed now.
    Now {
        /// Its reply.
        reply: Reply,
        /// The reply in its canonical encoding, if replies are kept: see [`Retention::Replies`].
        encoded: Option<Bytes>,
    },
    /// It was executed earlier, or may have been. Contains what is known about that.
    Before(Outcome),
}

impl Answered {
    /// Converts the result to the outcome that a replica reports.
    pub fn into_outcome(self) -> Outcome {
        match self {
            Self::Now { encoded: Some(bytes), .. } => Outcome::Answered(bytes),
            Self::Now { reply, encoded: None } => Outcome::Answered(reply.to_bytes()),
            Self::Before(outcome) => outcome,
        }
    }
}

/// The executed requests of every origin.
#[derive(Clone, Debug)]
pub(crate) enum Requests {
    Ids(Ids),
    Replies(Lives),
}

impl Requests {
    pub(crate) fn new(retention: Retention) -> Self {
        match retention {
            Retention::Ids => Self::Ids(Ids::default()),
            Retention::Replies => Self::Replies(Lives::default()),
        }
    }

    /// What is known about a request.
    pub(crate) fn recall(&self, id: RequestId) -> Recall {
        match self {
            Self::Ids(ids) if ids.has(id) => Recall::Executed(Outcome::Forgotten),
            Self::Ids(_) => Recall::NotExecuted,
            Self::Replies(lives) => lives.recall(id),
        }
    }

    /// If no further request of this incarnation would be executed: the number that a new incarnation must exceed.
    pub(crate) fn superseding(&self, origin: NodeId, incarnation: u64) -> Option<u64> {
        match (self, self.recall(RequestId { origin, incarnation, counter: u64::MAX })) {
            (Self::Ids(ids), _) => ids.newest_life(origin).filter(|newest| *newest > incarnation),
            (_, Recall::Executed(Outcome::LifeEnded { newest })) => Some(newest),
            _ => None,
        }
    }

    /// The answer to a request that must not be executed, because it already was or may have been.
    pub(crate) fn answer(&self, id: RequestId) -> Option<Answered> {
        match self.recall(id) {
            Recall::NotExecuted => None,
            Recall::Executed(outcome) => Some(Answered::Before(outcome)),
        }
    }

    /// Marks a request as executed, and keeps its reply if replies are kept.
    pub(crate) fn executed(&mut self, id: RequestId, reply: Reply) -> Answered {
        match self {
            Self::Ids(ids) => {
                assert!(ids.admit(id), "a request is executed only once");
                Answered::Now { reply, encoded: None }
            }
            Self::Replies(lives) => {
                let encoded = reply.to_bytes();
                lives.executed(id, encoded.clone());
                Answered::Now { reply, encoded: Some(encoded) }
            }
        }
    }

    /// The digest of each section in a snapshot, by section number.
    pub(crate) fn section_digests(&mut self) -> BTreeMap<u32, Digest> {
        match self {
            Self::Ids(ids) => ids.section_digests(),
            Self::Replies(lives) => lives.section_digests(),
        }
    }

    /// Encodes one section, without the lives, which are [parts](Part::Life) of their own.
    pub(crate) fn encode_section(&self, number: u32, buf: &mut BytesMut) {
        match self {
            Self::Ids(ids) => ids.encode_section(number, buf),
            Self::Replies(lives) => lives.encode_section(number, buf),
        }
    }

    /// Encodes one life of an origin.
    pub(crate) fn encode_life(&self, number: u32, incarnation: u64, buf: &mut BytesMut) {
        match self {
            Self::Ids(_) => unreachable!("only kept replies have separate lives"),
            Self::Replies(lives) => lives.encode_life(number, incarnation, buf),
        }
    }

    /// The parts that a snapshot contains for the requests, with the approximate size of each in bytes.
    pub(crate) fn parts(&self) -> Vec<(Part, usize)> {
        match self {
            Self::Ids(ids) => (0..).map(Part::Section).zip(ids.weights()).collect(),
            Self::Replies(lives) => (0..)
                .zip(lives.weights())
                .flat_map(|(number, (weight, lives))| {
                    let lives =
                        lives.into_iter().map(move |(life, weight)| (Part::Life(number, life), weight));
                    std::iter::once((Part::Section(number), weight)).chain(lives)
                })
                .collect(),
        }
    }
}

/// A part of the requests that a snapshot transfers as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// An origin. Contains only the digests of its lives if these are parts of their own.
    Section(u32),
    /// One life of that origin.
    Life(u32, u64),
}
