//! The core, which is the thread that runs a node's protocol. It handles messages, client requests, timers, and the
//! results of the other threads.
//!
//! Inputs that arrive before the core wakes up form a batch. The checks see each step of a batch, with its effects,
//! right after that step. The effects are carried out after the whole batch. If the node crashes in between, the checks
//! have seen messages that never left, which is the same as if the network had lost them.

use std::time::Duration;

use consensusctl_core::simulation::{CheckResult, InvariantChecker as _, Simulated, Violation};
use consensusctl_core::transport::{CHECKS_PER_TURN, LinkEvent};
use consensusctl_core::{
    Checked, Decode as _, Index, Input, Message as _, NodeId, Refused, Ticket, TraceEvent,
};
use consensusctl_engine::{
    ClientCall, CoreInput, CoreOutput, Effects, Event, ExecutorWork, LogJob, SegmentJob,
};
use consensusctl_telemetry::{DecisionCause, DiskFact, EventKind};

use super::traces::is_traced;
use crate::coverage;
use crate::invariants::agreement::Agreement;
use crate::invariants::quorums::is_quorum;
use crate::invariants::steps::StepCheck;
use crate::world::costs::Costs;
use crate::world::event::{AttemptResult, Sent, SimEvent, StageStep};
use crate::world::node::{Arrival, ClientRequest, ReplyTo};
use crate::world::voting_clients::CLIENT;
use crate::world::{Workload, World};

impl<P: Simulated, W: Workload> World<P, W> {
    /// Handles the arrival of a message at node `n`. `sent` is `None` for the message of a client.
    pub(crate) fn deliver(&mut self, n: usize, sent: Option<Sent>, message: Box<P::Message>) -> CheckResult {
        let arrival = Arrival { sent, message };
        if self.wait_for_core(n) == 0 && self.replica(n).core.unchecked.is_empty() {
            self.check_arrival(n, arrival)?;
            return self.on_message_queued(n);
        }
        let sender = sent.map(|sent| sent.by);
        self.replica(n).core.unchecked.entry(sender).or_default().push_back(arrival);
        self.wake_core(n);
        Ok(())
    }

    /// Checks a few waiting messages of each sender. As on real links, a sender that floods node `n` mostly delays itself.
    fn check_waiting_messages(&mut self, n: usize) -> CheckResult {
        if self.replica(n).core.unchecked.is_empty() {
            return Ok(());
        }
        let mut unchecked = std::mem::take(&mut self.replica(n).core.unchecked);
        for queue in unchecked.values_mut() {
            let count = queue.len().min(CHECKS_PER_TURN);
            queue.drain(..count).try_for_each(|arrival| self.check_arrival(n, arrival))?;
        }
        unchecked.retain(|_, queue| !queue.is_empty());
        self.replica(n).core.unchecked = unchecked;
        Ok(())
    }

    fn check_arrival(&mut self, n: usize, arrival: Arrival<P::Message>) -> CheckResult {
        match arrival.sent {
            Some(sent) => self.check_peer_message(n, sent, arrival.message),
            None => self.check_client_message(n, *arrival.message),
        }
    }

    /// Runs the protocol's check of a message, on the processor of node `n`.
    pub(crate) fn verify(
        &mut self,
        n: usize,
        from: NodeId,
        message: P::Message,
    ) -> Result<Checked<P::Message>, Refused> {
        let key_uses = self.key_uses(n);
        let decoding = Costs::of_message(message.size());
        let checked = Checked::new::<P>(&self.replica(n).checker, from, message);
        self.occupy_core(n, decoding + self.signature_work(n, key_uses));
        checked
    }

