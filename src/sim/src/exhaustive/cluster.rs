//! [`SteppedCluster`]: real nodes that take one step at a time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::machine::PIECE_BYTES;
use consensusctl_core::simulation::{CheckResult, Fingerprint, InvariantChecker as _, Simulated, Violation};
use consensusctl_core::{
    Checked, CommitHistory, Committed, Configuration, DataId, Decode, Encode, Index, Input, Keys, Lsn,
    MembershipRequest, NodeId, Proposal, ReadId, RequestId, Scheme, SimpleStateMachine, StateMachine, Ticket,
    Time, WallTime,
};
use consensusctl_engine as engine;
use consensusctl_engine::{
    ApplyLoop, ApplyOutput, Effects, EngineConfig, Event, Executed, ExecutorWork, Logged, Opened,
    SnapshotLoop, SnapshotOutput, SnapshotResult,
};
use consensusctl_wal::{Crash, FaultyDisk, WalError, WalOptions};

use crate::invariants::agreement::fingerprint;
use crate::invariants::restarts::check_found_records;
use crate::invariants::steps::StepCheck;
use crate::world::participants::keys;
use crate::world::{CLUSTER_ID, DATA_DIR};

/// The maximum number of inputs that a node may handle in one step of the exhaustive search.
const MOST_INPUTS: usize = 10_000;

/// After how long a node rejects a request.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(1);

/// An index into the list of nodes. A Byzantine node that runs as two copies (twins) has one id, but two places.
pub type Place = usize;

/// What can happen at a node, apart from the arrival of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NodeAction {
    /// The node's records become durable.
    Sync,
    /// The node's clock advances to its next deadline. Nothing else moves the clock.
    Timer,
    /// A client proposes a command that differs from all others.
    Propose,
    /// A client requests a linearizable read.
    Read,
    /// The operator asks the node to remove this member.
    Remove(NodeId),
    /// The operator asks the node to hand over its leadership.
    Resign,
    /// The node loses all that is not durable, and restarts.
    Crash,
}

/// A result of an honest node's step, which no other node may contradict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SafetyClaim {
    /// The slot with this fingerprint is committed at this index.
    Slot(Index, u64),
    /// The node leads this epoch.
    Leads(u64),
    /// A read is served at this index.
    ReadPoint(Index),
}

/// The result of a step.
#[derive(Debug)]
pub struct Reaction<M> {
    /// The messages that have left the node, with their receivers.
    pub sent: Vec<(NodeId, M)>,
    /// Whether the node has pending log work that only a [`NodeAction::Sync`] completes.
    pub needs_sync: bool,
    pub(super) claims: Vec<SafetyClaim>,
}

/// A minimal state machine for the exhaustive search, which only records the commands applied to it.
#[derive(Clone, Debug, Default, Encode, Decode)]
struct Journal(Vec<u64>);

impl SimpleStateMachine for Journal {
    type Command = u64;
    type Query = ();
    type Reply = u64;

    fn apply(&mut self, command: u64) -> u64 {
        self.0.push(command);
        self.0.len() as u64
    }

    fn query(&self, (): &()) -> u64 {
        self.0.len() as u64
    }
}

/// Nodes with the real engine and a disk in memory, but without a network: the caller holds the messages, and decides
/// what happens next. Execution and snapshots take no time. Each step checks the protocol's invariants on honest nodes.
pub struct SteppedCluster<P: Simulated> {
    hosts: Vec<Host<P>>,
    invariants: P::InvariantChecker,
    adversaries: Vec<NodeId>,
    setup: ClusterSetup<P>,
}

/// What all nodes start with.
struct ClusterSetup<P: Simulated> {
    members: Configuration,
    keys: BTreeMap<NodeId, Keys>,
    options: P::Options,
}

impl<P: Simulated> ClusterSetup<P> {
    /// Starts a node on a disk, which is empty or has its data.
    fn open(&self, id: NodeId, disk: &FaultyDisk, now: Time) -> CheckResult<Opened<P, Journal>> {
        let largest = P::largest_record(&self.options, self.members.size());
        let config = EngineConfig {
            id,
            cluster_id: CLUSTER_ID,
            keys: self.keys[&id].clone(),
            configuration: self.members.clone(),
            data_dir: DATA_DIR.into(),
            create: Some(DataId::BOOTSTRAP),
            known: None,
            set_aside: None,
            committed: CommitHistory::default(),
            started: WallTime(0),
            seed: id.0,
            now,
            request_timeout: REQUEST_TIMEOUT,
            wal: WalOptions::with_segment_bytes((2 * largest).clamp(16 << 10, 64 << 10)),
            piece_bytes: PIECE_BYTES,
            options: self.options.clone(),
            attack: None,
        };
        engine::open(Arc::new(disk.clone()), config, Journal::default())
            .map_err(|error| Violation::new("restart", format!("node {id} does not start: {error}")))
    }
}

