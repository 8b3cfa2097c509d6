//! [`Raft`]: a [`Server`], which is what every role has and does, together with its role.
//!
//! There is one file for each concern, with the state, the rules and the handlers of that concern in all roles. These
//! files and this one import each other, and that stays so. Raft's rules act on one term, one log and one role, and
//! call each other in a circle: an election makes a leader, a leader hands over, and a handover starts an election.
//! Moving the state into files of its own would hide that circle instead of removing it, and would make the private
//! fields of each concern visible to all others. `protocol` dispatches the inputs to the handlers, which do not import
//! it.

pub(crate) mod backlog;
pub(crate) mod election;
mod follower;
pub(crate) mod invariants;
pub(crate) mod leader;
mod loss;
pub(crate) mod membership;
mod progress;
pub(crate) mod proposals;
pub(crate) mod reads;
mod replication;
pub(crate) mod resend;
pub(crate) mod silence;
pub(crate) mod snapshot;
pub(crate) mod stalls;
mod status;
pub(crate) mod transfer;

use std::time::Duration;

use backlog::Backlog;
use consensusctl_core::transport::Paths;
use consensusctl_core::{
    CommitHistory, Configuration, DataId, Index, LostCommit, Lsn, Message as _, NodeId, Outgoing, Output,
    Role, SnapshotMeta, SnapshotSize, Time, TraceEvent,
};
use election::{Campaign, Campaigning};
use leader::{Leader, Leading};
use membership::Configurations;
use proposals::Proposals;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::Rng as _;
use reads::Reads;
use silence::Arrivals;
use snapshot::IncomingSnapshot;
use stalls::Stalls;

use crate::message::{Body, Message, Rpc};
use crate::options::Options;
use crate::storage::disk::ServerDisk;
use crate::storage::log::Log;
use crate::storage::record::{Entry, Record, Term};

/// The actions that a server requests.
pub(crate) type Out = Output<Message, Record>;

/// A Raft server.
#[derive(Debug)]
pub struct Raft {
    pub(crate) server: Server,
    pub(crate) state: RoleState,
}

/// The role of a server, with the state that it has only in this role (§5.1).
#[derive(Debug)]
pub(crate) enum RoleState {
    Follower,
    /// A candidate, or a pre-candidate that first asks whether it could win (Diss. §9.6).
    Candidate(Campaign),
    Leader(Box<Leader>),
}

/// The state that a server has in every role (§5, Figure 2: "state on all servers").
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) id: NodeId,
    /// The id of the server's data directory.
    ///
    /// The id changes when the server loses data, which shows that it may have forgotten votes or acknowledged entries.
    pub(crate) data: DataId,
    pub(crate) configurations: Configurations,
    pub(crate) options: Options,
    /// The time of the last input.
    pub(crate) now: Time,

    pub(crate) term: Term,
    pub(crate) log: Log,
    pub(crate) disk: ServerDisk,
    pub(crate) commit_index: Index,
    /// The commit index that a restart would find on disk.
    pub(crate) recorded_commit: Index,
    pub(crate) applied: Index,
    /// What this server knows to be committed, possibly from before a restart. It exposes a leader that lacks
    /// committed entries.
    pub(crate) history: CommitHistory,
    pub(crate) lost: Option<LostCommit>,

    pub(crate) election: Election,
    pub(crate) clients: ClientRequests,
    pub(crate) snapshots: Snapshots,

    /// What the links have reported.
    pub(crate) paths: Paths,
    pub(crate) arrivals: Arrivals,
    pub(crate) stalls: Stalls,
    pub(crate) backlog: Backlog,
}

/// Whom the server has voted for and follows, and when it campaigns itself.
#[derive(Debug)]
pub(crate) struct Election {
    /// The server's vote in the current term.
    pub(crate) voted_for: Option<NodeId>,
    /// The leader of the current term, if known.
    pub(crate) leader: Option<NodeId>,
    /// When a message from a leader last arrived; initially, when this server started.
    pub(crate) last_heard: Time,
    pub(crate) deadline: Time,
    /// Whether `deadline` was postponed since the leader's last sign of life, because this server was late.
    pub(crate) is_postponed: bool,
    /// Whether `leader` stays only because a connection may have stalled. Leases do not run meanwhile.
    pub(crate) is_stalled: bool,
    /// The index at which this server was removed, if another server has said so.
    pub(crate) removed: Option<Index>,
    /// Whether the current term was inferred during recovery and still has to be written to disk.
    pub(crate) term_pending: bool,
    /// The random number generator for timeouts.
    pub(crate) rng: ChaCha8Rng,
}