    /// Validates a message from a peer, and queues it for the core of node `to`.
    fn check_peer_message(&mut self, to: usize, sent: Sent, message: Box<P::Message>) -> CheckResult {
        let from = sent.by;
        let client = P::client_of(&message);
        // Adversaries stop with the other clients. Under load, a replica with a slow disk is always behind the others.
        if self.progress.quiet.is_some() && self.nodes[from].byzantine && client.is_some() {
            return Ok(());
        }
        let sender = self.nodes[from].id;
        let are_honest = !self.nodes[from].byzantine && !self.nodes[to].byzantine;
        let varied =
            (!W::IS_INTERACTIVE && are_honest && self.is_varied(&message, false)).then(|| message.clone());
        let traced = (self.trace.is_on() && self.nodes[from].byzantine).then(|| message.clone());
        let checked = self.verify(to, sender, *message);
        if let Some(message) = varied.filter(|sent| checked.as_ref().is_ok_and(|it| *it.get() == **sent)) {
            let of_receiver = self.replica(to).checker.clone();
            self.vary(&of_receiver, sender, &message)?;
        }
        let known = self.replica(to).sequencer.protocol().configuration().index;
        match checked {
            Ok(message) => {
                self.replica(to).loops.core.push_message(sender, message, Some(sent));
                Ok(())
            }
            Err(refused) if self.nodes[from].byzantine => {
                if let Some(message) = traced {
                    self.trace_refused(to, sent, &message, refused.why);
                }
                self.observed.stats.lies_refused += 1;
                self.note_refused(to, sender);
                Ok(())
            }
            // A request does not name the members, so it may meet a node that knows another key of its client.
            Err(_) if client.is_some_and(|client| self.observed.members.rekeyed.contains(&client)) => Ok(()),
            // The sender may not have the configurations up to the receiver's checkpoint yet.
            Err(_) if known < self.operator.checkpoint.index => Ok(()),
            // A twin also gets the answers to the other twin, which may already know a client's new key.
            Err(_) if self.nodes[to].byzantine && self.may_know_newer_keys(from, known) => Ok(()),
            Err(refused) => Err(Violation::new(
                "honest-messages-pass",
                format!("node {} refuses a message of node {sender}: {refused}", self.nodes[to].id),
            )),
        }
    }

    /// Whether node `n` may know keys that the configuration at index `known` lacks. This is so if `n` has a later
    /// configuration, and any key was replaced during the run.
    fn may_know_newer_keys(&self, n: usize, known: Index) -> bool {
        let Some(replica) = &self.nodes[n].replica else { return false };
        let is_ahead = replica.sequencer.protocol().configuration().index > known;
        is_ahead && !self.observed.members.rekeyed.is_empty()
    }

    /// Wakes the core of node `n` for a message, at once or after a moment in which more inputs may arrive.
    fn on_message_queued(&mut self, n: usize) -> CheckResult {
        if self.replica(n).core.waking {
            return Ok(());
        }
        if W::IS_INTERACTIVE || self.handover.chance(PROMPT_PER_MILLE) {
            return self.run_core(n);
        }
        self.replica(n).core.waking = true;
        let delay = self.handover.between(1, 300);
        self.later(n, delay, StageStep::Wake);
        Ok(())
    }

    /// Check-quorum: a leader that does not hear from a quorum resigns after a few heartbeats.
    fn leads_a_quorum(&mut self, n: usize) -> CheckResult {
        let now = self.nodes[n].clock.at(self.now);
        let id = self.nodes[n].id;
        let longest_stall = P::grace_period(&self.plan.settings) * STALL_GRACE_PERIODS;
        let replica = self.replica(n);
        let admits_stall = replica.sequencer.protocol().working_leader().is_none();
        let window = if admits_stall { REACHABILITY_WINDOW + longest_stall } else { REACHABILITY_WINDOW };
        let heard = &replica.core.contact.heard;
        let is_heard = |peer| heard.get(&peer).is_some_and(|heard| now <= *heard + window);
        let configuration = replica.sequencer.protocol().configuration();
        let recent = configuration.ids().filter(|peer| is_heard(*peer)).count();
        if is_quorum(configuration, P::FAULT_MODEL, |peer| peer == id || is_heard(peer))
            || !replica.sequencer.protocol().leads()
        {
            replica.core.contact.alone = 0;
            return Ok(());
        }
        replica.core.contact.alone += 1;
        if replica.core.contact.alone <= TIMEOUTS_ALONE {
            return Ok(());
        }
        let detail = format!(
            "node {} still leads, but has heard only from {recent} others in the last {} s",
            self.nodes[n].id,
            window.as_secs_f64()
        );
        Err(Violation::new("leaders-have-a-quorum", detail))
    }

    /// Tells the core of node `n` that a message from `from` was rejected as invalid, as the real transport would.
    pub(super) fn note_refused(&mut self, n: usize, from: NodeId) {
        self.replica(n).loops.core.push_refused(from, 1);
    }