struct Host<P: Simulated> {
    id: NodeId,
    now: Time,
    disk: FaultyDisk,
    stages: Opened<P, Journal>,
    /// The number of commands and reads that were submitted to this node so far.
    requests: u64,
    /// The last epoch that the node has led.
    led: Option<u64>,
    /// The last record that the node's log has reported as durable, or has found at a restart.
    durable: Lsn,
    /// A running hash of the node's log records, snapshots, [`SafetyClaim`]s and restarts. It covers the part of the
    /// node's state that the sequencer's `Debug` output omits.
    history: Fingerprint,
}

impl<P: Simulated> SteppedCluster<P> {
    /// Starts one node for each entry of `nodes`.
    ///
    /// The nodes in `adversaries` are Byzantine: their invariants are not checked, and their messages may be invalid.
    pub fn new(nodes: &[NodeId], adversaries: &[NodeId], options: &P::Options) -> CheckResult<Self> {
        let members = Configuration::without_addresses(nodes.iter().copied());
        let ids: Vec<_> = members.ids().collect();
        let setup =
            ClusterSetup { members, keys: keys(1, Scheme::Tag, &ids, ids.len()), options: options.clone() };
        let host = |(place, id): (Place, &NodeId)| {
            let disk = FaultyDisk::new();
            let history = Fingerprint::seeded(place as u64);
            let stages = setup.open(*id, &disk, Time::ZERO)?;
            Ok(Host {
                id: *id,
                now: Time::ZERO,
                disk,
                stages,
                requests: 0,
                led: None,
                durable: Lsn::ZERO,
                history,
            })
        };
        let invariants = P::InvariantChecker::new(&ids, ids.len(), adversaries);
        Ok(Self {
            hosts: nodes.iter().enumerate().map(host).collect::<CheckResult<_>>()?,
            invariants,
            adversaries: adversaries.to_vec(),
            setup,
        })
    }

    /// The id of the cluster, and the keys of one of its nodes: all that is needed to sign for that node.
    pub fn credentials(&self, id: NodeId) -> (u64, &Keys) {
        (CLUSTER_ID, &self.setup.keys[&id])
    }

    /// Delivers a message to a node. The node handles the message only if it passes the protocol's validity checks.
    pub fn deliver(
        &mut self,
        to: Place,
        from: NodeId,
        message: P::Message,
    ) -> CheckResult<Reaction<P::Message>> {
        let is_lie = self.adversaries.contains(&from);
        let mut step = self.step(to);
        let Host { id, now, stages, .. } = &mut *step.host;
        match Checked::new::<P>(&stages.checker, from, message) {
            Ok(message) => {
                step.check(|invariants, id| {
                    invariants.arrived(id, from, message.get());
                    Ok(())
                })?;
                step.inputs.push_back(Input::Message { from, message }.into());
            }
            Err(_) if is_lie => stages.sequencer.note_refused(*now, from, 1),
            Err(refused) => {
                let detail = format!("node {id} refuses a message of node {from}: {refused}");
                return Err(Violation::new("honest-messages-pass", detail));
            }
        }
        step.finish()
    }

    /// Lets the node at `place` take a step other than receiving a message.
    pub fn act(&mut self, place: Place, action: NodeAction) -> CheckResult<Reaction<P::Message>> {
        let mut step = self.step(place);
        match action {
            NodeAction::Sync => step.sync()?,
            NodeAction::Timer => {
                let Host { now, stages, .. } = &mut *step.host;
                *now = (*now).max(stages.sequencer.deadline().unwrap_or_default());
            }
            NodeAction::Propose => {
                step.propose(Journal::encode_command(&(step.host.requests << 8 | place as u64)));
            }
            NodeAction::Read => step.read(),
            NodeAction::Remove(id) => {
                let request = MembershipRequest { remove: vec![id], ..MembershipRequest::default() };
                if let Ok(change) = request.from(step.host.stages.sequencer.protocol().configuration()) {
                    step.propose(change.to_command());
                }
            }
            NodeAction::Resign => {
                step.inputs.push_back(Input::TransferLeadership(None).into());
            }
            NodeAction::Crash => step.restart()?,
        }
        step.finish()
    }

