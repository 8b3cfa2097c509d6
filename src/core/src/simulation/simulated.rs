//! The interface between a protocol and the simulator.

use super::rng::Dice;
use crate::{Committed, DataId, Lsn, NodeId, Outcome, Proposal, Protocol, RequestId, SnapshotMeta};

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Its name, as in the documentation.
    pub invariant: &'static str,
    /// What was observed, and where.
    pub detail: String,
}

impl Violation {
    /// Creates a violation.
    pub fn new(invariant: &'static str, detail: impl Into<String>) -> Self {
        Self { invariant, detail: detail.into() }
    }
}

/// The result of a step.
pub type Checked<T = ()> = Result<T, Violation>;

/// A protocol that can be simulated: its settings, its descriptions for traces, and its invariants.
pub trait Simulated: Protocol {
    /// Checks the protocol's invariants over all nodes of a run.
    type Watch: Watch<Self>;

    /// The possible sizes of a cluster. Frequent ones occur several times.
    const SIZES: &'static [usize];

    /// The [behaviours](Protocol::BEHAVIOURS) of adversaries: those that the protocol tolerates.
    const LIES: &'static [&'static str] = &[];

    /// Whether a node that lacks something can get it only from the leader, and not from any other node.
    const ONLY_LEADER_HELPS: bool;

    /// The possible sizes of log segments, in KiB. Few records fit into the small ones, so that mistakes in deleting
    /// them show quickly. The largest record must fit.
    fn segments_kib(nodes: usize) -> &'static [u64];

    /// The clients' rate in a cluster of `nodes`, given the usual one. It should be lower where a slot costs many more
    /// messages, so that large clusters do not take up most of the time of a sweep.
    fn rate(usual: u64, _nodes: usize) -> u64 {
        usual
    }

    /// The longest time that the archive needs for a piece of a snapshot in runs with slow snapshots, in microseconds.
    /// The log should grow in the meantime, but the archive must keep up.
    const SLOW_PIECE_US: u64 = 300_000;

    /// How long a sync may take once the faults have ended, in microseconds. The cluster must still keep up with its clients.
    fn slowest_sync(_options: &Self::Options) -> u64 {
        u64::MAX
    }

    /// The maximum size of records that wait to become durable on a node, however long its disk stalls, in bytes.
    /// `None` if the limit is far above what a run writes.
    fn most_undurable(&self, _options: &Self::Options, _nodes: usize) -> Option<usize> {
        None
    }

    /// The maximum number of commands from a node's own clients that wait there to be ordered.
    fn most_pending(options: &Self::Options) -> usize;

    /// The maximum number of states that a node keeps in memory for snapshots.
    fn most_states(options: &Self::Options, nodes: usize) -> usize;

    /// The maximum size of the records that a node still needs when the cluster has come to rest, in bytes.
    fn most_logged(options: &Self::Options, nodes: usize) -> usize;

    /// The maximum number of messages of `nodes` nodes during `time_us` microseconds if nothing fails. `calls` is the
    /// number of calls of clients, or of slots if there are more, because liars send requests, too.
    fn most_messages(nodes: u64, calls: u64, time_us: u64) -> u64;

    /// The number of links in a cluster that carry most of the messages.
    fn most_links(nodes: u64) -> u64;

    /// The maximum number of bytes over each of these links for a call, on average.
    const MOST_BYTES: u64;

    /// The maximum number of bytes over each of these links for the election of a leader.
    fn election_bytes(_options: &Self::Options, _nodes: usize) -> u64 {
        0
    }

    /// The maximum number of leaders that may be elected once the faults have ended.
    const MOST_ELECTIONS: u64;

    /// The maximum number of syncs that a node needs for ten slots, on average.
    const SYNCS_PER_TEN_SLOTS: u64;

    /// How long a faulty node can keep all others waiting if it is the next leader, in microseconds.
    fn longest_view_change(_options: &Self::Options) -> u64 {
        0
    }

    /// Whether a leader must resign if it does not hear from a quorum.
    const RESIGNS_WITHOUT_QUORUM: bool;

    /// Settings with small limits, so that runs often take snapshots, refuse requests and fill windows.
    fn small_options(dice: &mut Dice) -> Self::Options;

    /// Describes a message, for traces.
    fn describe(message: &Self::Message) -> String;

    /// Describes a record, for traces.
    fn describe_record(record: &Self::Record) -> String;

    /// The client who has signed a message, if it is a request. Nodes act as clients, too.
    fn client_of(_message: &Self::Message) -> Option<NodeId> {
        None
    }

    /// Whether the replica considers itself the leader. Called after every step, so it must be cheap.
    fn leads(&self) -> bool;
}

/// Checks the protocol's invariants. It is informed of every effect of every node and keeps what it needs, so that the
/// cost of a check depends only on what the step changed.
pub trait Watch<P: Protocol>: Send {
    /// Starts with all nodes empty. The cluster starts with the first `founding` of them. Most events of `liars` are
    /// not reported, because no invariant applies to them.
    fn new(nodes: &[NodeId], founding: usize, liars: &[NodeId]) -> Self;

    /// The node's protocol wrote a record, which is not durable yet.
    fn wrote(&mut self, node: NodeId, lsn: Lsn, record: P::Record) -> Checked;

    /// The node was informed that its log is durable up to this record.
    fn durable(&mut self, node: NodeId, up_to: Lsn) -> Checked;

    /// The node gets an empty data directory with this id, because it has none yet, or has lost everything.
    fn emptied(&mut self, _node: NodeId, _data: DataId) {}

    /// The node has restarted with an older copy of its disk, and has given it this id. `replica` shows what is on it.
    fn replaced(&mut self, _node: NodeId, _data: DataId, _replica: &P, _snapshot: Option<&SnapshotMeta>) {}

    /// In its next step, the node is asked to hand over its leadership.
    fn dismissed(&mut self, _node: NodeId) {}

    /// A snapshot of the node's own state, or a received one, is durable.
    fn snapshot(&mut self, node: NodeId, meta: &SnapshotMeta);

    /// A message leaves the node.
    fn sent(&mut self, node: NodeId, to: NodeId, message: &P::Message) -> Checked;

    /// A message of `from` has passed the node's checks and is handled in the next step. It may come from a liar.
    fn arrived(&mut self, _node: NodeId, _from: NodeId, _message: &P::Message) {}

    /// The node hands a slot to its store.
    fn committed(&mut self, node: NodeId, slot: &Committed) -> Checked;

    /// Clients of the node propose these commands.
    fn proposed(&mut self, _node: NodeId, _proposals: &[Proposal]) {}

    /// The node's store has executed these requests with these outcomes. Only for protocols whose clients count votes.
    fn executed(&mut self, _node: NodeId, _outcomes: &[(RequestId, Outcome)]) -> Checked {
        Ok(())
    }

    /// One digest of the node's own state is about to be wrong. From now on, the node counts as faulty.
    fn memory_error(&mut self, _node: NodeId) {}

    /// The node's protocol has handled an input. `replica` is its state after that.
    fn stepped(&mut self, node: NodeId, replica: &P) -> Checked;

    /// A restarting node finds all records up to this one on its disk, possibly more than it was informed of. The
    /// others are lost.
    fn found(&mut self, _node: NodeId, _up_to: Lsn) -> Checked {
        Ok(())
    }

    /// The node has restarted from its disk.
    fn restarted(&mut self, node: NodeId, replica: &P, snapshot: Option<&SnapshotMeta>) -> Checked;

    /// The number of leaders so far.
    fn elections(&self) -> u64;
}
