//! State transfer (TOCS §4.6): fetches the state at a stable checkpoint in pieces, from one replica after another.
//!
//! A replica that is behind the last stable checkpoint first waits for messages, which the others read from their logs
//! ([`archive`](super::archive)). If the others have discarded these messages, the replica fetches the state. Piece 0
//! is the manifest, whose digest is in the checkpoint's certificate. Every other piece is checked as soon as it
//! arrives, so a wrong one is detected immediately. A replica also repairs its own state this way when its state turns
//! out to be wrong.
//!
//! Once it has the manifest, the replica compares it with its own state, and the other pieces leave out the parts that
//! are the same (TOCS §5.3.2). A repair does not do that, and neither does a transfer after a wrong piece: the fault may
//! be in this replica's own state.
//!
//! Under load, a new checkpoint may become stable every second, and a large state takes longer than that. So a transfer
//! that has started continues: the replica's STATUS names the state, and the others keep it, and what was ordered after
//! it, within limits ([`peers`](super::peers)). If they do not, the transfer starts again with the newest
//! state.

use std::collections::BTreeMap;

use bytes::Bytes;
use consensusctl_core::text::counted;
use consensusctl_core::transport::{Lane, ResendRule, ResendTimer};
use consensusctl_core::{
    Backoff, Configuration, Digest, Index, Install, Lsn, NodeId, SnapshotMeta, SnapshotPiece, StoredAction,
    Time, TraceEvent,
};

use super::context::{Out, ReplicaContext};
use super::slot_help::SLOTS_AT_ONCE;
use crate::message::{FetchState, Message, Sequence, State, lanes};

/// The maximum number of pieces that are requested at the same time.
pub(crate) const PIECES_AT_ONCE: u32 = 4;
/// The maximum number of snapshot pieces that are read concurrently for one peer. It is twice what a peer requests at
/// once, because reads from the peer's previous attempt may still be running.
pub(crate) const PIECES_PER_REPLICA: usize = 2 * PIECES_AT_ONCE as usize;
/// The highest number of pieces that is accepted for a state.
pub(crate) const MAX_PIECES: u32 = 1 << 20;
/// The initial timeout for the next snapshot piece, in status intervals. When it expires, another peer is asked.
const PATIENCE_INTERVALS: u32 = 10;
/// The longest time for which a snapshot is fetched from one peer before switching to the next, in status intervals.
/// This keeps a Byzantine peer from stalling the transfer by sending slowly. Requested pieces that are arriving may
/// still finish, for as long as a transfer can hold a [`ResendTimer`].
const TURN_INTERVALS: u32 = 50;
/// How often the timeouts for pieces double at most. After that, they have reached their limits.
const MAX_DOUBLINGS: u32 = 3;
/// The round trips that are added to [`GAP_INTERVALS`]: one for the votes and one for the batches, each tried twice.
const GAP_ROUND_TRIPS: u32 = 4;
/// The lane on which pieces arrive.
const PIECES: Lane = Lane::Response(lanes::FETCH_STATE);
/// How many status intervals a lagging replica tries to catch up from resent messages before it fetches a snapshot. The
/// wait is renewed if the replica makes enough progress, or if the batches of its next slots are arriving.
const GAP_INTERVALS: u32 = 4;
/// The number of snapshot bytes for which a lagging replica waits one extra status interval before it fetches a
/// snapshot.
///
/// The extra time is added to [`GAP_INTERVALS`]. A large snapshot is expensive to fetch, so it is worth trying longer
/// to catch up from resent messages.
const BYTES_PER_GAP_INTERVAL: usize = 128 << 20;
/// Determines how fast a lagging replica must catch up from resent messages to avoid fetching a snapshot.
///
/// In each waiting period, the replica must gain `1 / GAP_PART` of its missing slots, or `SLOTS_AT_ONCE` slots if that
/// is less. This keeps a Byzantine peer from delaying the replica by sending slots one at a time.
const GAP_PART: u64 = 8;
/// How many times a lagging replica extends its wait for retransmitted messages before it fetches a snapshot instead.
///
/// The count restarts whenever the lag shrinks by more than a quarter. The limit prevents a Byzantine peer from keeping
/// the replica behind forever.
const GAP_WAITS: u32 = 32;

