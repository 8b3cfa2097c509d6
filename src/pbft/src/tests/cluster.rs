//! A small cluster in which the test controls messages, disks and clocks. Unlike the simulator, it uses no random
//! choices. It checks the agreement between the replicas, and the promises of each replica, after every step.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::{
    Attack, ByzantineFaults as _, Checked, Committed, Configuration, DataId, Encode as _, Epoch, Index,
    Input, Install, InstallFailure, InstallProgress, Lsn, Message as _, NodeId, Outgoing, Output,
    PieceRequest, Pressure, Proposal, Protocol, ReadId, ReadRecords, RecordRequest, Recovered, Refused,
    Rejection, RequestId, Role, Setup, SnapshotMeta, SnapshotPiece, SnapshotSize, Status, Time, TraceEvent,
    WallTime,
};

use super::promises::Promises;
use super::store::{Store, piece_of};
use crate::message::{Message, Request, Sequence, Signed, View};
use crate::options::Options;
use crate::protocol::Pbft;
use crate::replica::Replica;
use crate::state::record::Record;
use crate::testing::{CLIENT, CLUSTER, Signers};

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_mins(1);

/// The number of pieces of every state in these tests.
pub(super) const PIECES: u32 = 6;

pub(super) struct Cluster {
    pub(super) now: Time,
    pub(super) signers: Signers,
    pub(super) nodes: BTreeMap<u64, Node>,
    /// Messages in flight, oldest first.
    pub(super) network: VecDeque<Envelope>,
    blocked: BTreeSet<(u64, u64)>,
    /// Kinds of messages that are lost.
    lost: BTreeSet<&'static str>,
    /// The messages that the test network drops, as pairs of message kind and receiving replica.
    lost_to: BTreeSet<(&'static str, u64)>,
    /// The answers to the client's requests, by replica.
    pub(super) replies: BTreeMap<RequestId, BTreeMap<u64, Bytes>>,
    /// The ids of the requests in each executed slot, as reported by the first replica to execute it.
    order: BTreeMap<Index, Vec<RequestId>>,
    /// Every checkpointed store state, by digest. In these tests, state transfer pieces refer to an entry here instead
    /// of containing the state.
    states: BTreeMap<consensusctl_core::Digest, Store>,
    requests: u64,
    /// The kind of messages that are held back.
    held_kind: Option<&'static str>,
    held_messages: Vec<Envelope>,
    /// The number of messages delivered so far.
    pub(super) delivered: u64,
    /// The view in the last REPLY.
    last_reply_view: Option<u64>,
}

pub(super) struct Envelope {
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) message: Message,
}

#[expect(clippy::struct_excessive_bools, reason = "tests use each of them as a switch")]
pub(super) struct Node {
    pbft: Option<Pbft>,
    setup: Setup<Options>,
    /// Whether the store reports its results immediately.
    store_on: bool,
    /// The results that the store has not reported yet.
    unreported: Vec<Input<Message>>,
    /// Whether writes become durable immediately.
    pub(super) disk_on: bool,
    /// Whether the replica has requested a health check of its disk.
    probed: bool,
    /// The replica sends wrong pieces of states.
    pub(super) lies: bool,
    /// Whether to act as if the replica had lost its checkpoint states, both in memory and on disk.
    pub(super) forgets: bool,
    durable: Vec<(Lsn, Record)>,
    pending: Vec<(Lsn, Record)>,
    /// Messages that wait for the disk.
    held: Vec<Outgoing<Message>>,
    next_lsn: Lsn,
    retained: Lsn,
    /// The next value of `retained`, once the pending records are durable.
    retain_next: Lsn,
    pub(super) store: Store,
    kept: BTreeMap<Index, Store>,
    pub(super) saved: Option<(SnapshotMeta, Store)>,
    receiving: u32,
    promises: Promises,
    pub(super) answers: Vec<(RequestId, Bytes)>,
    pub(super) rejected: Vec<(RequestId, Rejection)>,
    pub(super) reads: Vec<(ReadId, Result<Index, Rejection>)>,
    pub(super) trace: Vec<TraceEvent>,
}

