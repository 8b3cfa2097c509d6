//! A simulated node: the engine's stages, a disk that can fail, and a clock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::simulation::{Simulated, Violation};
use consensusctl_core::{
    Attack, DataId, Index, Keys, Lsn, NodeId, ReadId, RequestId, StateMachine, Ticket, Time, VecMap,
};
use consensusctl_engine::{
    ApplyLoop, ApplyOutput, AssembledNode, CoreLoop, CoreOutput, Effects, Executed, Executor, ExecutorWork,
    LogJob, LogLoop, Logger, Opened, RequestIds, SegmentLoop, Sequencer, SnapshotLoop, SnapshotStore,
};
use consensusctl_scenario::DiskFault;
use consensusctl_telemetry::{Place, Totals};
use consensusctl_wal::{DataDir, FaultyDisk, RollbackMarker};

use super::Workload;
use super::consistency::NodeConsistency;
use super::event::{Sent, SimEvent};
use super::links::NodeLinks;
use super::resources::Host;
use crate::invariants::engine::EngineShadow;
use crate::invariants::outages::Outages;

/// A node's clock. It has its own rate and can jump forward.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SimClock {
    /// When the clock was last set, in microseconds of the run.
    set_at: u64,
    /// The time that the clock showed when it was last set.
    showed: u64,
    /// The clock's rate, in thousandths of the simulated time.
    pub(crate) rate: u64,
}

impl SimClock {
    pub(crate) fn new(showed: u64) -> Self {
        Self { set_at: 0, showed, rate: 1000 }
    }

    fn micros(&self, now: u64) -> u64 {
        self.showed + (now - self.set_at) * self.rate / 1000
    }

    /// Returns this clock's reading at the simulation time `now`, which is in microseconds.
    pub(crate) fn at(&self, now: u64) -> Time {
        Time::from_origin(Duration::from_micros(self.micros(now)))
    }

    /// When the clock will show `time`, but always later than `now`.
    pub(crate) fn when(&self, now: u64, time: Time) -> u64 {
        let since_origin = time.since_origin();
        let wanted =
            since_origin.as_secs() * 1_000_000 + u64::from(since_origin.subsec_nanos().div_ceil(1000));
        let ahead = wanted.saturating_sub(self.micros(now));
        now + (ahead * 1000).div_ceil(self.rate).max(1)
    }

    /// Sets the rate in thousandths, and moves the clock forward by `jump` microseconds.
    pub(crate) fn set(&mut self, now: u64, rate: u64, jump: u64) {
        *self = Self { set_at: now, showed: self.micros(now) + jump, rate };
    }

    /// Returns the simulated time since which this clock has run at the correct rate, or `u64::MAX` if it is running
    /// fast or slow.
    pub(crate) fn exact_since(&self) -> u64 {
        if self.rate == 1000 { self.set_at } else { u64::MAX }
    }
}

/// A client's request to a node.
#[derive(Debug)]
pub(crate) enum ClientRequest<M: StateMachine> {
    /// Execute an encoded command.
    Command(Bytes),
    /// A linearizable read, which must see all writes that were acknowledged before it began.
    Linearizable(M::Query),
    /// Read the current state of the node.
    Serializable(M::Query),
}

/// Where the answer to a request goes, and which request it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplyTo {
    /// The reply goes to the simulated client `client`. `attempt` identifies which of its attempts is being answered.
    Client { client: usize, attempt: u64 },
    /// The reply goes to the simulated gateway, which asked a voter to summarize a key range while serving this
    /// `attempt` of `client`.
    Summary { client: usize, attempt: u64, limit: usize },
    /// A simulated application, such as a lock client, that runs at `node`. `number` identifies its call.
    Program { node: usize, number: u64 },
    /// The reply goes to a scenario's `expect` step. `since` is the time at which the step began.
    Script { since: u64 },
    /// Nobody waits for the answer.
    Nobody,
}

/// Whether a node takes part in the run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Availability {
    /// The node is running, or will be after its restart.
    InService,
    /// The node refused to start because its disk is damaged, and is lost permanently.
    Damaged,
    /// The node stays down until the end of the run.
    Retired,
    /// The node has ended, because it is no longer a member.
    Removed,
}

/// Whether a node's state was damaged in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WrongState {
    /// The node's state was not damaged.
    Correct,
    /// The digest of the node's next checkpoint will be wrong.
    Due,
    /// A wrong digest was reported, so the node counts as faulty until the end of the run.
    Reported,
}

/// Whether a node may use its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyState {
    /// The node may use its key.
    Valid,
    /// The node must not use its key any more, because it has lost the record of some messages that it signed.
    Spent,
    /// The node has a new key, which the members have not accepted yet.
    New,
}

