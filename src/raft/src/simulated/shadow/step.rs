//! [`Step`]: one input of a server, with all that the server has done about the input.

use std::time::Duration;

use consensusctl_core::{Index, Input, NodeId, Role, Time};

use crate::message::{Body, Message};
use crate::options::Options;
use crate::server::leader::Leader;
use crate::server::{Out, Raft, RoleState};
use crate::storage::record::{Entry, Record, Term};

/// An input, with the clock and the settings of the server that handles the input.
#[derive(Debug)]
pub(crate) struct Stimulus {
    pub(crate) now: Time,
    pub(crate) options: Options,
    pub(crate) input: Input<Message>,
}

/// The state of a server before a step.
pub(super) struct Earlier {
    pub(super) term: Term,
    pub(super) role: Role,
    pub(super) leader: Option<NodeId>,
    pub(super) commit: Index,
    pub(super) last: Index,
    /// The index of the configuration in effect.
    pub(super) configuration: Index,
}

/// One input of a server, with the server's output and its state before and after the input.
pub(super) struct Step<'a> {
    pub(super) now: Time,
    pub(super) options: &'a Options,
    pub(super) input: &'a Input<Message>,
    pub(super) out: &'a Out,
    /// The server after the step.
    pub(super) replica: &'a Raft,
    pub(super) earlier: Earlier,
    /// How long the oldest write or health check has been waiting for the disk.
    pub(super) disk_lag: Duration,
}

impl Step<'_> {
    /// The sender and the content of the input, if the input is a message whose term the server has or has adopted.
    pub(super) fn received(&self) -> Option<(NodeId, &Body)> {
        let Input::Message { from, message } = self.input else { return None };
        let Message { term, body } = message.get();
        (self.earlier.term..=self.replica.term()).contains(term).then_some((*from, body))
    }

    /// The receiver and the content of each message that the server has created.
    pub(super) fn sent(&self) -> impl Iterator<Item = (NodeId, &Body)> {
        self.out.messages.iter().map(|outgoing| (outgoing.to, &outgoing.message.body))
    }

    /// Whether the server has created a message for `peer` for which `is_wanted` holds.
    pub(super) fn sends(&self, peer: NodeId, is_wanted: impl Fn(&Body) -> bool) -> bool {
        self.sent().any(|(to, body)| to == peer && is_wanted(body))
    }

    /// Whether the server has given the answer that is due. A server with a slow disk may stay silent instead.
    pub(super) fn is_due_answer<T: PartialEq + Copy>(&self, given: Option<T>, due: Option<T>) -> bool {
        given == due || (given.is_none() && self.has_slow_disk())
    }

    /// The entries that the server has written.
    pub(super) fn written(&self) -> impl Iterator<Item = &Entry> {
        self.out.records.iter().filter_map(|(_, record)| match record {
            Record::Entry(entry) => Some(entry),
            _ => None,
        })
    }

    /// Whether the server has written that its log is discarded.
    pub(super) fn resets_log(&self) -> bool {
        self.out.records.iter().any(|(_, record)| matches!(record, Record::Reset { .. }))
    }

    /// The state of the server as a leader, after the step.
    pub(super) fn leader(&self) -> Option<&Leader> {
        match &self.replica.state {
            RoleState::Leader(leader) => Some(leader),
            _ => None,
        }
    }

    /// Whether the disk is so slow that the server may drop its messages.
    pub(super) fn has_slow_disk(&self) -> bool {
        self.disk_lag >= self.shortest_timeout()
    }

    pub(super) fn shortest_timeout(&self) -> Duration {
        Duration::from_millis(self.options.election_timeout_min_ms)
    }

    /// By how many bytes the server may misjudge the position of an evicted entry.
    ///
    /// The server interpolates within a run of entries, and a run of several entries fits into one message.
    pub(super) fn size_error(&self) -> usize {
        if self.options.max_append_entries == 1 { 0 } else { self.options.max_append_bytes }
    }
}