impl Node {
    fn new(setup: Setup<Options>) -> Self {
        Self {
            pbft: None,
            setup,
            store_on: true,
            unreported: Vec::new(),
            disk_on: true,
            probed: false,
            lies: false,
            forgets: false,
            durable: Vec::new(),
            pending: Vec::new(),
            held: Vec::new(),
            next_lsn: Lsn(1),
            retained: Lsn(1),
            retain_next: Lsn(1),
            store: Store::default(),
            kept: BTreeMap::new(),
            saved: None,
            receiving: 0,
            promises: Promises::default(),
            answers: Vec::new(),
            rejected: Vec::new(),
            reads: Vec::new(),
            trace: Vec::new(),
        }
    }

    /// Returns the total size of the unsynced records in bytes, and the number of messages held back until a sync.
    pub(super) fn waiting(&self) -> (usize, usize) {
        let bytes = self.pending.iter().map(|(_, record)| record.to_bytes().len()).sum();
        (bytes, self.held.len())
    }

    /// The kinds of messages that wait for the disk.
    pub(super) fn held_kinds(&self) -> BTreeSet<&'static str> {
        self.held.iter().map(|outgoing| outgoing.message.kind()).collect()
    }

    /// The number of records in the replica's log.
    pub(super) fn log_length(&self) -> usize {
        self.durable.len()
    }

    /// The size of the records in the replica's log.
    pub(super) fn log_bytes(&self) -> usize {
        self.durable.iter().map(|(_, record)| record.size()).sum()
    }

    pub(super) fn saved_index(&self) -> u64 {
        self.saved.as_ref().map_or(0, |(meta, _)| meta.index.0)
    }

    pub(super) fn traced(&self, text: &str) -> bool {
        self.trace.iter().any(|event| format!("{event:?}").contains(text))
    }
}

/// Reduces the limits, so that a few requests fill the window.
pub(super) fn small(options: &mut Options) {
    options.checkpoint_interval = 4;
    options.window = 8;
    options.max_inflight_batches = 4;
    options.snapshot_log_bytes = 1;
    options.keep_log_bytes = 0;
}

impl Cluster {
    pub(super) fn new(size: u64) -> Self {
        Self::with_options(size, |_| {})
    }

