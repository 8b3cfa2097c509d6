//! Checks what a replica sends to peers that lag: its STATUS, proofs, COMMITs, batches, and pieces of states.

use std::collections::BTreeSet;
use std::time::Duration;

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::transport::Lane;
use consensusctl_core::{Decode as _, Input, Lsn, NodeId, PieceRequest, ReadRecords, Time, VecMap, probe};

use super::facts::{Facts, REPEAT_INTERVALS, Standing};
use super::log::Content;
use crate::describe;
use crate::message::{Batch, FetchBatch, FetchState, Message, Sequence, State, Status, lanes};
use crate::state::context::Out;
use crate::state::record::Record;

/// How many batches a peer may fetch in one status interval.
const BATCHES_PER_INTERVAL: usize = 128;
/// How often in one status interval a peer must be told that a state is gone.
const REFUSALS_PER_INTERVAL: usize = 4;
/// How many reads of the log may be in progress for one peer.
const READS_AT_ONCE: usize = 128;
/// How many reads of pieces may be in progress for one peer.
const PIECES_AT_ONCE: usize = 8;
/// For how many status intervals a peer that is stuck may be sent no COMMITs.
const STUCK_INTERVALS: u64 = 16;
/// How many slots a peer is sent at least when it gets stuck, unless the window is smaller.
const FIRST_HELP_SLOTS: u64 = 16;
/// How many of the shortest pauses between two copies fit into the measured timeout: two steps into eight.
const REPEATS_PER_TIMEOUT: u32 = 4;
/// How far beyond its last committed slot a peer is sent slots, unless the window is smaller.
pub(crate) const SLOTS_AT_ONCE: u64 = 64;
/// For how many keys of one peer reads may be in progress. A peer that gets a new key starts with fresh limits, while
/// the reads for its old key continue.
const KEYS_PER_PEER: usize = 2;

/// What the peers of one replica have asked for.
#[derive(Debug, Default)]
pub(super) struct Serving {
    peers: VecMap<NodeId, Demand>,
    /// The peer that the current input is about.
    peer: NodeId,
    /// What the current input entitles `peer` to.
    debts: Vec<Debt>,
    /// What the current input may make the replica look up.
    lookup: Option<Lookup>,
}

#[derive(Debug, Default)]
struct Demand {
    /// The number of batches that the peer has requested in this status interval.
    batches: usize,
    /// The number of missing states that the peer has requested in this status interval.
    refusals: usize,
    /// The number of reads of the log that are in progress for the peer.
    reads: usize,
    /// The number of reads of pieces that are in progress for the peer.
    pieces: usize,
    last_status: Option<Time>,
    /// The highest slot that the peer has reported as committed.
    furthest: Sequence,
    stuck: Option<Stuck>,
    /// When the peer was last sent a proof on each lane.
    proofs: VecMap<Lane, Time>,
    /// The batches and pieces that the peer has requested, by lane, slot and number.
    requested: BTreeSet<(usize, Sequence, u32)>,
}

/// A peer keeps reporting the slot `at`, and the replica is able to send the next slot.
#[derive(Clone, Copy, Debug)]
struct Stuck {
    at: Sequence,
    /// When the peer got stuck, or was last helped.
    since: Time,
    /// Whether the replica may have helped before, and so may have backed off.
    was_helped: bool,
}

#[derive(Clone, Copy, Debug)]
enum Lookup {
    Batch(FetchBatch),
    /// The COMMITs that directly follow a slot.
    CommitsAfter(Sequence),
    /// COMMITs within the window after a slot. The first slots of that window may be under way.
    CommitsAhead(Sequence),
    Piece,
}

/// Something that a replica must send to a peer in the current step, or must begin to read for that peer.
#[derive(Debug)]
enum Debt {
    Message(Box<Message>),
    Piece(PieceRequest),
    Batch(Sequence),
    Commits(Sequence),
    Stable,
    NewView,
    Successors,
    Evidence,
    /// A copy that is owed after the given silence, unless the measured step calls for a longer pause. The current
    /// input may still change the step.
    Repeat(Box<Self>, Duration),
}