    /// Queues a client's request. The core handles it when it wakes up, together with all others that have arrived by
    /// then.
    pub(crate) fn request(&mut self, n: usize, caller: ReplyTo, request: ClientRequest<W::Machine>) {
        self.replica(n).core.requests.push_back((caller, request));
        self.wake_core(n);
    }

    /// Gives node `n` an instruction of the operator, which the core handles at once.
    pub(crate) fn instruct(&mut self, n: usize, instruction: Input<P::Message>) -> CheckResult {
        self.replica(n).loops.core.push_instruction(instruction);
        self.run_batch(n)
    }

    /// Sends a report of another thread to the core of node `n`. Reports arrive in order, as through a channel.
    ///
    /// Some reports are delayed, so that a batch can end between two reports of one round.
    pub(super) fn report(&mut self, n: usize, event: impl Into<Event<P::Message>>) {
        let is_prompt = self.handover.chance(PROMPT_PER_MILLE);
        let delay = if is_prompt { 0 } else { self.handover.between(1, 300) };
        let now = self.now;
        let incarnation = self.nodes[n].incarnation;
        let replica = self.replica(n);
        if is_prompt && replica.core.delayed_reports == 0 {
            replica.loops.core.push_report(event.into());
            if !std::mem::replace(&mut replica.core.waking, true) {
                self.queue.immediately(SimEvent::Node { node: n, incarnation, step: StageStep::Wake });
            }
            return;
        }
        replica.core.delayed_reports += 1;
        replica.core.reports_at = replica.core.reports_at.max(now + delay);
        let delay = replica.core.reports_at - now;
        self.later(n, delay, StageStep::Report(Box::new(event.into())));
    }

    /// Sends a report to the core of node `n` at the time `at`. The later reports of other threads do not wait for it.
    pub(super) fn report_at(&mut self, n: usize, at: u64, report: Input<P::Message>) {
        let core = &mut self.replica(n).core;
        core.delayed_reports += 1;
        let arrives_at = at.max(core.reports_at);
        self.later(n, arrives_at - self.now, StageStep::Report(Box::new(report.into())));
    }

    /// Handles the arrival of a delayed report at the core of node `n`.
    pub(super) fn on_report(&mut self, n: usize, report: Event<P::Message>) -> CheckResult {
        let replica = self.replica(n);
        replica.core.delayed_reports -= 1;
        replica.loops.core.push_report(report);
        if replica.core.waking { Ok(()) } else { self.run_core(n) }
    }

    /// Passes events of its links to the core of node `n`.
    pub(crate) fn on_link_events(&mut self, n: usize, events: Vec<(NodeId, LinkEvent)>) -> CheckResult {
        let replica = self.replica(n);
        let needs_batch = !events.is_empty() && !replica.core.waking;
        for (peer, event) in events {
            replica.loops.core.push_link_event(peer, event);
        }
        if needs_batch { self.run_core(n) } else { Ok(()) }
    }

    /// Schedules a batch of the core of node `n`, unless a batch is scheduled already.
    pub(super) fn wake_core(&mut self, n: usize) {
        if !std::mem::replace(&mut self.replica(n).core.waking, true) {
            self.hand_over(n, StageStep::Wake);
        }
    }

    pub(super) fn wake(&mut self, n: usize) -> CheckResult {
        self.replica(n).core.waking = false;
        self.run_core(n)
    }

    /// Lets the core of node `n` check messages and run a batch, now or as soon as the core is done with its earlier work.
    fn run_core(&mut self, n: usize) -> CheckResult {
        if self.wait_for_core(n) > 0 {
            self.wake_core(n);
            return Ok(());
        }
        self.check_waiting_messages(n)?;
        self.run_batch(n)?;
        if self.nodes[n].replica.as_ref().is_some_and(|replica| !replica.core.unchecked.is_empty()) {
            self.wake_core(n);
        }
        Ok(())
    }