/// The requests of this server's clients.
#[derive(Debug)]
pub(crate) struct ClientRequests {
    pub(crate) proposals: Proposals,
    pub(crate) reads: Reads,
    /// How long each request may take.
    pub(crate) timeout: Duration,
    /// When to look for requests to resend, or on a leader for membership changes to retry.
    pub(crate) retry_deadline: Time,
}

/// The snapshots that this server takes and receives.
#[derive(Debug)]
pub(crate) struct Snapshots {
    /// The newest durable snapshot.
    pub(crate) newest: Option<SnapshotMeta>,
    pub(crate) size: SnapshotSize,
    /// The entries up to this index are removed as soon as no follower needs them.
    pub(crate) compact_to: Index,
    /// The index of the snapshot that is being taken and is not durable yet, if any.
    pub(crate) requested: Option<Index>,
    pub(crate) receiving: Option<IncomingSnapshot>,
    /// Whether recovery discarded the log, so that the reset must be written to disk before the next entry.
    pub(crate) reset_pending: bool,
    /// Whether the server has yet to tell the on-disk log which old records it may delete. This is done once after each
    /// start.
    pub(crate) retention_pending: bool,
}

impl Raft {
    /// Returns a handle for acting as the leader; `None` if this server is not the leader. The functions that only a
    /// leader may run are on [`Leading`].
    pub(crate) fn leading(&mut self) -> Option<Leading<'_>> {
        match &mut self.state {
            RoleState::Leader(leader) => Some(Leading { server: &mut self.server, leader }),
            RoleState::Follower | RoleState::Candidate(_) => None,
        }
    }

    /// Returns a handle for acting as a candidate; `None` if this server is not a candidate or pre-candidate. The
    /// functions that count votes are on [`Campaigning`].
    pub(crate) fn campaigning(&mut self) -> Option<Campaigning<'_>> {
        match &mut self.state {
            RoleState::Candidate(campaign) => Some(Campaigning { server: &mut self.server, campaign }),
            RoleState::Follower | RoleState::Leader(_) => None,
        }
    }
}

/// Read-only access for checks of invariants between servers.
impl Raft {
    /// The server's role.
    pub fn role(&self) -> Role {
        match &self.state {
            RoleState::Follower => Role::Follower,
            RoleState::Candidate(campaign) => campaign.role(),
            RoleState::Leader(_) => Role::Leader,
        }
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.server.term
    }

    /// The server that got this server's vote in the current term.
    pub(crate) fn voted_for(&self) -> Option<NodeId> {
        self.server.election.voted_for
    }

    /// The highest index known to be committed.
    pub(crate) fn commit_index(&self) -> Index {
        self.server.commit_index
    }

    /// The index of the first entry; earlier entries are covered by the snapshot.
    pub(crate) fn first_index(&self) -> Index {
        self.server.log.first_index()
    }

    pub(crate) fn last_index(&self) -> Index {
        self.server.log.last_index()
    }

    /// The term of the entry at `index`; also known for the index just before the first entry.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        self.server.log.term_at(index)
    }

    /// The members as of `index`.
    pub(crate) fn configuration_at(&self, index: Index) -> &Configuration {
        self.server.configurations.at(index)
    }

    /// The entry at `index`, if it is in memory.
    pub(crate) fn entry(&self, index: Index) -> Option<&Entry> {
        self.server.log.entry(index)
    }
}

impl Server {
    /// Whether this server leads the current term (invariant 7).
    pub(crate) fn is_leader(&self) -> bool {
        self.election.leader == Some(self.id)
    }

    /// Whether messages are blocked because the disk does not respond. Callers should then postpone everything that can
    /// wait.
    pub(crate) fn messages_blocked(&self) -> bool {
        self.disk.blocks_messages(self.now, self.options.election_timeout_min())
    }