/// Whether the snapshot pieces received so far are kept when a state transfer switches to another replica.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StoredPieces {
    /// The snapshot pieces received so far are kept when the transfer switches to another peer, because each was
    /// verified on arrival.
    Kept,
    /// The snapshot pieces received so far are discarded, and the state transfer starts from the beginning.
    Lost,
}

/// The facts about a replica that decide whether it needs a state transfer, and to which checkpoint.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Situation {
    /// The last slot that this replica has handed to its store.
    pub(crate) executed: Sequence,
    /// The last stable checkpoint.
    pub(crate) stable: Sequence,
    /// The digest of the state at the last stable checkpoint; `None` for the initial state.
    pub(crate) digest: Option<Digest>,
    /// Whether this replica's own state is wrong.
    pub(crate) diverged: bool,
    /// When a batch for one of the next slots, or a part of such a batch, last arrived.
    pub(crate) last_batch: Option<Time>,
}

impl Situation {
    /// The number of slots up to the last stable checkpoint that are not executed.
    fn gap(&self) -> u64 {
        self.stable.0.saturating_sub(self.executed.0)
    }

    /// Whether execution has advanced far enough since slot `before` to keep catching up from messages instead of
    /// fetching a snapshot.
    fn fills_the_gap(&self, before: Sequence) -> bool {
        let filled = self.executed.0 - before.0;
        let gap = self.stable.0.saturating_sub(before.0);
        filled > 0 && filled >= (gap / GAP_PART).min(SLOTS_AT_ONCE as u64)
    }
}

/// What a replica must do after a step of a state transfer.
#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Wait,
    /// Send a STATUS so that the other replicas retain the checkpoint state to be fetched, and then request its pieces.
    Announce,
}

/// Why a piece of a state was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// This replica did not request the piece.
    NotRequested,
    /// The sender no longer has the state.
    Gone,
    /// The sender's count of pieces is out of range, or differs from the count reported earlier.
    Invalid,
}

impl Refusal {
    /// Describes why a piece of a snapshot was refused, for the event trace.
    pub(crate) fn why(self) -> &'static str {
        match self {
            Self::NotRequested => "it was not requested",
            Self::Gone => "the sender no longer has that state",
            Self::Invalid => "the number of pieces has changed or is invalid",
        }
    }
}

/// Fetches snapshots from peers so that this replica can catch up. At most one transfer runs at a time.
#[derive(Debug, Default)]
pub(crate) struct StateTransfer {
    current: Option<IncomingTransfer>,
    /// The slot of the last installed snapshot, and the end of the grace period after it.
    ///
    /// In the grace period, no new transfer starts if the replica has executed anything beyond that snapshot. The
    /// period is as long as the transfer took, but at most [`TURN_INTERVALS`].
    installed: Option<(Sequence, Time)>,
}

/// The transfer of a state to this replica.
#[derive(Debug)]
struct IncomingTransfer {
    sequence: Sequence,
    digest: Digest,
    /// The last stable checkpoint when the transfer was last checked.
    newest: Sequence,
    /// Whether the transfer is a repair: it replaces this replica's own state, which is wrong.
    repair: bool,
    began: Time,
    source: NodeId,
    /// The number of pieces, as reported by the source.
    pieces: Option<u32>,
    /// The next piece to request.
    next: u32,
    /// The number of the first piece that has not been handed to the store.
    handed: u32,
    /// The pieces that arrived out of order and wait for their predecessors, by piece number.
    arrived: BTreeMap<u32, Bytes>,
    /// How many peers in a row have answered that they do not have the requested snapshot.
    ///
    /// Once all peers have said so, a newer snapshot must be fetched instead.
    refusals: usize,
    /// When to request the snapshot from the next peer.
    ///
    /// Before the first request, this is when to stop waiting for ordinary messages to bring the replica up to date.
    deadline: Time,
    /// From when on the current peer is asked for no more pieces.
    turn: Time,
    /// When the current peer was first asked; `None` if no answer is expected from that peer.
    asked: Option<Time>,
    /// How often the timeout for a piece has been doubled.
    doublings: u32,
    /// A count of timeouts, used to detect that the timeout for a snapshot piece is too short.
    ///
    /// The count drops by one when a peer keeps sending until it is time to switch peers. When the count reaches the
    /// number of peers, the timeout doubles.
    too_slow: usize,
    /// Set while the replica waits for retransmitted messages to catch up, and `None` once it fetches the snapshot
    /// instead.
    ///
    /// The value is the last slot that had been executed when the current wait began.
    waiting: Option<Sequence>,
    /// When the current wait for messages began.
    waiting_since: Time,
    /// How many times the replica has postponed the transfer to wait for peers to resend missed messages.
    ///
    /// The count is reset whenever the replica's lag has shrunk by more than a quarter.
    waits: u32,
    gap: u64,
    /// Which parts of the snapshot this replica already has, so that peers can omit them; `None` until its state has
    /// been compared with the snapshot's manifest.
    shared: Option<Bytes>,
}

