//! The interface between a protocol and the simulator.

use std::fmt::Debug;

use super::lie::{Lie, LieSetup};
use super::rng::Rng;
use crate::transport::Wire;
use crate::{
    ClientSetup, Committed, DataId, FaultModel, Index, Input, Lsn, NodeId, Outcome, Output, Proposal,
    Protocol, ReadId, RequestId, Role, SnapshotMeta, Time, VotingClient,
};

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The invariant's name, as in the documentation.
    pub invariant: &'static str,
    /// What was observed, and where.
    pub detail: String,
    /// The slot that the violation is about, if any. The diagram of the failed simulation focuses on this slot.
    pub index: Option<Index>,
}

impl Violation {
    /// Creates a violation.
    pub fn new(invariant: &'static str, detail: impl Into<String>) -> Self {
        Self { invariant, detail: detail.into(), index: None }
    }

    /// Names the slot that the violation is about.
    #[must_use]
    pub fn at(self, index: Index) -> Self {
        Self { index: Some(index), ..self }
    }
}

/// The result of checking a step. The error is the violated invariant.
pub type CheckResult<T = ()> = Result<T, Violation>;

/// A protocol that can be simulated: its settings, its descriptions for traces, and its invariants. Only
/// [`InvariantChecker`](Self::InvariantChecker) is required. The exhaustive check tells states apart by their
/// [`Debug`] text, which should show everything but caches and statistics.
pub trait Simulated: Wire<Message: PartialEq> + Debug {
    // Required.

    /// Checks the protocol's invariants over all nodes of a run. With `()`, only the invariants that hold for every
    /// protocol are checked.
    type InvariantChecker: InvariantChecker<Self>;

    // Optional: the clusters and their load.

