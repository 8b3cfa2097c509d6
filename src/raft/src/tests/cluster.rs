//! A small cluster in which the test controls messages, disks and clocks. Unlike in the simulator, nothing is random.
//! Invariants between servers are checked after every step.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consensusctl_core::simulation::{InvariantChecker, Simulated};
use consensusctl_core::text::counted;
use consensusctl_core::{
    Checked, Committed, Configuration, DataId, Digest, Encode as _, Index, Input, InstallProgress, Keys, Lsn,
    MemberSpec, MembershipChange, Message as _, NodeId, Outgoing, Output, PieceRequest, Pressure, Proposal,
    Protocol, ReadId, ReadRecords, RecordRequest, Recovered, Rejection, RequestId, Role, Setup, SnapshotMeta,
    SnapshotPiece, SnapshotSize, Status, Time, TraceEvent, WallTime,
};

use crate::describe::{appended, installed};
use crate::{Body, Message, Options, Raft, Record, Rpc, Term};

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of pieces of every snapshot in these tests.
pub(super) const PIECES: u32 = 3;

pub(super) struct Cluster {
    pub(super) now: Time,
    pub(super) nodes: BTreeMap<u64, Node>,
    /// Messages in flight, oldest first.
    pub(super) network: VecDeque<Envelope>,
    blocked: BTreeSet<(u64, u64)>,
    /// If `Some`, requests to read a snapshot piece are collected here instead of being served.
    pub(super) unread: Option<Vec<PieceRequest>>,
    /// All events and messages, for golden traces.
    pub(super) journal: String,
    /// All committed entries, by index.
    committed: BTreeMap<Index, (Term, Vec<RequestId>)>,
    /// The leader of each term.
    leaders: BTreeMap<Term, u64>,
    requests: u64,
    /// The simulator's checker, if its shadows judge each step.
    shadows: Option<<Raft as Simulated>::InvariantChecker>,
}

#[derive(Clone)]
pub(super) struct Envelope {
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) message: Message,
}

pub(super) struct Node {
    raft: Option<Raft>,
    setup: Setup<Options>,
    /// Whether writes become durable immediately.
    pub(super) disk_on: bool,
    /// Whether a health check of the disk is pending.
    probed: bool,
    /// Whether the end of a snapshot's installation is reported immediately.
    pub(super) install_on: bool,
    durable: Vec<(Lsn, Record)>,
    pending: Vec<(Lsn, Record)>,
    /// Messages that are waiting for the disk.
    held: Vec<Outgoing<Message>>,
    next_lsn: Lsn,
    retained: Lsn,
    /// The first log record that the server still needs. This becomes `retained` once the pending records are durable.
    retain_next: Lsn,
    pub(super) snapshot: Option<SnapshotMeta>,
    /// The previous snapshot, if it can still be read.
    pub(super) older: Option<SnapshotMeta>,
    installed: Option<SnapshotMeta>,
    pub(super) checkpoint: Option<Index>,
    pub(super) committed: Vec<Committed>,
    pub(super) reads: Vec<(ReadId, Result<Index, Rejection>)>,
    pub(super) rejected: Vec<(RequestId, Rejection)>,
    pub(super) trace: Vec<TraceEvent>,
}

impl Node {
    pub(super) fn raft(&self) -> &Raft {
        self.raft.as_ref().expect("the node is running")
    }

    pub(super) fn status(&self) -> Status {
        self.raft().status()
    }

    /// The size of the records, and the number of messages, that are waiting for the disk.
    pub(super) fn waiting(&self) -> (usize, usize) {
        let bytes = self.pending.iter().map(|(_, record)| record.to_bytes().len()).sum();
        (bytes, self.held.len())
    }

    /// The kinds of the messages that are waiting for the disk.
    pub(super) fn held_kinds(&self) -> Vec<&'static str> {
        self.held.iter().map(|outgoing| outgoing.message.kind()).collect()
    }

    fn copy_setup(&self) -> Setup<Options> {
        self.setup.clone()
    }

    pub(super) fn is_running(&self) -> bool {
        self.raft.is_some()
    }

    fn last_lsn(&self) -> Lsn {
        self.next_lsn.prev()
    }
}

impl Cluster {
    pub(super) fn new(size: u64) -> Self {
        Self::with_options(size, |_| {})
    }

