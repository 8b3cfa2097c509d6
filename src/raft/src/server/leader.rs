//! The leader's role: its state, its view of the server, and its periodic work.
//!
//! Everything that only a leader may do is a function of [`Leading`], in this module and in those of replication, reads
//! and so on. [`Raft::leading`] returns this view only if the server is the leader, so no other server can run them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consensusctl_core::{Index, NodeId, RequestId, Role, Tally, Time, VecMap, probe};

use super::election::Elected;
use super::progress::{Mode, Progress};
use super::reads::ReadRequest;
use super::resend::Resent;
use super::transfer::{BECAUSE_OF_DISK, LeadershipTransfer};
use super::{Out, Raft, RoleState, Server};
use crate::message::Attempt;
use crate::storage::record::{Entry, Payload};

/// The state that only a leader has. Created from scratch for each term, so that no state of an earlier term can leak
/// into it.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    /// The index of the term's no-op; until it is committed, the commit index may be out of date (Diss. §6.4).
    pub(crate) term_start: Index,
    pub(crate) peers: VecMap<NodeId, Progress>,
    pub(crate) heartbeat_deadline: Time,
    /// Until when the leader stays without a quorum, because the leader itself was late.
    grace: Time,
    /// Whether the last check found no quorum. Lateness then earns no further grace.
    lacks_quorum: bool,
    /// The number of the latest heartbeat round with which the leader confirms its leadership for linearizable reads.
    pub(crate) round: u64,
    /// The reads that wait for a quorum to answer the current heartbeat round, with the commit index at which they will
    /// be served.
    pub(crate) confirming: Option<(Index, Vec<ReadRequest>)>,
    /// The read requests that wait for the next round of read confirmation.
    pub(crate) reads: Vec<ReadRequest>,
    pub(crate) transfer: Option<LeadershipTransfer>,
    /// The request ids in the uncommitted entries, used to avoid appending a retried proposal twice.
    pub(crate) tail: BTreeSet<RequestId>,
    /// The id of the last `Forward` message accepted from each follower, used to ignore duplicates.
    pub(crate) forwards: BTreeMap<NodeId, Attempt>,
}

impl Leader {
    /// The state at the start of a term. The leader knows nothing about its followers yet (Figure 2).
    fn new(server: &Server) -> Self {
        let last_index = server.log.last_index();
        let uncommitted = server.log.range(server.commit_index, last_index);
        let others = server.configuration().ids().filter(|id| *id != server.id);
        Self {
            term_start: last_index.next(),
            peers: others.map(|id| (id, Progress::new(last_index, server.now))).collect(),
            heartbeat_deadline: server.now + server.options.heartbeat_interval(),
            tail: uncommitted.filter_map(Entry::id).collect(),
            ..Self::default()
        }
    }

    /// When [`Leading::on_timeout`] is due.
    pub(crate) fn deadline(&self) -> Time {
        self.transfer
            .map_or(self.heartbeat_deadline, |transfer| transfer.deadline.min(self.heartbeat_deadline))
    }

    /// How many voters responded within `time`, including `server`, the leader itself.
    pub(crate) fn reachable(&self, server: &Server, time: Duration) -> Tally {
        server.configuration().tally(|id| match self.peers.get(&id) {
            Some(peer) => server.silence_of(id, peer.last_heard) < time && server.counts(id, peer),
            None => id == server.id,
        })
    }
}

impl Server {
    /// Whether a follower has responded within the minimum election timeout.
    ///
    /// A leader without a quorum waits longer than this before it steps down, so `status` can report the silent
    /// followers before that happens.
    pub(crate) fn is_active(&self, peer: &Progress) -> bool {
        self.now.since(peer.last_heard) < self.options.election_timeout_min()
    }
}

/// A server that leads the current term.
#[derive(Debug)]
pub(crate) struct Leading<'a> {
    pub(crate) server: &'a mut Server,
    pub(crate) leader: &'a mut Leader,
}