    /// The possible sizes of a cluster. Sizes that should be frequent are listed several times.
    const SIZES: &'static [usize] = match Self::FAULT_MODEL {
        FaultModel::Crash => &[1, 2, 3, 3, 3, 4, 5, 5, 7],
        FaultModel::Byzantine => &[4, 4, 4, 5, 7],
    };

    /// Settings with small limits, so that simulations often take snapshots, refuse requests and fill windows.
    fn small_options(_rng: &mut Rng) -> Self::Options {
        Self::Options::default()
    }

    /// Returns the log segment sizes that a simulation chooses from, in KiB.
    ///
    /// Each size must be large enough for the largest record. Small sizes are useful because they quickly expose bugs
    /// in deleting old records.
    fn segments_kib(_nodes: usize) -> &'static [u64] {
        &[256, 1024]
    }

    /// Adjusts the `usual` request rate of the simulated clients for a cluster of `nodes`.
    ///
    /// Lower the rate if a slot costs many more messages in a large cluster, so that such clusters do not dominate the
    /// simulator's running time.
    fn rate(usual: u64, _nodes: usize) -> u64 {
        usual
    }

    /// The maximum time per snapshot piece in simulations with slow snapshots, in microseconds.
    ///
    /// It should be long enough for the log to grow while a snapshot is saved, but short enough for snapshots to keep
    /// up with the log.
    const SLOW_PIECE_US: u64 = 300_000;

    /// Returns the longest disk sync, in microseconds, with which the cluster can still keep up with its clients.
    ///
    /// The simulator applies this limit once it has stopped injecting faults.
    fn slowest_sync(_options: &Self::Options) -> u64 {
        u64::MAX
    }

    /// Returns the longest read from disk, in microseconds, with which a starved node can still help a peer to catch up.
    ///
    /// The simulator applies this limit once it has stopped injecting faults.
    fn slowest_read(_options: &Self::Options) -> u64 {
        u64::MAX
    }

    // Optional: leaders.

    /// Whether the replica considers itself the leader. Called after every step, so it must be cheap.
    fn leads(&self) -> bool {
        self.status().role == Role::Leader
    }

    /// Whether a lagging node can fetch missing data only from the leader, and not from other nodes.
    const ONLY_LEADER_HELPS: bool = true;

    /// Whether a leader must resign if it does not hear from a quorum.
    const RESIGNS_WITHOUT_QUORUM: bool = false;

    /// Whether a node that hears no peer must stop naming a [working leader](crate::FailureDetection::working_leader)
    /// within the [grace period](crate::FailureDetection::grace_period).
    const NOTICES_ISOLATION: bool = false;

    // Optional: traces.

    /// Describes a message, for traces.
    fn describe(message: &Self::Message) -> String {
        format!("{message:?}")
    }

    /// Describes a record, for traces.
    fn describe_record(record: &Self::Record) -> String {
        format!("{record:?}")
    }

    /// Names the kind of state in a record if snapshots do not include that state, as with a vote. `None` for other
    /// records. The log must retain the newest record for each name.
    fn lasting_subject(_record: &Self::Record) -> Option<&'static str> {
        None
    }

    // Optional: bounds on memory and overhead. A bound that is `None` is not checked.

    /// Returns an upper bound on the total size of a node's log records that are not yet durable, in bytes.
    ///
    /// The bound must hold however long the disk stalls. Returns `None` if the bound is far above what a simulation
    /// writes.
    fn most_undurable(&self, _options: &Self::Options, _nodes: usize) -> Option<usize> {
        None
    }

    /// Returns how many commands from its own clients a node may hold while they wait to be ordered. The default,
    /// `None`, sets no limit.
    fn most_pending(_options: &Self::Options) -> Option<usize> {
        None
    }

    /// The maximum number of states that a node keeps in memory for snapshots.
    fn most_states(_options: &Self::Options, _nodes: usize) -> Option<usize> {
        None
    }

    /// Returns an upper bound on the total size of the log records that a node retains once the cluster is idle, in
    /// bytes.
    fn most_logged(_options: &Self::Options, _nodes: usize) -> Option<usize> {
        None
    }

    /// The maximum number of messages that a fault-free cluster of `nodes` may send in `time_us` microseconds; `None`
    /// for no limit.
    ///
    /// `calls` is the number of client calls or of slots, whichever is higher. Slots count because Byzantine nodes send
    /// requests, too.
    fn most_messages(_nodes: u64, _calls: u64, _time_us: u64) -> Option<u64> {
        None
    }

    /// How many links carry the bulk of the traffic in a cluster of `nodes`. The simulator multiplies its per-link byte
    /// limits by this number.
    fn most_links(nodes: u64) -> u64 {
        nodes * (nodes - 1)
    }

    /// The limit on the average number of bytes sent per client call and per link; `None` disables the check.
    ///
    /// The simulator takes the number of links from `most_links`.
    const MOST_BYTES: Option<u64> = None;

    /// The maximum number of bytes that the election of a leader sends over each link that `most_links` counts.
    fn election_bytes(_options: &Self::Options, _nodes: usize) -> u64 {
        0
    }

    /// The maximum number of leaders that may be elected once the faults have ended.
    const MOST_ELECTIONS: Option<u64> = None;

    /// The maximum number of syncs that a node needs for ten slots, on average.
    const SYNCS_PER_TEN_SLOTS: Option<u64> = None;

    // Optional: checks of incoming messages.

    /// Derives invalid messages from a valid `message` that `from` has sent. Returns one [`Lie`] for each rule that
    /// [`Protocol::check`] must enforce.
    fn lies(_setup: &LieSetup<'_, Self>, _from: NodeId, _message: &Self::Message) -> Vec<Lie<Self::Message>> {
        Vec::new()
    }

    // Optional: Byzantine faults.

    /// Extracts the content of a reply to a [voting client](Self::voting_client): the index of the sender's
    /// configuration, and the outcome of each request. `None` for other messages.
    fn outcomes(_message: &Self::Message) -> Option<(Index, Vec<(RequestId, Outcome)>)> {
        None
    }

    /// The index of the newest configuration by which a checker judges messages.
    fn newest_proven(_checker: &Self::Checker) -> Index {
        Index::ZERO
    }

    /// The names of the [attacks](crate::ByzantineFaults::ATTACKS) that the protocol tolerates. Simulated adversaries
    /// run these attacks.
    const TOLERATED_ATTACKS: &'static [&'static str] = &[];

    /// The attacks that exploit an earlier configuration which was too small to tolerate any fault.
    ///
    /// A simulation with such an attack starts with a cluster that small, and the attacker stays honest until the
    /// cluster has grown.
    const ATTACKS_ON_HISTORY: &'static [&'static str] = &[];

    /// The attacks that take effect only when a lagging replica fetches a state from the attacker.
    ///
    /// A simulation with such an attack repeatedly cuts off the node before the attacker, in the order of their ids.
    /// That node is expected to ask the attacker first.
    const ATTACKS_ON_TRANSFERS: &'static [&'static str] = &[];

    /// The name of the attack with which one Byzantine node supports another attacker, if the protocol has such an
    /// attack.
    const ACCOMPLICE: Option<&'static str> = None;

    /// Creates a client that signs its own requests and compares the replicas' replies. Returns `None` if the protocol
    /// has no such client.
    fn voting_client(
        _setup: ClientSetup,
        _options: &Self::Options,
    ) -> Option<Box<dyn VotingClient<Protocol = Self>>> {
        None
    }

    /// Returns the longest time for which a faulty incoming leader can stall a view change, in microseconds.
    fn longest_view_change(_options: &Self::Options) -> u64 {
        0
    }

    /// Returns the id of the client that signed a request, or `None` if the message is not a request.
    ///
    /// The id may be a node's, because nodes also act as clients.
    fn client_of(_message: &Self::Message) -> Option<NodeId> {
        None
    }
}

