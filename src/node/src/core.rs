//! The core task: takes what has arrived, gives it to the sequencer, and dispatches the effects.

use std::collections::{BTreeMap, VecDeque};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use consensusctl_coordination::Removals;
use consensusctl_core::transport::Wire;
use consensusctl_core::{
    Attack, Committed, Configuration, Epoch, FaultModel, Index, Input, LostCommit, Message as _, NodeId,
    Pressure, Protocol, RejectReason, Rejection, RequestId, Role, Shortage, SnapshotSize, StateMachine,
    Status, Ticket, Time, TraceEvent,
};
use consensusctl_engine::{Effects, Event, ExecutorWork, Sequencer};
use consensusctl_net::transport::{Gate, Inbox, InboxSender, Links, Received};
use consensusctl_telemetry::scene::{LogView, NodeInspection, Sample};
use consensusctl_telemetry::{FaultFact, HealFact, MessageId, MessageRecord, NodeStatus, RawEvent, Recorder};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::batches::answer_all;
use crate::failure::NodeFailure;
use crate::messages::{
    ClientCall, CoreRequest, Proposer, QuietProgress, ToApply, ToLog, ToSegments, ToSnapshotStore,
};
use crate::reply::Responder;
use crate::runtime::clock::{Clock, unix_micros};
use crate::runtime::counters::NodeCounters;
use crate::runtime::quarantine::Quarantine;
use crate::tasks::rollback_markers::SharedCommits;

/// How many inputs of one kind the core task processes in one iteration of its loop. This limits how long inputs of
/// other kinds wait.
const MAX_BATCH: usize = 1024;

/// How many requests are traced in each pass of the core's loop. Under load, the trace then shows the whole path of a
/// few requests instead of only the start of many.
const MAX_RECORDED: usize = 2;

/// The time between two samples of the counters, for the web UI's charts.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// How many samples of the counters are kept: the ten minutes that the web UI's charts show.
const MAX_SAMPLES: usize = 600;

/// The channels on which the core task, which runs the protocol, receives its inputs.
pub(crate) struct Inputs<P: Protocol, M: StateMachine> {
    /// Reports of completed work from the node's worker threads, such as the log and apply threads.
    pub(crate) reports: UnboundedReceiver<Event<P::Message>>,
    pub(crate) messages: Inbox<P::Message>,
    /// Keeps `messages` open in a cluster of one node, which has no links to do so.
    pub(crate) _inbox: InboxSender<P::Message>,
    pub(crate) requests: UnboundedReceiver<CoreRequest<M>>,
}

/// The channels on which the core task sends work to the node's worker threads.
#[derive(Clone, Debug)]
pub(crate) struct Work<M: StateMachine> {
    pub(crate) log: std::sync::mpsc::Sender<ToLog>,
    pub(crate) segments: std::sync::mpsc::Sender<ToSegments>,
    pub(crate) apply: std::sync::mpsc::Sender<ToApply<M>>,
    pub(crate) snapshot_store: std::sync::mpsc::Sender<ToSnapshotStore>,
}

/// The core task's state.
pub(crate) struct Core<P: Wire, M: StateMachine> {
    pub(crate) sequencer: Sequencer<P, M>,
    pub(crate) work: Work<M>,
    pub(crate) applied: QuietProgress,
    pub(crate) links: Links<P>,
    /// The membership configuration for which this node's peer links were last updated.
    pub(crate) configuration: Arc<Configuration>,
    pub(crate) removals: Removals,
    pub(crate) commits: SharedCommits,
    /// The index of the last write that this node acknowledged while it ran on an outdated copy of its data directory,
    /// before a restart. The cluster has probably lost that write.
    pub(crate) lost: Option<Index>,
    pub(crate) quarantine: Arc<Quarantine>,
    /// The channel on which the core reports a failure that stops the node.
    pub(crate) failed: watch::Sender<Option<NodeFailure>>,
    pub(crate) clock: Clock,
    pub(crate) gate: Gate,
    pub(crate) epoch: Arc<AtomicU64>,
    /// The last known leader, and its epoch.
    pub(crate) leader: Option<(NodeId, Epoch)>,
    pub(crate) counters: Arc<NodeCounters>,
    pub(crate) recorder: Recorder,
    pub(crate) samples: VecDeque<Sample>,
    /// When the last sample of the counters was taken.
    pub(crate) sampled: Time,
    pub(crate) proposer: Proposer,
    /// The reply channels of requests that the protocol is working on.
    pub(crate) waiting: BTreeMap<Ticket, Responder<M::Reply>>,
    pub(crate) effects: Effects<P, M>,
    /// The replica's current attack, if any.
    pub(crate) attack: Option<Attack>,
}