    pub(super) fn with_options(size: u64, change: impl Fn(&mut Options)) -> Self {
        let mut options = Options::default();
        small(&mut options);
        change(&mut options);
        options.validate().unwrap();
        let signers = Signers::new(size);
        let mut cluster = Self {
            now: Time::ZERO,
            nodes: BTreeMap::new(),
            network: VecDeque::new(),
            blocked: BTreeSet::new(),
            lost: BTreeSet::new(),
            lost_to: BTreeSet::new(),
            replies: BTreeMap::new(),
            order: BTreeMap::new(),
            states: BTreeMap::new(),
            requests: 0,
            held_kind: None,
            held_messages: Vec::new(),
            delivered: 0,
            last_reply_view: None,
            signers,
        };
        for id in 1..=size {
            let setup = Setup {
                cluster_id: CLUSTER,
                keys: cluster.signers.keys(id),
                id: NodeId(id),
                configuration: Configuration::without_addresses((1..=size).map(NodeId)),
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
        // All replicas have heard from each other.
        cluster.advance(150);
        cluster
    }

    pub(super) fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    pub(super) fn node(&self, id: u64) -> &Node {
        &self.nodes[&id]
    }

    pub(super) fn node_mut(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).expect("a known node")
    }

    pub(super) fn runs(&self, id: u64) -> bool {
        self.node(id).pbft.is_some()
    }

    pub(super) fn replica(&self, id: u64) -> &Replica {
        self.node(id).pbft.as_ref().expect("the node runs").replica()
    }

    /// Keeps a replica from resigning at the end of its turn.
    pub(super) fn overstay(&mut self, id: u64) {
        self.node_mut(id).pbft.as_mut().unwrap().replica_mut().set_overstays(true);
    }

    pub(super) fn status(&self, id: u64) -> Status {
        self.node(id).pbft.as_ref().expect("the node runs").status()
    }

    pub(super) fn view(&self, id: u64) -> u64 {
        self.status(id).epoch
    }

    pub(super) fn is_active(&self, id: u64) -> bool {
        self.status(id).role != Role::Candidate
    }

    pub(super) fn applied(&self, id: u64) -> u64 {
        self.node(id).store.applied
    }

    /// The number of slots that a replica keeps.
    pub(super) fn slots(&self, id: u64) -> usize {
        self.replica(id).slots().len()
    }

    pub(super) fn detail(&self, id: u64, name: &str) -> u64 {
        self.status(id).details[name]
    }

    /// The commands that a replica has executed, in order.
    pub(super) fn executed(&self, id: u64) -> Vec<String> {
        self.node(id).store.executed.clone()
    }

    /// Asserts that all running replicas have executed exactly these commands.
    pub(super) fn assert_equal(&self, wanted: &[&str]) {
        for id in self.ids().into_iter().filter(|id| self.runs(*id)) {
            assert_eq!(self.executed(id), wanted, "n{id}: {:?}", self.status(id));
        }
    }

    pub(super) fn handle(&mut self, id: u64, input: Input<Message>) {
        let now = self.now;
        let node = self.node_mut(id);
        let Some(pbft) = &mut node.pbft else { return };
        let mut out = Output::default();
        let stored = if let Input::Install(InstallProgress::Stored { index, .. }) = input {
            Some(index)
        } else {
            None
        };
        pbft.handle(now, input, &mut out);
        let barrier = out.barrier;
        let compared = stored.filter(|_| out.stored == Some(consensusctl_core::StoredAction::Compare));
        self.carry_out(id, out);
        if let Some(index) = compared {
            self.handle(id, Input::Install(InstallProgress::Shared { index, parts: "shared".into() }));
        }
        if barrier {
            self.propose(id, "");
        }
        if self.node(id).disk_on {
            self.sync(id);
        }
    }

    fn carry_out(&mut self, id: u64, out: Output<Message, Record>) {
        let node = self.node_mut(id);
        for (lsn, record) in out.records {
            assert_eq!(lsn, node.next_lsn, "record numbers have no gaps and are never reused");
            node.next_lsn = lsn.next();
            node.pending.push((lsn, record));
        }
        node.retain_next = node.retain_next.max(out.retain_from.unwrap_or(Lsn::ZERO));
        node.probed |= out.probe;
        node.held.extend(out.messages);
        node.answers.extend(out.answers);
        node.rejected.extend(out.rejected);
        node.reads.extend(out.reads);
        node.trace.extend(out.trace);
        self.release(id);
        self.execute(id, out.committed);
        if let Some(index) = out.checkpoint {
            self.take_checkpoint(id, index);
        }
        if let Some(release) = out.release {
            self.node_mut(id).kept.retain(|index, _| release.keeps(*index));
        }
        if let Some(index) = out.save {
            self.save(id, index);
        }
        if !out.request_status.is_empty() {
            let store = &self.node(id).store;
            let known = out
                .request_status
                .into_iter()
                .map(|request| (request, store.request_status(request)))
                .collect();
            self.report(id, Input::RequestStatuses(known));
        }
        out.pieces.into_iter().for_each(|request| self.read_piece(id, &request));
        out.install.into_iter().for_each(|install| self.store_piece(id, install));
        out.read_records.into_iter().for_each(|request| self.read_records(id, request));
    }

    fn read_records(&mut self, id: u64, RecordRequest { peer, ranges }: RecordRequest) {
        let wanted =
            self.node(id).durable.iter().filter(|(lsn, _)| ranges.iter().any(|range| range.contains(lsn)));
        let records = wanted.map(|(_, record)| record.to_bytes()).collect();
        self.handle(id, Input::Records(ReadRecords { peer, records }));
    }

    /// Executes slots. All replicas must execute the same requests in the same order.
    fn execute(&mut self, id: u64, slots: Vec<Committed>) {
        let Some(last) = slots.last().map(|slot| slot.index) else { return };
        let mut outcomes = Vec::new();
        for slot in slots {
            let ids: Vec<RequestId> = slot.proposals.iter().map(|proposal| proposal.id).collect();
            let known = self.order.entry(slot.index).or_insert_with(|| ids.clone());
            assert_eq!(*known, ids, "n{id} executes other requests at {}", slot.index);
            outcomes.extend(self.node_mut(id).store.apply(&slot));
        }
        self.report(id, Input::Applied { index: last, outcomes });
    }

    /// Reports a result of the store to the replica, now or when the stores are resumed.
    fn report(&mut self, id: u64, input: Input<Message>) {
        let node = self.node_mut(id);
        if node.store_on {
            self.handle(id, input);
        } else {
            node.unreported.push(input);
        }
    }

    /// Stops all stores: they report no more results.
    pub(super) fn stop_stores(&mut self) {
        self.nodes.values_mut().for_each(|node| node.store_on = false);
    }

    /// Resumes all stores, which report their results.
    pub(super) fn resume_stores(&mut self) {
        for id in self.ids() {
            let node = self.node_mut(id);
            node.store_on = true;
            let unreported = std::mem::take(&mut node.unreported);
            for input in unreported {
                self.handle(id, input);
            }
        }
        self.settle();
    }

    fn take_checkpoint(&mut self, id: u64, index: Index) {
        let state = self.node(id).store.clone();
        if state.applied != index.0 {
            return; // The state has been repaired in the meantime.
        }
        let digest = state.digest();
        self.states.insert(digest, state.clone());
        self.node_mut(id).kept.insert(index, state);
        self.report(id, Input::Checkpointed { index, digest });
    }

    fn save(&mut self, id: u64, index: Index) {
        let configuration = self.node(id).setup.configuration.clone();
        let Some(state) = self.node(id).kept.get(&index).cloned() else { return };
        let meta =
            SnapshotMeta { index, epoch: Epoch::ZERO, configuration, digest: state.digest(), pieces: PIECES };
        self.node_mut(id).saved = Some((meta.clone(), state));
        self.handle(id, Input::Saved(meta));
    }

    fn read_piece(&mut self, id: u64, request: &PieceRequest) {
        let PieceRequest { to, index, number, .. } = *request;
        let node = self.node(id);
        let saved = node.saved.as_ref().filter(|(meta, _)| meta.index == index).map(|(_, state)| state);
        let digest = node.kept.get(&index).or(saved).map(Store::digest).filter(|_| !node.forgets);
        let data =
            digest.map(|digest| if node.lies { Bytes::from("a lie") } else { piece_of(&digest, number) });
        let meta = SnapshotMeta {
            index,
            epoch: Epoch::ZERO,
            configuration: Configuration::default(),
            digest: digest.unwrap_or_default(),
            pieces: if data.is_some() { PIECES } else { 0 },
        };
        self.handle(id, Input::Piece(SnapshotPiece { peer: to, meta, number, data }));
    }

    /// Simulates how node `id` stores a received snapshot piece.
    ///
    /// As in the real snapshot store, piece 0 starts a new transfer, and each piece is verified on arrival.
    fn store_piece(&mut self, id: u64, install: Install) {
        let Install { piece: SnapshotPiece { meta, number, data, .. }, repair } = install;
        let index = meta.index;
        let node = self.node_mut(id);
        if number == 0 {
            node.receiving = 0;
        }
        let right = data == Some(piece_of(&meta.digest, number)) && number == node.receiving;
        let stale = node.saved.as_ref().is_some_and(|(saved, _)| saved.index >= index);
        if !right || stale {
            let cause = if stale { InstallFailure::Local } else { InstallFailure::InvalidState };
            let why = "a stale or wrong piece".to_owned();
            return self.handle(id, Input::Install(InstallProgress::Failed { index, cause, why }));
        }
        node.receiving += 1;
        let next = node.receiving;
        if next < meta.pieces {
            return self.handle(id, Input::Install(InstallProgress::Stored { index, next }));
        }
        let received = self.states[&meta.digest].clone();
        assert_eq!(meta.pieces, PIECES, "the state is complete");
        let node = self.node_mut(id);
        if repair || received.applied > node.store.applied {
            node.store = received.clone();
            node.kept.clear();
        }
        node.saved = Some((meta.clone(), received));
        self.handle(id, Input::Install(InstallProgress::Done(meta)));
    }

    /// Sends the messages whose records are durable.
    fn release(&mut self, id: u64) {
        let node = self.node_mut(id);
        let durable = node.durable.last().map_or(node.retained.prev(), |(lsn, _)| *lsn);
        let ready: Vec<_> = node.held.extract_if(.., |message| message.after <= durable).collect();
        for Outgoing { to, message, .. } in ready {
            self.node_mut(id).promises.check(id, &message);
            self.leave(id, to.0, message);
        }
    }

    fn leave(&mut self, from: u64, to: u64, message: Message) {
        if to != CLIENT {
            self.network.push_back(Envelope { from, to, message });
        } else if let Message::Reply(reply) = message {
            let body = reply.body;
            self.last_reply_view = Some(body.view.0);
            for (counter, result) in body.results {
                let id = RequestId { origin: body.client, incarnation: body.incarnation, counter };
                let answer = result.answer().expect("this store never drops an answer").clone();
                let before = self.replies.entry(id).or_default().insert(from, answer.clone());
                assert!(before.is_none_or(|before| before == answer), "n{from} gives two answers to {id}");
            }
        }
    }

    /// Makes all written records durable.
    pub(super) fn sync(&mut self, id: u64) {
        let node = self.node_mut(id);
        if node.pending.is_empty() && !std::mem::take(&mut node.probed) {
            return;
        }
        node.probed = false;
        for (_, record) in &node.pending {
            node.promises.note(record);
        }
        node.durable.append(&mut node.pending);
        node.retained = node.retain_next;
        let retained = node.retained;
        let last = node.next_lsn.prev();
        node.durable.retain(|(lsn, _)| *lsn >= retained);
        self.release(id);
        self.handle(id, Input::Durable(last));
    }

    /// Makes replica `id` run the attack with this label, or makes the replica honest.
    pub(super) fn set_attack(&mut self, id: u64, label: Option<&str>) {
        let attack = label.map(|label| Attack::from_label(label, 1));
        self.node_mut(id).pbft.as_mut().unwrap().set_attack(attack, |_| false).unwrap();
    }

    pub(super) fn crash(&mut self, id: u64) {
        let node = self.node_mut(id);
        node.pbft = None;
        node.next_lsn = node.pending.first().map_or(node.next_lsn, |(lsn, _)| *lsn);
        node.pending.clear();
        node.probed = false;
        node.retain_next = node.retained;
        node.held.clear();
        node.kept.clear();
        node.store_on = true;
        node.unreported = Vec::new();
        node.receiving = 0;
        node.store = node.saved.as_ref().map_or_default(|(_, state)| state.clone());
    }

    pub(super) fn restart(&mut self, id: u64) {
        self.crash(id);
        let now = self.now;
        let node = self.node_mut(id);
        node.setup.now = now;
        node.setup.incarnation += 1;
        let recovered = Recovered {
            preview: Box::new(drop),
            snapshot: node.saved.as_ref().map(|(meta, _)| meta.clone()),
            snapshot_size: SnapshotSize::default(),
            records: Box::new(node.durable.iter().cloned()),
            next_lsn: node.next_lsn,
            execute: Box::new(|slot| drop(node.store.apply(&slot))),
        };
        node.pbft = Some(Pbft::recover(node.setup.clone(), recovered).expect("a consistent disk"));
        node.answers.clear();
        node.trace.clear();
    }

    pub(super) fn deliver(&mut self, envelope: Envelope) {
        if self.held_kind == Some(envelope.message.kind()) {
            return self.held_messages.push(envelope);
        }
        let Envelope { from, to, message } = envelope;
        let lost = self.blocked.contains(&(from, to)) || self.lost.contains(message.kind());
        let lost = lost || self.lost_to.contains(&(message.kind(), to));
        self.delivered += 1;
        let Some(node) = self.nodes.get(&to).filter(|node| node.pbft.is_some() && !lost) else { return };
        let Some(pbft) = &node.pbft else { return };
        let message = Checked::new::<Pbft>(&pbft.checker(), NodeId(from), message)
            .expect("all messages of honest replicas are valid");
        self.handle(to, Input::Message { from: NodeId(from), message });
    }

    /// Delivers the oldest message that matches `wanted`. Returns whether there was one.
    pub(super) fn deliver_if(&mut self, wanted: impl Fn(&Envelope) -> bool) -> bool {
        let Some(position) = self.network.iter().position(wanted) else { return false };
        let envelope = self.network.remove(position).expect("a position in the list");
        self.deliver(envelope);
        true
    }

    /// Delivers all messages of these kinds, including those that are sent as a result.
    pub(super) fn deliver_kinds(&mut self, kinds: &[&str]) {
        while self.deliver_if(|envelope| kinds.contains(&envelope.message.kind())) {}
    }

    /// Drops all messages in flight that match `lost`.
    pub(super) fn lose(&mut self, lost: impl Fn(&Envelope) -> bool) {
        self.network.retain(|envelope| !lost(envelope));
    }

    /// Delivers messages until none are in flight.
    pub(super) fn settle(&mut self) {
        let mut budget = 200_000;
        loop {
            while let Some(envelope) = self.network.pop_front() {
                self.deliver(envelope);
                budget -= 1;
                if budget == 0 {
                    let about = |envelope: &Envelope| (envelope.from, envelope.to, envelope.message.clone());
                    let next: Vec<_> = self.network.iter().take(6).map(about).collect();
                    panic!("the replicas never stop sending messages: {next:?}");
                }
            }
            // Timers that are already due, for example to hand out more slots after a checkpoint.
            let due: Vec<u64> = self.ids().into_iter().filter(|id| self.is_due(*id)).collect();
            if due.is_empty() {
                return;
            }
            for id in due {
                self.handle(id, Input::Timeout);
            }
            budget -= 1;
            assert!(budget > 0, "the replicas' timers never stop firing");
        }
    }

    fn is_due(&self, id: u64) -> bool {
        let deadline = self.node(id).pbft.as_ref().and_then(Pbft::deadline);
        deadline.is_some_and(|at| at <= self.now)
    }

    /// Lets time pass. Timers fire when they are due, and messages are delivered.
    pub(super) fn advance(&mut self, millis: u64) {
        let end = self.now + Duration::from_millis(millis);
        self.settle();
        loop {
            let deadlines = self.nodes.values().filter_map(|node| node.pbft.as_ref()?.deadline());
            let Some(at) = deadlines.min().filter(|at| *at <= end) else { break };
            self.now = self.now.max(at);
            self.settle();
        }
        self.now = end;
    }

    /// Lets time pass while everything is paused: no timers fire.
    pub(super) fn pause(&mut self, millis: u64) {
        self.now = self.now + Duration::from_millis(millis);
    }

    /// Lets time pass until `done` returns true. Panics after a minute.
    pub(super) fn wait_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        for _ in 0..1200 {
            if done(self) {
                return;
            }
            self.advance(50);
        }
        let statuses: Vec<_> = self.ids().into_iter().filter(|id| self.runs(*id)).collect();
        let statuses: Vec<_> = statuses.into_iter().map(|id| (id, self.status(id))).collect();
        panic!("timed out waiting for {what}: {statuses:#?}");
    }