    pub(super) fn with_options(size: u64, change: impl Fn(&mut Options)) -> Self {
        let mut options = Options::default();
        change(&mut options);
        let members: Vec<NodeId> = (1..=size).map(NodeId).collect();
        let mut cluster = Self {
            now: Time::ZERO,
            nodes: BTreeMap::new(),
            network: VecDeque::new(),
            blocked: BTreeSet::new(),
            unread: None,
            journal: String::new(),
            committed: BTreeMap::new(),
            leaders: BTreeMap::new(),
            requests: 0,
            shadows: None,
        };
        for id in 1..=size {
            let setup = Setup {
                cluster_id: 1,
                keys: Keys::default(),
                id: NodeId(id),
                configuration: Configuration::without_addresses(members.clone()),
                data: DataId::BOOTSTRAP,
                incarnation: 0,
                key_is_spent: false,
                seed: id,
                now: Time::ZERO,
                request_timeout: REQUEST_TIMEOUT,
                options: options.clone(),
            };
            cluster.nodes.insert(id, Node::new(setup));
            cluster.restart(id);
        }
        cluster
    }

    /// An idle cluster of `size` servers, led by server 1, with the no-op committed everywhere.
    pub(super) fn led(size: u64) -> Self {
        Self::led_with(size, |_| {})
    }

    pub(super) fn led_with(size: u64, change: impl Fn(&mut Options)) -> Self {
        let mut cluster = Self::with_options(size, change);
        cluster.elect(1);
        cluster
    }

    /// An idle cluster of three, led by server 1, whose steps the simulator's shadows judge. No server may restart.
    pub(super) fn shadowed(change: impl Fn(&mut Options)) -> Self {
        let mut cluster = Self::with_options(3, change);
        cluster.shadows = Some(InvariantChecker::<Raft>::new(&[1, 2, 3].map(NodeId), 3, &[]));
        cluster.elect(1);
        cluster
    }

    pub(super) fn node(&self, id: u64) -> &Node {
        &self.nodes[&id]
    }