    /// Lets the core of node `n` handle everything that has arrived, and carries out the effects. The node may be down
    /// afterwards.
    pub(crate) fn run_batch(&mut self, n: usize) -> CheckResult {
        while let Some((caller, request)) = self.replica(n).core.requests.pop_front() {
            self.accept_request(n, caller, request)?;
        }
        let now = self.nodes[n].clock.at(self.now);
        let time = self.wall_time(n);
        let key_uses = self.key_uses(n);
        let mut steps = 0;
        loop {
            let replica = self.replica(n);
            let next = replica.loops.core.next_input(now, || time, &mut replica.sequencer);
            let Some(CoreInput { event, tag }) = next else { break };
            let sent = tag.flatten().filter(|_| self.trace.is_on());
            self.trace.cause =
                sent.map(|sent| DecisionCause { from: self.nodes[sent.by].place, id: sent.id });
            self.step_protocol(n, event)?;
            steps += 1;
        }
        self.occupy_core(n, steps * Costs::STEP_US + self.signature_work(n, key_uses));
        self.trace.cause = None;
        let is_removed = self.follow_members(n);
        self.carry_out(n);
        self.callers_are_answered(n)?;
        if is_removed && self.nodes[n].replica.is_some() {
            return self.end_removed(n);
        }
        self.set_timer(n);
        Ok(())
    }

    /// Gives a client's request its id, and passes the request to the loop that handles it.
    fn accept_request(
        &mut self,
        n: usize,
        caller: ReplyTo,
        request: ClientRequest<W::Machine>,
    ) -> CheckResult {
        let time = self.wall_time(n);
        let committed = self.observed.agreement.last();
        let ids = self.replica(n).loops.core.ids();
        if let ClientRequest::Command(command) = &request {
            let proposal = ids.propose(time, command.clone());
            let ticket = Ticket::Command(proposal.id);
            self.replica(n).loops.core.push_call(ClientCall::Propose(proposal, ticket));
            return self.open_call(n, ticket, caller, &request);
        }
        let id = ids.next_read();
        let ticket = Ticket::Read(id);
        self.open_call(n, ticket, caller, &request)?;
        if let ClientRequest::Linearizable(read) = request {
            let replica = self.replica(n);
            replica.core.asked_at.insert(id, committed);
            replica.loops.core.push_call(ClientCall::Read(id, read, ticket));
        } else if let ClientRequest::Serializable(read) = request {
            self.give_read(n, ExecutorWork::Read { id, read, at: Index::ZERO }, ticket);
        }
        Ok(())
    }

    /// Notes that `caller` waits at node `n` for the reply to the request with this ticket.
    fn open_call(
        &mut self,
        n: usize,
        ticket: Ticket,
        caller: ReplyTo,
        request: &ClientRequest<W::Machine>,
    ) -> CheckResult {
        self.replica(n).core.waiting.insert(ticket, caller);
        if !self.nodes[n].byzantine {
            self.workload.on_request(n, ticket, request, self.observed.agreement.last())?;
        }
        W::on_ticket(self, n, caller, ticket);
        Ok(())
    }

    /// Handles the expiry of the timer that node `n` set for the time `at`.
    ///
    /// A timer that has since been replaced is ignored. Handling it would schedule another timer, so pending timers
    /// would accumulate.
    pub(super) fn on_timer(&mut self, n: usize, at: u64) -> CheckResult {
        let clock = self.nodes[n].clock;
        let now = self.now;
        let replica = self.replica(n);
        if replica.core.timer_at != Some(at) {
            return Ok(());
        }
        replica.core.timer_at = None;
        if replica.sequencer.deadline().is_some_and(|deadline| deadline <= clock.at(now)) {
            return self.run_core(n);
        }
        self.set_timer(n);
        Ok(())
    }

    /// Sets a timer for the protocol's deadline.
    pub(crate) fn set_timer(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let Some(replica) = node.replica.as_mut() else { return };
        let Some(deadline) = replica.sequencer.deadline() else { return };
        let at = node.clock.when(self.now, deadline);
        if replica.core.timer_at.is_none_or(|timer| timer > at) {
            replica.core.timer_at = Some(at);
            self.queue.at(
                at,
                SimEvent::Node { node: n, incarnation: node.incarnation, step: StageStep::Timer(at) },
            );
        }
    }