/// The inputs that the core task handles in one iteration of its loop.
struct InputBatch<P: Protocol, M: StateMachine> {
    reports: Vec<Event<P::Message>>,
    messages: Vec<Received<P::Message>>,
    /// The number of messages that were refused from each sender since the previous batch.
    refused: Vec<(NodeId, u64)>,
    requests: Vec<CoreRequest<M>>,
}

impl<P: Wire, M: StateMachine> Core<P, M> {
    /// Runs the core until its inputs are closed, or until it is dropped.
    pub(crate) async fn run(mut self, mut inputs: Inputs<P, M>) {
        let messages = Vec::new();
        let mut batch =
            InputBatch { reports: Vec::new(), messages, refused: Vec::new(), requests: Vec::new() };
        // The deadline moves with most messages. Postponing a timer costs much less than replacing it.
        let mut timer = pin!(sleep_until(Instant::now()));
        while wait_for_input(&mut inputs, &mut batch, timer.as_mut(), self.due()).await {
            if self.waiting.len() > 1 {
                // Under load, other links probably have something, too.
                tokio::task::yield_now().await;
            }
            take_arrived(&mut inputs, &mut batch);
            self.gate.wait_until_open().await;
            if self.quarantine.has_begun() {
                self.process_in_quarantine(&mut batch);
                continue;
            }
            self.process(&mut batch);
            self.follow_configuration();
            self.follow_removals();
            self.sample();
            if self.dispatch_effects().is_err() && !self.quarantine.has_begun() {
                return; // A thread has ended and logged why; the node is stopping.
            }
        }
    }

    /// Adjusts the links after a membership change.
    fn follow_configuration(&mut self) {
        let configuration = self.sequencer.protocol().configuration();
        if Arc::ptr_eq(configuration, &self.configuration) {
            return;
        }
        self.configuration = Arc::clone(configuration);
        if let Err(error) = self.links.follow(&self.configuration) {
            tracing::error!("{error}");
        }
    }

    /// Cuts off former members, and ends the node if it is a former member itself.
    fn follow_removals(&mut self) {
        let decided = self.sequencer.protocol().decided_configuration();
        let links = &mut self.links;
        let Some(removed) = self.removals.poll(self.clock.now(), decided, || links.reporting_removal())
        else {
            return;
        };
        links.cut_off(&removed);
        if removed.contains(&self.proposer.id) && self.failed.borrow().is_none() {
            tracing::warn!("the node is stopping: {}", NodeFailure::Removed);
            self.failed.send_replace(Some(NodeFailure::Removed));
        }
    }

