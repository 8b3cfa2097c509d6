//! How a [`Client`] turns commands into requests, and to whom it sends them first.

use std::time::Duration;

use consensusctl_core::{NodeId, Proposal, RejectReason, RequestId, Time};

use super::{Client, ClientOut, SentCommand, SentRequest};
use crate::client::votes::Votes;
use crate::client::window::bulk_bytes;
use crate::message::{Message, REQUEST_SPAN, Request, Signed};

impl Client {
    pub(crate) fn on_propose(&mut self, now: Time, proposals: Vec<Proposal>, out: &mut ClientOut) {
        for proposal in proposals {
            let RequestId { origin, incarnation, counter } = proposal.id;
            assert_eq!(
                (origin, incarnation),
                (self.id, self.incarnation),
                "a client must propose only its own commands"
            );
            assert!(!self.commands.contains_key(&counter), "a counter must be used only once");
            if let Some(reason) = self.refusal(&proposal) {
                self.reject(counter, reason, true, out);
                continue;
            }
            let deadline = now + self.request_timeout;
            self.deadlines.insert((deadline, counter));
            self.queue.insert(deadline, proposal);
        }
        self.send_queued(now, out);
    }

    /// Why a command must be rejected, if at all.
    fn refusal(&self, proposal: &Proposal) -> Option<RejectReason> {
        // The store might no longer know whether it has executed such an old counter.
        let too_late = proposal.id.counter.saturating_add(REQUEST_SPAN) <= self.newest;
        if too_late {
            Some(RejectReason::TooManyRequests)
        } else {
            self.queue.refusal(proposal, &self.options)
        }
    }

    /// Sends the queued commands, packed into as few requests as possible.
    ///
    /// A command stays queued if its counter is [`REQUEST_SPAN`] or more above that of the oldest unanswered command.
    /// Bulk commands also need room in the [window](crate::client::window).
    pub(super) fn send_queued(&mut self, now: Time, out: &mut ClientOut) {
        if self.asked_members.is_none() && self.queue.has_any() {
            self.ask_for_members(now, out);
        }
        let overtime = if self.is_congested(now) { self.request_timeout } else { Duration::ZERO };
        let needed_deadline = Time::from_origin((now + self.window.allowance()).since(Time::ZERO + overtime));
        loop {
            let oldest = self.commands.keys().next().copied();
            let taken = self.queue.take(now, oldest, self.window.room(), needed_deadline, self.work_of);
            let Some(first) = taken.first() else { return };
            let commands = taken.iter().map(|(_, proposal)| (proposal.id.counter, proposal.command.clone()));
            let body = Request {
                client: self.id,
                incarnation: self.incarnation,
                time: first.1.time,
                commands: commands.collect(),
            };
            let request = if self.is_built_in() {
                self.members.verifier.sign_known(&self.signer, body)
            } else {
                self.signer.sign(body)
            };
            let has_bulk = taken.iter().any(|(_, proposal)| bulk_bytes(proposal) > 0);
            let is_private = self.send(now, &request, has_bulk, out);
            self.remember(now, &taken, request, is_private);
        }
    }

    /// Sends a request, and returns `true` if it went only to the primary.
    ///
    /// The request goes to all replicas instead if the client does not know the current view, and hence the primary.
    /// Some small requests also go to all replicas: see [`audience`](crate::client::audience).
    fn send(&mut self, now: Time, request: &Signed<Request>, has_bulk: bool, out: &mut ClientOut) -> bool {
        let is_costly = has_bulk || self.is_congested(now);
        let cost =
            if is_costly { request.narrow_transfer_time(self.members.quorum.n()) } else { Duration::ZERO };
        let is_private = request.is_large() || !self.audience.wants_broadcast(now, cost);
        let Some(view) = self.confirmed_view().filter(|_| is_private) else {
            self.audience.on_broadcast(now);
            self.send_to_all(request, out);
            return false;
        };
        out.messages.push((self.members.quorum.primary(view), Message::Request(request.clone())));
        true
    }

    pub(super) fn send_to_all(&self, request: &Signed<Request>, out: &mut ClientOut) {
        let to_each = |member: &NodeId| (*member, Message::Request(request.clone()));
        out.messages.extend(self.members.quorum.members().iter().map(to_each));
    }

    /// Sends the primary of a new view the requests that it may lack. The budget of retries would hold them back.
    pub(super) fn send_to_new_primary(
        &mut self,
        now: Time,
        may_lack: impl Fn(&SentRequest) -> bool,
        out: &mut ClientOut,
    ) {
        self.audience.rely_on_primary();
        let primary = self.primary();
        for sent in self.requests.values_mut().filter(|sent| may_lack(sent)) {
            sent.last_sent_at = now;
            out.messages.push((primary, Message::Request(sent.request.clone())));
        }
    }

    fn remember(
        &mut self,
        now: Time,
        taken: &[(Time, Proposal)],
        request: Signed<Request>,
        is_private: bool,
    ) {
        let number = self.next_request;
        self.next_request += 1;
        for (deadline, proposal) in taken {
            let counter = proposal.id.counter;
            self.newest = self.newest.max(counter);
            let command = SentCommand { request: number, deadline: *deadline, votes: Votes::default() };
            self.commands.insert(counter, command);
        }
        let bytes = taken.iter().map(|(_, proposal)| proposal.command.len()).sum();
        let share = self.window.on_sent(taken.iter().map(|(_, proposal)| bulk_bytes(proposal)).sum());
        let retry_at = now + self.congestion.timer(0);
        let timed_in = self.confirmed_view().filter(|_| !is_private || request.is_large());
        self.retries.insert((retry_at, number));
        self.requests.insert(
            number,
            SentRequest {
                request,
                open: taken.len(),
                bytes,
                share,
                sent_at: now,
                last_sent_at: now,
                timed_in,
                is_private,
                retry_at,
                doublings: 0,
            },
        );
    }
}