    pub(super) fn node_mut(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).expect("a known node")
    }

    pub(super) fn raft(&self, id: u64) -> &Raft {
        self.node(id).raft()
    }

    pub(super) fn raft_mut(&mut self, id: u64) -> &mut Raft {
        self.node_mut(id).raft.as_mut().expect("the node is running")
    }

    pub(super) fn role(&self, id: u64) -> Role {
        self.node(id).status().role
    }

    pub(super) fn commit(&self, id: u64) -> u64 {
        self.raft(id).commit_index().0
    }

    pub(super) fn handle(&mut self, id: u64, input: Input<Message>) {
        let now = self.now;
        let node = self.nodes.get_mut(&id).expect("a known node");
        let Some(raft) = &mut node.raft else { return };
        let mut out = Output::default();
        if let Some(shadows) = &mut self.shadows {
            shadows.handling(NodeId(id), now, &node.setup.options, &input);
        }
        raft.handle(now, input, &mut out);
        if let Some(shadows) = &mut self.shadows {
            shadows.handled(NodeId(id), raft, &out).expect("the shadow accepts the step");
        }
        raft.assert_log_invariants();
        self.carry_out(id, out);
        self.check_between_servers(id);
        if self.node(id).disk_on {
            self.sync(id);
        }
    }

    fn carry_out(&mut self, id: u64, out: Output<Message, Record>) {
        let mut journal = String::new();
        let node = self.node_mut(id);
        for (lsn, record) in out.records {
            assert_eq!(lsn, node.next_lsn, "record numbers have no gaps and are never reused");
            node.next_lsn = lsn.next();
            node.pending.push((lsn, record));
        }
        node.retain_next = node.retain_next.max(out.retain_from.unwrap_or(Lsn::ZERO));
        node.probed |= out.probe;
        for slot in out.committed {
            let last = node.committed.last().map_or_else(|| node.start(), |slot| slot.index);
            assert_eq!(slot.index, last.max(node.start()).next(), "committed has no gaps");
            node.committed.push(slot);
        }
        node.checkpoint = out.checkpoint.or(node.checkpoint);
        for event in &out.trace {
            let _ = writeln!(journal, "n{id}: {}", describe_event(event));
        }
        for (read, point) in &out.reads {
            let _ = match point {
                Ok(index) => writeln!(journal, "n{id}: read {} sees everything up to {index}", read.0),
                Err(rejection) => writeln!(journal, "n{id}: read {} fails: {}", read.0, rejection.reason),
            };
        }
        for (request, rejection) in &out.rejected {
            let _ = writeln!(journal, "n{id}: command {request} fails: {}", rejection.reason);
        }
        node.reads.extend(out.reads);
        node.rejected.extend(out.rejected);
        node.trace.extend(out.trace);
        node.held.extend(out.messages);
        self.journal += &journal;
        self.release(id);
        out.pieces.into_iter().for_each(|request| self.read_piece(id, request));
        out.install.into_iter().for_each(|install| self.store_piece(id, install.piece));
        out.read_records.into_iter().for_each(|request| self.read_records(id, request));
    }

    fn read_records(&mut self, id: u64, RecordRequest { peer, ranges }: RecordRequest) {
        let node = self.node(id);
        let is_wanted = |lsn: &Lsn| *lsn >= node.retained && ranges.iter().any(|range| range.contains(lsn));
        let records =
            node.durable.iter().filter(|(lsn, _)| is_wanted(lsn)).map(|(_, it)| it.to_bytes()).collect();
        self.handle(id, Input::Records(ReadRecords { peer, records }));
    }

    /// Sends the messages whose records are durable.
    fn release(&mut self, id: u64) {
        let node = self.node_mut(id);
        let durable = node.durable.last().map_or(Lsn::ZERO, |(lsn, _)| *lsn);
        let ready: Vec<_> = node.held.extract_if(.., |message| message.after <= durable).collect();
        let running = node.raft.is_some();
        for Outgoing { to, message, .. } in ready {
            if running {
                self.network.push_back(Envelope { from: id, to: to.0, message });
            }
        }
    }

    pub(super) fn read_piece(&mut self, id: u64, request: PieceRequest) {
        if let Some(unread) = &mut self.unread {
            return unread.push(request);
        }
        let newest = self.node(id).snapshot.clone().expect("a snapshot was reported durable");
        let older = self.node(id).older.as_ref().is_some_and(|older| older.index == request.index);
        let data = (older || newest.index == request.index).then(|| Bytes::from(vec![7; 8]));
        let meta = SnapshotMeta { index: request.index, ..newest };
        self.handle(id, Input::Piece(SnapshotPiece { peer: request.to, meta, number: request.number, data }));
    }

    fn store_piece(&mut self, id: u64, piece: SnapshotPiece) {
        let index = piece.meta.index;
        let next = piece.number + 1;
        if next < PIECES {
            return self.handle(id, Input::Install(InstallProgress::Stored { index, next }));
        }
        self.node_mut(id).installed = Some(piece.meta);
        if self.node(id).install_on {
            self.finish_install(id);
        }
    }

    /// Reports that the store has installed the snapshot.
    pub(super) fn finish_install(&mut self, id: u64) {
        let meta = self.node_mut(id).installed.take().expect("a snapshot is complete");
        self.node_mut(id).snapshot = Some(meta.clone());
        self.node_mut(id).committed.clear();
        self.handle(id, Input::Install(InstallProgress::Done(meta)));
    }

    /// Makes everything written so far durable.
    pub(super) fn sync(&mut self, id: u64) {
        let node = self.node_mut(id);
        if node.pending.is_empty() && !std::mem::take(&mut node.probed) {
            return;
        }
        node.probed = false;
        node.durable.append(&mut node.pending);
        node.retained = node.retain_next;
        let last = node.last_lsn();
        self.release(id);
        self.handle(id, Input::Durable(last));
    }

    pub(super) fn finish_checkpoint(&mut self, id: u64) -> Index {
        let index = self.node_mut(id).checkpoint.take().expect("a checkpoint was requested");
        let epoch = self.raft(id).term_at(index).expect("it is in the log");
        let configuration = self.raft(id).configuration_at(index).clone();
        let meta = SnapshotMeta { index, epoch, configuration, digest: Digest::default(), pieces: PIECES };
        self.node_mut(id).snapshot = Some(meta.clone());
        self.handle(id, Input::Saved(meta));
        index
    }

    pub(super) fn crash(&mut self, id: u64) {
        let node = self.node_mut(id);
        node.raft = None;
        node.pending.clear();
        node.probed = false;
        node.retain_next = node.retained;
        node.held.clear();
        node.installed = None;
        node.checkpoint = None;
    }

    /// Simulates restoring an old copy of a server's disk, by keeping only its first `records` records.
    pub(super) fn truncate_disk(&mut self, id: u64, records: usize) {
        self.node_mut(id).durable.truncate(records);
    }

    pub(super) fn restart(&mut self, id: u64) {
        self.crash(id);
        let now = self.now;
        let node = self.node_mut(id);
        node.setup.now = now;
        node.setup.incarnation += 1;
        let retained = node.retained;
        node.durable.retain(|(lsn, _)| *lsn >= retained);
        let next_lsn = node.durable.last().map_or(node.retained.max(Lsn(1)), |(lsn, _)| lsn.next());
        node.next_lsn = next_lsn;
        node.committed.clear();
        let setup = node.copy_setup();
        let recovered = Recovered {
            preview: Box::new(drop),
            snapshot: node.snapshot.clone(),
            snapshot_size: SnapshotSize::default(),
            records: Box::new(node.durable.iter().cloned()),
            next_lsn,
            execute: Box::new(|slot| node.committed.push(slot)),
        };
        node.raft = Some(Raft::recover(setup, recovered).expect("a consistent disk"));
        node.reads.clear();
        node.rejected.clear();
    }

    /// Starts a server with an empty disk: a new one, or one that has lost its data. The server knows no members.
    pub(super) fn join(&mut self, id: u64) {
        self.requests += 1;
        let mut setup = self.node(1).copy_setup();
        setup.id = NodeId(id);
        setup.seed = id;
        setup.data = DataId(self.requests);
        setup.configuration = Configuration::default();
        self.nodes.insert(id, Node::new(setup));
        self.restart(id);
    }

    /// An operator asks a server for a change, after which exactly these members vote.
    pub(super) fn change_voters(&mut self, id: u64, voters: &[u64]) {
        let proposal = self.change_proposal(id, voters);
        self.handle(id, Input::Propose(vec![proposal]));
    }

    /// The proposal with which a client of server `id` asks to make `voters` the only members.
    pub(super) fn change_proposal(&mut self, id: u64, voters: &[u64]) -> Proposal {
        let raft = self.raft(id);
        let base = raft.configuration_at(raft.commit_index()).index;
        let members =
            voters.iter().map(|id| (NodeId(*id), MemberSpec::new(format!("n{id}"), true))).collect();
        let mut command = BytesMut::from([MembershipChange::COMMAND].as_slice());
        MembershipChange::new(base, members).encode(&mut command);
        Proposal { command: command.freeze(), ..self.proposal(id, "") }
    }

    pub(super) fn records(&self, id: u64) -> Vec<Record> {
        self.node(id).durable.iter().map(|(_, record)| record.clone()).collect()
    }

    /// Delivers the oldest message for which `wanted` holds.
    pub(super) fn deliver_if(&mut self, wanted: impl Fn(&Envelope) -> bool) -> bool {
        let Some(position) = self.network.iter().position(wanted) else { return false };
        let envelope = self.network.remove(position).expect("it is there");
        self.deliver(envelope);
        true
    }

    pub(super) fn deliver(&mut self, envelope: Envelope) {
        let Envelope { from, to, message } = envelope;
        if self.blocked.contains(&(from, to)) || self.node(to).raft.is_none() {
            return;
        }
        let checker = self.node(to).raft.as_ref().expect("it runs").checker();
        let line = format!("n{from} -> n{to}: {}\n", describe(&message));
        self.journal += &line;
        let message =
            Checked::new::<Raft>(&checker, NodeId(from), message).expect("own messages pass the check");
        self.handle(to, Input::Message { from: NodeId(from), message });
    }

    /// Delivers a message that no server has sent.
    pub(super) fn inject(&mut self, from: u64, to: u64, term: u64, body: Body) {
        self.deliver(Envelope { from, to, message: Message { term: consensusctl_core::Epoch(term), body } });
    }

    pub(super) fn deliver_kind(&mut self, kind: &str) -> bool {
        self.deliver_if(|envelope| envelope.message.kind() == kind)
    }

    /// Delivers messages until none are in flight.
    pub(super) fn settle(&mut self) {
        let mut budget = 100_000;
        while let Some(envelope) = self.network.pop_front() {
            self.deliver(envelope);
            budget -= 1;
            assert!(budget > 0, "the servers never stop sending");
        }
    }

    /// Removes the oldest message of a link from the network, to deliver it later.
    pub(super) fn take(&mut self, from: u64, to: u64) -> Envelope {
        let position = self.network.iter().position(|envelope| (envelope.from, envelope.to) == (from, to));
        let taken = position.and_then(|position| self.network.remove(position));
        taken.unwrap_or_else(|| panic!("no message is in flight from n{from} to n{to}"))
    }

    pub(super) fn sent(&self, from: u64, to: u64) -> Vec<&Message> {
        let of_pair = self.network.iter().filter(|envelope| (envelope.from, envelope.to) == (from, to));
        of_pair.map(|envelope| &envelope.message).collect()
    }

    pub(super) fn block(&mut self, from: u64, to: u64) {
        self.blocked.insert((from, to));
    }

    pub(super) fn isolate(&mut self, id: u64) {
        for other in self.nodes.keys().copied().filter(|other| *other != id).collect::<Vec<_>>() {
            self.block(id, other);
            self.block(other, id);
        }
    }

    pub(super) fn heal(&mut self) {
        self.blocked.clear();
    }

    /// Advances the time, with all timers and messages that are due.
    pub(super) fn advance(&mut self, millis: u64) {
        let end = self.now + Duration::from_millis(millis);
        self.settle();
        loop {
            let deadlines = self.nodes.iter().filter_map(|(id, node)| {
                let raft = node.raft.as_ref()?;
                Some((raft.deadline()?, *id))
            });
            let Some((at, id)) = deadlines.min().filter(|(at, _)| *at <= end) else { break };
            let before = self.raft(id).deadline();
            self.now = self.now.max(at);
            self.handle(id, Input::Timeout);
            assert!(self.raft(id).deadline() != before, "n{id}: handling a due timeout changes the deadline");
            self.settle();
        }
        self.now = self.now.max(end);
    }

    /// Fires the next timer of one server, and of no other.
    pub(super) fn timeout(&mut self, id: u64) {
        self.now = self.now.max(self.raft(id).deadline().expect("a deadline"));
        self.handle(id, Input::Timeout);
    }

    /// Fires timers of one server until it campaigns.
    pub(super) fn campaign(&mut self, id: u64) {
        let term = self.raft(id).term();
        for _ in 0..100 {
            self.timeout(id);
            if self.role(id) != Role::Follower || self.raft(id).term() > term {
                return;
            }
        }
        panic!("n{id} does not campaign: {:?}", self.node(id).status());
    }

    /// Makes a server the leader, and delivers all messages.
    pub(super) fn elect(&mut self, id: u64) {
        self.settle();
        for _ in 0..10 {
            if self.role(id) == Role::Leader {
                return;
            }
            self.campaign(id);
            self.settle();
        }
        panic!("n{id} was not elected: {:?}", self.node(id).status());
    }

    pub(super) fn proposal(&mut self, id: u64, command: &'static str) -> Proposal {
        self.requests += 1;
        let incarnation = self.node(id).setup.incarnation;
        let name = RequestId { origin: NodeId(id), incarnation, counter: self.requests };
        Proposal { id: name, time: WallTime(0), command: Bytes::from_static(command.as_bytes()) }
    }

    pub(super) fn propose(&mut self, id: u64, command: &'static str) -> RequestId {
        let proposal = self.proposal(id, command);
        let name = proposal.id;
        self.handle(id, Input::Propose(vec![proposal]));
        name
    }

    /// Proposes several commands as one batch.
    pub(super) fn propose_batch(&mut self, id: u64, count: u64) {
        let proposals = (0..count).map(|_| self.proposal(id, "x")).collect();
        self.handle(id, Input::Propose(proposals));
    }

    pub(super) fn read(&mut self, id: u64, read: u64) {
        self.handle(id, Input::Read(vec![ReadId(read)]));
    }

    pub(super) fn storage(&mut self, id: u64, pressure: Pressure) {
        self.handle(id, Input::Storage(pressure));
    }

    /// The commands that a server has committed, in order.
    pub(super) fn commands(&self, id: u64) -> Vec<String> {
        let proposals = self.node(id).committed.iter().flat_map(|slot| &slot.proposals);
        proposals.map(|proposal| String::from_utf8_lossy(&proposal.command).into_owned()).collect()
    }

    /// The terms of a server's entries in memory.
    pub(super) fn terms(&self, id: u64) -> Vec<u64> {
        let raft = self.raft(id);
        (raft.first_index().0..=raft.last_index().0)
            .map(|i| raft.term_at(Index(i)).expect("in the log").0)
            .collect()
    }

    /// Asserts that server `id` agrees with the other servers on each term's leader (election safety, §5.2) and on
    /// committed entries (state machine safety, §5.4.3).
    fn check_between_servers(&mut self, id: u64) {
        let node = &self.nodes[&id];
        let raft = node.raft();
        if raft.status().role == Role::Leader {
            let leader = *self.leaders.entry(raft.term()).or_insert(id);
            assert_eq!(leader, id, "two leaders in term {}", raft.term());
        }
        for slot in node.committed.iter().rev() {
            let ids = slot.proposals.iter().map(|proposal| proposal.id).collect();
            let known = self.committed.entry(slot.index).or_insert((slot.epoch, ids));
            assert_eq!(known.0, slot.epoch, "two entries committed at {}", slot.index);
            if slot.index.0 % 8 == 0 {
                break;
            }
        }
    }
}

