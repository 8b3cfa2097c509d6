//! The events of the simulated world, in order of time.

use std::cmp::{Ordering, Reverse};
use std::collections::{BinaryHeap, VecDeque};

use consensusctl_core::simulation::Simulated;
use consensusctl_core::transport::LinkEvent;
use consensusctl_core::{NodeId, Rejection, Ticket};
use consensusctl_engine as engine;
use consensusctl_telemetry::MessageId;

use super::node::{ClientRequest, ReplyTo};
use super::voting_clients::ProcessStep;
use super::{ReplyOf, Workload};

/// Something that happens at one moment of a run.
///
/// Large contents are boxed, because each event is moved several times, and most events carry only a few numbers.
pub(crate) enum SimEvent<P: Simulated, W: Workload> {
    /// A step of a node. It is dropped if the node has crashed since the step was scheduled.
    Node {
        node: usize,
        incarnation: u32,
        step: StageStep<P, W>,
    },
    /// A message reaches a node, whether or not the node has crashed since the message was sent.
    Deliver {
        from: usize,
        to: usize,
        id: MessageId,
        message: Box<P::Message>,
    },
    /// A request reaches a node, whether or not the node has crashed since the request was sent.
    Request {
        node: usize,
        caller: ReplyTo,
        request: Box<ClientRequest<W::Machine>>,
    },
    /// A node's uplink can send more of its queued bytes. `at` is the time for which the event was scheduled.
    Uplink {
        node: usize,
        at: u64,
    },
    /// A node whose processor is slow or starved runs again.
    TimeSlice(usize),
    /// An answer reaches a client.
    AttemptResult {
        caller: ReplyTo,
        node: usize,
        answer: Box<AttemptResult<ReplyOf<W>>>,
    },
    /// The given attempt of a client's call times out.
    GiveUp {
        client: usize,
        attempt: u64,
    },
    /// A client starts its next call, or the next attempt.
    Client(usize),
    /// A node of a busy run gets a burst of commands.
    Burst,
    /// The fault at this position in the schedule is due.
    Due(usize),
    /// The fault at this position in the schedule starts, after having waited for its trigger.
    Triggered(usize),
    Heal(usize),
    /// The scenario's script resumes.
    ///
    /// If `polls` is set, this is the script's periodic wake-up, and handling it schedules the next one.
    Script {
        polls: bool,
    },
    /// A crashed node restarts.
    Restart {
        node: usize,
        incarnation: u32,
    },
    /// The simulated operator recovers the given node, which needs a new signing key.
    Recover(usize),
    /// The operator tries `cluster recover` on copies of the disks, with this seed.
    RecoveryDrill(u64),
    /// The simulated operator takes its next step, polling the cluster for the commands that it has in progress.
    Operator,
    /// An attacker who has stolen the clients' signing key submits a command.
    ///
    /// The fields are the index of the node that the attacker uses, and the number of commands that remain.
    Thief(usize, u64),
    /// A step of the client process with this pid, if it still runs.
    Process(u32, Box<ProcessStep<P::Message>>),
    /// An unauthenticated peer tries to open a link.
    Unauthenticated,
    /// The run enters its next phase.
    Phase(Phase),
}

impl<P: Simulated, W: Workload> SimEvent<P, W> {
    /// The arrival of a request of `caller` at `node`.
    pub(crate) fn request(node: usize, caller: ReplyTo, request: ClientRequest<W::Machine>) -> Self {
        Self::Request { node, caller, request: Box::new(request) }
    }
}