    /// Tells the checks about the input that the protocol of node `n` handles next.
    fn note_input(&mut self, n: usize, input: &Input<P::Message>) {
        let id = self.nodes[n].id;
        match input {
            Input::Message { from, message } => {
                let now = self.nodes[n].clock.at(self.now);
                self.replica(n).core.contact.heard.insert(*from, now);
                if !self.nodes[n].byzantine {
                    self.observed.invariants.arrived(id, *from, message.get());
                }
            }
            Input::Link { peer, event: LinkEvent::Arriving { .. } } => {
                let now = self.nodes[n].clock.at(self.now);
                self.replica(n).core.contact.heard.insert(*peer, now);
            }
            Input::Propose(proposals) => {
                self.replica(n).core.pending.extend(proposals.iter().map(|proposal| proposal.id));
                self.observed.invariants.proposed(id, proposals);
            }
            Input::Read(reads) => {
                for read in reads {
                    self.observed.invariants.read_arrived(id, *read);
                }
            }
            _ => {}
        }
    }

    /// Passes `event` to the sequencer of node `n`, checks the step, and adds the step's effects to the batch.
    fn step_protocol(&mut self, n: usize, event: Event<P::Message>) -> CheckResult {
        if let Event::Input(input) = &event {
            self.note_input(n, input);
        }
        if self.trace.is_on() {
            self.trace_event(n, &event);
        }
        let node = &mut self.nodes[n];
        let now = node.clock.at(self.now);
        let id = node.id;
        let is_timeout = matches!(event, Event::Input(Input::Timeout));
        let invariants = (!node.byzantine).then_some(&mut self.observed.invariants);
        let mut check = StepCheck::<P>::new(id, &self.plan.settings, invariants)
            .measuring(&mut node.outages)
            .shadowed_by(node.shadow.as_deref_mut());
        let replica = node.replica.as_mut().expect("steps reach only running nodes");
        let mut effects = replica.core.effects.take().unwrap_or_default();
        let cause = coverage::cause(&event);
        replica.sequencer.handle_observed(now, event, &mut effects, &mut check);
        let checked = check.finish();
        // Before any check, so that the trace of a failure has the decision that violates an invariant.
        effects.trace.iter().for_each(|decision| self.trace_decision(n, decision));
        self.check_records(n, &effects)?;
        let replica = self.nodes[n].replica.as_ref().expect("the node is running");
        if !self.nodes[n].byzantine {
            self.observed.invariants.stepped(id, replica.sequencer.protocol())?;
        }
        checked?;
        if self.plan.options.coverage && !self.nodes[n].byzantine {
            let before = self.observed.reported.entry(n).or_default();
            // Quorums are so common that they would hide which rare event follows which.
            let rare = effects.trace.iter().filter(|event| !matches!(event, TraceEvent::Quorum(_)));
            rare.for_each(|reported| self.observed.coverage.reached(cause, before, reported));
        }
        self.pull_triggers(n)?;
        self.check_effects(n, &effects)?;
        self.check_sequencer(n, &effects)?;
        let replica = self.replica(n);
        replica.loops.core.collect(&mut effects);
        replica.core.effects = Some(effects);
        if is_timeout && P::RESIGNS_WITHOUT_QUORUM && !self.nodes[n].byzantine {
            self.leads_a_quorum(n)?;
        }
        Ok(())
    }