    /// Lets time pass until all running replicas have executed these commands.
    pub(super) fn wait_executed(&mut self, wanted: &[&str]) {
        self.wait_until(&format!("the execution of {wanted:?}"), |cluster| {
            cluster
                .ids()
                .into_iter()
                .all(|id| !cluster.runs(id) || cluster.executed(id).len() >= wanted.len())
        });
        self.assert_equal(wanted);
    }

    pub(super) fn block(&mut self, from: u64, to: u64) {
        self.blocked.insert((from, to));
    }

    pub(super) fn isolate(&mut self, id: u64) {
        for other in self.ids().into_iter().filter(|other| *other != id) {
            self.block(id, other);
            self.block(other, id);
        }
    }

    /// From now on, messages of this kind are lost.
    pub(super) fn lose_kind(&mut self, kind: &'static str) {
        self.lost.insert(kind);
    }

    /// From now on, messages of this kind to `id` are lost.
    pub(super) fn block_kind(&mut self, kind: &'static str, id: u64) {
        self.lost_to.insert((kind, id));
    }

    /// Messages of this kind reach all replicas again.
    pub(super) fn unblock_kind(&mut self, kind: &'static str) {
        self.lost_to.retain(|(lost, _)| *lost != kind);
    }

    pub(super) fn heal(&mut self) {
        self.blocked.clear();
        self.lost.clear();
        self.lost_to.clear();
    }