    /// Records the node's counters and announces its applied index to peers, at most once per `SAMPLE_INTERVAL`.
    ///
    /// No timer is needed for this, because heartbeats wake the core often enough.
    fn sample(&mut self) {
        let now = self.clock.now();
        let passed = now.since(self.sampled);
        if passed < SAMPLE_INTERVAL {
            return;
        }
        self.sampled = now;
        self.links.announce_applied(self.sequencer.status().applied);
        // The wall clock may be set back.
        let at_us =
            self.samples.back().map_or_else(unix_micros, |last| last.at_us + passed.as_micros() as u64);
        if self.samples.len() == MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample { at_us, totals: self.counters.totals(self.links.counters()) });
    }

    /// When the protocol's next timer expires; `None` if no timer is set.
    fn due(&self) -> Option<Instant> {
        let deadline = self.sequencer.deadline().filter(|_| !self.quarantine.has_begun());
        deadline.map(|time| self.clock.instant(time).into())
    }

    /// Passes a batch of inputs to the sequencer, which drives the protocol.
    ///
    /// Reports from the worker threads come first, since other inputs may depend on them. An expired timer comes next,
    /// so that a flood of messages cannot delay a heartbeat.
    fn process(&mut self, batch: &mut InputBatch<P, M>) {
        for report in batch.reports.drain(..) {
            if let Event::Input(Input::Durable(lsn)) = &report {
                tracing::debug!(target: crate::STORAGE, "the log is durable up to record {lsn}");
            }
            self.handle(report);
        }
        if let Some(index) = self.applied.take() {
            self.handle(Input::Applied { index, outcomes: Vec::new() });
        }
        if self.sequencer.deadline().is_some_and(|deadline| deadline <= self.clock.now()) {
            self.handle(Input::Timeout);
        }
        for (from, count) in batch.refused.drain(..) {
            self.sequencer.note_refused(self.clock.now(), from, count);
        }
        for Received { from, id, message } in batch.messages.drain(..) {
            tracing::debug!(target: crate::MESSAGES, "{} from {from}", message.get().kind());
            self.recorder.record(|| RawEvent::Received(MessageRecord::of(from, id, message.get())));
            self.handle_caused(Input::Message { from, message }.into(), Some((from, id)));
        }
        let calls = self.process_requests(batch);
        self.process_calls(calls);
        while std::mem::take(&mut self.effects.barrier) {
            self.handle(Input::Propose(vec![self.proposer.propose(Bytes::new())]));
        }
    }

    /// Handles a batch of inputs after a storage fault has put the node into quarantine. Answers status requests,
    /// rejects all client calls, and dispatches no effects of the protocol.
    fn process_in_quarantine(&mut self, batch: &mut InputBatch<P, M>) {
        batch.reports.clear();
        batch.messages.clear();
        batch.requests.retain(|request| {
            !matches!(request, CoreRequest::TransferLeadership(_) | CoreRequest::ShortenLog)
        });
        let rejection =
            |reason, never_executed| Err(Rejection { reason, never_executed, leader: None }.into());
        for reply in std::mem::take(&mut self.waiting).into_values() {
            reply.send(rejection(RejectReason::TimedOut, false));
        }
        for ClientCall::Propose(_, reply) | ClientCall::Read(_, _, reply) in self.process_requests(batch) {
            reply.send(rejection(RejectReason::NoLeader, true));
        }
    }

    /// Returns the replica's status in the protocol.
    ///
    /// A node that is quarantined after a storage fault reports itself as a follower without a leader or peers, because
    /// its knowledge of the cluster is outdated.
    fn replica_status(&self) -> Status {
        let status = self.sequencer.status();
        let Some(fault) = self.quarantine.fault() else { return status };
        Status {
            role: Role::Follower,
            leader: None,
            abstains: true,
            needs_key: false,
            peers: Vec::new(),
            suspicions: Vec::new(),
            why: vec![format!("is quarantined: {fault}")],
            ..status
        }
    }

    /// Handles all requests but the calls of clients, which it returns.
    fn process_requests(&mut self, batch: &mut InputBatch<P, M>) -> Vec<ClientCall<M>> {
        let mut calls = Vec::new();
        for request in batch.requests.drain(..) {
            match request {
                CoreRequest::Calls(more) => calls.extend(more),
                CoreRequest::Status(reply) => {
                    let mut status = self.replica_status();
                    status.why.extend(self.links.refusals());
                    let lost = self.lost.map(|index| LostCommit { index: index.0, is_executed: false });
                    status.lost = status.lost.or(lost);
                    // The caller may have stopped waiting.
                    let _ = reply.send(NodeStatus {
                        replica: status,
                        quarantine: self.quarantine.fault().cloned(),
                        disk_full: self.sequencer.pressure() == Pressure::Full(Shortage::Disk),
                        counters: self.counters.totals(self.links.counters()),
                        attack: self.attack.clone(),
                        ..NodeStatus::default()
                    });
                }
                CoreRequest::RoundTrips(reply) => {
                    let _ = reply.send(self.links.round_trips());
                }
                CoreRequest::Links(reply) => {
                    let _ = reply
                        .send(self.configuration.ids().filter_map(|id| self.links.measure(id)).collect());
                }
                CoreRequest::Inspect(after_us, reply) => {
                    let inspection = self.sequencer.protocol().inspect(self.clock.now());
                    let _ = reply.send(NodeInspection {
                        log: LogView::new(inspection, P::show_epoch, M::describe_command),
                        samples: self.samples.iter().filter(|it| it.at_us > after_us).copied().collect(),
                    });
                }
                CoreRequest::Evidence(reply) => {
                    let _ = reply.send(self.sequencer.protocol().evidence());
                }
                CoreRequest::LossReported => self.commits.lock().lost = None,
                CoreRequest::ShortenLog => self.handle(Input::SnapshotSize(SnapshotSize::NO_ROOM)),
                CoreRequest::TransferLeadership(to) => self.handle(Input::TransferLeadership(to)),
                CoreRequest::SetAttack(attack, reply) => {
                    let _ = reply.send(self.set_attack(attack));
                }
            }
        }
        calls
    }

    fn process_calls(&mut self, calls: Vec<ClientCall<M>>) {
        let mut proposals = Vec::new();
        let mut reads = Vec::new();
        let mut recorded = if self.recorder.is_on() { 0 } else { MAX_RECORDED };
        for call in calls {
            match call {
                // The caller gave up before the request was started.
                ClientCall::Propose(_, reply) | ClientCall::Read(_, _, reply) if reply.is_abandoned() => {}
                ClientCall::Propose(proposal, mut reply) => {
                    if recorded < MAX_RECORDED {
                        recorded += 1;
                        self.recorder.proposed(proposal.id, &proposal.command);
                        reply.record(&self.recorder, Ticket::Command(proposal.id));
                    }
                    self.waiting.insert(Ticket::Command(proposal.id), reply);
                    proposals.push(proposal);
                }
                ClientCall::Read(id, read, mut reply) => {
                    if recorded < MAX_RECORDED {
                        recorded += 1;
                        self.recorder.record(|| RawEvent::Read(id, M::describe_query(&read)));
                        reply.record(&self.recorder, Ticket::Read(id));
                    }
                    self.waiting.insert(Ticket::Read(id), reply);
                    reads.push((id, read));
                }
            }
        }
        if !proposals.is_empty() {
            self.counters.proposals.fetch_add(proposals.len() as u64, Ordering::Relaxed);
            self.handle(Input::Propose(proposals));
        }
        if !reads.is_empty() {
            let input = self.sequencer.hold_reads(reads);
            self.handle(input);
        }
    }

    /// Changes the attack. This happens between two inputs, so the effects of earlier inputs are not changed. An attack
    /// that is already running does not start again.
    fn set_attack(&mut self, attack: Option<Attack>) -> Result<(), String> {
        if attack == self.attack {
            return Ok(());
        }
        self.sequencer.set_attack(attack.clone())?;
        if let Some(attack) = &attack {
            let fact = FaultFact::StartsLying { attack: attack.to_string() };
            tracing::warn!("{fact}");
            self.recorder.note(fact);
        } else {
            let fact = HealFact::StopsLying;
            tracing::info!("{fact}");
            self.recorder.note(fact);
        }
        self.attack = attack;
        Ok(())
    }

    fn handle(&mut self, event: impl Into<Event<P::Message>>) {
        self.handle_caused(event.into(), None);
    }

    /// Passes an event to the protocol. If the event is a received message, `cause` has the message's sender and id,
    /// for tracing.
    fn handle_caused(&mut self, event: Event<P::Message>, cause: Option<(NodeId, MessageId)>) {
        let before = self.effects.trace.len();
        self.sequencer.handle(self.clock.now(), event, &mut self.effects);
        for event in &self.effects.trace[before..] {
            self.recorder.record(|| RawEvent::Decided { event: event.clone(), cause });
        }
    }

    /// Sends the messages and the work for the worker threads that the last batch of inputs has produced. Fails if a
    /// thread has ended.
    fn dispatch_effects(&mut self) -> Result<(), Disconnected> {
        if !self.effects.log.is_empty() {
            self.work
                .log
                .send(ToLog::Work(std::mem::take(&mut self.effects.log)))
                .map_err(|_| Disconnected)?;
        }
        for (to, message) in self.effects.send.drain(..) {
            tracing::debug!(target: crate::MESSAGES, "{} to {to}", message.kind());
            self.links.call_back(to, &message);
            self.links.send(to, message);
        }
        for request in self.effects.read_records.drain(..) {
            self.work.segments.send(ToSegments::Read(request)).map_err(|_| Disconnected)?;
        }
        self.dispatch_to_apply()?;
        for work in self.effects.snapshot_store.drain(..) {
            self.work.snapshot_store.send(ToSnapshotStore::Work(work)).map_err(|_| Disconnected)?;
        }
        let epoch = self.epoch.load(Ordering::Relaxed);
        answer_all(&mut self.effects.answered, &mut self.waiting, epoch);
        for (ticket, rejection) in self.effects.rejected.drain(..) {
            if let Some(reply) = self.waiting.remove(&ticket) {
                reply.send(Err(rejection.into()));
            }
        }
        self.trace();
        Ok(())
    }

    /// Passes work to the apply thread, together with its reply channels.
    ///
    /// Reads are sent last, in one batch. Their order in the queue does not matter, because each read waits for its own
    /// log index to be applied.
    fn dispatch_to_apply(&mut self) -> Result<(), Disconnected> {
        let mut reads = Vec::new();
        for work in std::mem::take(&mut self.effects.execute) {
            let replies = match &work {
                ExecutorWork::Read { id, .. } => {
                    reads.extend(self.waiting.remove(&Ticket::Read(*id)).map(|reply| (work, reply)));
                    continue;
                }
                ExecutorWork::Commit(slots) => {
                    self.commits.lock().on_commit(self.proposer.origin(), self.sequencer.protocol(), slots);
                    self.take_replies(slots)
                }
                _ => Vec::new(),
            };
            self.work.apply.send(ToApply::Work { work, replies }).map_err(|_| Disconnected)?;
        }
        if reads.is_empty() {
            return Ok(());
        }
        self.work.apply.send(ToApply::Reads(reads)).map_err(|_| Disconnected)
    }

    /// Removes and returns the reply channels of this node's own commands in the committed `slots`.
    ///
    /// Under BFT, the channels stay with the core task, because the replies come from the protocol.
    fn take_replies(&mut self, slots: &[Committed]) -> Vec<(Ticket, Responder<M::Reply>)> {
        if let (Some(first), Some(last)) = (slots.first(), slots.last()) {
            let first = first.index;
            let last = last.index;
            self.recorder.record(|| RawEvent::Committed { first, last });
        }
        let mut replies = Vec::new();
        let origin = self.proposer.origin();
        for Committed { index, proposals, .. } in slots {
            let ids = proposals.iter().map(|proposal| proposal.id);
            for id in ids.filter(|id| (id.origin, id.incarnation) == origin) {
                replies.extend(self.take_reply(*index, id));
            }
        }
        replies
    }

    /// Marks command `id` as committed at `index`, and removes and returns its caller's reply channel.
    ///
    /// Returns `None` if no caller is waiting. Under BFT, leaves the channel in place and also returns `None`.
    fn take_reply(&mut self, index: Index, id: RequestId) -> Option<(Ticket, Responder<M::Reply>)> {
        let ticket = Ticket::Command(id);
        let reply = self.waiting.get(&ticket)?;
        reply.committed();
        if reply.is_recorded() {
            self.recorder.record(|| RawEvent::Ordered { id, index });
        }
        if P::FAULT_MODEL == FaultModel::Byzantine {
            return None;
        }
        self.waiting.remove(&ticket).map(|reply| (ticket, reply))
    }

    fn trace(&mut self) {
        // Quorums are too frequent for the log.
        for event in self.effects.trace.drain(..).filter(|event| !matches!(event, TraceEvent::Quorum(_))) {
            if let TraceEvent::Became { epoch, .. } | TraceEvent::Follows { epoch, .. } = event {
                self.epoch.store(epoch.0, Ordering::Relaxed);
            }
            let leader = match event {
                TraceEvent::Follows { leader, epoch } => Some((leader, epoch)),
                TraceEvent::Became { role: Role::Leader, epoch, .. } => Some((self.proposer.id, epoch)),
                _ => None,
            };
            // A new leader may say both.
            if leader.is_some() && leader != self.leader {
                self.leader = leader;
                self.counters.leader_changes.fetch_add(1, Ordering::Relaxed);
            }
            let text = P::describe_event(&event);
            match event {
                // Without a quorum, a node tries twice a second. Its status says so.
                TraceEvent::Ignored { .. } | TraceEvent::Became { role: Role::PreCandidate, .. } => {
                    tracing::debug!("{text}");
                }
                TraceEvent::Convicted { .. } => tracing::warn!("{text}"),
                _ => tracing::info!("{text}"),
            }
        }
    }
}

