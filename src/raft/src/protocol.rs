//! [`Raft`] as a [`Protocol`]: the dispatch of inputs to handlers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::{
    ByzantineFaults, CommitHistory, Configuration, DisasterRecovery, FailureDetection, Input, Inspection,
    InvalidOption, Lsn, Message as _, NodeId, OptionRules, Presentation, Pressure, Protocol, Reconfiguration,
    RecoverError, Recovered, Refused, Release, Remains, Salvaged, Setup, Shortage, Status, Time,
    TrustedCluster, Vocabulary,
};

use crate::describe;
use crate::message::check::Checker;
use crate::message::{Body, Message};
use crate::options::Options;
use crate::server::invariants::Before;
use crate::server::leader::StepDown;
use crate::server::snapshot::IncomingSnapshot;
use crate::server::transfer::BECAUSE_OF_DISK;
use crate::server::{Out, Raft, RoleState, ignore, ignore_kind};
use crate::storage::record::{Record, Term};

impl Protocol for Raft {
    type Message = Message;
    type Record = Record;
    type Options = Options;
    type Checker = Checker;

    const NAME: &'static str = "raft";

    fn recover(setup: Setup<Options>, recovered: Recovered<'_, Record>) -> Result<Self, RecoverError> {
        Ok(Self { server: crate::recover::recover(setup, recovered)?, state: RoleState::Follower })
    }

    fn checker(&self) -> Checker {
        Checker::new()
    }

    fn check(checker: &Checker, _from: NodeId, message: Message) -> Result<Message, Refused> {
        checker.check(&message)?;
        Ok(message)
    }

    fn handle(&mut self, now: Time, input: Input<Message>, out: &mut Out) {
        self.server.now = self.server.now.max(now);
        self.server.write_pending_records(out);
        let before = Before::new(&self.server, out);
        self.server.stalls.observe(self.server.now, &input, &self.server.options);
        match input {
            Input::Message { from, message } => self.on_message(from, message.into_inner(), out),
            Input::Propose(proposals) => self.on_propose(proposals, out),
            Input::Read(ids) => self.on_read(ids, out),
            Input::Timeout => self.on_timeout(out),
            Input::Durable(lsn) => self.on_durable(lsn, out),
            Input::Applied { index, .. } => self.server.applied = self.server.applied.max(index),
            // Raft does not need the digest: it only saves the state.
            Input::Checkpointed { index, .. } => {
                out.save = Some(index);
                out.release = Some(Release::below(index.next()));
            }
            Input::Saved(meta) => self.server.on_saved(meta, out),
            Input::SnapshotSize(size) => {
                let snapshots = &mut self.server.snapshots;
                if size.ends_shortage(std::mem::replace(&mut snapshots.size, size))
                    && snapshots.newest.is_some()
                {
                    snapshots.requested = None;
                    self.server.trigger_snapshot_if_due(out);
                }
                self.server.plan_compaction();
            }
            Input::Records(read) => {
                if let Some(mut leading) = self.leading() {
                    leading.on_records(read, out);
                }
            }
            Input::RequestStatuses(_) => {}
            Input::Piece(piece) => {
                // Otherwise, this server has stepped down since it requested the piece.
                if let Some(mut leading) = self.leading() {
                    leading.on_piece(piece, out);
                }
            }
            Input::Install(progress) => self.on_install(progress, out),
            Input::Storage(pressure) => self.on_storage(pressure, out),
            Input::Link { peer, event } => self.on_link(peer, event, out),
            Input::TransferLeadership(target) => match self.leading() {
                Some(mut leading) => leading.on_transfer_leadership(target, out),
                None => self.server.note("no transfer: not the leader", out),
            },
        }
        self.trim_log(out);
        self.server.measure_backlog();
        self.assert_invariants(&before, out);
    }