/// A scheduled crash.
#[derive(Clone, Debug)]
pub(crate) struct PendingCrash {
    /// How many more effects of its engine the node carries out before it crashes.
    pub(crate) effects: u64,
    /// What the crash does to the disk, and how long the node stays down.
    pub(crate) crash: NodeCrash,
}

/// A copy of a simulated node's disk.
///
/// `data` is the id of the data directory on it. `last_lsn` is the last log record that the copy may contain.
#[derive(Clone, Debug)]
pub(crate) struct DiskCopy {
    pub(crate) disk: FaultyDisk,
    pub(crate) data: DataId,
    pub(crate) last_lsn: Lsn,
    /// The last record that was durable.
    pub(crate) durable: Lsn,
}

/// What a crash does to unsynced data, and how long the node stays down.
#[derive(Clone, Debug)]
pub(crate) struct NodeCrash {
    /// What the crash does to the disk; `None` if only the process dies, so that written data survives.
    pub(crate) disk: Option<consensusctl_wal::Crash>,
    pub(crate) away: u64,
    pub(crate) why: &'static str,
}

/// A node of the simulated cluster.
pub(crate) struct SimNode<P: Simulated, W: Workload> {
    pub(crate) id: NodeId,
    name: String,
    /// The node's label in trace events. Unlike the id, it distinguishes the two copies of a node that runs twice.
    pub(crate) place: Place,
    /// Whether the node is an adversary, to which no invariant applies.
    pub(crate) byzantine: bool,
    /// Whether the node is an adversary that behaves well until the cluster is large enough to tolerate it.
    pub(crate) is_dormant: bool,
    /// The attack that the node carries out if it is Byzantine. A node that misbehaves only by running twice has none.
    pub(crate) attack: Option<Attack>,
    pub(crate) disk: FaultyDisk,
    pub(crate) storage: Storage,
    /// The shadows of the node's latest incarnation; `None` before the first start, or if the node is not judged.
    pub(crate) shadow: Option<Box<EngineShadow>>,
    /// The first operation on the node's files that came too early.
    pub(crate) disk_violation: Arc<OnceLock<Violation>>,
    pub(crate) host: Host<Box<P::Message>>,
    pub(crate) key: KeyState,
    pub(crate) clock: SimClock,
    pub(crate) outages: Outages,
    /// How far the node's wall clock is ahead, in milliseconds; `None` if it has always been right.
    pub(crate) wall_clock_error: Option<i64>,
    /// The number of the node's crashes. Events of an earlier incarnation are dropped.
    pub(crate) incarnation: u32,
    pub(crate) replica: Option<Box<Replica<P, W>>>,
    pub(crate) availability: Availability,
    /// Whether a digest of the node's state is wrong.
    pub(crate) wrong_state: WrongState,
    pub(crate) pause: Pause<P, W>,
    pub(crate) pending_crash: Option<PendingCrash>,
}

/// The simulator's bookkeeping for a node's disk: the injected faults, and the data that the disk is expected to hold.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct Storage {
    /// The id of the node's data directory. If the disk was replaced by an older copy, this is the id that the
    /// directory gets when the node notices the copy.
    pub(crate) data: DataId,
    /// The node's rollback marker: its durable position, stored outside the disk so that the node can detect an older
    /// copy of the disk.
    pub(crate) marker: Option<RollbackMarker>,
    /// The node's last rollback marker (its record of how far its log was durable), if the marker was lost together
    /// with the host.
    ///
    /// Cleared once the node starts with an incarnation number and a data directory id that are both higher than the
    /// marker's.
    pub(crate) forgotten: Option<RollbackMarker>,
    /// Whether a peer has told the node, since its last start, that the node's disk was rolled back to an older copy.
    pub(crate) is_exposed: bool,
    /// An older copy of the node's disk.
    pub(crate) copy: Option<DiskCopy>,
    /// If the disk was replaced by an older copy since the last start: that copy's data directory id and last record
    /// number.
    pub(crate) rolled_back: Option<(DataId, Lsn)>,
    /// When the disk was last replaced.
    pub(crate) lost_at: Option<u64>,
    /// The slot in which the members accepted the node's new key.
    pub(crate) key_accepted_at: Option<Index>,
    /// Whether the node has a data directory, so that a missing one is an error.
    pub(crate) initialised: bool,
    /// If the disk will be damaged before the next start, the seed that determines where.
    pub(crate) rot: Option<u64>,
    /// Whether the disk was damaged since the last start.
    pub(crate) rotten: bool,
    pub(crate) full: bool,
    /// How the node will crash when its disk fails; `None` if no disk failure is pending.
    pub(crate) armed: Option<NodeCrash>,
    /// How much longer than usual a sync takes, in microseconds.
    pub(crate) slow_sync: u64,
    /// The number of active injected faults that stall the disk. Syncs do not complete while this is nonzero.
    pub(crate) stalled: u32,
    /// The highest record number that was durable in any incarnation.
    pub(crate) highest_lsn: Lsn,
}