impl Debt {
    fn is_paid(&self, facts: &Facts, peer: NodeId, out: &Out) -> bool {
        let mut sent = out.messages.iter().filter(|sent| sent.to == peer).map(|sent| &sent.message);
        match self {
            Self::Message(owed) => sent.any(|message| *message == **owed),
            Self::Piece(request) => out.pieces.contains(request),
            Self::Batch(at) => {
                records_read(out).next().is_some()
                    || sent
                        .any(|message| matches!(message, Message::Batch { sequence, .. } if sequence == at))
            }
            Self::Commits(at) => {
                records_read(out).any(|lsn| facts.log.content(lsn) == Some(Content::Commits(*at)))
                    || sent.any(
                        |message| matches!(message, Message::Commit(commit) if commit.body.sequence == *at),
                    )
            }
            Self::Repeat(debt, silence) => {
                *silence < facts.least_timeout / REPEATS_PER_TIMEOUT || debt.is_paid(facts, peer, out)
            }
            Self::Stable => sent.any(|message| matches!(message, Message::Stable(_))),
            Self::NewView => sent.any(|message| matches!(message, Message::NewView(_))),
            Self::Successors => sent.any(|message| matches!(message, Message::Successors(_))),
            Self::Evidence => sent.any(|message| matches!(message, Message::Evidence(_))),
        }
    }

    fn describe(&self) -> String {
        match self {
            Self::Message(message) => describe::message(message),
            Self::Piece(request) => {
                format!("the missing parts of piece {} of the state at {}", request.number, request.index)
            }
            Self::Repeat(debt, _) => debt.describe(),
            other => format!("{other:?}"),
        }
    }
}

fn records_read(out: &Out) -> impl Iterator<Item = Lsn> + '_ {
    let ranges = out.read_records.iter().flat_map(|request| &request.ranges);
    ranges.flat_map(|range| range.start().0..=range.end().0).map(Lsn)
}

impl Serving {
    pub(super) fn before(&mut self, facts: &Facts, input: &Input<Message>) {
        match input {
            Input::Message { from, message } if facts.is_peer(*from) => {
                self.peer = *from;
                match message.get() {
                    Message::Status(signed) => self.note_status(facts, &signed.body),
                    Message::FetchBatch(fetch) => self.note_fetch_batch(facts, *fetch),
                    Message::FetchState(fetch) => self.note_fetch_state(facts, fetch),
                    _ => {}
                }
            }
            Input::Records(read) => self.note_records(read),
            Input::Piece(piece) => {
                self.peer = piece.peer;
                let demand = self.demand();
                demand.pieces = demand.pieces.saturating_sub(1);
                let sequence = piece.meta.index.into();
                probe!(Trigger, "a replica serves a piece of a state", if piece.data.is_some());
                self.owe(Message::State(State {
                    sequence,
                    pieces: piece.meta.pieces,
                    number: piece.number,
                    data: piece.data.clone(),
                }));
            }
            _ => {}
        }
    }

    fn demand(&mut self) -> &mut Demand {
        self.peers.entry(self.peer).or_default()
    }

    fn owe(&mut self, message: Message) {
        self.debts.push(Debt::Message(Box::new(message)));
    }

    /// Notes a request. Returns whether the answer to an equal request may still be queued.
    fn may_be_queued(&mut self, facts: &Facts, lane: usize, sequence: Sequence, number: u32) -> bool {
        let is_new = self.demand().requested.insert((lane, sequence, number));
        !is_new && facts.now < facts.queued_until(self.peer, Lane::Response(lane))
    }

    fn note_status(&mut self, facts: &Facts, status: &Status) {
        self.owe_commits(facts, status);
        let last_status = self.demand().last_status.replace(facts.now);
        if last_status.is_none_or(|last| facts.now.since(last) >= facts.intervals(1) / 2) {
            self.owe_proofs(facts, status);
        }
    }