impl IncomingTransfer {
    fn is_complete(&self) -> bool {
        self.pieces.is_some_and(|pieces| self.handed == pieces)
    }

    fn deadline(&self, ctx: &ReplicaContext) -> Option<Time> {
        let held_until = self.awaited_since().map_or(Time::ZERO, |asked| self.timeout(asked, ctx));
        (!self.is_complete()).then_some(self.deadline.max(held_until))
    }

    /// When the source's turn began; `None` if the source owes no piece.
    fn awaited_since(&self) -> Option<Time> {
        self.asked.filter(|_| self.handed < self.next)
    }

    /// When the source counts as silent, by a timer that has run since `started`.
    fn timeout(&self, started: Time, ctx: &ReplicaContext) -> Time {
        let interval = ctx.options.status_interval();
        let timeout = Backoff { first: interval * PATIENCE_INTERVALS, limit: interval * TURN_INTERVALS };
        let rule = ResendRule { request: Lane::Request(lanes::FETCH_STATE), answer: PIECES, timeout };
        let mut timer = ResendTimer::start(started);
        for _ in 0..self.doublings {
            timer.back_off(started);
        }
        timer.deadline(&rule, ctx.paths.to(self.source))
    }

    /// Adapts the timeout for pieces before switching to another peer.
    ///
    /// If most peers time out, the timeout doubles, up to [`TURN_INTERVALS`]. Otherwise, with slow disks, each peer's
    /// pieces could arrive just after this replica has given up on that peer.
    fn end_turn(&mut self, ctx: &ReplicaContext) {
        let is_cut_short = self.awaited_since().is_some()
            && ctx.paths.to(self.source).last_arriving(PIECES) > Some(self.turn);
        if self.turn <= ctx.now && !is_cut_short {
            self.too_slow = self.too_slow.saturating_sub(1);
            return;
        }
        self.too_slow += 1;
        if self.too_slow >= ctx.others().count() {
            self.doublings = (self.doublings + 1).min(MAX_DOUBLINGS);
            self.too_slow = 0;
        }
    }

    /// Hands the pieces that have arrived to the store, in order.
    fn hand_over(&mut self, pieces: u32, ctx: &ReplicaContext, out: &mut Out) {
        let meta = SnapshotMeta {
            index: Index(self.sequence.0),
            epoch: crate::EPOCH,
            configuration: Configuration::clone(
                &ctx.configurations.of_slot(self.sequence.next()).configuration,
            ),
            digest: self.digest,
            pieces,
        };
        while let Some(data) = self.arrived.remove(&self.handed) {
            let peer = self.source;
            let number = self.handed;
            let piece = SnapshotPiece { peer, meta: meta.clone(), number, data: Some(data) };
            out.install.push(Install { piece, repair: self.repair });
            self.handed += 1;
        }
    }
}

impl StateTransfer {
    /// Whether a snapshot is being fetched, or will be unless resent messages let the replica catch up first.
    pub(crate) fn is_active(&self) -> bool {
        self.current.is_some()
    }