impl Storage {
    /// The disk's most severe fault.
    pub(crate) fn fault(&self) -> Option<DiskFault> {
        let faults = [
            (self.armed.is_some(), DiskFault::Fail),
            (self.stalled > 0, DiskFault::Stall),
            (self.full, DiskFault::Full),
            (self.slow_sync > 0, DiskFault::Slow(self.slow_sync / 1000)),
        ];
        faults.into_iter().find_map(|(has, fault)| has.then_some(fault))
    }

    /// Returns the node's rollback marker, if it has one. The marker is kept outside the node's disk and records how
    /// far its log was durable.
    pub(crate) fn known(&self) -> Option<RollbackMarker> {
        self.marker.map(|marker| RollbackMarker { last_lsn: self.highest_lsn, ..marker })
    }
}

/// The state of a paused node: the number of faults that keep it paused, and the events that wait for it to resume.
pub(crate) struct Pause<P: Simulated, W: Workload> {
    pub(crate) faults: u32,
    /// The events that arrived while the node was paused, or waited for a time slice.
    pub(crate) events: Vec<SimEvent<P, W>>,
}

impl<P: Simulated, W: Workload> SimNode<P, W> {
    pub(crate) fn new(id: NodeId, shows: u64, byzantine: bool) -> Self {
        Self {
            id,
            name: format!("n{id}"),
            place: Place::Node(id),
            byzantine,
            is_dormant: false,
            attack: None,
            disk: FaultyDisk::new(),
            storage: Storage::default(),
            shadow: None,
            disk_violation: Arc::default(),
            host: Host::default(),
            key: KeyState::Valid,
            clock: SimClock::new(shows),
            outages: Outages::default(),
            wall_clock_error: None,
            incarnation: 0,
            replica: None,
            availability: Availability::InService,
            wrong_state: WrongState::Correct,
            pause: Pause { faults: 0, events: Vec::new() },
            pending_crash: None,
        }
    }

    /// Creates a twin of node `id`: a second replica with the same id and key, but its own disk.
    ///
    /// Neither replica knows of the other, so together they act like one node that equivocates. `shows` is the initial
    /// time on the twin's clock.
    pub(crate) fn twin(id: NodeId, shows: u64) -> Self {
        Self { name: format!("n{id}'"), place: Place::Twin(id), ..Self::new(id, shows, true) }
    }

    /// The node's name in the details of violations.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns whether the node counts towards the number of faults that the protocol must tolerate.
    ///
    /// Examples are a Byzantine node, and a node with a corrupt state or an unusable key. A node stays faulty until the
    /// run ends, or until it gets a new key.
    pub(crate) fn is_faulty(&self) -> bool {
        self.byzantine
            || self.is_lost()
            || self.key != KeyState::Valid
            || self.storage.forgotten.is_some()
            || self.wrong_state != WrongState::Correct
    }

    /// Whether the node is an adversary that has begun its attack.
    pub(crate) fn is_lying(&self) -> bool {
        self.byzantine && !self.is_dormant
    }

    /// Whether the node is lost permanently, or will be when it tries to start.
    pub(crate) fn is_lost(&self) -> bool {
        self.availability != Availability::InService || self.storage.rot.is_some()
    }

    /// Whether the node is running, and is not paused.
    pub(crate) fn is_awake(&self) -> bool {
        self.replica.is_some() && self.pause.faults == 0
    }

    /// Whether the node is running and has not crashed since this incarnation started.
    pub(crate) fn runs(&self, incarnation: u32) -> bool {
        self.incarnation == incarnation && self.replica.is_some()
    }
}

/// The in-memory state of a running node: the components of its engine, and its simulated threads.
pub(crate) struct Replica<P: Simulated, W: Workload> {
    pub(crate) sequencer: Sequencer<P, W::Machine>,
    pub(crate) logger: Logger,
    pub(crate) executor: Executor<W::Machine>,
    pub(crate) snapshot_store: SnapshotStore<W::Machine>,
    pub(super) consistency: NodeConsistency,
    pub(crate) checker: P::Checker,
    /// The keys with which the node has started. The keys count their uses.
    pub(crate) keys: Keys,
    pub(crate) loops: EngineLoops<P, W::Machine>,
    pub(crate) links: NodeLinks,
    pub(crate) core: CoreThread<P, W>,
    pub(crate) log: LogThread,
    pub(crate) apply: ApplyThread<W::Machine>,
    /// What the node has done since it started, for charts.
    pub(crate) totals: Totals,
    /// The planned epochs in the status when the faults ended; 0 if the node has started since.
    pub(crate) planned_until_calm: u64,
    /// Keeps the directory locked.
    _data_dir: DataDir,
}

