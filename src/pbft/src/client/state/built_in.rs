//! What only the [`Client`] inside a replica can do: use the replica's view and the replica's results.

use std::sync::Arc;

use consensusctl_core::{NodeId, Outcome, Time};

use super::{Client, ClientOut};
use crate::client::votes::Votes;
use crate::message::{REQUEST_SPAN, Reply, Request, Signed, View, is_spot_checked};

/// The maximum number of answered commands whose replies are still compared: as many as can be outstanding.
pub(super) const MAX_ANSWERED: usize = REQUEST_SPAN as usize;

impl Client {
    /// Adopts the view that the replica has entered. A new primary gets the unanswered requests that are in no slot.
    pub(crate) fn follow_view(
        &mut self,
        now: Time,
        view: View,
        has_slot: impl Fn(&Signed<Request>) -> bool,
        out: &mut ClientOut,
    ) {
        if view.config_index() == self.members.after() && Some(view) > self.confirmed_view() {
            self.replica_view = Some(view);
            self.send_to_new_primary(now, |sent| !has_slot(&sent.request), out);
        }
    }

    /// Whether `request` is an unanswered request of this client.
    pub(crate) fn awaits(&self, request: &Request) -> bool {
        (request.client, request.incarnation) == (self.id, self.incarnation)
            && request.commands.iter().any(|(counter, _)| self.commands.contains_key(counter))
    }

    /// Answers commands with the results of the replica's own execution.
    ///
    /// These results are no votes. So a replica with a damaged state cannot help liars to outvote an honest peer.
    pub(crate) fn on_executed(
        &mut self,
        now: Time,
        incarnation: u64,
        results: impl IntoIterator<Item = (u64, Outcome)>,
        out: &mut ClientOut,
    ) {
        if incarnation != self.incarnation {
            return;
        }
        for (counter, result) in results {
            if self.commands.contains_key(&counter) && result != Outcome::Forgotten {
                self.accept(now, counter, result, out);
            }
        }
        self.send_queued(now, out);
    }

    /// Keeps the votes on an answered command until all peers have replied, or newer commands need the room.
    ///
    /// No reply is expected for a command that has none so far, unless the command is spot-checked.
    pub(super) fn await_late_replies(&mut self, counter: u64, votes: Votes) {
        let mut peers = self.members.quorum.members().iter().filter(|id| **id != self.id);
        let expects_replies = self.is_built_in() && (is_spot_checked(counter) || !votes.is_empty());
        if expects_replies && !peers.all(|peer| votes.has_voted(*peer)) {
            self.answered.insert(counter, votes);
        }
        if self.answered.len() > MAX_ANSWERED {
            self.answered.pop_first();
        }
    }

    /// Compares a peer's result for an answered command with the results of the other peers.
    pub(super) fn on_late_result(
        &mut self,
        now: Time,
        reply: &Arc<Signed<Reply>>,
        counter: u64,
        result: &Outcome,
        out: &mut ClientOut,
    ) {
        let Some(mut votes) = self.answered.remove(&counter) else { return };
        votes.insert(reply, result);
        self.dispute(now, &votes, out);
        self.await_late_replies(counter, votes);
    }

    /// Whether the client runs inside a replica.
    pub(super) fn is_built_in(&self) -> bool {
        self.id < NodeId::FIRST_CLIENT
    }
}