    fn owe_commits(&mut self, facts: &Facts, status: &Status) {
        let at = status.committed;
        let demand = self.peers.entry(self.peer).or_default();
        let may_read = demand.reads < READS_AT_ONCE && status.fetching == Sequence::ZERO;
        // With a quorum of one or two, the only COMMITs of a slot may be those that the peer itself has signed.
        let has_commits = facts.members().thresholds().quorum > 2 && at >= facts.members().index;
        let can_help =
            may_read && has_commits && at < facts.current.executed && facts.log.can_serve(at.next());
        let Some(stuck) = demand.stuck.filter(|stuck| can_help && stuck.at == at) else {
            demand.stuck =
                can_help.then_some(Stuck { at, since: facts.now, was_helped: at <= demand.furthest });
            demand.furthest = demand.furthest.max(at);
            self.lookup = Some(Lookup::CommitsAhead(at));
            return;
        };
        self.lookup = Some(Lookup::CommitsAfter(at));
        let longest = facts.intervals(STUCK_INTERVALS);
        let round_trips = facts.paths.to(self.peer).round_trip().longest.saturating_mul(2);
        let pause = if stuck.was_helped { longest } else { round_trips.clamp(facts.intervals(1), longest) };
        let silent_since = stuck.since.max(facts.queued_until(self.peer, Lane::Request(lanes::COMMIT)));
        if silent_since + pause <= facts.now {
            let count = if stuck.was_helped { 1 } else { FIRST_HELP_SLOTS.min(facts.options.window) };
            let missed = (at.0 + 1..=facts.current.executed.0.min(at.0 + count)).map(Sequence);
            for slot in missed.take_while(|slot| facts.log.can_serve(*slot)) {
                self.debts.push(Debt::Repeat(Box::new(Debt::Commits(slot)), facts.now.since(silent_since)));
            }
        }
    }

    /// Demands a proof, unless an earlier proof on its `lane` may still be under way.
    fn owe_proof(&mut self, facts: &Facts, proof: Debt, lane: Lane) {
        let queued_until = facts.queued_until(self.peer, lane);
        if let Some(sent) = self.demand().proofs.get(&lane).copied() {
            let silence = facts.now.since(queued_until.max(sent));
            if silence >= facts.intervals(REPEAT_INTERVALS) {
                self.debts.push(Debt::Repeat(Box::new(proof), silence));
            }
        } else if queued_until <= facts.now {
            self.debts.push(proof);
        }
    }

    /// Notes the proofs and COMMITs in `out`, after which the replica may pause.
    fn note_help(&mut self, facts: &Facts, out: &Out) {
        for sent in &out.messages {
            if matches!(
                sent.message,
                Message::Stable(_) | Message::NewView(_) | Message::Successors(_) | Message::Evidence(_)
            ) {
                self.peers.entry(sent.to).or_default().proofs.insert(lanes::of(&sent.message), facts.now);
            }
        }
        if let Some(Lookup::CommitsAfter(at)) = self.lookup
            && Debt::Commits(at.next()).is_paid(facts, self.peer, out)
        {
            self.demand().stuck = Some(Stuck { at, since: facts.now, was_helped: true });
        }
        if facts.has_reconfigured() {
            self.peers.values_mut().for_each(|demand| demand.stuck = None);
        }
    }

    fn owe_proofs(&mut self, facts: &Facts, status: &Status) {
        let Standing { view, is_changing, stable, .. } = facts.current;
        if status.stable < stable {
            self.owe_proof(facts, Debt::Stable, Lane::Response(lanes::CHECKPOINT));
        }
        let lacks_view = status.view < view || status.view == view && !status.active;
        if lacks_view && !is_changing && view.number() > 0 && facts.log.is_synced() {
            self.owe_proof(facts, Debt::NewView, Lane::Request(lanes::NEW_VIEW));
        }
        let primary = facts.members().primary(status.view);
        if status.view.config_index() < facts.members().index {
            self.owe_proof(facts, Debt::Successors, Lane::Request(lanes::MEMBERS));
        } else if primary != self.peer && facts.rejects(primary) {
            self.owe_proof(facts, Debt::Evidence, Lane::Request(lanes::EVIDENCE));
        }
    }

