//! [`Server`]: what a server has and does in every role.

use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::Rng as _;

use super::crash_vector::CrashVector;
use super::disk::Disk;
use super::log::Log;
use super::membership::Configurations;
use super::message::{Body, Message, Rpc};
use super::options::Options;
use super::proposals::Proposals;
use super::protocol::Raft;
use super::reads::Reads;
use super::record::{Entry, Record, Term};
use super::rollback::Recollection;
use super::snapshot::Receiving;
use crate::consensus::{
    CommitPoint, DataId, Index, LostCommit, Lsn, Message as _, NodeId, Outgoing, Output, Role, SnapshotMeta,
    Time, TraceEvent,
};

/// The state that a server has in every role (§5, Figure 2: "state on all servers").
#[derive(Debug)]
pub(super) struct Server {
    pub(super) id: NodeId,
    /// Its data directory, which holds its promises.
    pub(super) data: DataId,
    pub(super) configurations: Configurations,
    pub(super) options: Options,
    /// The time of the last input.
    pub(super) now: Time,

    pub(super) term: Term,
    pub(super) log: Log,
    pub(super) disk: Disk,
    pub(super) commit_index: Index,
    pub(super) applied: Index,
    /// The newest one of this run, or of earlier ones.
    pub(super) commit_point: Option<CommitPoint>,
    pub(super) lost: Option<LostCommit>,

    pub(super) recollection: Recollection,
    pub(super) election: Election,
    pub(super) clients: Clients,
    pub(super) snapshots: Snapshots,
}

/// Whom the server has voted for and follows, and when it campaigns itself.
#[derive(Debug)]
pub(super) struct Election {
    /// Its vote in the current term.
    pub(super) voted_for: Option<NodeId>,
    /// The leader of the current term, if known.
    pub(super) leader: Option<NodeId>,
    /// When a message from a leader last arrived; initially, when this server started.
    pub(super) last_heard: Time,
    pub(super) deadline: Time,
    /// The index at which this server was removed, if another server has said so.
    pub(super) removed: Option<Index>,
    /// Recovery had to assume a term, whose record must be written.
    pub(super) term_pending: bool,
    /// For random timeouts.
    pub(super) rng: ChaCha8Rng,
}

/// The requests of this server's clients.
#[derive(Debug)]
pub(super) struct Clients {
    pub(super) proposals: Proposals,
    pub(super) reads: Reads,
    /// How long each may take.
    pub(super) timeout: Duration,
    /// When to resend requests that the leader did not answer.
    pub(super) retry_deadline: Time,
}

/// The snapshots that this server takes and receives.
#[derive(Debug)]
pub(super) struct Snapshots {
    /// The newest durable one.
    pub(super) newest: Option<SnapshotMeta>,
    /// The checkpoint that was requested and is not durable yet.
    pub(super) requested: Option<Index>,
    pub(super) receiving: Option<Receiving>,
    /// Recovery discarded the log, and the reset must be written to disk before the next entry.
    pub(super) reset_pending: bool,
}

impl Server {
    /// Whether this server leads the current term (invariant 7).
    pub(super) fn is_leader(&self) -> bool {
        self.election.leader == Some(self.id)
    }

    /// Whether messages are blocked because the disk does not respond. Callers should then postpone everything that can
    /// wait.
    pub(super) fn messages_blocked(&self) -> bool {
        self.disk.blocks_messages(self.now, self.options.election_timeout_min())
    }

    /// A message that promises the records up to `promise`.
    pub(super) fn outgoing(&self, to: NodeId, body: Body, promise: Lsn) -> Outgoing<Message> {
        let runs = if body.counts() { self.recollection.runs.clone() } else { CrashVector::default() };
        Outgoing { to, message: Message { term: self.term, runs, body }, after: self.disk.after(promise) }
    }

    /// Sends a message that promises the records up to `promise`. Drops it if messages are blocked, because they would
    /// pile up while they wait for the disk.
    pub(super) fn send(&self, to: NodeId, body: Body, promise: Lsn, out: &mut Output<Raft>) {
        if !self.messages_blocked() {
            out.messages.push(self.outgoing(to, body, promise));
        }
    }

    /// A request from an earlier term is answered, so that its sender learns the current term (§5.1). Without an
    /// answer, a server with the only up-to-date log could keep asking in its old term forever.
    pub(super) fn on_stale_message(&self, from: NodeId, message: &Message, out: &mut Output<Raft>) {
        let rpc = match &message.body {
            Body::RequestVote(_) => Rpc::RequestVote,
            Body::AppendEntries(_) => Rpc::AppendEntries,
            Body::InstallSnapshot(_) => Rpc::InstallSnapshot,
            _ => return ignore(out, from, message, "its term is over"),
        };
        self.send(from, Body::TermOver(rpc), Lsn::ZERO, out);
    }

    /// Writes term and vote as one record.
    pub(super) fn write_hard_state(&mut self, out: &mut Output<Raft>) -> Lsn {
        let runs = self.recollection.runs.clone();
        let record = Record::HardState { term: self.term, voted_for: self.election.voted_for, runs };
        self.disk.write(self.now, record, &mut out.records)
    }

    /// Appends an entry to the log, in memory and on disk.
    pub(super) fn append_to_log(&mut self, entry: Entry, out: &mut Output<Raft>) {
        let lsn = self.disk.write(self.now, Record::Entry(entry.clone()), &mut out.records);
        self.configurations.append(&entry);
        self.log.append(entry, lsn);
    }

    /// Restarts the election timer with a new random timeout (§5.2).
    pub(super) fn reset_election_timer(&mut self) {
        self.draw_election_timeout(1);
    }

    /// The same after a message from the leader. Clients wait for this timeout if the leader fails, so it is drawn from the
    /// first third of the range. Should that split the vote, the next ones use all of it.
    pub(super) fn await_leader(&mut self) {
        self.draw_election_timeout(3);
    }

    fn draw_election_timeout(&mut self, divisor: u64) {
        let min = self.options.election_timeout_min();
        let spread = self.options.election_timeout_max().saturating_sub(min).as_micros() as u64 / divisor;
        let random = if spread == 0 { 0 } else { self.election.rng.next_u64() % spread };
        self.election.deadline = self.now + min + Duration::from_micros(random);
    }

    /// Traces that this server has a new role.
    pub(super) fn trace_role(&self, role: Role, why: &'static str, out: &mut Output<Raft>) {
        out.trace.push(TraceEvent::Became { role, epoch: self.term, why });
    }

    /// Traces something about this server.
    pub(super) fn note(&self, what: &'static str, out: &mut Output<Raft>) {
        out.trace.push(TraceEvent::Noted { what, index: self.log.last_index() });
    }
}

/// Traces that a message was ignored.
pub(super) fn ignore(out: &mut Output<Raft>, from: NodeId, message: &Message, why: &'static str) {
    ignore_kind(out, from, message.kind(), why);
}

/// Like [`ignore`], for handlers that no longer have the whole message.
pub(super) fn ignore_kind(out: &mut Output<Raft>, from: NodeId, kind: &'static str, why: &'static str) {
    out.trace.push(TraceEvent::Ignored { from, kind, why });
}