/// Waits until something arrives or is due. Returns `false` when the node has ended.
async fn wait_for_input<P: Protocol, M: StateMachine>(
    inputs: &mut Inputs<P, M>,
    batch: &mut InputBatch<P, M>,
    mut timer: Pin<&mut Sleep>,
    due: Option<Instant>,
) -> bool {
    if let Some(due) = due.filter(|due| *due != timer.deadline()) {
        timer.as_mut().reset(due);
    }
    tokio::select! {
        biased;
        count = inputs.reports.recv_many(&mut batch.reports, MAX_BATCH) => if count == 0 { return false },
        count = inputs.messages.recv_many(&mut batch.messages, MAX_BATCH) => if count == 0 { return false },
        count = inputs.requests.recv_many(&mut batch.requests, 1) => if count == 0 { return false },
        () = timer, if due.is_some() => {}
    }
    true
}

/// Moves pending reports, messages and requests from `inputs` into `batch`, up to the batch limit, without waiting.
fn take_arrived<P: Protocol, M: StateMachine>(inputs: &mut Inputs<P, M>, batch: &mut InputBatch<P, M>) {
    let room = MAX_BATCH - batch.reports.len();
    batch.reports.extend(std::iter::from_fn(|| inputs.reports.try_recv().ok()).take(room));
    let room = MAX_BATCH.saturating_sub(batch.messages.len());
    inputs.messages.take(&mut batch.messages, room);
    batch.refused = inputs.messages.take_refused();
    let mut taken: usize = batch.requests.iter().map(CoreRequest::count).sum();
    while taken < MAX_BATCH
        && let Ok(request) = inputs.requests.try_recv()
    {
        taken += request.count();
        batch.requests.push(request);
    }
}

/// The error returned when the core task cannot pass work to a worker thread, because the thread has exited.
struct Disconnected;
