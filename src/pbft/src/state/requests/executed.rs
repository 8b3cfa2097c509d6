//! [`ExecutedCommands`]: what a replica knows about the commands that were executed.

use std::collections::BTreeMap;

use consensusctl_core::{NodeId, RequestId};

use crate::message::{REQUEST_SPAN, Request};

/// The maximum number of incarnations (runs) of one client whose last executed command is remembered.
///
/// This equals the number of incarnations for which the store keeps replies.
const MAX_INCARNATIONS: usize = 32;

/// The executed commands that this replica has seen since it started, or since it installed a state.
#[derive(Debug, Default)]
pub(super) struct ExecutedCommands {
    /// The commands whose execution was seen, by client and incarnation.
    seen: BTreeMap<NodeId, BTreeMap<u64, Seen>>,
    /// Whether the store may have executed commands that this replica has not seen.
    has_gap: bool,
}

/// The first and the highest command counter that this replica has seen executed for one incarnation of a client.
#[derive(Clone, Copy, Debug)]
struct Seen {
    /// The counter of the first command of this client process that the replica saw executed.
    first: u64,
    /// The highest counter among the commands of this client process that the replica saw executed.
    last: u64,
}

impl ExecutedCommands {
    /// Whether the store may have executed commands that this replica has not seen.
    pub(super) fn has_gap(&self) -> bool {
        self.has_gap
    }

    /// Whether `request` is certain not to have been executed.
    ///
    /// This requires its counters to be above all counters that this replica has executed for the same incarnation of
    /// the client.
    ///
    /// After a snapshot was installed, the executed counters must also span at least [`REQUEST_SPAN`]. Until they do,
    /// the snapshot may contain a command with a higher counter, which this replica never saw.
    pub(super) fn is_before(&self, request: &Request) -> bool {
        let seen =
            self.seen.get(&request.client).and_then(|incarnations| incarnations.get(&request.incarnation));
        let first = request.commands.first().map(|(counter, _)| *counter);
        seen.is_some_and(|seen| {
            first > Some(seen.last) && (!self.has_gap || seen.last >= seen.first.saturating_add(REQUEST_SPAN))
        })
    }

    /// Records that the store has executed commands that are not tracked here, for example because a snapshot was
    /// installed.
    ///
    /// Without this note, a late duplicate of such a command would be mistaken for a new request that the primary is
    /// ignoring.
    pub(super) fn note_gap(&mut self) {
        self.seen.clear();
        self.has_gap = true;
    }

    pub(super) fn note(&mut self, id: RequestId) {
        let incarnations = self.seen.entry(id.origin).or_default();
        let seen = incarnations.entry(id.incarnation).or_insert(Seen { first: id.counter, last: id.counter });
        seen.last = id.counter.max(seen.last);
        if incarnations.len() > MAX_INCARNATIONS {
            incarnations.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limited_number_of_incarnations_per_client_is_remembered() {
        let mut executed = ExecutedCommands::default();
        for incarnation in 1..=1000 {
            executed.note(RequestId { origin: NodeId(7), incarnation, counter: u64::MAX });
        }
        assert_eq!(executed.seen[&NodeId(7)].len(), MAX_INCARNATIONS);
    }
}
