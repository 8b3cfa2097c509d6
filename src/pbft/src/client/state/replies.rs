//! How a [`Client`] counts replies, and accepts an answer.

use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::{Outcome, RejectReason, Time};

use super::{Client, ClientOut, Ending};
use crate::client::votes::Votes;
use crate::message::{Message, Reply, Signed};

/// The minimum time between two reports to the cluster that a given replica has sent a wrong reply.
pub(super) const DISPUTE_INTERVAL: Duration = Duration::from_secs(1);

impl Client {
    pub(crate) fn on_reply(&mut self, now: Time, reply: Signed<Reply>, out: &mut ClientOut) {
        let reply = Arc::new(reply);
        let Reply { view, client, incarnation, ref results, replica, .. } = reply.body;
        if (client, incarnation) != (self.id, self.incarnation) || view.config_index() != self.members.after()
        {
            return;
        }
        if !self.trusts(&self.members) {
            return;
        }
        let before = self.confirmed_view();
        self.views.insert(replica, view);
        self.last_reply = Some(now);
        for (counter, result) in results {
            let Some(command) = self.commands.get_mut(counter) else {
                self.on_late_result(now, &reply, *counter, result, out);
                continue;
            };
            let votes = command.votes.insert(&reply, result);
            if votes >= self.votes_needed(result) {
                self.accept(now, *counter, result.clone(), out);
            }
        }
        if self.confirmed_view() > before {
            self.send_to_new_primary(now, |sent| sent.is_private, out);
        }
        self.send_queued(now, out);
    }

    /// How many replicas must report `result` to end the wait for a command.
    ///
    /// Large answers are not kept, so a replica may report an answer as forgotten while that of another is still on its
    /// way. The wait ends only if at most f replicas are left, and the client's own replica cannot compute the answer.
    fn votes_needed(&self, result: &Outcome) -> usize {
        let quorum = &self.members.quorum;
        match result {
            Outcome::Forgotten if self.is_built_in() => usize::MAX,
            Outcome::Forgotten => quorum.n() - quorum.f(),
            Outcome::Answered(_) | Outcome::IncarnationEnded { .. } => quorum.weak(),
        }
    }

    /// Adds the replicas whose replies contradict f + 1 others to `out.dissenters`.
    ///
    /// Also forwards each dissenter's reply to the other replicas, at most once per dissenter and [`DISPUTE_INTERVAL`].
    pub(super) fn dispute(&mut self, now: Time, votes: &Votes, out: &mut ClientOut) {
        for (dissenter, reply) in votes.dissenters(self.members.quorum.weak()) {
            out.dissenters.insert(dissenter);
            let recently = self.disputed.get(&dissenter).is_some_and(|at| now.since(*at) < DISPUTE_INTERVAL);
            let Some(reply) = reply.filter(|_| !recently) else { continue };
            self.disputed.insert(dissenter, now);
            let others = self.members.quorum.members().iter().filter(|id| **id != dissenter);
            out.messages.extend(others.map(|id| (*id, Message::Disputed(reply.clone()))));
        }
    }

    /// Ends an outstanding command with a result that enough replicas gave, or that the client's own replica computed.
    pub(super) fn accept(&mut self, now: Time, counter: u64, result: Outcome, out: &mut ClientOut) {
        let command = self.forget(now, counter, Ending::Answered).expect("the command is outstanding");
        self.dispute(now, &command.votes, out);
        self.await_late_replies(counter, command.votes);
        match result {
            Outcome::Answered(answer) => out.answers.push((self.request_id(counter), answer)),
            Outcome::Forgotten => out.lost.push(self.request_id(counter)),
            Outcome::IncarnationEnded { newest } => {
                out.ended = out.ended.max(Some(newest));
                self.reject(counter, RejectReason::TimedOut, false, out);
            }
        }
    }
}
