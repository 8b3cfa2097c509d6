//! [`Step`]: one input of a server, with all that the server has done about the input.

use std::time::Duration;

use consensusctl_core::transport::{Lane, LinkEvent};
use consensusctl_core::{Index, Input, NodeId, Pressure, Role, Time};

use crate::message::lanes::{APPEND_ENTRIES, INSTALL_SNAPSHOT};
use crate::message::{Body, Message};
use crate::options::Options;
use crate::server::{Out, Raft};
use crate::storage::record::{Entry, Record, Term};

/// An input, with the clock and the settings of the server that handles the input.
#[derive(Debug)]
pub(crate) struct Stimulus {
    pub(crate) now: Time,
    pub(crate) request_timeout: Duration,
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
    pub(super) pressure: Pressure,
}

/// One input of a server, with the server's output and its state before and after the input.
pub(super) struct Step<'a> {
    pub(super) now: Time,
    pub(super) request_timeout: Duration,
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

    /// The sender and the number of the lane, if a server that does not lead gets a part of a leader's message.
    pub(super) fn arriving(&self) -> Option<(NodeId, usize)> {
        let Input::Link { peer, event: LinkEvent::Arriving { lane, .. } } = self.input else { return None };
        let is_from_leader = matches!(lane, Lane::Request(APPEND_ENTRIES | INSTALL_SNAPSHOT));
        (is_from_leader && self.earlier.role != Role::Leader).then_some((*peer, lane.number()))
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

    /// The next entry that the server intends to send to `peer`.
    pub(super) fn next_index(&self, peer: NodeId) -> Option<Index> {
        self.replica.progress().find(|(id, ..)| *id == peer).map(|(.., next)| next)
    }

    /// Whether a timer that was set for `due` fires in this step.
    pub(super) fn fires(&self, due: Time) -> bool {
        matches!(self.input, Input::Timeout) && self.now >= due
    }

    /// Whether the disk is so slow that the server may drop its messages.
    pub(super) fn has_slow_disk(&self) -> bool {
        self.disk_lag >= self.shortest_timeout()
    }

    /// Whether the disk is so slow that the server must not lead.
    pub(super) fn has_stalled_disk(&self) -> bool {
        self.disk_lag >= self.longest_timeout()
    }

    /// Until when the server must blame no peer, if a timer that was set for `due` fires late in this step.
    pub(super) fn grace(&self, due: Time) -> Option<Time> {
        let is_late = self.fires(due) && self.now > due + self.heartbeat_interval();
        is_late.then(|| self.now + self.now.since(due).min(self.shortest_timeout()))
    }

    pub(super) fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(self.options.heartbeat_interval_ms)
    }

    pub(super) fn shortest_timeout(&self) -> Duration {
        Duration::from_millis(self.options.election_timeout_min_ms)
    }

    pub(super) fn longest_timeout(&self) -> Duration {
        Duration::from_millis(self.options.election_timeout_max_ms)
    }

    /// How long a request at least stays unanswered before it is repeated.
    pub(super) fn patience(&self) -> Duration {
        2 * self.longest_timeout()
    }

    /// By how many bytes the server may misjudge the position of an evicted entry.
    ///
    /// The server interpolates within a run of entries, and a run of several entries fits into one message.
    pub(super) fn size_error(&self) -> usize {
        if self.options.max_append_entries == 1 { 0 } else { self.options.max_append_bytes }
    }

    /// By how many bytes the server may misjudge the size of a range of entries, of which both ends may be evicted.
    pub(super) fn range_error(&self) -> usize {
        2 * self.size_error()
    }
}