    /// Checks the log records that node `n` writes in `effects`.
    ///
    /// Record numbers must be consecutive, and the number of a durable record must never be reused. The records are
    /// also passed to the protocol's own invariant checker.
    pub(super) fn check_records(&mut self, n: usize, effects: &Effects<P, W::Machine>) -> CheckResult {
        if effects.log.is_empty() {
            return Ok(());
        }
        let node = &mut self.nodes[n];
        let replica = node.replica.as_mut().expect("only running nodes have effects");
        let mut told = Vec::new();
        for (lsn, bytes) in &effects.log.records {
            if *lsn != replica.log.last_lsn.next() || *lsn <= node.storage.highest_lsn {
                return Err(Violation::new(
                    "record-numbers-once",
                    format!(
                        "node {} writes record {lsn} after record {}; record {} was durable before",
                        node.id, replica.log.last_lsn, node.storage.highest_lsn
                    ),
                ));
            }
            replica.log.last_lsn = *lsn;
            replica.log.undurable.push_back((*lsn, bytes.len()));
            replica.log.undurable_bytes += bytes.len();
            replica.log.logged.push_back((*lsn, bytes.len() + RECORD_OVERHEAD));
            replica.log.logged_bytes += bytes.len() + RECORD_OVERHEAD;
            let record = P::Record::from_bytes(bytes.clone()).map_err(|error| {
                Violation::new("records-decode", format!("node {}, record {lsn}: {error}", node.id))
            })?;
            if self.trace.is_on() && is_traced::<W>(EventKind::Disk) {
                told.push(DiskFact::Written { record: *lsn, summary: P::describe_record(&record) });
            }
            if !node.byzantine {
                replica.log.lasting.extend(P::lasting_subject(&record).map(|subject| (subject, *lsn)));
                self.observed.invariants.wrote(node.id, *lsn, record)?;
            }
        }
        if let Some(retain_from) = effects.log.retain_from {
            // A restart rarely shows this, because the log deletes whole segments, and not at once.
            if let Some((subject, lsn)) = replica.log.lasting.iter().find(|(_, lsn)| **lsn < retain_from) {
                let detail = format!("node {} lets its log delete its {subject}, record {lsn}", node.id);
                return Err(Violation::new("promises-survive", detail));
            }
            while let Some((_, bytes)) = replica.log.logged.pop_front_if(|(lsn, _)| *lsn < retain_from) {
                replica.log.logged_bytes -= bytes;
                replica.log.old_segments = 0;
            }
        }
        let id = node.id;
        let waiting = replica.log.undurable_bytes;
        let protocol = replica.sequencer.protocol();
        let most = protocol
            .most_undurable(&self.plan.settings, self.plan.participants.nodes)
            .filter(|_| !node.byzantine);
        for what in told {
            self.trace_at(n, || what);
        }
        if let Some(most) = most.filter(|most| waiting > *most) {
            return Err(Violation::new(
                "undurable-is-bounded",
                format!(
                    "{waiting} bytes of records wait for the disk of node {id}, but at most {most} are allowed"
                ),
            ));
        }
        Ok(())
    }

    /// Checks the messages, the work for the executor and the replies that one step of node `n` has produced.
    fn check_effects(&mut self, n: usize, effects: &Effects<P, W::Machine>) -> CheckResult {
        let id = self.nodes[n].id;
        for (to, message) in &effects.send {
            if !self.nodes[n].byzantine {
                self.observed.invariants.sent(id, *to, message)?;
            }
        }
        for work in &effects.execute {
            self.check_work(n, work)?;
        }
        self.expect_replies_of_core(n, effects);
        for (ticket, _) in &effects.answered {
            self.no_longer_pending(n, *ticket);
        }
        for (ticket, _) in &effects.rejected {
            self.no_longer_pending(n, *ticket);
            if let Ticket::Read(id) = ticket {
                self.replica(n).core.asked_at.remove(id);
            }
        }
        let pending = self.replica(n).core.pending.len();
        let most = P::most_pending(&self.plan.settings).unwrap_or(usize::MAX);
        if pending > most && !self.nodes[n].byzantine {
            let detail = format!(
                "{pending} commands of its clients wait at node {id}, but at most {most} are allowed"
            );
            return Err(Violation::new("pending-is-bounded", detail));
        }
        Ok(())
    }

    /// Carries out the effects of a batch one by one. The node may crash between any two of them.
    fn carry_out(&mut self, n: usize) {
        let loops = &mut self.replica(n).loops;
        let mut outputs = std::mem::take(&mut loops.core_outputs);
        loops.core.finish_batch(|output| outputs.push(output));
        for output in outputs.drain(..) {
            if self.crash_if_due(n) {
                return;
            }
            self.carry_out_one(n, output);
        }
        self.replica(n).loops.core_outputs = outputs;
    }

