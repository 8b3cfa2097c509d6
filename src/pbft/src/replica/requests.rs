//! Clients' requests: accepting, timing and answering them (TOCS §4.2).
//!
//! If a request may have been executed before, the replica first looks it up in the store
//! ([`Output::request_status`](consensusctl_core::Output::request_status)) and repeats the earlier answer, which may
//! have been lost. The other requests wait here until they are executed. A backup relays each request to the primary
//! and gives it a timer *of its own*: a primary that ignores one request cannot make up for it by ordering others
//! (Aardvark, NSDI'09).
//!
//! A change of the primary loses no request. A replica keeps each request that it has from the client, also as primary
//! and between views, and relays the request in each view that it enters. So a relayed copy that reaches a former
//! primary is not needed.
//!
//! The paper times a request until it is executed. Here the timer ends when the request is decided together with
//! everything before it, and is handed to the store. The execution time depends on the command, and another primary
//! would not make it shorter.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::machine::INCARNATION_REPLY_BYTES;
use consensusctl_core::{
    ClientOutput, Index, Lsn, NodeId, Outcome, Pressure, Proposal, RejectReason, Rejection, RequestId,
    RequestStatus, Signature, TraceEvent, probe,
};

use super::Replica;
use crate::message::{Message, REQUEST_SPAN, Reply, Request, Sequence, Signed, View, is_spot_checked};
use crate::state::context::{Handled, Out};
use crate::state::observers::Symptom;
use crate::state::requests::{Admission, Results, Route, Settled};

/// The maximum size in bytes of the results in one REPLY, unless a single result is larger.
const REPLY_BYTES: usize = 1 << 20;
/// The maximum number of results in one REPLY.
const REPLY_RESULTS: usize = 4096;
/// The maximum number of requests that are relayed to a new primary when its view starts. This is all that two clients
/// can have outstanding, and fits into a link's queue. The clients resend any others once they learn of the view.
const RELAYED_AT_ONCE: usize = 2048;

/// The assumed upper bound on the delay between validating a message and handling it.
const MAX_HANDLING_DELAY: Duration = Duration::from_secs(10);

/// The maximum number of requests that are relayed to the primary again in a status interval. These are the oldest,
/// whose timers expire first.
const NEGLECTED_AT_ONCE: usize = 32;

/// The built-in PBFT client, which submits the commands that are proposed at this node.
impl Replica {
    /// Passes proposals from this node's callers to the replica's built-in PBFT client, which sends them as requests.
    ///
    /// Rejects the proposals if the replica is not a member, or if its disk is slow or full.
    pub(super) fn on_propose(&mut self, proposals: Vec<Proposal>, out: &mut Out) {
        proposals.iter().take(1).for_each(|first| self.reads.on_proposed(self.ctx.now, first.id));
        let reason = match self.ctx.disk.pressure() {
            _ if !self.ctx.is_member() => RejectReason::NoLeader,
            Pressure::Ok => {
                self.tell_client_the_view(out);
                let mut wanted = ClientOutput::default();
                self.client.on_propose(self.ctx.now, proposals, &mut wanted);
                return self.carry_out(wanted, out);
            }
            Pressure::Slow => RejectReason::StorageSlow,
            Pressure::Full(_) => RejectReason::StorageFull,
        };
        let rejection = Rejection { reason, never_executed: true, leader: Some(self.primary()) };
        out.rejected.extend(proposals.into_iter().map(|proposal| (proposal.id, rejection.clone())));
    }

    /// Lets this node's client follow the last view that this replica has entered.
    fn tell_client_the_view(&mut self, out: &mut Out) {
        let mut wanted = ClientOutput::default();
        let has_slot = |request: &Signed<Request>| self.pool.has_slot(&request.signature);
        self.client.follow_view(self.ctx.now, self.views.installed_view(), has_slot, &mut wanted);
        self.carry_out(wanted, out);
    }

    /// Answers this node's callers from the replica's own execution.
    ///
    /// If the replica's state is known to have diverged, the callers wait for f + 1 replies instead.
    fn answer_own_callers(&mut self, incarnation: u64, results: Results, out: &mut Out) {
        if self.checkpoints.diverged().is_none() {
            let mut wanted = ClientOutput::default();
            self.client.on_executed(self.ctx.now, incarnation, results, &mut wanted);
            self.carry_out(wanted, out);
        }
    }

    /// Runs the timers of this node's client.
    pub(super) fn drive_client(&mut self, out: &mut Out) {
        if self.client.next_deadline().is_some_and(|deadline| deadline <= self.ctx.now) {
            let mut wanted = ClientOutput::default();
            let primary = self.client.primary();
            let route = Route { ctx: &self.ctx, primary };
            let is_primary_alive =
                self.peers.heard_within(primary, self.ctx.options.client_retry(), &self.ctx);
            let is_under_way = |request: &Signed<Request>, sent_at| {
                route.is_transferring(sent_at)
                    || is_primary_alive && route.may_await_others(request, sent_at, &self.pool)
            };
            self.client.run_timers(self.ctx.now, is_under_way, &mut wanted);
            self.carry_out(wanted, out);
        }
    }