    /// Returns a hash of all the state that determines the future behaviour of the node at index `place`.
    pub(super) fn fingerprint(&self, place: Place) -> u64 {
        let Host { now, stages, requests, history, .. } = &self.hosts[place];
        let mut print = *history;
        print.bytes(format!("{requests} {now:?} {:?}", stages.sequencer).as_bytes());
        print.value()
    }

    fn step(&mut self, place: Place) -> NodeStep<'_, P> {
        let host = &mut self.hosts[place];
        let invariants = (!self.adversaries.contains(&host.id)).then_some(&mut self.invariants);
        let reaction = Reaction { sent: Vec::new(), needs_sync: false, claims: Vec::new() };
        NodeStep { host, setup: &self.setup, invariants, inputs: VecDeque::new(), reaction }
    }
}

/// One step of a node: an input, and all that follows from it within the node.
struct NodeStep<'a, P: Simulated> {
    host: &'a mut Host<P>,
    setup: &'a ClusterSetup<P>,
    /// The checker of the protocol's invariants; `None` for an adversary.
    invariants: Option<&'a mut P::InvariantChecker>,
    inputs: VecDeque<Event<P::Message>>,
    reaction: Reaction<P::Message>,
}

impl<P: Simulated> NodeStep<'_, P> {
    fn check(&mut self, check: impl FnOnce(&mut P::InvariantChecker, NodeId) -> CheckResult) -> CheckResult {
        self.invariants.as_mut().map_or(Ok(()), |invariants| check(invariants, self.host.id))
    }

    fn claim(&mut self, claim: SafetyClaim) {
        self.host.history.bytes(format!("{claim:?}").as_bytes());
        self.reaction.claims.extend(self.invariants.is_some().then_some(claim));
    }

    fn propose(&mut self, command: bytes::Bytes) {
        let host = &mut *self.host;
        host.requests += 1;
        let origin = host.id;
        let incarnation = host.stages.recovery.incarnation;
        let id = RequestId { origin, incarnation, counter: host.requests };
        let proposals = vec![Proposal { id, time: WallTime(0), command }];
        self.invariants.iter_mut().for_each(|invariants| invariants.proposed(origin, &proposals));
        self.inputs.push_back(Input::Propose(proposals).into());
    }

    fn read(&mut self) {
        self.host.requests += 1;
        let read = ReadId(self.host.requests);
        self.invariants.iter_mut().for_each(|invariants| invariants.read_arrived(self.host.id, read));
        self.inputs.push_back(self.host.stages.sequencer.hold_reads(vec![(read, ())]).into());
    }

    fn sync(&mut self) -> CheckResult {
        let logger = &mut self.host.stages.logger;
        let mut write = || {
            if logger.write()? {
                return logger.sync().map(Some);
            }
            // The records do not fit into the current segment.
            logger.preparation().map(|preparation| logger.prepared(preparation.run())).transpose()?;
            Ok(None)
        };
        let Some(Logged { durable, .. }) = write().map_err(|error| disk_error(&error))? else {
            return Ok(());
        };
        self.host.durable = durable;
        self.inputs.push_back(Input::Durable(durable).into());
        self.check(|invariants, id| invariants.durable(id, durable))
    }

    fn restart(&mut self) -> CheckResult {
        let host = &mut *self.host;
        host.disk = host.disk.crash(&Crash::Lose);
        host.stages = self.setup.open(host.id, &host.disk, host.now)?;
        let Opened { sequencer, snapshot_store, recovery, .. } = &host.stages;
        host.history.mix(recovery.last_lsn.0);
        check_found_records(host.id, recovery.last_lsn, host.durable)?;
        host.durable = recovery.last_lsn;
        let Some(invariants) = &mut self.invariants else { return Ok(()) };
        invariants.found(host.id, recovery.last_lsn)?;
        invariants.restarted(host.id, sequencer.protocol(), snapshot_store.newest().as_ref())
    }

    /// Handles inputs and timers that are due, until the node waits for a message, its disk or its clock.
    fn finish(mut self) -> CheckResult<Reaction<P::Message>> {
        for _ in 0..MOST_INPUTS {
            let Host { now, stages, .. } = &*self.host;
            let is_due = || stages.sequencer.deadline().is_some_and(|deadline| deadline <= *now);
            let Some(input) = self.inputs.pop_front().or_else(|| is_due().then(|| Input::Timeout.into()))
            else {
                return Ok(Reaction { needs_sync: !stages.logger.is_idle(), ..self.reaction });
            };
            self.handle(input)?;
        }
        Err(Violation::new("time-moves-on", format!("node {} never comes to rest", self.host.id)))
    }

    fn handle(&mut self, input: Event<P::Message>) -> CheckResult {
        let mut effects = Effects::default();
        let mut check =
            StepCheck::<P>::new(self.host.id, &self.setup.options, self.invariants.as_deref_mut());
        self.host.stages.sequencer.handle_observed(self.host.now, input, &mut effects, &mut check);
        let checked = check.finish();
        for (lsn, bytes) in &effects.log.records {
            self.host.history.bytes(bytes);
            let record = P::Record::from_bytes(bytes.clone())
                .map_err(|error| Violation::new("records-decode", format!("record {lsn}: {error}")))?;
            self.check(|invariants, id| invariants.wrote(id, *lsn, record))?;
        }
        self.host.stages.logger.push(effects.log);
        let protocol = self.host.stages.sequencer.protocol();
        if let Some(invariants) = &mut self.invariants {
            invariants.stepped(self.host.id, protocol)?;
        }
        checked?;
        if let Some(epoch) = protocol.leads().then(|| protocol.status().epoch)
            && self.host.led.replace(epoch) != Some(epoch)
        {
            self.claim(SafetyClaim::Leads(epoch));
        }
        for (to, message) in effects.send {
            self.check(|invariants, id| invariants.sent(id, to, &message))?;
            self.reaction.sent.push((to, message));
        }
        for request in effects.read_records {
            let records =
                self.host.stages.logger.reader().read(request).map_err(|error| disk_error(&error))?;
            self.inputs.push_back(Input::Records(records).into());
        }
        effects.execute.into_iter().try_for_each(|work| self.execute(work))?;
        effects.snapshot_store.into_iter().for_each(|work| self.host.stages.snapshot_store.push(work));
        self.store_snapshots()
    }

    fn commit(&mut self, slot: &Committed) -> CheckResult {
        self.claim(SafetyClaim::Slot(slot.index, fingerprint(slot)));
        self.check(|invariants, id| invariants.committed(id, slot))
    }

    fn execute(&mut self, work: ExecutorWork<Journal>) -> CheckResult {
        match &work {
            ExecutorWork::Commit(slots) => slots.iter().try_for_each(|slot| self.commit(slot))?,
            ExecutorWork::Read { id: read, at, .. } => {
                self.claim(SafetyClaim::ReadPoint(*at));
                self.check(|invariants, id| invariants.read_granted(id, *read))?;
            }
            _ => {}
        }
        let executor = &mut self.host.stages.executor;
        let mut done = Executed::default();
        executor.handle(work, &mut (), &mut done);
        while std::mem::take(&mut done.unfinished) {
            executor.handle(ExecutorWork::Continue, &mut (), &mut done);
        }
        self.check(|invariants, id| invariants.executed(id, &done.outcomes))?;
        let Opened { executor, snapshot_store, .. } = &mut self.host.stages;
        ApplyLoop::<P, Ticket>::default().finish_round(executor, &mut (), &mut done, |output| match output {
            ApplyOutput::QuietProgress(index) => {
                self.inputs.push_back(Input::Applied { index, outcomes: Vec::new() }.into());
            }
            ApplyOutput::Snapshot(work) => snapshot_store.push(work),
            ApplyOutput::Report(report) => self.inputs.push_back(report),
            // No client waits for a reply.
            _ => {}
        });
        Ok(())
    }

    fn store_snapshots(&mut self) -> CheckResult {
        while !self.host.stages.snapshot_store.is_idle() {
            let result = self.host.stages.snapshot_store.step().map_err(|error| disk_error(&error))?;
            if let Some(SnapshotResult::Saved(meta) | SnapshotResult::Received { meta, .. }) = &result {
                self.host.history.mix(meta.index.0);
                self.invariants.iter_mut().for_each(|invariants| invariants.snapshot(self.host.id, meta));
            }
            let Some(result) = result else { continue };
            for output in SnapshotLoop::route(result, &self.host.stages.snapshot_store) {
                match output {
                    SnapshotOutput::Report(report) => self.inputs.push_back(Event::Input(report)),
                    SnapshotOutput::Apply(work) => self.execute(work)?,
                }
            }
        }
        Ok(())
    }
}

fn disk_error(error: &WalError) -> Violation {
    Violation::new("disk-errors-have-causes", format!("a node stops on a healthy disk: {error}"))
}