    fn carry_out_one(&mut self, n: usize, output: CoreOutput<P, W::Machine, Ticket>) {
        match output {
            CoreOutput::Log(work) => self.give_log(n, LogJob::Work(work)),
            CoreOutput::Send(to, message) => self.send(n, to, message),
            CoreOutput::ReadRecords(request) => {
                let delay = self.read_delay(n);
                self.give_segments(n, delay, SegmentJob::Read(request));
            }
            CoreOutput::Apply(work, channels) => {
                self.trace_commit(n, &work);
                let replica = self.replica(n);
                if let ExecutorWork::Commit(slots) = &work {
                    let origin = replica.loops.core.ids().origin();
                    replica.links.commits.on_commit(origin, replica.sequencer.protocol(), slots);
                }
                // A command that is committed in the batch of its rejection gets its reply from the apply thread.
                replica.core.decided.retain(|decided| channels.iter().all(|(ticket, _)| ticket != decided));
                replica.loops.apply.accept_commands(channels);
                self.give_executor(n, work);
            }
            CoreOutput::Reads(reads) => {
                for (read, channel) in reads {
                    self.give_read(n, read, channel);
                }
            }
            CoreOutput::Snapshot(work) => self.give_snapshot_store(n, work),
            CoreOutput::Answers(answers) => self.reply_to_all(n, answers),
            CoreOutput::Reject(ticket, rejection) => {
                self.reply(n, ticket, AttemptResult::Rejected(rejection));
            }
            CoreOutput::LeaderChanged => self.replica(n).totals.leader_changes += 1,
            CoreOutput::Decision(_) => {}
        }
    }

    fn no_longer_pending(&mut self, n: usize, ticket: Ticket) {
        if let Ticket::Command(id) = ticket {
            self.replica(n).core.pending.remove(&id);
        }
    }

    pub(super) fn check_work(&mut self, n: usize, work: &ExecutorWork<W::Machine>) -> CheckResult {
        let node = self.nodes[n].id;
        let byzantine = self.nodes[n].byzantine;
        match work {
            ExecutorWork::Commit(_) if byzantine => Ok(()),
            // The protocol's own checks come first, because they describe violations better.
            ExecutorWork::Commit(slots) => slots.iter().try_for_each(|slot| {
                for proposal in &slot.proposals {
                    self.no_longer_pending(n, Ticket::Command(proposal.id));
                }
                self.observed.executed += 1;
                self.observed.invariants.committed(node, slot)?;
                self.clients.check_keys(slot)?;
                slot.configuration
                    .iter()
                    .try_for_each(|configuration| self.note_configuration(configuration))?;
                self.observed.agreement.slot(node, slot)
            }),
            ExecutorWork::Read { id, at, .. } => {
                let committed = self.replica(n).core.asked_at.remove(id).unwrap_or_default();
                if byzantine && W::IS_INTERACTIVE {
                    return Ok(());
                }
                Agreement::read_point(node, *at, committed)?;
                self.observed.invariants.read_granted(node, *id)
            }
            ExecutorWork::Checkpoint(_)
            | ExecutorWork::Continue
            | ExecutorWork::Compare
            | ExecutorWork::RequestStatus(_)
            | ExecutorWork::Replace { .. } => Ok(()),
        }
    }

    pub(super) fn send(&mut self, from: usize, to: NodeId, message: P::Message) {
        if to == CLIENT {
            return self.send_to_clients(from, &message);
        }
        self.observed.stats.messages += 1;
        let to = to.position();
        if to >= self.plan.participants.nodes {
            self.observed.stats.messages_lost += 1;
            return;
        }
        self.mix(message.size() as u64 ^ (to as u64) << 32);
        let places = self.places(from, to);
        let copies = std::iter::repeat_n(Box::new(message), places.clone().count());
        for (place, copy) in places.zip(copies) {
            self.transmit(from, place, copy);
        }
    }
}

/// How many messages and reports in a thousand wake the core without a delay.
const PROMPT_PER_MILLE: u64 = 750;

/// How long a peer counts as reachable after the leader has received a message from it.
///
/// This is twice the longest election timeout.
const REACHABILITY_WINDOW: Duration = Duration::from_millis(1200);

/// How many times in a row a leader's timer may expire without contact to a quorum before the leader must have
/// resigned.
///
/// The limit is generous: a new leader may wait a whole election timeout for answers, and the timer does not fire only
/// for heartbeats.
const TIMEOUTS_ALONE: u32 = 40;

/// For how many grace periods a leader may wait for stalled connections, if it does not claim to be working meanwhile.
const STALL_GRACE_PERIODS: u32 = 2;

/// The maximum number of bytes that a record takes in a segment in addition to its own: a batch header and padding.
pub(crate) const RECORD_OVERHEAD: usize = 64;

/// How long a node waits before it rejects an unanswered request.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long a real node, or a node in an interactive run, waits before it rejects an unanswered request.
pub(crate) const REAL_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
