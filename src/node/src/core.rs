//! The core task: takes what has arrived, gives it to the engine's core loop, and delivers the loop's outputs.

use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use consensusctl_core::transport::Wire;
use consensusctl_core::{
    Attack, FaultModel, Index, Input, LostCommit, Message as _, NodeId, Pressure, Protocol, RejectReason,
    Rejection, Role, Shortage, SnapshotSize, State, StateMachine, Status, Ticket, Time, TraceEvent,
};
use consensusctl_engine::{
    CHECK_INTERVAL, ClientCall, CoreInput, CoreLoop, CoreOutput, Effects, Event, ExecutorWork, LogJob,
    MemberTracker, ReplyChannel as _, Round, SegmentJob, Sequencer,
};
use consensusctl_net::transport::{Gate, Inbox, InboxSender, LinkEvents, Links, Received};
use consensusctl_telemetry::scene::{LogView, NodeInspection, Sample};
use consensusctl_telemetry::{FaultFact, HealFact, MessageId, MessageRecord, NodeStatus, RawEvent, Recorder};
use tokio::sync::mpsc::{UnboundedReceiver, WeakUnboundedSender};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use crate::batches::answer_all;
use crate::failure::NodeFailure;
use crate::messages::{
    ControlRequest, CoreRequest, Look, NodeCall, QuietProgress, ToApply, ToLog, ToSegments, ToSnapshotStore,
};
use crate::reply::Responder;
use crate::runtime::apply::StateAccess;
use crate::runtime::clock::{Clock, unix_micros, wall_time};
use crate::runtime::consistency::Consistency;
use crate::runtime::counters::NodeCounters;
use crate::runtime::quarantine::Quarantine;
use crate::runtime::transfers::TransferMeter;
use crate::tasks::rollback_markers::SharedCommits;
use crate::work_share::WorkShare;

/// How many inputs of one kind the core task processes in one iteration of its loop. This limits how long inputs of
/// other kinds wait.
const MAX_BATCH: usize = 1024;

/// A timer that is this late shows that the node was not running. Timers of a running node are much more precise.
const STALL_THRESHOLD: Duration = Duration::from_millis(10);
/// How long the links may read their sockets after a stall, before a timer fires: the shortest possible sleep.
const STALL_GRACE: Duration = Duration::from_millis(1);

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
    pub(crate) state: StateAccess<M>,
    pub(crate) snapshot_store: std::sync::mpsc::Sender<ToSnapshotStore>,
}