    /// Returns whether a fully received snapshot is about to replace the store's state.
    ///
    /// While this is true, no slots may be passed to the store for execution.
    pub(crate) fn is_replacing_store(&self) -> bool {
        self.current.as_ref().is_some_and(IncomingTransfer::is_complete)
    }

    /// When the transfer times out and turns to the next peer; `None` if no pieces are outstanding.
    pub(crate) fn deadline(&self, ctx: &ReplicaContext) -> Option<Time> {
        self.current.as_ref().and_then(|transfer| transfer.deadline(ctx))
    }

    /// Returns the sequence number of the snapshot that is being fetched, or 0 if there is none.
    ///
    /// The result is also 0 while the replica is still trying to catch up from resent messages instead.
    pub(crate) fn fetching(&self) -> Sequence {
        let fetching = self.current.as_ref().filter(|transfer| transfer.waiting.is_none());
        fetching.map_or(Sequence::ZERO, |transfer| transfer.sequence)
    }

    /// A description for `status`, if a state is being fetched.
    pub(crate) fn describe(&self) -> Option<String> {
        let IncomingTransfer { sequence, source, handed, pieces, waiting, .. } = self.current.as_ref()?;
        if waiting.is_some() {
            return Some(format!("behind the stable checkpoint {sequence}"));
        }
        Some(match pieces {
            Some(pieces) => {
                let pieces = counted((*pieces).into(), "piece", "pieces");
                format!("fetches the state at {sequence} from {source}: {handed} of {pieces}")
            }
            None => format!("fetches the state at {sequence} from {source}"),
        })
    }

    /// Starts or updates a state transfer from a peer, if this replica needs one.
    ///
    /// It needs one if it cannot reach the last stable checkpoint by executing slots, or if its state has diverged.
    /// `can_execute` tells whether the replica has what it needs to execute a given slot.
    pub(crate) fn consider(
        &mut self,
        at: &Situation,
        can_execute: impl Fn(Sequence) -> bool,
        ctx: &ReplicaContext,
        out: &mut Out,
    ) -> Next {
        let Situation { executed, stable, digest: Some(digest), diverged: repair, .. } = *at else {
            return Next::Wait;
        };
        let settled = |transfer: &IncomingTransfer| transfer.is_complete() || transfer.newest == stable;
        if self.current.as_ref().is_some_and(settled) {
            return Next::Wait;
        }
        if !repair && (executed.0 + 1..=stable.0).all(|sequence| can_execute(Sequence(sequence))) {
            self.abandon(out);
            return Next::Wait;
        }
        match &mut self.current {
            // Continue with the older state, so that the pieces received so far are not lost.
            Some(transfer) if transfer.waiting.is_none() && transfer.repair == repair => {
                transfer.newest = stable;
            }
            Some(transfer) if !repair && !transfer.repair => {
                transfer.sequence = stable;
                transfer.digest = digest;
                transfer.newest = stable;
            }
            _ => return self.begin(digest, repair, at, ctx, out),
        }
        Next::Wait
    }

    /// Starts a transfer of the state at the last stable checkpoint, replacing any current transfer.
    ///
    /// If there was none and this is not a `repair`, the replica first tries to catch up from resent messages.
    fn begin(
        &mut self,
        digest: Digest,
        repair: bool,
        at: &Situation,
        ctx: &ReplicaContext,
        out: &mut Out,
    ) -> Next {
        let waits = !repair && self.current.is_none();
        let source = ctx.next_peer(self.current.as_ref().map_or(ctx.id, |transfer| transfer.source));
        let deadline = if waits { after_gap_wait(ctx) } else { ctx.now };
        let doublings = self.current.as_ref().map_or(0, |transfer| transfer.doublings);
        self.current = Some(IncomingTransfer {
            sequence: at.stable,
            digest,
            newest: at.stable,
            repair,
            began: ctx.now,
            source,
            pieces: None,
            next: 0,
            handed: 0,
            arrived: BTreeMap::new(),
            refusals: 0,
            deadline,
            turn: deadline,
            asked: None,
            doublings,
            too_slow: 0,
            waiting: waits.then_some(at.executed),
            waiting_since: ctx.now,
            waits: 0,
            gap: at.gap(),
            shared: repair.then(Bytes::new),
        });
        self.on_timer(at, ctx, out)
    }