    fn deadline(&self) -> Option<Time> {
        let server = &self.server;
        let role = match &self.state {
            RoleState::Follower => server.election.deadline,
            RoleState::Candidate(campaign) => server.election.deadline.min(campaign.retry_deadline),
            RoleState::Leader(leader) => leader.deadline(),
        };
        let waiting = !server.clients.proposals.is_empty() || !server.clients.reads.is_empty();
        let retry = (waiting && !server.is_leader()).then_some(server.clients.retry_deadline);
        let receiving = server.snapshots.receiving.as_ref().and_then(IncomingSnapshot::deadline);
        let proposals = server.clients.proposals.deadline().map(|deadline| server.extended(deadline));
        let reads = server.clients.reads.deadline().map(|deadline| server.extended(deadline));
        Time::earliest(&[Some(role), retry, receiving, proposals, reads])
    }

    fn configuration(&self) -> &Arc<Configuration> {
        self.server.configurations.latest()
    }

    fn status(&self) -> Status {
        self.describe()
    }
}

impl OptionRules for Raft {
    fn check_options(options: &Options) -> Result<(), InvalidOption> {
        options.validate()
    }

    /// The size of the largest record, in bytes: an entry with the largest command, and room for its header.
    fn largest_record(options: &Options, _members: usize) -> u64 {
        options.max_request_bytes as u64 + 4096
    }
}

impl FailureDetection for Raft {
    fn leader_timeout(options: &Options) -> Duration {
        options.election_timeout_min()
    }

    /// The minimum duration of a lease. It allows two election timeouts for a leader to notice that it has lost its
    /// quorum, because the leader checks only once in each timeout.
    fn grace_period(options: &Options) -> Duration {
        3 * options.election_timeout_max()
    }

    /// A tolerated stall counts as time without a leader, so the grace period need not cover a stall.
    fn working_leader(&self) -> Option<NodeId> {
        self.server.election.leader.filter(|_| !self.server.election.is_stalled)
    }
}

impl Presentation for Raft {
    const VOCABULARY: Vocabulary = Vocabulary { epoch: "term", ..Vocabulary::NEUTRAL };

    fn show_record(record: &Record, command: fn(&Bytes) -> String) -> String {
        describe::stored(record, command)
    }

    fn inspect(&self, now: Time) -> Inspection {
        self.inspection(now)
    }
}

impl Reconfiguration for Raft {
    const RECONFIGURABLE: bool = true;

    const CHOOSES_SUCCESSOR: bool = true;

    fn decided_configuration(&self) -> &Arc<Configuration> {
        self.server.configurations.decided(self.server.commit_index)
    }
}

impl DisasterRecovery for Raft {
    const FIRST_EPOCH: Term = Term::ZERO.next();

    fn salvage(
        trusted: &TrustedCluster,
        remains: Vec<Remains<Record>>,
    ) -> Vec<Result<Salvaged, RecoverError>> {
        crate::recover::salvage(trusted, remains)
    }

    fn commit_history(&self) -> CommitHistory {
        self.server.history.clone()
    }

    fn remember(&mut self, committed: CommitHistory) {
        self.server.remember(committed);
    }
}

impl ByzantineFaults for Raft {}

impl Raft {
    /// Routes a message by its term (§5.1), then by its kind and this server's role.
    fn on_message(&mut self, from: NodeId, message: Message, out: &mut Out) {
        self.server.arrivals.on_message(from, &message);
        // Any server of the cluster may be right, also one that this server does not know as a member (Diss. §4.1).
        let server = &self.server;
        if from == server.id {
            return ignore(out, from, &message, "it is from this server itself");
        }
        if message.term < server.term {
            return server.on_stale_message(from, &message, out);
        }
        if message.term > server.term {
            if let Body::RequestVote(request) = &message.body
                && !request.transfer
                && server.hears_from_leader()
            {
                // Diss. §4.2.3: a server that hears from a leader neither votes nor adopts the term.
                return ignore(out, from, &message, "there is a leader");
            }
            if server.messages_blocked() {
                // Each new term would have to wait for the disk, and the server could promise nothing in any of them.
                return ignore(out, from, &message, "the disk does not respond");
            }
            self.become_follower(message.term, "a higher term began", out);
        }
        self.on_current_message(from, message, out);
    }