    pub(super) fn storage(&mut self, id: u64, pressure: Pressure) {
        self.handle(id, Input::Storage(pressure));
    }

    /// Proposes `command` at replica `id`, and returns the id of the new request.
    pub(super) fn propose(&mut self, id: u64, command: &str) -> RequestId {
        self.requests += 1;
        let incarnation = self.node(id).setup.incarnation;
        let request = RequestId { origin: NodeId(id), incarnation, counter: self.requests };
        let command = Bytes::from(command.to_owned());
        let proposal = Proposal { id: request, time: WallTime(0), command };
        self.handle(id, Input::Propose(vec![proposal]));
        request
    }

    /// A signed request of the client, which the test must send.
    pub(super) fn sign(&self, counter: u64, command: &str) -> Signed<Request> {
        let commands = vec![(counter, Bytes::from(command.to_owned()))];
        let body = Request { client: NodeId(CLIENT), incarnation: 1, time: WallTime(0), commands };
        self.signers.signer(CLIENT).sign(body)
    }

    /// The client sends a request to a replica.
    pub(super) fn send(&mut self, to: u64, request: &Signed<Request>) {
        self.deliver(Envelope { from: CLIENT, to, message: Message::Request(request.clone()) });
    }

    /// The client sends a request to all replicas.
    pub(super) fn send_to_all(&mut self, request: &Signed<Request>) {
        self.ids().into_iter().for_each(|id| self.send(id, request));
    }