    /// Builds a message that the engine holds back until the log is durable up to the record `promise`.
    pub(crate) fn outgoing(&self, to: NodeId, body: Body, promise: Lsn) -> Outgoing<Message> {
        Outgoing { to, message: Message { term: self.term, body }, after: self.disk.after(promise) }
    }

    /// Queues a message, to be sent once the log is durable up to the record `promise`.
    ///
    /// While `messages_blocked` is true, the message is dropped instead, so that messages do not pile up waiting for
    /// the disk.
    pub(crate) fn send(&self, to: NodeId, body: Body, promise: Lsn, out: &mut Out) {
        if !self.messages_blocked() {
            out.messages.push(self.outgoing(to, body, promise));
        }
    }

    /// Handles a message from an earlier term.
    ///
    /// A request is answered so that its sender learns the current term (§5.1). Otherwise, the only server with an
    /// up-to-date log could keep campaigning in an old term forever. Other messages are ignored.
    pub(crate) fn on_stale_message(&self, from: NodeId, message: &Message, out: &mut Out) {
        let rpc = match &message.body {
            Body::RequestVote(_) => Rpc::RequestVote,
            Body::AppendEntries(_) => Rpc::AppendEntries,
            Body::InstallSnapshot(_) => Rpc::InstallSnapshot,
            _ => return ignore(out, from, message, "its term is over"),
        };
        self.send(from, Body::TermOver(rpc), Lsn::ZERO, out);
    }

    /// Writes term and vote as one record.
    pub(crate) fn write_hard_state(&mut self, out: &mut Out) -> Lsn {
        let record = Record::HardState { term: self.term, voted_for: self.election.voted_for };
        self.disk.write(self.now, record, &mut out.records)
    }

    /// Appends an entry to the log, in memory and on disk.
    pub(crate) fn append_to_log(&mut self, entry: Entry, out: &mut Out) {
        // Together with an entry, the record needs no sync of its own.
        if self.log.bytes_between(self.recorded_commit, self.commit_index) >= self.options.max_append_bytes {
            self.recorded_commit = self.commit_index;
            self.disk.write(self.now, Record::Commit(self.commit_index), &mut out.records);
        }
        let lsn = self.disk.write(self.now, Record::Entry(entry.clone()), &mut out.records);
        self.configurations.append(&entry);
        self.log.append(entry, lsn);
    }

    /// Restarts the election timer with a new random timeout (§5.2).
    pub(crate) fn reset_election_timer(&mut self) {
        self.draw_election_timeout(1);
    }

    /// Restarts the election timer after a message from the leader.
    ///
    /// The timeout is drawn from the lowest third of the configured range, because it determines how long clients wait
    /// if the leader fails. After a split vote, timeouts are drawn from the whole range.
    pub(crate) fn await_leader(&mut self) {
        self.election.is_postponed = false;
        self.election.is_stalled = false;
        self.draw_election_timeout(3);
    }

    fn draw_election_timeout(&mut self, divisor: u64) {
        let min = self.options.election_timeout_min();
        let spread = self.options.election_timeout_max().saturating_sub(min).as_micros() as u64 / divisor;
        let random = if spread == 0 { 0 } else { self.election.rng.next_u64() % spread };
        self.election.deadline = self.now + min + Duration::from_micros(random);
    }

    pub(crate) fn trace_role(&self, role: Role, why: &'static str, out: &mut Out) {
        out.trace.push(TraceEvent::Became { role, epoch: self.term, why });
    }

    /// Emits a trace event with the text `what` and this server's last log index.
    pub(crate) fn note(&self, what: &'static str, out: &mut Out) {
        out.trace.push(TraceEvent::Noted { what, index: self.log.last_index() });
    }
}

pub(crate) fn ignore(out: &mut Out, from: NodeId, message: &Message, why: &'static str) {
    ignore_kind(out, from, message.kind(), why);
}

/// Traces that a message is ignored, like [`ignore`], for handlers that no longer have the whole message.
pub(crate) fn ignore_kind(out: &mut Out, from: NodeId, kind: &'static str, why: &'static str) {
    out.trace.push(TraceEvent::Ignored { from, kind, why });
}
