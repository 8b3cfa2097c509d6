//! The state that a server must not lose: its term and vote, and its log.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use consensusctl_core::{
    Committed, Configuration, Decode, DecodeError, Encode, Epoch, Index, NodeId, Proposal, Reader, RequestId,
};

/// A Raft term. The protocol-independent code calls it an epoch.
pub type Term = Epoch;

/// The approximate size of a message's fixed fields on the network, in bytes.
pub(crate) const HEADER_BYTES: usize = 64;

/// An entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Entry {
    pub(crate) index: Index,
    /// The term in which a leader created the entry.
    pub(crate) term: Term,
    pub(crate) payload: Payload,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Payload {
    /// No command. The first entry of a leader's term; committing it also commits the entries of earlier terms (Diss.
    /// §6.4).
    Noop,
    /// A client's command.
    Command(Proposal),
    /// A cluster configuration, which applies from this entry on (§6).
    ///
    /// If the entry is the first step of a membership change, the second field holds the operator's request for that
    /// change.
    Configuration(Arc<Configuration>, Option<Proposal>),
}

impl Entry {
    /// The approximate size of the entry in bytes, in memory, on disk or on the network.
    pub(crate) fn size(&self) -> usize {
        const FIXED_BYTES: usize = 24;
        let configuration = self.configuration().map_or(0, |configuration| configuration.size());
        FIXED_BYTES + configuration + self.proposal().map_or(0, proposal_size)
    }

    /// The entry as a slot for the state machine.
    pub(crate) fn to_committed(&self) -> Committed {
        Committed {
            index: self.index,
            epoch: self.term,
            proposals: self.proposal().cloned().into_iter().collect(),
            configuration: self.configuration().cloned(),
        }
    }

    /// The command, if the entry has one.
    pub(crate) fn proposal(&self) -> Option<&Proposal> {
        match &self.payload {
            Payload::Noop => None,
            Payload::Command(proposal) => Some(proposal),
            Payload::Configuration(_, proposal) => proposal.as_ref(),
        }
    }

    /// The configuration, if the entry sets a new one.
    pub(crate) fn configuration(&self) -> Option<&Arc<Configuration>> {
        match &self.payload {
            Payload::Configuration(configuration, _) => Some(configuration),
            Payload::Noop | Payload::Command(_) => None,
        }
    }

    pub(crate) fn id(&self) -> Option<RequestId> {
        self.proposal().map(|proposal| proposal.id)
    }
}

/// A record of the log on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Record {
    /// The current term and the vote in it: one record, because a crash between two records would let a server vote
    /// twice.
    HardState { term: Term, voted_for: Option<NodeId> },
    /// A log entry. This record replaces all earlier records of entries at its index and above.
    Entry(Entry),
    /// Discards all earlier entries. The log continues after this position; the snapshot covers everything up to it.
    Reset { index: Index, term: Term },
    /// The entries up to this index are committed. Raft does not need this record. The record lets a restarting server
    /// execute the entries while reading them, instead of keeping its whole log in memory until a leader commits it
    /// again.
    Commit(Index),
}

/// The approximate size of a proposal in bytes, in memory, on disk or on the network.
pub(crate) fn proposal_size(proposal: &Proposal) -> usize {
    HEADER_BYTES + proposal.command.len()
}

const HARD_STATE: u8 = 1;
const ENTRY: u8 = 2;
const RESET: u8 = 3;
const COMMIT: u8 = 4;

impl Encode for Record {
    fn encode(&self, buf: &mut BytesMut) {
        match self {
            Self::HardState { term, voted_for } => {
                buf.put_u8(HARD_STATE);
                term.encode(buf);
                voted_for.encode(buf);
            }
            Self::Entry(entry) => {
                buf.put_u8(ENTRY);
                entry.encode(buf);
            }
            Self::Reset { index, term } => {
                buf.put_u8(RESET);
                index.encode(buf);
                term.encode(buf);
            }
            Self::Commit(index) => {
                buf.put_u8(COMMIT);
                index.encode(buf);
            }
        }
    }
}

impl Decode for Record {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        match reader.u8()? {
            HARD_STATE => {
                Ok(Self::HardState { term: Epoch::decode(reader)?, voted_for: Option::decode(reader)? })
            }
            ENTRY => Entry::decode(reader).map(Self::Entry),
            RESET => Ok(Self::Reset { index: Index::decode(reader)?, term: Epoch::decode(reader)? }),
            COMMIT => Index::decode(reader).map(Self::Commit),
            other => Err(DecodeError::Invalid { what: "a Raft record's tag", value: other.into() }),
        }
    }
}

#[cfg(test)]
mod tests;