    /// Handles the transfer's timeout, if it is due. Keeps waiting if the replica is catching up well from resent
    /// messages, and otherwise requests the snapshot from the next peer.
    pub(crate) fn on_timer(&mut self, at: &Situation, ctx: &ReplicaContext, out: &mut Out) -> Next {
        let is_due =
            |transfer: &&mut IncomingTransfer| transfer.deadline(ctx).is_some_and(|due| due <= ctx.now);
        let Some(transfer) = self.current.as_mut().filter(is_due) else { return Next::Wait };
        if at.executed >= at.stable && !transfer.repair {
            self.abandon(out); // The missing messages have arrived.
            return Next::Wait;
        }
        if transfer.waits == 0 || at.gap() < transfer.gap - transfer.gap / 4 {
            transfer.waits = 0;
            transfer.gap = at.gap();
        }
        let is_recent = self.installed.is_some_and(|(state, until)| at.executed > state && ctx.now < until);
        let is_advancing = |before| at.fills_the_gap(before) || at.last_batch > Some(transfer.waiting_since);
        let is_worth_waiting = |before| is_recent || (transfer.waits < GAP_WAITS && is_advancing(before));
        if transfer.waiting.is_some_and(is_worth_waiting) {
            transfer.waits += 1;
            transfer.waiting = Some(at.executed);
            transfer.waiting_since = ctx.now;
            transfer.deadline = after_gap_wait(ctx);
            return Next::Wait;
        }
        transfer.end_turn(ctx);
        // If no piece of the older state has been stored, a newer one is as good.
        let is_older = transfer.handed == 0 && transfer.waiting.is_none() && transfer.sequence < at.stable;
        let repair = transfer.repair;
        match at.digest {
            Some(digest) if is_older => self.begin(digest, repair, at, ctx, out),
            _ => self.ask_next_source(StoredPieces::Kept, ctx, out),
        }
    }

    /// Switches the state transfer to the next peer.
    ///
    /// The transfer resumes with the missing snapshot pieces, or starts over if the stored pieces were lost.
    fn ask_next_source(&mut self, progress: StoredPieces, ctx: &ReplicaContext, out: &mut Out) -> Next {
        let Some(transfer) = &mut self.current else { return Next::Wait };
        let source = ctx.next_peer(transfer.source);
        transfer.deadline = after(PATIENCE_INTERVALS, ctx);
        if source == ctx.id {
            return Next::Wait; // A cluster of one has no other replica to ask.
        }
        let restart = progress == StoredPieces::Lost || transfer.handed == 0;
        transfer.source = source;
        transfer.asked = Some(ctx.now);
        transfer.deadline = transfer.timeout(ctx.now, ctx);
        if restart {
            transfer.pieces = None;
            transfer.handed = 0;
            out.trace.push(TraceEvent::Noted { what: "fetches a state", index: Index(transfer.sequence.0) });
        }
        transfer.next = transfer.handed;
        transfer.arrived.clear();
        transfer.turn = after(TURN_INTERVALS, ctx);
        transfer.waiting = None;
        if restart {
            return Next::Announce;
        }
        self.ask_for_pieces(ctx, out);
        Next::Wait
    }

    /// Requests the next pieces. At first this is only the manifest, until the source has reported the number of
    /// pieces.
    pub(crate) fn ask_for_pieces(&mut self, ctx: &ReplicaContext, out: &mut Out) {
        let Some(transfer) = self.current.as_mut().filter(|transfer| ctx.now < transfer.turn) else { return };
        let end = match transfer.pieces {
            Some(pieces) => pieces.min(transfer.handed + PIECES_AT_ONCE),
            None => 1, // The manifest.
        };
        for number in transfer.next..end {
            let fetch = FetchState {
                sequence: transfer.sequence,
                number,
                shared: transfer.shared.clone().unwrap_or_default(),
            };
            ctx.send(transfer.source, Message::FetchState(fetch), Lsn::ZERO, out);
        }
        transfer.next = transfer.next.max(end);
    }