impl<P: Simulated, W: Workload> Replica<P, W> {
    /// A node that has just started. Its cluster file lists the members `listed`, and its log has `old_segments` segments.
    pub(crate) fn new(
        assembled: AssembledNode<P, W::Machine>,
        keys: Keys,
        listed: BTreeSet<NodeId>,
        old_segments: usize,
    ) -> Self {
        let AssembledNode { opened, ids, log_loop, peering } = assembled;
        let links = NodeLinks::new(ids.node, peering, listed, opened.sequencer.protocol());
        let Opened { sequencer, logger, executor, snapshot_store, consistency, checker, data_dir, recovery } =
            opened;
        Self {
            sequencer,
            logger,
            executor,
            snapshot_store,
            consistency: NodeConsistency::new(consistency),
            checker,
            keys,
            loops: EngineLoops::new(ids, log_loop),
            links,
            core: CoreThread::new(recovery.incarnation),
            // It is busy at first, because it prepares the next segment.
            log: LogThread { last_lsn: recovery.last_lsn, old_segments, busy: true, ..LogThread::default() },
            apply: ApplyThread::default(),
            totals: Totals::default(),
            planned_until_calm: 0,
            _data_dir: data_dir,
        }
    }
}

/// The loops that a real node runs on its threads. A request's ticket serves as its reply channel.
pub(crate) struct EngineLoops<P: Simulated, M: StateMachine> {
    /// The core loop. The messages of clients have no tag.
    pub(crate) core: CoreLoop<P, M, Ticket, Option<Sent>>,
    pub(crate) log: LogLoop,
    pub(crate) segments: SegmentLoop,
    pub(crate) apply: ApplyLoop<P, Ticket>,
    pub(crate) snapshots: SnapshotLoop,
    /// A buffer for the outputs of the core loop, which is reused to save allocations.
    pub(crate) core_outputs: Vec<CoreOutput<P, M, Ticket>>,
    /// A buffer for the outputs of the apply loop, which is reused to save allocations.
    pub(crate) apply_outputs: Vec<ApplyOutput<P, M, Ticket>>,
}

impl<P: Simulated, M: StateMachine> EngineLoops<P, M> {
    fn new(ids: RequestIds, log: LogLoop) -> Self {
        Self {
            core: CoreLoop::new(ids),
            log,
            segments: SegmentLoop::default(),
            apply: ApplyLoop::default(),
            snapshots: SnapshotLoop::default(),
            core_outputs: Vec::new(),
            apply_outputs: Vec::new(),
        }
    }
}

/// The thread that runs the protocol.
pub(crate) struct CoreThread<P: Simulated, W: Workload> {
    pub(crate) incarnation: u64,
    /// The empty lists that the last step has left for the effects of the next step.
    pub(crate) effects: Option<Box<Effects<P, W::Machine>>>,
    /// The time for which the timer is set.
    pub(crate) timer_at: Option<u64>,
    /// The arrival time of the latest event sent to this thread by the node's other threads.
    ///
    /// New events are scheduled no earlier than this, so that events arrive in order.
    pub(crate) reports_at: u64,
    /// How many reports of other threads are still on their way to this thread.
    pub(crate) delayed_reports: usize,
    /// The requests that wait until the core wakes up.
    pub(crate) requests: VecDeque<(ReplyTo, ClientRequest<W::Machine>)>,
    pub(crate) waking: bool,
    /// When the thread is done with its work so far.
    pub(crate) busy_until: u64,
    /// The messages that arrived while the thread was busy, by the position of their sender; `None` for the clients.
    pub(crate) unchecked: BTreeMap<Option<usize>, VecDeque<Arrival<P::Message>>>,
    /// The open calls: the client at the other end of each reply channel.
    pub(crate) waiting: BTreeMap<Ticket, ReplyTo>,
    /// The calls for which the current batch or round has produced a reply or a rejection.
    pub(crate) decided: Vec<Ticket>,
    /// The commands of this node's clients that are neither rejected nor handed to the apply thread.
    pub(crate) pending: BTreeSet<RequestId>,
    /// For each read that waits for its read point: the last index that was committed on any node when it was
    /// requested.
    pub(crate) asked_at: VecMap<ReadId, Index>,
    pub(crate) contact: Contact,
}