    /// The client sends a command to the primary of view 0, and all messages are delivered.
    pub(super) fn put(&mut self, counter: u64, command: &str) {
        let request = self.sign(counter, command);
        self.send(1, &request);
        self.settle();
    }

    /// All replicas execute the client's command, but no CHECKPOINT reaches replica `id`.
    pub(super) fn put_without_checkpoints_to(&mut self, id: u64, counter: u64, command: &str) {
        let request = self.sign(counter, command);
        self.send(1, &request);
        let withheld =
            |envelope: &Envelope| envelope.to == id && matches!(envelope.message, Message::Checkpoint(_));
        while self.deliver_if(|envelope| !withheld(envelope)) {}
    }

    /// The number of replicas that have answered the client's command, all with the same answer.
    pub(super) fn answered(&self, counter: u64) -> usize {
        let id = RequestId { origin: NodeId(CLIENT), incarnation: 1, counter };
        let Some(answers) = self.replies.get(&id) else { return 0 };
        let first = answers.values().next().expect("at least one answer");
        assert!(answers.values().all(|answer| answer == first), "{id} has different answers: {answers:?}");
        answers.len()
    }

    /// Delivers `message` to replica `to` as if `from` had sent it. Tests use this for Byzantine or replayed messages.
    pub(super) fn inject(&mut self, from: u64, to: u64, message: Message) {
        self.deliver(Envelope { from, to, message });
    }