    fn note_fetch_batch(&mut self, facts: &Facts, fetch: FetchBatch) {
        self.lookup = Some(Lookup::Batch(fetch));
        let FetchBatch { sequence, digest } = fetch;
        let may_be_queued = self.may_be_queued(facts, lanes::FETCH_BATCH, sequence, 0);
        let demand = self.demand();
        demand.batches += 1;
        let slot = facts.log.written.slot(sequence);
        let has_voted = slot.accepted.into_iter().chain(slot.prepared).any(|(_, voted)| voted == digest);
        let is_in_memory = has_voted && sequence > facts.current.stable;
        let is_on_disk =
            slot.decided == Some(digest) && facts.log.can_serve(sequence) && demand.reads < READS_AT_ONCE;
        if demand.batches <= BATCHES_PER_INTERVAL
            && !may_be_queued
            && (is_in_memory || is_on_disk)
            && digest != Batch::default().digest()
        {
            self.debts.push(Debt::Batch(sequence));
        }
    }

    fn note_fetch_state(&mut self, facts: &Facts, fetch: &FetchState) {
        let FetchState { sequence, number, ref shared } = *fetch;
        let is_in_memory = facts.states.contains_key(&sequence);
        if is_in_memory || sequence == facts.saved {
            probe!("a state is served from the snapshot on disk", if !is_in_memory);
            self.lookup = Some(Lookup::Piece);
            if !self.may_be_queued(facts, lanes::FETCH_STATE, sequence, number)
                && self.demand().pieces < PIECES_AT_ONCE
            {
                let request =
                    PieceRequest { to: self.peer, index: sequence.into(), number, shared: shared.clone() };
                self.debts.push(Debt::Piece(request));
            }
        } else {
            self.demand().refusals += 1;
            if self.demand().refusals <= REFUSALS_PER_INTERVAL {
                self.owe(Message::State(State { sequence, pieces: 0, number, data: None }));
            }
        }
    }

    fn note_records(&mut self, read: &ReadRecords) {
        self.peer = read.peer;
        let demand = self.demand();
        demand.reads = demand.reads.saturating_sub(1);
        probe!(Rare, "a read of the log for a replica finds nothing", if read.records.is_empty());
        for record in read.records.iter().cloned().flat_map(Record::from_bytes) {
            match record {
                Record::Decision { commits, .. } => {
                    for commit in commits {
                        self.owe(Message::Commit(commit));
                    }
                }
                Record::PrePrepare { pre_prepare, batch: Some(batch) } => {
                    self.owe(Message::Batch { sequence: pre_prepare.body.sequence, batch });
                }
                Record::Committed { sequence, batch: Some(batch), .. } => {
                    probe!(Rare, "a batch that its sender never accepted is read from disk");
                    self.owe(Message::Batch { sequence, batch });
                }
                _ => {}
            }
        }
    }

