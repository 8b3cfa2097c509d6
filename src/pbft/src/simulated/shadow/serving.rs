//! Checks what a replica sends to peers that lag: its STATUS, proofs, COMMITs, batches, and pieces of states.

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Decode as _, Input, Lsn, NodeId, PieceRequest, ReadRecords, Time, VecMap, probe};

use super::facts::{Facts, SLIGHTLY_BEHIND, Standing};
use super::log::Content;
use crate::describe;
use crate::message::{Batch, FetchBatch, FetchState, Message, Sequence, State, Status};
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
/// How many slots a peer is sent when it gets stuck, unless the window is smaller.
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
    /// The highest slot at which the peer has been stuck.
    stuck_at: Sequence,
}

#[derive(Clone, Copy, Debug)]
enum Lookup {
    Batch(FetchBatch),
    CommitsAfter(Sequence),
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

    fn note_status(&mut self, facts: &Facts, status: &Status) {
        self.lookup = Some(Lookup::CommitsAfter(status.committed));
        let executed = facts.current.executed;
        let previous = facts.reports.get(&self.peer).map(|report| report.status.committed);
        let is_stuck = previous == Some(status.committed)
            || status.committed.0 + facts.options.max_in_flight.max(SLIGHTLY_BEHIND) < executed.0;
        let demand = self.demand();
        let is_newly_stuck = is_stuck && status.committed > demand.stuck_at;
        if is_stuck || previous.is_none() {
            demand.stuck_at = demand.stuck_at.max(status.committed);
        }
        let may_read = demand.reads < READS_AT_ONCE && status.fetching == Sequence::ZERO;
        let last_status = demand.last_status.replace(facts.now);
        let is_too_soon = last_status.is_some_and(|last| facts.now.since(last) < facts.intervals(1) / 2);
        if is_too_soon {
            return;
        }
        self.owe_proofs(facts, status);
        // With a quorum of one or two, the only COMMITs of a slot may be those that the peer itself has signed.
        let has_commits =
            facts.members().thresholds().quorum > 2 && status.committed >= facts.members().index;
        if is_newly_stuck && may_read && has_commits {
            let last = executed.0.min(status.committed.0 + SLOTS_AT_ONCE.min(facts.options.window));
            let missed = (status.committed.0 + 1..=last).map(Sequence);
            self.debts.extend(missed.take_while(|at| facts.log.can_serve(*at)).map(Debt::Commits));
        }
    }

    fn owe_proofs(&mut self, facts: &Facts, status: &Status) {
        let Standing { view, is_changing, stable, .. } = facts.current;
        if status.stable < stable {
            self.debts.push(Debt::Stable);
        }
        let lacks_view = status.view < view || status.view == view && !status.active;
        if lacks_view && !is_changing && view.number() > 0 && facts.log.is_synced() {
            self.debts.push(Debt::NewView);
        }
        let primary = facts.members().primary(status.view);
        if status.view.config_index() < facts.members().index {
            self.debts.push(Debt::Successors);
        } else if primary != self.peer && facts.rejects(primary) {
            self.debts.push(Debt::Evidence);
        }
    }

    fn note_fetch_batch(&mut self, facts: &Facts, fetch: FetchBatch) {
        self.lookup = Some(Lookup::Batch(fetch));
        let FetchBatch { sequence, digest } = fetch;
        let demand = self.demand();
        demand.batches += 1;
        let slot = facts.log.written.slot(sequence);
        let has_voted = slot.accepted.into_iter().chain(slot.prepared).any(|(_, voted)| voted == digest);
        let is_in_memory = has_voted && sequence > facts.current.stable;
        let is_on_disk =
            slot.decided == Some(digest) && facts.log.can_serve(sequence) && demand.reads < READS_AT_ONCE;
        if demand.batches <= BATCHES_PER_INTERVAL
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
            if self.demand().pieces < PIECES_AT_ONCE {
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
        let wanted = match lookup {
            Some(Lookup::Batch(FetchBatch { sequence, .. })) => {
                let slot = facts.log.written.slot(sequence);
                let has_displaced = slot.accepted.is_some_and(|(_, digest)| Some(digest) != slot.decided);
                probe!(Rare, "a batch that has displaced another is read from disk", if has_displaced);
                slot.decided.map(|digest| Content::Batch(sequence, digest))
            }
            Some(Lookup::CommitsAfter(committed)) => Some(Content::Commits(Sequence(committed.0 + count))),
            Some(Lookup::Piece) | None => None,
        };
        let found = facts.log.content(lsn);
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
    let is_due = facts.is_tick && facts.is_member() && facts.log.is_synced();
    ensure!(
        facts,
        !is_due || statuses >= facts.peers().count(),
        "statuses-are-true",
        "does not send its STATUS to all peers in time"
    );
    Ok(())
}