/// The core task's state.
pub(crate) struct Core<P: Wire, M: StateMachine> {
    pub(crate) sequencer: Sequencer<P, M>,
    pub(crate) batch_loop: CoreLoop<P, M, Responder<M::Reply>, MessageId>,
    pub(crate) work_share: WorkShare<Received<P::Message>>,
    /// The core's own channel for requests, which must close with the last handle.
    pub(crate) requests: WeakUnboundedSender<CoreRequest<M>>,
    pub(crate) work: Work<M>,
    pub(crate) applied: QuietProgress,
    pub(crate) links: Links<P>,
    pub(crate) members: MemberTracker,
    pub(crate) commits: SharedCommits,
    /// The index of the last write that this node acknowledged while it ran on an outdated copy of its data directory,
    /// before a restart. The cluster has probably lost that write.
    pub(crate) lost: Option<Index>,
    pub(crate) quarantine: Arc<Quarantine>,
    pub(crate) consistency: Arc<Consistency>,
    /// Whether the node is a sole voter that [must not run](consensusctl_engine::Founding::may_run) its protocol yet.
    pub(crate) awaits_proof: bool,
    /// When the last round of the consistency check began.
    pub(crate) checked: Time,
    /// The channel on which the core reports a failure that stops the node.
    pub(crate) failed: watch::Sender<Option<NodeFailure>>,
    pub(crate) clock: Clock,
    pub(crate) gate: Gate,
    pub(crate) epoch: Arc<AtomicU64>,
    pub(crate) counters: Arc<NodeCounters>,
    pub(crate) transfers: TransferMeter,
    pub(crate) recorder: Recorder,
    pub(crate) samples: VecDeque<Sample>,
    /// When the last sample of the counters was taken.
    pub(crate) sampled: Time,
    /// The effects of the protocol's current step.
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
    /// Answers only control requests until the node has its `proof`, and returns the other requests. A request that has
    /// waited for `timeout` is refused.
    pub(crate) async fn await_proof(
        &mut self,
        proof: impl Future<Output = ()>,
        inputs: &mut Inputs<P, M>,
        timeout: Duration,
    ) -> Vec<CoreRequest<M>> {
        let mut proof = pin!(proof);
        let mut waiting = VecDeque::new();
        loop {
            let deadline = waiting.front().map(|(deadline, _)| *deadline);
            tokio::select! {
                biased;
                () = &mut proof => break,
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                    self.refuse(waiting.pop_front().map(|(_, request)| request));
                }
                Some(request) = inputs.requests.recv() => match request {
                    CoreRequest::Control(request) => self.answer_control(request),
                    request => waiting.push_back((Instant::now() + timeout, request)),
                },
            }
        }
        self.awaits_proof = false;
        waiting.into_iter().map(|(_, request)| request).collect()
    }

    /// Runs the core until its inputs are closed, or until it is dropped. `requests` have arrived already.
    pub(crate) async fn run(mut self, mut inputs: Inputs<P, M>, requests: Vec<CoreRequest<M>>) {
        let mut batch =
            InputBatch { reports: Vec::new(), messages: Vec::new(), refused: Vec::new(), requests };
        // The deadline moves with most messages. Postponing a timer costs much less than replacing it.
        let mut timer = pin!(sleep_until(Instant::now()));
        let mut last_batch = Instant::now();
        loop {
            let due = self.due();
            if batch.requests.is_empty()
                && !wait_for_input(&mut inputs, self.links.events(), &mut batch, timer.as_mut(), due).await
            {
                return;
            }
            if due.is_some_and(|due| due.max(last_batch).elapsed() > STALL_THRESHOLD) {
                // The timer must not blame a peer whose messages wait in a socket.
                sleep(STALL_GRACE).await;
            } else if self.batch_loop.waiting() > 1 {
                // Under load, other links probably have something, too.
                tokio::task::yield_now().await;
            }
            last_batch = Instant::now();
            take_arrived(&mut inputs, &mut batch);
            self.gate.wait_until_open().await;
            if self.quarantine.has_begun() {
                self.process_in_quarantine(&mut batch);
                continue;
            }
            self.process(&mut batch);
            self.follow_members();
            self.sample();
            if self.dispatch_effects().is_err() && !self.quarantine.has_begun() {
                return; // A thread has ended and logged why; the node is stopping.
            }
            self.check_consistency();
        }
    }

    /// Announces the outcome of the last round of the consistency check, acts on it, and begins the next round.
    ///
    /// Like [`sample`](Self::sample), this needs no timer.
    fn check_consistency(&mut self) {
        let now = self.clock.now();
        if now.since(self.checked) < CHECK_INTERVAL {
            return;
        }
        self.checked = now;
        // A node that keeps entries which its leader lacks differs anyway, but must stay able to raise the alarm.
        if self.replica_status().lost.is_some_and(|lost| lost.is_executed) {
            return;
        }
        let (report, divergence) = self.consistency.report();
        self.links.announce_results(report, divergence.is_some());
        // A BFT replica stays in the protocol, which trusts no single replica, and repairs its state.
        if P::FAULT_MODEL == FaultModel::Crash && divergence.is_some_and(|found| found.is_certain) {
            return self.quarantine.begin_for_divergence();
        }
        let snapshot = Index(self.sequencer.status().snapshot);
        let round = Round { reports: self.links.results_of_peers(), snapshot };
        // If the apply thread has ended, it has logged why.
        let _ = self.work.state.apply.send(ToApply::Check(round));
    }

    /// Adjusts the links after a membership change, and ends the node if it is a former member.
    fn follow_members(&mut self) {
        let links = &mut self.links;
        let changes =
            self.members.follow(self.clock.now(), self.sequencer.protocol(), || links.reporting_removal());
        if let Some(configuration) = &changes.configuration
            && let Err(error) = links.follow(configuration)
        {
            tracing::error!("{error}");
        }
        if let Some(removed) = &changes.cut_off {
            links.cut_off(removed);
        }
        if changes.is_removed && self.failed.borrow().is_none() {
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
        self.counters.has_leader.store(self.has_leader(), Ordering::Relaxed);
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

    /// Passes a batch of inputs through the core loop, and then answers the batch's control requests.
    fn process(&mut self, batch: &mut InputBatch<P, M>) {
        for report in batch.reports.drain(..) {
            if let Event::Input(Input::Applied { index, .. }) = &report {
                self.work_share.on_applied(*index);
            }
            self.batch_loop.push_report(report);
        }
        if let Some(index) = self.applied.take() {
            self.batch_loop.push_applied(index);
        }
        for (peer, event) in self.links.events().take() {
            self.batch_loop.push_link_event(peer, event);
        }
        for (from, count) in batch.refused.drain(..) {
            self.batch_loop.push_refused(from, count);
        }
        self.push_messages(batch);
        let controls = self.push_requests(batch);
        for Received { from, id, message } in self.work_share.release(self.clock.now()) {
            self.batch_loop.push_message(from, message, id);
        }
        self.weigh_requests();
        loop {
            let now = self.clock.now();
            let Some(input) = self.batch_loop.next_input(now, wall_time, &mut self.sequencer) else { break };
            self.step(now, input);
        }
        for request in controls {
            self.answer_control(request);
        }
    }

    /// Passes the messages of a batch to the core loop. Expensive requests wait until their origin has its turn.
    fn push_messages(&mut self, batch: &mut InputBatch<P, M>) {
        let now = self.clock.now();
        for received in batch.messages.drain(..) {
            let commands = P::requested_commands(received.from, received.message.get());
            if let Some(Received { from, id, message }) = self.work_share.offer(now, commands, received) {
                self.batch_loop.push_message(from, message, id);
            }
        }
    }

    /// Asks the apply thread how much work the requests that wait for their turn have in its state.
    fn weigh_requests(&mut self) {
        let waiting = self.work_share.begin_weighing();
        if waiting.is_empty() {
            return;
        }
        let core = self.requests.clone();
        let weigh = move |state: &State<M>| {
            let work_of = |command| M::work_of(Some(state), command);
            let weights =
                waiting.iter().map(|(key, commands)| (*key, commands.iter().map(work_of).collect()));
            if let Some(core) = core.upgrade() {
                // The node may be stopping.
                let _ = core.send(CoreRequest::Weights(weights.collect()));
            }
        };
        // If the apply thread has ended, it has logged why.
        let _ = self.work.state.apply.send(ToApply::Look(Look::Inspect(Box::new(weigh))));
    }

    /// Passes the requests of a batch to the core loop, except for the control requests, which are returned.
    fn push_requests(&mut self, batch: &mut InputBatch<P, M>) -> Vec<ControlRequest> {
        let mut controls = Vec::new();
        let mut to_record = if self.recorder.is_on() { MAX_RECORDED } else { 0 };
        for request in batch.requests.drain(..) {
            match request {
                CoreRequest::Calls(calls) => {
                    for mut call in calls {
                        if to_record > 0 && self.record_call(&mut call) {
                            to_record -= 1;
                        }
                        self.batch_loop.push_call(call);
                    }
                }
                CoreRequest::ShortenLog => {
                    self.batch_loop.push_instruction(Input::SnapshotSize(SnapshotSize::NO_ROOM));
                }
                CoreRequest::TransferLeadership(to) => {
                    self.batch_loop.push_instruction(Input::TransferLeadership(to));
                }
                CoreRequest::Weights(weights) => {
                    for Received { from, id, message } in
                        self.work_share.on_weighed(self.clock.now(), weights)
                    {
                        self.batch_loop.push_message(from, message, id);
                    }
                }
                CoreRequest::Control(request) => controls.push(request),
            }
        }
        controls
    }

    /// Selects a call for the event trace, unless its caller has given up. Returns whether the call was selected.
    fn record_call(&self, call: &mut NodeCall<M>) -> bool {
        match call {
            ClientCall::Propose(_, reply) | ClientCall::Read(_, _, reply) if reply.is_abandoned() => {
                return false;
            }
            ClientCall::Propose(proposal, reply) => {
                self.recorder.proposed(proposal.id, &proposal.command);
                reply.record(&self.recorder, Ticket::Command(proposal.id));
            }
            ClientCall::Read(id, read, reply) => {
                self.recorder.record(|| RawEvent::Read(*id, M::describe_query(read)));
                reply.record(&self.recorder, Ticket::Read(*id));
            }
        }
        true
    }

    /// Handles a batch of inputs after a fault has put the node into quarantine. Answers status requests,
    /// rejects all client calls, and dispatches no effects of the protocol.
    fn process_in_quarantine(&mut self, batch: &mut InputBatch<P, M>) {
        batch.reports.clear();
        batch.messages.clear();
        for (reply, rejection) in self.batch_loop.give_up() {
            reply.send(Err(rejection.into()));
        }
        self.refuse(std::mem::take(&mut batch.requests));
    }

    /// Answers the control requests among `requests`, and rejects the client calls.
    fn refuse(&mut self, requests: impl IntoIterator<Item = CoreRequest<M>>) {
        let refusal = Rejection { reason: RejectReason::NoLeader, never_executed: true, leader: None };
        for request in requests {
            match request {
                CoreRequest::Calls(calls) => {
                    for ClientCall::Propose(_, reply) | ClientCall::Read(_, _, reply) in calls {
                        reply.send(Err(refusal.clone().into()));
                    }
                }
                CoreRequest::ShortenLog | CoreRequest::TransferLeadership(_) | CoreRequest::Weights(_) => {}
                CoreRequest::Control(request) => self.answer_control(request),
            }
        }
    }

    /// Returns the replica's status in the protocol.
    ///
    /// A node that is quarantined reports itself as a follower without a leader or peers, because
    /// its knowledge of the cluster is outdated.
    fn replica_status(&self) -> Status {
        let status = self.sequencer.status();
        if !self.quarantine.has_begun() {
            return if self.awaits_proof {
                Status { role: Role::Follower, leader: None, ..status }
            } else {
                status
            };
        }
        Status {
            role: Role::Follower,
            leader: None,
            abstains: true,
            needs_key: false,
            peers: Vec::new(),
            suspicions: Vec::new(),
            why: self.quarantine.fault().iter().map(|fault| format!("is quarantined: {fault}")).collect(),
            ..status
        }
    }

    fn hears_quorum(&self) -> bool {
        let is_heard = |id| self.links.measure(id).is_none_or(|link| link.is_heard());
        let heard = self.members.configuration().tally(is_heard);
        heard.agree >= heard.needed
    }

    fn has_leader(&self) -> bool {
        // A BFT replica keeps its view while no request waits, even if it is cut off.
        self.replica_status().leader.is_some() && (P::FAULT_MODEL == FaultModel::Crash || self.hears_quorum())
    }

    fn answer_control(&mut self, request: ControlRequest) {
        match request {
            ControlRequest::Status(reply) => {
                let mut status = self.replica_status();
                status.why.extend(self.links.refusals());
                let lost = self.lost.map(|index| LostCommit { index: index.0, is_executed: false });
                status.lost = status.lost.or(lost);
                // The caller may have stopped waiting.
                let _ = reply.send(NodeStatus {
                    replica: status,
                    quarantine: self.quarantine.fault().cloned(),
                    divergence: self.consistency.divergence(),
                    disk_full: self.sequencer.pressure() == Pressure::Full(Shortage::Disk),
                    counters: self.counters.totals(self.links.counters()),
                    attack: self.attack.clone(),
                    ..NodeStatus::default()
                });
            }
            ControlRequest::RoundTrips(reply) => {
                let _ = reply.send(self.links.round_trips());
            }
            ControlRequest::Links(reply) => {
                let members = self.members.configuration().ids();
                let links = members.filter_map(|id| self.links.measure(id)).collect();
                let _ = reply.send(self.transfers.complete(self.clock.now(), links));
            }
            ControlRequest::HearsQuorum(reply) => {
                let _ = reply.send(self.hears_quorum());
            }
            ControlRequest::HasLeader(reply) => {
                let _ = reply.send(self.has_leader());
            }
            ControlRequest::Inspect(after_us, reply) => {
                let inspection = self.sequencer.protocol().inspect(self.clock.now());
                let _ = reply.send(NodeInspection {
                    log: LogView::new(inspection, P::show_epoch, M::describe_command),
                    samples: self.samples.iter().filter(|it| it.at_us > after_us).copied().collect(),
                });
            }
            ControlRequest::Evidence(reply) => {
                let _ = reply.send(self.sequencer.protocol().evidence());
            }
            ControlRequest::LossReported => self.commits.lock().lost = None,
            ControlRequest::SetAttack(attack, reply) => {
                let _ = reply.send(self.set_attack(attack));
            }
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

    /// Passes an input to the protocol, and records the input and its results for traces.
    fn step(&mut self, now: Time, CoreInput { event, tag }: CoreInput<P, MessageId>) {
        let mut cause = None;
        match (&event, tag) {
            (Event::Input(Input::Message { from, message }), Some(id)) => {
                tracing::debug!(target: crate::MESSAGES, "{} from {from}", message.get().kind());
                self.recorder.record(|| RawEvent::Received(MessageRecord::of(*from, id, message.get())));
                cause = Some((*from, id));
            }
            (Event::Input(Input::Durable(lsn)), _) => {
                tracing::debug!(target: crate::STORAGE, "the log is durable up to record {lsn}");
            }
            (Event::Input(Input::Propose(proposals)), _) => {
                // A barrier is an empty command, and comes from no client.
                let commands = proposals.iter().filter(|proposal| !proposal.command.is_empty()).count();
                self.counters.proposals.fetch_add(commands as u64, Ordering::Relaxed);
            }
            _ => {}
        }
        match &event {
            Event::Input(Input::Message { from, .. }) => self.transfers.on_message(now, *from),
            Event::Input(Input::Link { peer, event }) => self.transfers.on_event(now, *peer, *event),
            _ => {}
        }
        self.sequencer.handle(now, event, &mut self.effects);
        for event in &self.effects.trace {
            self.recorder.record(|| RawEvent::Decided { event: event.clone(), cause });
        }
        for work in &self.effects.execute {
            if let ExecutorWork::Commit(slots) = work
                && let Some((first, last)) = slots.first().zip(slots.last())
            {
                self.recorder.record(|| RawEvent::Committed { first: first.index, last: last.index });
            }
        }
        self.batch_loop.collect(&mut self.effects);
    }

    /// Delivers the outputs of the last batch to the links, the worker threads and the clients. Fails if a thread has
    /// ended.
    fn dispatch_effects(&mut self) -> Result<(), Disconnected> {
        let origin = self.batch_loop.ids().origin();
        let Work { log, segments, state, snapshot_store } = &self.work;
        let mut are_running = true;
        self.batch_loop.finish_batch(|output| match output {
            CoreOutput::Log(work) => are_running &= log.send(ToLog::Job(LogJob::Work(work))).is_ok(),
            // To its peers, a node whose log has failed has crashed.
            CoreOutput::Send(..) if !are_running => {}
            CoreOutput::Send(to, message) => {
                tracing::debug!(target: crate::MESSAGES, "{} to {to}", message.kind());
                self.links.call_back(to, &message);
                self.links.send(to, message);
            }
            CoreOutput::ReadRecords(request) => {
                are_running &= segments.send(ToSegments::Job(SegmentJob::Read(request))).is_ok();
            }
            CoreOutput::Apply(work, replies) => {
                if let ExecutorWork::Commit(slots) = &work {
                    self.commits.lock().on_commit(origin, self.sequencer.protocol(), slots);
                    if P::FAULT_MODEL == FaultModel::Byzantine {
                        for slot in slots {
                            self.work_share.on_committed(slot);
                        }
                    }
                }
                are_running &= state.apply.send(ToApply::Work { work, replies }).is_ok();
            }
            CoreOutput::Reads(reads) => state.pass_on(reads),
            CoreOutput::Snapshot(work) => {
                are_running &= snapshot_store.send(ToSnapshotStore::Work(work)).is_ok();
            }
            CoreOutput::Answers(answers) => answer_all(answers, self.epoch.load(Ordering::Relaxed)),
            CoreOutput::Reject(reply, rejection) => reply.send(Err(rejection.into())),
            CoreOutput::LeaderChanged => self.counters.leader_changed(self.clock.now()),
            CoreOutput::Decision(decision) => {
                if let TraceEvent::Became { epoch, .. } | TraceEvent::Follows { epoch, .. } = decision {
                    self.epoch.store(epoch.0, Ordering::Relaxed);
                }
                log_decision::<P>(&decision);
            }
        });
        if are_running { Ok(()) } else { Err(Disconnected) }
    }
}

/// Writes a decision of the protocol to the node's log.
fn log_decision<P: Wire>(decision: &TraceEvent) {
    let text = P::describe_event(decision);
    match decision {
        // Without a quorum, a node tries twice a second. Its status says so.
        TraceEvent::Ignored { .. } | TraceEvent::Became { role: Role::PreCandidate, .. } => {
            tracing::debug!("{text}");
        }
        TraceEvent::Convicted { .. } => tracing::warn!("{text}"),
        _ => tracing::info!("{text}"),
    }
}

/// Waits until something arrives or is due. Returns `false` when the node has ended.
async fn wait_for_input<P: Protocol, M: StateMachine>(
    inputs: &mut Inputs<P, M>,
    link_events: &LinkEvents,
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
        () = link_events.wait_for_transfer() => {}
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