/// A signal that the leader must become a follower. Holds the reason.
#[derive(Debug)]
pub(crate) struct StepDown(pub(crate) &'static str);

impl Raft {
    /// §5.2: a quorum has voted for this server, so it leads the term.
    pub(crate) fn become_leader(&mut self, elected: &Elected, out: &mut Out) {
        let server = &mut self.server;
        assert!(server.disk.is_hard_state_durable(), "invariant 1: a leader's own vote is durable");
        assert_eq!(
            server.log.durable_index(),
            server.log.last_index(),
            "invariant 3: a new leader's log is durable, because its vote was written after everything in it"
        );
        probe!(Trigger, "a candidate becomes leader");
        probe!("a leader is elected by joint consensus", if server.configuration().is_joint());
        probe!(Rare, "a leader is elected that does not vote", if !server.is_voter());
        let mut leader = Box::new(Leader::new(server));
        server.election.leader = Some(server.id);
        server.election.is_stalled = false;
        server.trace_role(Role::Leader, "a quorum voted for it", out);
        Leading { server, leader: &mut leader }.start_term(elected.is_handed_over(), out);
        self.state = RoleState::Leader(leader);
    }
}

impl Leading<'_> {
    /// Appends an entry to the leader's own log (§5.3).
    pub(crate) fn append_entry(&mut self, payload: Payload, out: &mut Out) {
        let index = self.server.log.last_index().next();
        let term = self.server.term;
        self.server.append_to_log(Entry { index, term, payload }, out);
    }

    /// Begins a new leader's term by appending a no-op entry (§5.3, Diss. §6.4).
    ///
    /// A cluster's first leader appends the initial configuration instead, so that servers that join later find it in
    /// the log. `handed_over` is whether this server became the leader through a leadership transfer.
    fn start_term(&mut self, handed_over: bool, out: &mut Out) {
        let configuration = self.server.configuration();
        if configuration.index == Index::ZERO {
            self.append_configuration(configuration.clone(), None, out);
        } else {
            self.append_entry(Payload::Noop, out);
        }
        self.broadcast_append_entries(out);
        for to in self.followers() {
            if self.withholds_entries(to) {
                self.send_empty(to, true, out);
            }
        }
        self.append_all(out);
        // Not after a transfer to this server: if all disks are full, the servers would pass leadership around forever.
        if self.server.disk.pressure.is_full() && !handed_over {
            self.hand_over_leadership(BECAUSE_OF_DISK, out);
        }
    }

    /// The leader's periodic work: check-quorum, its own disk, transfers, heartbeats, retries of snapshots, and
    /// membership changes.
    pub(crate) fn on_timeout(&mut self, out: &mut Out) -> Result<(), StepDown> {
        self.on_transfer_timeout(out)?;
        let server = &mut *self.server;
        if server.now < self.leader.heartbeat_deadline {
            return Ok(());
        }
        if !self.leader.lacks_quorum
            && let Some(grace) = server.grace_after(self.leader.heartbeat_deadline)
        {
            self.leader.grace = self.leader.grace.max(grace);
        }
        self.leader.heartbeat_deadline = server.now + server.options.heartbeat_interval();
        // Check-quorum (Diss. §6.2): otherwise the servers that still hear from this one would refuse to elect another.
        let reachable = self.leader.reachable(server, server.options.election_timeout_max());
        self.leader.lacks_quorum = !reachable.is_quorum();
        server.election.is_stalled = self.leader.lacks_quorum && server.now >= self.leader.grace;
        let patience =
            server.options.election_timeout_max() + server.stalls.allowance(server.now, &server.options);
        if server.election.is_stalled && !self.leader.reachable(server, patience).is_quorum() {
            return Err(StepDown("no response from a quorum for an election timeout"));
        }
        // Detect a disk that stalls while there is nothing to write, before the next client does.
        out.probe |= server.disk.probe(server.now, server.options.retry_interval());
        if server.disk.lag(server.now) >= server.options.election_timeout_max() {
            self.hand_over_leadership(BECAUSE_OF_DISK, out);
        }
        self.broadcast_heartbeat(out);
        // Reads that began while the disk blocked messages have not joined a round yet.
        self.request_own_reads(out);
        self.advance_rounds();
        self.advance_configuration(out);
        Ok(())
    }

    /// All servers that get the log: the members, and for a while the servers that have just left.
    pub(crate) fn followers(&self) -> Vec<NodeId> {
        self.leader.peers.keys().copied().collect()
    }

    fn broadcast_heartbeat(&mut self, out: &mut Out) {
        for to in self.followers() {
            let Some(peer) = self.leader.peers.get_mut(&to) else { continue };
            // The response to a heartbeat shows where the logs match. It does not show whether a disk has space again,
            // so a follower whose disk was full gets an entry with it, as long as it answers at all.
            let is_due = |timer| self.server.may_resend(Resent::Offer, to, timer);
            let tries_disk = peer.full && peer.offer.is_none_or(is_due) && self.server.is_active(peer);
            if tries_disk && let Mode::Probe { waiting } = &mut peer.mode {
                *waiting = false;
            }
            let log = &self.server.log;
            let in_log = peer.next_index > log.base_index() && peer.next_index <= log.last_index();
            if !(tries_disk && in_log && self.send_entries(to, out)) {
                self.send_empty(to, true, out);
            }
            self.retry_snapshot(to, out);
            self.continue_transfer(to, out);
        }
    }
}