    /// Passes a REPLY to this replica's built-in PBFT client, and suspects any replicas whose replies prove to be
    /// wrong.
    pub(super) fn on_reply(&mut self, reply: Signed<Reply>, out: &mut Out) {
        let mut wanted = ClientOutput::default();
        self.client.on_reply(self.ctx.now, reply, &mut wanted);
        for replica in std::mem::take(&mut wanted.dissenters) {
            self.suspicions.suspect(replica, Symptom::WrongReply, &self.ctx);
        }
        self.carry_out(wanted, out);
    }

    /// Performs the actions that this node's built-in PBFT client has requested. Messages to this replica are handled
    /// directly.
    pub(super) fn carry_out(&mut self, wanted: ClientOutput<Message>, out: &mut Out) {
        out.answers.extend(wanted.answers);
        out.rejected.extend(wanted.rejected);
        let is_member = self.ctx.is_member();
        for (to, message) in wanted.messages.into_iter().filter(|_| is_member) {
            match message {
                Message::Request(request) if to == self.ctx.id => {
                    if let Err(why) = self.on_request(to, request, out) {
                        out.trace.push(TraceEvent::Ignored { from: to, kind: "Request", why });
                    }
                }
                Message::Disputed(_) if to == self.ctx.id => {} // Only the others need it.
                message => self.ctx.send(to, message, Lsn::ZERO, out),
            }
        }
    }
}

/// Handling of client requests.
impl Replica {
    /// Handles a request from a client, or from a replica that considers this replica the primary.
    pub(super) fn on_request(&mut self, from: NodeId, request: Signed<Request>, out: &mut Out) -> Handled {
        let client = request.body.client;
        // It may have been checked before a membership change. The others would refuse it, and the proposal that
        // contains it.
        if self.ctx.now.since(self.ctx.members_since) < MAX_HANDLING_DELAY
            && !self.ctx.configurations.latest().verifier.verify_once(&request)
        {
            return Err("its client is no longer known");
        }
        if from != client && !self.is_primary() {
            // Honest backups relay requests to a primary until they learn that its view has ended.
            return if self.was_primary() {
                Ok(())
            } else {
                Err("it was relayed to a replica that is not the primary")
            };
        }
        let name = request.signature;
        match self.pool.admit(request, self.ctx.now, &self.ctx.options) {
            Admission::Waits => self.relay(&name, out),
            Admission::Ask(ids) => out.request_status.extend(ids),
            Admission::Refused(why) if from == client => return Err(why),
            // The client has sent too much, not the replica that relayed its request.
            Admission::Refused(why) => {
                out.trace.push(TraceEvent::Ignored { from: client, kind: "Request", why });
            }
        }
        Ok(())
    }

    /// Handles the store's answers about whether requests were already executed.
    ///
    /// The results of executed requests are sent to their clients again. The other requests keep waiting to be ordered.
    pub(super) fn on_request_status(
        &mut self,
        request_statuses: Vec<(RequestId, RequestStatus)>,
        out: &mut Out,
    ) {
        for (id, request_status) in request_statuses {
            let executed = match request_status {
                RequestStatus::NotExecuted => None,
                RequestStatus::Executed(outcome) => Some(outcome),
            };
            self.settle_disputes(id, executed.as_ref().and_then(Outcome::answer));
            for settled in self.pool.on_request_status(id, executed.as_ref(), self.ctx.now) {
                let Settled { name, client, incarnation, results, waits } = settled;
                self.reply(client, incarnation, results, out);
                if waits {
                    self.relay(&name, out);
                }
            }
        }
    }

    /// Relays a request to the primary, unless this replica is the primary or has relayed it recently.
    fn relay(&mut self, name: &Signature, out: &mut Out) {
        if !self.views.is_active() || self.is_primary() {
            return;
        }
        let route = Route { ctx: &self.ctx, primary: self.primary() };
        let unrelayed = self.pool.unrelayed(name);
        // This node's client sends the first copy of its own requests.
        let is_sent = unrelayed.is_some_and(|request| self.client.awaits(&request.body));
        if !is_sent && unrelayed.is_some_and(Signed::<Request>::is_large) && self.may_hold_relay(&route) {
            return;
        }
        let due = self.pool.relay(name, self.ctx.now, &route.relay_rule(), route.path());
        if let Some(request) = due.filter(|_| !is_sent) {
            self.ctx.send(route.primary, Message::Request(request), Lsn::ZERO, out);
        }
    }

    /// Whether the first relay of a large request can wait, because an arriving proposal may contain the request.
    ///
    /// The wait ends when half of the request timer is left, so that the primary is not blamed for a request that it
    /// lacks. The previous primary never waits, because it may have the only copy.
    fn may_hold_relay(&self, route: &Route<'_>) -> bool {
        let soon = self.ctx.now + self.adapted_timeout() / 2;
        !self.was_primary()
            && route.was_busy_within(self.ctx.options.status_interval())
            && self.request_deadline().is_none_or(|deadline| deadline > soon)
    }