    /// Why the checker of replica `to` refuses a message, if it does.
    pub(super) fn refusal(&self, to: u64, from: u64, message: Message) -> Option<&'static str> {
        self.check(to, from, message).err().map(|refused| refused.why)
    }

    /// Passes a message through the checker of replica `to`, without delivering the message.
    pub(super) fn check(&self, to: u64, from: u64, message: Message) -> Result<Checked<Message>, Refused> {
        let checker = self.node(to).pbft.as_ref().expect("the node runs").checker();
        Checked::new::<Pbft>(&checker, NodeId(from), message)
    }

    /// The records in the log of a replica.
    pub(super) fn durable_records(&self, id: u64) -> impl Iterator<Item = &Record> {
        self.node(id).durable.iter().map(|(_, record)| record)
    }
}

pub(super) fn view(number: u64) -> View {
    View(number)
}

pub(super) fn sequence(number: u64) -> Sequence {
    Sequence(number)
}

impl Cluster {
    /// The view in a replica's answer to a request.
    pub(super) fn reply_view(&mut self, id: u64, request: &Signed<Request>) -> Option<u64> {
        self.last_reply_view = None;
        self.send(id, request);
        self.last_reply_view
    }
}

/// Methods that let a test control the order in which messages are delivered.
impl Cluster {
    /// Lets time pass. Timers fire, but no messages are delivered.
    pub(super) fn tick(&mut self, millis: u64) {
        self.now = self.now + Duration::from_millis(millis);
        for id in self.ids() {
            for _ in 0..3 {
                if self.is_due(id) {
                    self.handle(id, Input::Timeout);
                }
            }
        }
    }