impl Node {
    fn new(setup: Setup<Options>) -> Self {
        Self {
            raft: None,
            setup,
            disk_on: true,
            probed: false,
            install_on: true,
            durable: Vec::new(),
            pending: Vec::new(),
            held: Vec::new(),
            next_lsn: Lsn(1),
            retained: Lsn(1),
            retain_next: Lsn(1),
            snapshot: None,
            older: None,
            installed: None,
            checkpoint: None,
            committed: Vec::new(),
            reads: Vec::new(),
            rejected: Vec::new(),
            trace: Vec::new(),
        }
    }

    /// The index of the node's snapshot while `committed` is empty. Zero otherwise, or if there is no snapshot.
    fn start(&self) -> Index {
        if self.committed.is_empty() {
            self.snapshot.as_ref().map_or(Index::ZERO, |meta| meta.index)
        } else {
            Index::ZERO
        }
    }
}

fn describe_event(event: &TraceEvent) -> String {
    match event {
        TraceEvent::Became { role, epoch, why } => format!("{} in term {epoch}: {why}", role.name()),
        TraceEvent::Follows { leader, epoch } => format!("follows n{leader} in term {epoch}"),
        TraceEvent::Ignored { from, kind, why } => format!("ignores {kind} from n{from}: {why}"),
        TraceEvent::Quorum(_) => event.describe("term", "index"),
        TraceEvent::EntriesReplaced { index } => format!("replaced uncommitted entries, at {index}"),
        TraceEvent::Noted { what, index } => format!("{what}, at {index}"),
        TraceEvent::Convicted { .. } => unreachable!("Raft has no convictions"),
    }
}