/// A unit of work for one of a node's simulated threads or tasks.
pub(crate) enum StageStep<P: Simulated, W: Workload> {
    /// A message arrives from a BFT client, which signs its own requests.
    FromClient(Box<P::Message>),
    /// The periodic timer of the node's peer connections fires, for work such as dialing peers.
    Links,
    /// The node tries to connect to each peer to which it has no connection.
    Dial,
    /// The node looks for messages that wait in its uplink.
    WatchUplink,
    /// The node's links report these events, each with the link's peer.
    LinkEvents(Vec<(NodeId, LinkEvent)>),
    /// A delayed report of another thread reaches the node's core, which runs the consensus protocol.
    Report(Box<engine::Event<P::Message>>),
    /// The protocol timer of a simulated node fires. The value is the time for which the timer was set.
    Timer(u64),
    /// The node's core, which runs the protocol, wakes up to handle its queued inputs.
    Wake,
    /// The log thread writes everything that is waiting.
    LogWrite,
    /// The log thread's delayed records may be due.
    LogTimer,
    /// The log thread's sync returns.
    LogSynced,
    /// The segment thread does its next job, such as creating a segment or reading records.
    Segments,
    /// The timer of the idle snapshot thread fires.
    SnapshotTimer,
    /// The apply thread begins its next piece of work.
    Execute,
    /// The apply thread has finished its current piece of work.
    Executed,
    /// The query thread has finished a read.
    Reply(Ticket, Box<ReplyOf<W>>),
    /// The snapshot store does one piece of work.
    SnapshotStore,
    /// A task of the workload continues.
    Task(W::Task),
}

/// The id of a message, and the position of its sender in the list of nodes. A node id would be ambiguous, because a
/// Byzantine node may run as two copies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sent {
    pub(crate) by: usize,
    pub(crate) id: MessageId,
}

/// The result of one attempt by a simulated client to have a request executed.
#[derive(Clone, Debug)]
pub(crate) enum AttemptResult<R> {
    /// The state machine's reply.
    Reply(R),
    /// The state machine will not reply to this attempt.
    Rejected(Rejection),
    /// The node is down, so the attempt was never started.
    Unreachable,
    /// The connection broke. The attempt may still be executed.
    Broken,
}

/// The phases of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The phase of a simulation in which injected faults end, except on a minority of the nodes.
    Calm,
    /// By now, every client must have been served.
    Served,
    /// Clients start no more calls.
    Quiet,
    /// Checks whether all states are equal.
    Converge,
}

/// The place of an event in an [`EventQueue`].
#[derive(PartialEq, Eq)]
struct Scheduled {
    time: u64,
    /// How many events were scheduled before this event.
    number: u64,
    slot: usize,
}

impl Ord for Scheduled {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        // Unlike a tuple, one wide number is compared without a branch.
        let rank = |event: &Self| (u128::from(event.time) << u64::BITS) | u128::from(event.number);
        rank(self).cmp(&rank(other))
    }
}

impl PartialOrd for Scheduled {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Events in order of time. If times are equal, the event that was added first comes first.
pub(crate) struct EventQueue<P: Simulated, W: Workload> {
    heap: BinaryHeap<Reverse<Scheduled>>,
    /// The events. The heap contains only their positions, because moving an event costs more.
    slots: Vec<Option<SimEvent<P, W>>>,
    free: Vec<usize>,
    /// The events that happen immediately.
    ready: VecDeque<SimEvent<P, W>>,
    added: u64,
}

impl<P: Simulated, W: Workload> EventQueue<P, W> {
    pub(crate) fn new() -> Self {
        Self {
            heap: BinaryHeap::new(),
            slots: Vec::new(),
            free: Vec::new(),
            ready: VecDeque::new(),
            added: 0,
        }
    }

    pub(crate) fn at(&mut self, time: u64, what: SimEvent<P, W>) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.slots[slot] = Some(what);
        self.heap.push(Reverse(Scheduled { time, number: self.added, slot }));
        self.added += 1;
    }

    /// Adds an event that happens before all others, at the current time.
    pub(crate) fn immediately(&mut self, what: SimEvent<P, W>) {
        self.ready.push_back(what);
    }

    /// The time of the next event.
    pub(crate) fn next_at(&self, now: u64) -> Option<u64> {
        if self.ready.is_empty() { self.heap.peek().map(|Reverse(next)| next.time) } else { Some(now) }
    }

    /// The next event and its time, which is `now` for immediate events.
    pub(crate) fn pop(&mut self, now: u64) -> Option<(u64, SimEvent<P, W>)> {
        if let Some(what) = self.ready.pop_front() {
            return Some((now, what));
        }
        let Reverse(Scheduled { time, slot, .. }) = self.heap.pop()?;
        self.free.push(slot);
        let what = self.slots[slot].take().expect("each entry of the heap has its own slot");
        Some((time, what))
    }
}