    /// Handles a piece of the state that this replica is fetching: keeps it, hands the complete pieces to the store in
    /// order, and requests more.
    pub(crate) fn on_state(
        &mut self,
        from: NodeId,
        state: State,
        ctx: &ReplicaContext,
        out: &mut Out,
    ) -> Result<(), Refusal> {
        let State { sequence, pieces, number, data } = state;
        let requested = |transfer: &&mut IncomingTransfer| {
            transfer.waiting.is_none()
                && (transfer.sequence, transfer.source) == (sequence, from)
                && !transfer.is_complete()
        };
        let transfer = self.current.as_mut().filter(requested).ok_or(Refusal::NotRequested)?;
        let data = data.ok_or(Refusal::Gone)?;
        let consistent = transfer.pieces.is_none_or(|known| known == pieces);
        if !consistent || pieces == 0 || pieces > MAX_PIECES {
            return Err(Refusal::Invalid);
        }
        if (transfer.handed..transfer.next).contains(&number) {
            transfer.pieces = Some(pieces);
            transfer.arrived.insert(number, data);
            let deadline = transfer.timeout(ctx.now, ctx);
            transfer.deadline = deadline.min(transfer.turn);
            transfer.refusals = 0;
            transfer.hand_over(pieces, ctx, out);
            // If the comparison takes too long, the next source is asked for whole pieces.
            if number > 0 || transfer.shared.is_some() {
                self.ask_for_pieces(ctx, out);
            }
        }
        Ok(())
    }

    /// Handles a peer's answer that it no longer has the state that is being fetched.
    ///
    /// The next peer is asked. Once all peers have refused, the transfer switches to a newer stable checkpoint. If none
    /// is known, the peers are asked again once per status interval, until a STATUS proves a newer one.
    pub(crate) fn on_gone(&mut self, at: &Situation, ctx: &ReplicaContext, out: &mut Out) -> Next {
        let Some(transfer) = &mut self.current else { return Next::Wait };
        transfer.refusals += 1;
        transfer.asked = None;
        if !transfer.refusals.is_multiple_of(ctx.others().count().max(1)) {
            return self.ask_next_source(StoredPieces::Kept, ctx, out);
        }
        transfer.deadline = after(1, ctx);
        let repair = transfer.repair;
        match at.digest.filter(|_| transfer.sequence < at.stable) {
            Some(digest) => self.begin(digest, repair, at, ctx, out),
            None => Next::Wait,
        }
    }

    /// Restarts the state transfer from the next replica, because the current source has sent invalid data.
    pub(crate) fn on_invalid(&mut self, ctx: &ReplicaContext, out: &mut Out) -> Next {
        self.ask_next_source(StoredPieces::Lost, ctx, out)
    }

    /// Handles the snapshot store's report that it expects piece number `next` of the snapshot at `sequence`.
    ///
    /// If the report shows that the store has lost the earlier pieces, the transfer restarts from another peer.
    pub(crate) fn on_stored(
        &mut self,
        sequence: Sequence,
        next: u32,
        ctx: &ReplicaContext,
        out: &mut Out,
    ) -> Next {
        let lost = |transfer: &IncomingTransfer| {
            transfer.sequence == sequence && next < transfer.handed && next == 0
        };
        if self.current.as_ref().is_some_and(lost) {
            return self.ask_next_source(StoredPieces::Lost, ctx, out);
        }
        if next == 1 && self.uncompared(sequence).is_some() {
            out.stored = Some(StoredAction::Compare);
        }
        Next::Wait
    }

    /// Records which `parts` of the snapshot this replica already has, and requests the rest.
    pub(crate) fn on_shared(
        &mut self,
        sequence: Sequence,
        parts: Bytes,
        ctx: &ReplicaContext,
        out: &mut Out,
    ) {
        if let Some(transfer) = self.uncompared(sequence) {
            transfer.shared = Some(parts);
            self.ask_for_pieces(ctx, out);
        }
    }