/// A message that has reached a node, but is not yet checked.
pub(crate) struct Arrival<M> {
    /// The peer that has sent the message; `None` for a client.
    pub(crate) sent: Option<Sent>,
    pub(crate) message: Box<M>,
}

/// Tracks when a simulated node last heard from each peer, and for how long it has led without a quorum.
#[derive(Debug, Default)]
pub(crate) struct Contact {
    /// When the last bytes from each other node arrived, by this node's clock.
    pub(crate) heard: VecMap<NodeId, Time>,
    /// How many times in a row this node's timer has expired while it led without a quorum.
    pub(crate) alone: u32,
}

impl<P: Simulated, W: Workload> CoreThread<P, W> {
    fn new(incarnation: u64) -> Self {
        Self {
            incarnation,
            effects: None,
            timer_at: None,
            reports_at: 0,
            delayed_reports: 0,
            decided: Vec::new(),
            requests: VecDeque::new(),
            waking: false,
            busy_until: 0,
            unchecked: BTreeMap::new(),
            waiting: BTreeMap::new(),
            pending: BTreeSet::new(),
            asked_at: VecMap::new(),
            contact: Contact::default(),
        }
    }
}

/// The thread that writes the log.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct LogThread {
    pub(crate) last_lsn: Lsn,
    /// The number and the size in bytes of each record that the log thread has not yet reported as durable.
    pub(crate) undurable: VecDeque<(Lsn, usize)>,
    pub(crate) undurable_bytes: usize,
    /// The records of this incarnation that the protocol still needs, with the bytes that they take in the log.
    pub(crate) logged: VecDeque<(Lsn, usize)>,
    pub(crate) logged_bytes: usize,
    /// The number of the newest log record for each kind of state that snapshots do not include, such as a vote.
    ///
    /// The keys are the names from [`Simulated::lasting_subject`]. Only records written since the node started are
    /// tracked.
    pub(crate) lasting: BTreeMap<&'static str, Lsn>,
    /// The number of log segments that existed when the node started.
    ///
    /// Reset to zero once the protocol no longer needs any of their records.
    pub(crate) old_segments: usize,
    /// Whether a write is due, or a sync is in progress.
    pub(crate) busy: bool,
    /// Whether a segment is being prepared, and old ones deleted.
    pub(crate) preparing: bool,
    /// The jobs that wait for the thread's next round.
    pub(crate) jobs: VecDeque<LogJob>,
    /// When the last sync began, by the node's clock.
    pub(crate) sync_began: Time,
    /// How many steps of the segment thread are scheduled.
    pub(crate) segment_steps: usize,
    /// Whether a batch is written but not synced.
    pub(crate) syncing: bool,
    /// Whether a sync is waiting for a stalled disk.
    pub(crate) sync_waits: bool,
}

/// The threads that execute commands, serve reads and save snapshots.
#[derive(Default)]
pub(crate) struct ApplyThread<M: StateMachine> {
    pub(crate) done: Executed<M>,
    /// The queued work, each item with the time at which it was queued.
    pub(crate) work: VecDeque<(u64, ExecutorWork<M>)>,
    pub(crate) busy: bool,
    /// The time at which the apply thread would finish its work so far if it served no reads, in microseconds.
    ///
    /// This is the baseline for checking that reads do not delay commands for too long.
    pub(crate) busy_until: u64,
    /// The reads of several keys that have not been served yet.
    pub(crate) listings: BTreeSet<ReadId>,
    /// When the query thread will be done with all its reads.
    pub(crate) queries_busy_until: u64,
    pub(crate) snapshotting: bool,
    /// When the disk has carried the bytes of the snapshot thread's last step.
    pub(crate) snapshot_io_until: u64,
    /// For how long the snapshot thread works in its current step.
    pub(crate) snapshot_work: Duration,
    /// Whether the timer of the snapshot thread is set.
    pub(crate) has_snapshot_timer: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_keeps_its_rate_and_never_goes_back() {
        let mut clock = SimClock::new(100);
        assert_eq!(clock.at(50), Time::from_origin(Duration::from_micros(150)));
        clock.set(50, 2000, 1000);
        assert_eq!(clock.at(50), Time::from_origin(Duration::from_micros(1150)));
        assert_eq!(clock.at(60), Time::from_origin(Duration::from_micros(1170)));
        assert_eq!(clock.when(60, Time::from_origin(Duration::from_micros(1270))), 110);
        assert_eq!(clock.when(60, Time::ZERO), 61, "a time in the past comes at the next instant");
    }
}