    /// Holds back messages of this kind until [`deliver_held`](Self::deliver_held).
    pub(super) fn hold(&mut self, kind: &'static str) {
        self.held_kind = Some(kind);
    }

    /// Delivers only the first message that is held back.
    pub(super) fn deliver_one_held(&mut self) {
        let kind = self.held_kind.take();
        if !self.held_messages.is_empty() {
            let envelope = self.held_messages.remove(0);
            self.deliver(envelope);
        }
        self.held_kind = kind;
    }

    /// Delivers the messages that are held back, except for those to `id`, which are lost.
    pub(super) fn deliver_held_except_to(&mut self, id: u64) {
        let kind = self.held_kind.take();
        for envelope in std::mem::take(&mut self.held_messages) {
            if envelope.to != id {
                self.deliver(envelope);
            }
        }
        self.held_kind = kind;
        self.settle();
    }

    /// Stops holding back messages, and drops those that were held back.
    pub(super) fn stop_holding(&mut self) {
        self.held_kind = None;
        self.held_messages.clear();
    }

    /// Stops holding back messages, and delivers those that were held back.
    pub(super) fn stop_holding_and_deliver(&mut self) {
        self.held_kind = None;
        for envelope in std::mem::take(&mut self.held_messages) {
            self.deliver(envelope);
        }
    }

    /// Tells replica `id` that `count` messages from replica `from` failed validation.
    pub(super) fn refuse(&mut self, id: u64, from: u64, count: u64) {
        let now = self.now;
        let pbft = self.node_mut(id).pbft.as_mut().expect("the node runs");
        pbft.note_refused(now, NodeId(from), count);
    }

    /// Advances time by `millis` milliseconds, delivering each held-back message with a delay of `late` milliseconds.
    pub(super) fn advance_with_late_messages(&mut self, millis: u64, late: u64) {
        let mut under_way = VecDeque::new();
        for now in (0..millis).step_by(100) {
            self.advance(100);
            let held = std::mem::take(&mut self.held_messages);
            under_way.extend(held.into_iter().map(|envelope| (now + late, envelope)));
            let kind = self.held_kind.take();
            while let Some((_, envelope)) = under_way.pop_front_if(|(due, _)| *due <= now) {
                self.deliver(envelope);
            }
            self.held_kind = kind;
        }
    }

    /// Delivers the messages that are held back, in reverse order.
    pub(super) fn deliver_held(&mut self) {
        let kind = self.held_kind.take();
        for envelope in std::mem::take(&mut self.held_messages).into_iter().rev() {
            self.deliver(envelope);
        }
        self.held_kind = kind;
    }
}