    /// The transfer of the snapshot at `sequence`, if its manifest has arrived but has not yet been compared with the
    /// local state.
    fn uncompared(&mut self, sequence: Sequence) -> Option<&mut IncomingTransfer> {
        self.current.as_mut().filter(|it| it.sequence == sequence && it.handed > 0 && it.shared.is_none())
    }

    /// Handles a failure to install the fetched snapshot at `sequence`.
    ///
    /// The next peer is asked only after a status interval, because the cause may be local, such as a full disk.
    ///
    /// Returns the peer that sent the snapshot. Returns `None` if the transfer reused parts of this replica's own
    /// state, because those parts may have caused the failure.
    pub(crate) fn on_install_failed(&mut self, sequence: Sequence, ctx: &ReplicaContext) -> Option<NodeId> {
        let transfer = self.current.as_mut().filter(|transfer| transfer.sequence == sequence)?;
        transfer.pieces = None;
        transfer.next = 0;
        transfer.handed = 0;
        transfer.arrived.clear();
        let shared = transfer.shared.as_mut().map_or_default(std::mem::take);
        transfer.deadline = after(1, ctx);
        shared.iter().all(|bits| *bits == 0).then_some(transfer.source)
    }

    /// Ends the transfer after the fetched state has been installed.
    ///
    /// Returns whether the transfer was a repair, which means that this replica's previous state was wrong.
    pub(crate) fn finish(&mut self, ctx: &ReplicaContext) -> bool {
        let Some(transfer) = self.current.take() else { return false };
        let until = (ctx.now + ctx.now.since(transfer.began)).min(after(TURN_INTERVALS, ctx));
        self.installed = Some((transfer.sequence, until));
        transfer.repair
    }

    /// Drops a transfer that is no longer needed, because the missing messages have arrived.
    pub(crate) fn drop_unneeded(&mut self, executed: Sequence, out: &mut Out) {
        let unneeded = |transfer: &&IncomingTransfer| {
            !transfer.repair && !transfer.is_complete() && transfer.sequence <= executed
        };
        if let Some(transfer) = self.current.as_ref().filter(unneeded) {
            out.trace.push(TraceEvent::Noted {
                what: "no longer needs a state",
                index: Index(transfer.sequence.0),
            });
            self.abandon(out);
        }
    }

    /// Ends a transfer that is not complete, and discards its pieces.
    fn abandon(&mut self, out: &mut Out) {
        if self.current.take().is_some() {
            out.install.clear();
            out.stored = Some(StoredAction::Abandon);
        }
    }
}

/// Returns the current time plus `intervals` times the interval between STATUS messages.
fn after(intervals: u32, ctx: &ReplicaContext) -> Time {
    ctx.now + ctx.options.status_interval() * intervals
}

/// Returns the time until which a lagging replica waits for its peers to resend the messages that it has missed.
///
/// If it has made too little progress by then, it fetches a snapshot instead. The wait starts now, and grows with the
/// size of a snapshot and with the round trip. A peer can forge its round trip, so that part is limited.
fn after_gap_wait(ctx: &ReplicaContext) -> Time {
    let longest = ctx.others().map(|peer| ctx.paths.to(peer).round_trip().longest).max().unwrap_or_default();
    let round_trips = longest.min(ctx.options.status_interval() * GAP_INTERVALS) * GAP_ROUND_TRIPS;
    after(GAP_INTERVALS + (ctx.disk.snapshot_size.0 / BYTES_PER_GAP_INTERVAL) as u32, ctx) + round_trips
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_must_fill_a_part_of_the_gap_during_each_wait() {
        let fills = |before, executed, stable| {
            let executed = Sequence(executed);
            let stable = Sequence(stable);
            Situation { executed, stable, digest: None, diverged: false, last_batch: None }
                .fills_the_gap(Sequence(before))
        };
        assert!(fills(1, 2, 4));
        assert!(!fills(2, 2, 4), "nothing has arrived");
        assert!(fills(100, 180, 740));
        assert!(fills(100, 164, 100_000), "the log is still smaller than the state");
        assert!(!fills(100, 108, 740), "one slot after another");
    }
}