    /// Whether this replica may have been the previous primary. A handover skips up to f views.
    fn was_primary(&self) -> bool {
        let view = self.view();
        let mut distances = (1..=view.number()).take(self.ctx.quorum.weak());
        distances.any(|distance| self.ctx.quorum.primary(View(view.0 - distance)) == self.ctx.id)
    }

    /// Sends a new primary the requests of this node's client and the waiting requests. It may not know any of them.
    pub(super) fn relay_all(&mut self, out: &mut Out) {
        self.tell_client_the_view(out);
        for name in self.pool.first_unordered(RELAYED_AT_ONCE) {
            self.relay(&name, out);
        }
    }

    /// Relays requests to the primary again if they have waited for a quarter of the request timeout.
    ///
    /// The primary may have missed them because its pool was full or a message was lost. This gives it another chance
    /// before a request times out and causes a view change.
    pub(super) fn relay_neglected(&mut self, out: &mut Out) {
        let long = self.ctx.options.request_timer() / 4;
        for name in self.pool.neglected(self.ctx.now, long, NEGLECTED_AT_ONCE) {
            self.relay(&name, out);
        }
    }
}

/// Replying to clients once their requests have been executed.
impl Replica {
    /// The store has executed slots. Each client gets one REPLY for all commands of one incarnation.
    pub(super) fn on_applied(&mut self, index: Index, outcomes: Vec<(RequestId, Outcome)>, out: &mut Out) {
        let applied = index.into();
        self.ordering.on_applied(applied);
        let mut of: BTreeMap<(NodeId, u64), Results> = BTreeMap::new();
        for (id, outcome) in outcomes {
            self.pool.on_executed(id);
            let reads = self.reads.on_executed(self.ctx.now, id);
            probe!("a barrier is the read point of a read", if !reads.is_empty());
            self.serve_reads(reads, out);
            of.entry((id.origin, id.incarnation)).or_default().insert(id.counter, outcome);
        }
        self.pool.on_applied(applied);
        self.views.on_applied(applied, self.pool.oldest().is_none(), &self.ctx);
        for ((client, incarnation), mut results) in of {
            if self.executes_itself(client, applied) {
                results.retain(|counter, result| is_spot_checked(*counter) || !fits_into_cache(result));
            }
            if self.ctx.is_peer(client) {
                // A peer computes the result itself, and its memory has no room for a copy from every replica.
                results.retain(|_, result| result.answer().map_or(0, Bytes::len) <= REPLY_BYTES);
            }
            self.reply(client, incarnation, results, out);
        }
    }

    /// Whether `client` is a peer that is about to execute slot `sequence`, and so needs no REPLYs to answer its callers.
    ///
    /// If this guess is wrong, the peer repeats its request, and then gets the REPLYs.
    fn executes_itself(&self, client: NodeId, sequence: Sequence) -> bool {
        self.ctx.is_peer(client)
            && self.slots().get(&sequence).is_some_and(|slot| slot.has_support_of(client))
            && self.peers.could_lead(client, &self.ctx)
    }

    /// Sends a client the outcomes of its commands, split into REPLYs of bounded size. This node's own client gets the
    /// outcomes directly, without a signature.
    ///
    /// The client finds the primary from the view in a REPLY. So during a view change, REPLYs still carry the last
    /// installed view, because the next primary cannot serve requests yet.
    fn reply(&mut self, client: NodeId, incarnation: u64, results: Results, out: &mut Out) {
        if client == self.ctx.id {
            return self.answer_own_callers(incarnation, results, out);
        }
        let is_known = self.ctx.configurations.latest().verifier.knows(client);
        if results.is_empty() || !is_known || !self.ctx.is_voter() {
            return;
        }
        let view = self.views.installed_view();
        let Some(members) = self.ctx.configurations.of_view(view) else { return };
        for results in pieces(results) {
            let replica = self.ctx.id;
            let history = members.checkpoint().digest;
            let body = Reply { view, client, incarnation, results, replica, history };
            let reply = self.ctx.signer.sign(body);
            self.ctx.send(client, Message::Reply(reply), Lsn::ZERO, out);
        }
    }
}

/// Whether the store's cache has room for a result of this size for every command that a client can have outstanding.
///
/// A larger result may be gone when the client repeats its request.
fn fits_into_cache(result: &Outcome) -> bool {
    result.answer().map_or(0, Bytes::len) <= INCARNATION_REPLY_BYTES / REQUEST_SPAN as usize
}

/// Splits `results` into chunks, one per REPLY, limited by `REPLY_BYTES` and `REPLY_RESULTS`.
fn pieces(results: Results) -> Vec<Vec<(u64, Outcome)>> {
    let mut pieces = vec![Vec::new()];
    let mut bytes = 0;
    for (counter, result) in results {
        let length = result.answer().map_or(0, Bytes::len);
        bytes += length;
        let last = pieces.len() - 1;
        if (bytes > REPLY_BYTES || pieces[last].len() == REPLY_RESULTS) && !pieces[last].is_empty() {
            bytes = length;
            pieces.push(Vec::new());
        }
        if let Some(piece) = pieces.last_mut() {
            piece.push((counter, result));
        }
    }
    pieces
}
