//! [`Client`] as a [`VotingClient`], for programs. A replica calls the handlers of its own client directly.

use std::sync::Arc;

use consensusctl_core::{
    Checked, ClientSetup, Configuration, Distrust, NodeId, Proposal, Time, TrustedCheckpoint, VotingClient,
};

use super::{Client, ClientOut};
use crate::check::Checker;
use crate::message::Message;
use crate::options::Options;
use crate::protocol::Pbft;

impl VotingClient for Client {
    type Protocol = Pbft;

    fn new(setup: ClientSetup) -> Self {
        let options = Options { max_request_bytes: setup.max_command_bytes, ..Options::default() };
        Self::with_options(setup, &options)
    }

    fn start_incarnation(&mut self, incarnation: u64) {
        let timeouts = (self.congestion.retry(), self.request_timeout);
        let fresh =
            Self::start(self.signer.clone(), incarnation, timeouts, &self.options, self.checker.clone());
        *self = Self {
            contacts: self.contacts.clone(),
            members: Arc::clone(&self.members),
            stopped: self.stopped,
            work_of: self.work_of,
            ..fresh
        };
    }

    fn checkpoint(&self) -> TrustedCheckpoint {
        let given = self.checker.configurations().trusted();
        let verified = self.members.checkpoint();
        if verified.index > given.index {
            TrustedCheckpoint { min_faults: given.min_faults, ..verified }
        } else {
            given
        }
    }

    fn trust(&mut self, now: Time, given: TrustedCheckpoint, contacts: Vec<NodeId>, out: &mut ClientOut) {
        let own = self.checkpoint();
        let configurations = self.checker.configurations();
        let known = configurations.beginning_after(given.index.into()).map(|known| known.checkpoint().digest);
        if given.index <= self.members.configuration.index && known != Some(given.digest) {
            self.stopped = Some(Distrust::Conflict { index: given.index });
        }
        let next = if given.index > own.index {
            self.contacts = contacts;
            given
        } else {
            TrustedCheckpoint { min_faults: given.min_faults, ..own }
        };
        if next != own {
            configurations.trust(next);
            self.stopped.take_if(|why| matches!(why, Distrust::TooWeak { .. }));
            self.ask_for_members(now, out);
            self.follow_members(now, out);
        }
    }

    fn distrust(&self) -> Option<Distrust> {
        self.stopped
    }

    fn checker(&self) -> Checker {
        self.checker.clone()
    }

    fn propose(&mut self, now: Time, proposals: Vec<Proposal>, out: &mut ClientOut) {
        self.on_propose(now, proposals, out);
    }

    fn configuration(&self) -> &Arc<Configuration> {
        &self.members.configuration
    }

    fn on_message(&mut self, now: Time, from: NodeId, message: Checked<Message>, out: &mut ClientOut) {
        match message.into_inner() {
            Message::Reply(reply) => self.on_reply(now, reply, out),
            Message::Members(successors) | Message::Successors(successors) => {
                self.on_successors(now, from, successors, out);
            }
            _ => {}
        }
    }

    fn look_for_members(&mut self, now: Time, out: &mut ClientOut) {
        self.ask_for_members(now, out);
    }

    fn on_timeout(&mut self, now: Time, out: &mut ClientOut) {
        self.run_timers(now, |_, _| false, out);
    }

    fn deadline(&self) -> Option<Time> {
        self.next_deadline()
    }
}