    fn on_current_message(&mut self, from: NodeId, message: Message, out: &mut Out) {
        let kind = message.kind();
        match (message.body, self.leading()) {
            // Only its term matters, and that is known now.
            (Body::TermOver(_), _) => {
                ignore_kind(out, from, kind, "it answers a request from an earlier term");
            }
            (Body::RequestVote(request), _) => self.on_request_vote(from, &request, out),
            (Body::RequestVoteResponse(response), _) => self.on_request_vote_response(from, &response, out),
            (Body::Removed(index), _) => self.on_removed(from, index, out),
            (Body::AppendEntries(append), _) => self.on_append_entries(from, append, out),
            (Body::InstallSnapshot(piece), _) => self.on_install_snapshot(from, piece, out),
            (Body::TimeoutNow, _) => self.on_timeout_now(from, out),
            (Body::ForwardRejected(rejected), _) => self.server.on_forward_rejected(&rejected, out),
            (Body::ReadIndexResponse(response), _) => self.server.on_read_index_response(response, out),

            // For leaders only.
            (Body::AppendEntriesResponse(response), Some(mut leading)) => {
                leading.on_append_entries_response(from, &response, out);
            }
            (Body::InstallSnapshotResponse(response), Some(mut leading)) => {
                leading.on_install_snapshot_response(from, &response, out);
            }
            (Body::Forward(forward), Some(mut leading)) => leading.on_forward(from, forward, out),
            (Body::ReadIndex(request), Some(mut leading)) => leading.on_read_index(from, request, out),
            (Body::AppendEntriesResponse(_) | Body::Forward(_) | Body::ReadIndex(_), None) => {
                ignore_kind(out, from, kind, "not a leader");
            }
            // Not traced: a leader that has stepped down gets one for every piece that was in flight.
            (Body::InstallSnapshotResponse(_), None) => {}
        }
    }

    /// Runs everything that is due. Each part checks its own deadline, so an early call does nothing.
    fn on_timeout(&mut self, out: &mut Out) {
        match self.leading().map(|mut leading| leading.on_timeout(out)) {
            None => self.on_election_timeout(out),
            Some(Err(StepDown(why))) => self.become_follower(self.server.term, why, out),
            Some(Ok(())) => {}
        }
        let server = &mut self.server;
        server.on_receiving_timeout(out);
        if server.now >= server.clients.retry_deadline {
            server.clients.retry_deadline = server.now + server.options.retry_interval();
            match self.leading() {
                Some(mut leading) => leading.retry_own(out),
                None => self.server.retry_requests(out),
            }
        }
        self.server.reject_overdue(out);
    }

    /// Handles the log becoming durable up to `lsn`. The server's own vote and entries in these records now count
    /// towards quorums (invariant 1).
    fn on_durable(&mut self, lsn: Lsn, out: &mut Out) {
        self.server.disk.on_durable(self.server.now, lsn);
        self.server.log.on_durable(lsn);
        match self.leading() {
            Some(mut leading) => leading.advance_commit(out),
            None => self.on_own_vote(out),
        }
    }

    /// Handles a change in the state of the disk. That state decides whether proposals are accepted, and whether this
    /// server should lead.
    fn on_storage(&mut self, pressure: Pressure, out: &mut Out) {
        let before = std::mem::replace(&mut self.server.disk.pressure, pressure);
        if before == pressure {
            return;
        }
        let what = match pressure {
            Pressure::Ok => "the disk keeps up again",
            Pressure::Slow => "the disk is slow: no new proposals",
            Pressure::Full(Shortage::Disk) => "the disk is full: no new proposals",
            Pressure::Full(Shortage::Descriptors) => "out of file descriptors: no new proposals",
            Pressure::Full(Shortage::Memory) => "the system is out of memory: no new proposals",
        };
        self.server.note(what, out);
        if pressure.is_full()
            && let Some(mut leading) = self.leading()
        {
            leading.hand_over_leadership(BECAUSE_OF_DISK, out);
        }
    }
}