/// Formats a message as one line of text.
pub(super) fn describe(message: &Message) -> String {
    let what = match &message.body {
        Body::RequestVote(request) => format!(" last={}@{}", request.last_index, request.last_term),
        Body::RequestVoteResponse(response) => {
            format!(" {}", if response.granted { "granted" } else { "refused" })
        }
        Body::AppendEntries(append) => {
            let entries: Vec<_> = append.entries.iter().map(|e| format!("{}@{}", e.index, e.term)).collect();
            format!(
                " prev={}@{} commit={} round={} [{}]",
                append.prev_index,
                append.prev_term,
                append.commit,
                append.round,
                entries.join(" ")
            )
        }
        Body::AppendEntriesResponse(response) => {
            format!(" {} round={}", appended(response.outcome), response.round)
        }
        Body::InstallSnapshot(piece) => {
            format!(
                " {}@{} piece {} of {}",
                piece.meta.index, piece.meta.epoch, piece.number, piece.meta.pieces
            )
        }
        Body::InstallSnapshotResponse(response) => {
            format!(" {} {}", response.index, installed(response.outcome))
        }
        Body::Removed(index) => format!(" not a member since {index}"),
        Body::TimeoutNow => String::new(),
        Body::TermOver(_) => " term over".to_owned(),
        Body::Forward(forward) => {
            format!(" {}", counted(forward.proposals.len() as u64, "proposal", "proposals"))
        }
        Body::ForwardRejected(rejected) => {
            format!(" {}: {}", counted(rejected.ids.len() as u64, "proposal", "proposals"), rejected.reason)
        }
        Body::ReadIndex(request) => format!(" attempt {}", request.attempt.counter),
        Body::ReadIndexResponse(response) => {
            format!(" attempt {} at {}", response.attempt.counter, response.index)
        }
    };
    format!("T{} {}{what}", message.term, message.kind())
}

impl Envelope {
    /// Whether the message is a `RequestVote` or a response to one.
    pub(super) fn message_is_vote(&self) -> bool {
        matches!(
            self.message.body,
            Body::RequestVote(_) | Body::RequestVoteResponse(_) | Body::TermOver(Rpc::RequestVote)
        )
    }
}

impl Cluster {
    /// Makes pending writes durable, unless a snapshot has been installed.
    pub(super) fn sync_unless_installed(&mut self, id: u64) {
        if self.node(id).snapshot.is_none() {
            self.sync(id);
        }
    }
}