    pub(super) fn after(&mut self, facts: &Facts, out: &Out) -> CheckResult {
        let peer = self.peer;
        while let Some(debt) = self.debts.pop() {
            ensure!(
                facts,
                debt.is_paid(facts, peer, out),
                "peers-are-served",
                "does not send node {peer} {}",
                debt.describe()
            );
        }
        self.note_help(facts, out);
        let lookup = self.lookup.take();
        check_records_read(facts, lookup, out)?;
        for request in &out.read_records {
            ensure!(
                facts,
                request.peer == peer,
                "peers-are-served",
                "reads its log for node {} instead of {peer}",
                request.peer
            );
            self.demand().reads += 1;
            ensure!(
                facts,
                self.demand().reads <= KEYS_PER_PEER * READS_AT_ONCE,
                "queues-bounded",
                "reads too many records for node {peer}"
            );
        }
        for request in &out.pieces {
            ensure!(
                facts,
                matches!(lookup, Some(Lookup::Piece)),
                "peers-are-served",
                "serves the state at {}, which is wrong, gone or not requested by a member",
                request.index
            );
            self.demand().pieces += 1;
            ensure!(
                facts,
                self.demand().pieces <= KEYS_PER_PEER * PIECES_AT_ONCE,
                "queues-bounded",
                "reads too many pieces for node {peer}"
            );
        }
        if facts.is_tick {
            for demand in self.peers.values_mut() {
                demand.batches = 0;
                demand.refusals = 0;
            }
        }
        check_messages(facts, lookup, out)
    }
}

/// Checks that each record that the replica reads back is durable, and holds what the peer lacks.
fn check_records_read(facts: &Facts, lookup: Option<Lookup>, out: &Out) -> CheckResult {
    for (lsn, count) in records_read(out).zip(1_u64..) {
        let found = facts.log.content(lsn);
        let wanted = match lookup {
            Some(Lookup::Batch(FetchBatch { sequence, .. })) => {
                let slot = facts.log.written.slot(sequence);
                let has_displaced = slot.accepted.is_some_and(|(_, digest)| Some(digest) != slot.decided);
                probe!(Rare, "a batch that has displaced another is read from disk", if has_displaced);
                slot.decided.map(|digest| Content::Batch(sequence, digest))
            }
            Some(Lookup::CommitsAfter(committed)) => Some(Content::Commits(Sequence(committed.0 + count))),
            Some(Lookup::CommitsAhead(committed)) => {
                let window = committed.0 + count..=committed.0 + SLOTS_AT_ONCE.min(facts.options.window);
                match found {
                    Some(Content::Commits(at)) if window.contains(&at.0) => Some(Content::Commits(at)),
                    _ => Some(Content::Commits(Sequence(committed.0 + count))),
                }
            }
            Some(Lookup::Piece) | None => None,
        };
        let is_wanted = if found.is_some() { found == wanted } else { facts.log.is_copy };
        ensure!(
            facts,
            is_wanted && lsn <= facts.log.durable,
            "log-serves-what-was-decided",
            "reads record {lsn} with {found:?}, but needs {wanted:?} from the durable records up to {}",
            facts.log.durable
        );
    }
    Ok(())
}

/// Checks the STATUS messages in `out`, and the batch that the replica sends from its memory.
fn check_messages(facts: &Facts, lookup: Option<Lookup>, out: &Out) -> CheckResult {
    let Facts { earlier, current, .. } = facts;
    let mut statuses = 0;
    for sent in &out.messages {
        match (&sent.message, lookup) {
            (Message::Batch { batch, .. }, Some(Lookup::Batch(fetch))) => {
                ensure!(
                    facts,
                    batch.digest() == fetch.digest,
                    "peers-are-served",
                    "answers {fetch:?} with another batch"
                );
            }
            (Message::Status(signed), _) => {
                statuses += 1;
                let status = &signed.body;
                let is_true = (earlier.view..=current.view).contains(&status.view)
                    && (earlier.stable..=current.stable).contains(&status.stable)
                    && ((earlier.executed..=current.executed).contains(&status.committed)
                        || earlier.diverged.is_some());
                ensure!(
                    facts,
                    is_true,
                    "statuses-are-true",
                    "sends {status:?}, which does not match {current:?}"
                );
            }
            _ => {}
        }
    }
    let is_free = |peer: &NodeId| facts.queued_until(*peer, Lane::Request(lanes::STATUS)) <= facts.now;
    let is_due = facts.is_tick && facts.is_member() && facts.log.is_synced();
    ensure!(
        facts,
        !is_due || statuses >= facts.peers().filter(is_free).count(),
        "statuses-are-true",
        "does not send its STATUS to all peers in time"
    );
    Ok(())
}