/// Checks the protocol's invariants. The checker is informed of every effect of every node and keeps what it needs, so
/// that the cost of a check depends only on what the step changed. Only [`new`](Self::new) is required.
pub trait InvariantChecker<P: Protocol>: Send {
    /// Creates a checker for a run in which all `nodes` start without data.
    ///
    /// The first `bootstrap` nodes are the cluster's initial members. `adversaries` are the Byzantine nodes. The
    /// checker is not told of most of their events, because no invariant applies to them.
    fn new(nodes: &[NodeId], bootstrap: usize, adversaries: &[NodeId]) -> Self;

    /// The node's protocol is about to handle `input`. `now` is the node's own clock, and `options` are its settings.
    fn handling(&mut self, _node: NodeId, _now: Time, _options: &P::Options, _input: &Input<P::Message>) {}

    /// The node's protocol has answered the input of the last [`handling`](Self::handling) with `out`.
    ///
    /// The engine has not acted on `out` yet. So the calls for the records, messages and slots in `out` come later.
    fn handled(&mut self, _node: NodeId, _replica: &P, _out: &Output<P::Message, P::Record>) -> CheckResult {
        Ok(())
    }

    /// The node's protocol wrote a record, which is not durable yet.
    fn wrote(&mut self, _node: NodeId, _lsn: Lsn, _record: P::Record) -> CheckResult {
        Ok(())
    }

    /// The node was informed that its log is durable up to this record.
    fn durable(&mut self, _node: NodeId, _up_to: Lsn) -> CheckResult {
        Ok(())
    }

    /// Called when a node gets an empty data directory, because the node is new or has lost all its data. `data` is the
    /// id of the new directory.
    fn emptied(&mut self, _node: NodeId, _data: DataId) {}

    /// Called when the node has restarted from an older copy of its disk. `data` is the new id of its data directory,
    /// and `replica` is the state that it has recovered.
    fn replaced(&mut self, _node: NodeId, _data: DataId, _replica: &P, _snapshot: Option<&SnapshotMeta>) {}

    /// Called when a snapshot has become durable on a node, whether the node took the snapshot itself or received it.
    fn snapshot(&mut self, _node: NodeId, _meta: &SnapshotMeta) {}

    /// A message leaves the node.
    fn sent(&mut self, _node: NodeId, _to: NodeId, _message: &P::Message) -> CheckResult {
        Ok(())
    }

    /// Called when `node` has validated a message from `from`, and will handle it in its next step. The sender may be
    /// Byzantine.
    fn arrived(&mut self, _node: NodeId, _from: NodeId, _message: &P::Message) {}

    /// Called when a node passes a committed slot to its state machine.
    fn committed(&mut self, _node: NodeId, _slot: &Committed) -> CheckResult {
        Ok(())
    }

    /// Called when clients submit proposals to a node.
    fn proposed(&mut self, _node: NodeId, _proposals: &[Proposal]) {}

    /// A client of the node begins a linearizable read.
    fn read_arrived(&mut self, _node: NodeId, _read: ReadId) {}

    /// The node's protocol has chosen the index at which this linearizable read may be served.
    fn read_granted(&mut self, _node: NodeId, _read: ReadId) -> CheckResult {
        Ok(())
    }

    /// The node's state machine has executed these requests with these outcomes. Only under BFT.
    fn executed(&mut self, _node: NodeId, _outcomes: &[(RequestId, Outcome)]) -> CheckResult {
        Ok(())
    }

    /// Called when a previously honest node becomes Byzantine.
    fn corrupted(&mut self, _node: NodeId) {}

    /// Tells the checker that faults may last indefinitely in this simulation, so it must not limit the work that they
    /// cause. Called before any other event.
    fn allow_lasting_faults(&mut self) {}

    /// Called before a simulated memory error makes the node compute a wrong state digest. From now on, the node counts
    /// as faulty.
    fn memory_error(&mut self, _node: NodeId) {}

    /// The node's protocol has handled an input. `replica` is its state after that.
    fn stepped(&mut self, _node: NodeId, _replica: &P) -> CheckResult {
        Ok(())
    }

    /// Called when a restarting node finds that the log on its disk ends with the record `_up_to`.
    ///
    /// The log may include records that were never reported to the node as durable. Later records are lost.
    fn found(&mut self, _node: NodeId, _up_to: Lsn) -> CheckResult {
        Ok(())
    }

    /// The node has restarted from its disk.
    fn restarted(&mut self, _node: NodeId, _replica: &P, _snapshot: Option<&SnapshotMeta>) -> CheckResult {
        Ok(())
    }

    /// The number of leaders so far.
    fn elections(&self) -> u64 {
        0
    }
}

/// Checks nothing.
impl<P: Protocol> InvariantChecker<P> for () {
    fn new(_nodes: &[NodeId], _bootstrap: usize, _adversaries: &[NodeId]) -> Self {}
}
