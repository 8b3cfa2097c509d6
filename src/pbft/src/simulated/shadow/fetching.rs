//! Checks how a replica fetches a state: when it begins, whom it asks for what, and which pieces it stores.
//!
//! A *turn* is the time for which the replica asks one peer, the *source*.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::simulation::CheckResult;
use consensusctl_core::transport::{Lane, LinkEvent};
use consensusctl_core::{Input, Install, InstallProgress, NodeId, Pressure, StoredAction, Time, probe};

use super::facts::{Facts, Standing};
use crate::message::{FetchState, Message, Sequence, State, lanes};
use crate::state::context::Out;

/// How many pieces a replica requests ahead of the pieces that it has stored.
const PIECES_AT_ONCE: u32 = 4;
/// The highest number of pieces that a source may announce.
const MAX_PIECES: u32 = 1 << 20;
/// How many status intervals a source may be silent, until all peers have had a turn.
const SILENT_INTERVALS: u64 = 10;
/// The longest turn, in status intervals. A replica may also wait this long between two transfers.
const TURN_INTERVALS: u64 = 50;
/// How many status intervals a replica that lags must wait for messages before it fetches a state.
const GAP_INTERVALS: u64 = 4;
/// How many status intervals a replica may lag without executing or fetching anything.
///
/// The replica may finish a wait of [`GAP_INTERVALS`] in which it has made progress, and then wait once more. The rest
/// is a margin, because the check also counts intervals that have only begun.
const STALLED_INTERVALS: u64 = 3 * GAP_INTERVALS;
/// How many round trips the two waits of a stalled replica may take in addition. Each counts for at most
/// [`GAP_INTERVALS`].
const STALLED_ROUND_TRIPS: u32 = 8;
/// For how long bytes in transit may prolong a turn, until all peers have had a turn.
const FIRST_HOLD: Duration = Duration::from_secs(10);
/// For how long bytes in transit may prolong any turn.
const LONGEST_HOLD: Duration = Duration::from_secs(80);

/// The state transfers to one replica.
#[derive(Debug, Default)]
pub(super) struct Fetching {
    transfer: Option<Transfer>,
    /// Since when the replica has been behind its stable checkpoint.
    behind_since: Option<Time>,
    /// For how many status intervals the replica has needed a state without fetching one or receiving batches.
    stalled: u64,
    /// Until when the replica may put off a transfer, because it has just installed a state.
    rests_until: Time,
    /// The longest round trip that any link has reported.
    round_trip: Duration,
}

#[derive(Debug, Default)]
struct Transfer {
    sequence: Sequence,
    /// The number of pieces in the state; `None` until a piece arrives, and again after the pieces are lost.
    pieces: Option<u32>,
    /// The number of pieces that the replica has handed to its snapshot store, and that are still of use.
    stored: u32,
    /// The parts that sources may leave out; `None` until the replica has compared its state with the manifest.
    shared: Option<Bytes>,
    /// How many sources in a row have said that the state is gone.
    refusals: usize,
    /// The number of turns so far, including the turns for older states.
    turns: usize,
    /// Whether the replica may have extended its timeout, because all peers have had a turn.
    is_patient: bool,
    turn: Turn,
    /// What the current input demands from the replica.
    duty: Option<Duty>,
}

#[derive(Debug, Default)]
struct Turn {
    source: NodeId,
    began: Time,
    /// When the source was first asked, or has last sent a piece.
    heard: Time,
    /// When the source has last refused, or a piece has last turned out to be useless.
    failed: Option<Time>,
    /// The first piece that the replica has not requested.
    requested: u32,
    /// The requested pieces that have arrived and are not stored.
    arrived: BTreeMap<u32, Bytes>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Duty {
    /// The replica must compare the stored manifest with its own state.
    Compare,
    /// The replica must request all pieces that it may request.
    RequestMore,
    /// The replica must switch to its stable checkpoint, because all peers have refused the older state.
    TakeNewerState,
}

impl Transfer {
    fn is_complete(&self) -> bool {
        self.pieces == Some(self.stored)
    }

    fn awaits_comparison(&self) -> bool {
        self.stored > 0 && self.shared.is_none()
    }

    fn lose_pieces(&mut self, now: Time) {
        self.pieces = None;
        self.stored = 0;
        self.turn.requested = 0;
        self.turn.arrived.clear();
        self.turn.failed = Some(now);
    }

    fn note_state(&mut self, facts: &Facts, state: &State) {
        let Some(data) = &state.data else {
            self.refusals += 1;
            self.turn.failed = Some(facts.now);
            let have_all_refused = self.refusals.is_multiple_of(facts.peers().count().max(1));
            if have_all_refused && self.sequence < facts.current.stable {
                self.duty = Some(Duty::TakeNewerState);
            }
            return;
        };
        if state.pieces > MAX_PIECES || self.pieces.is_some_and(|pieces| pieces != state.pieces) {
            self.lose_pieces(facts.now);
        } else if (self.stored..self.turn.requested).contains(&state.number) {
            probe!("a piece overtakes an earlier piece", if state.number > self.stored);
            self.pieces = Some(state.pieces);
            self.refusals = 0;
            self.turn.heard = facts.now;
            self.turn.failed = None;
            self.turn.arrived.insert(state.number, data.clone());
            self.duty = (state.number > 0 || self.shared.is_some()).then_some(Duty::RequestMore);
        }
    }

    fn note_progress(&mut self, now: Time, progress: &InstallProgress) {
        let own = self.sequence.0;
        match progress {
            InstallProgress::Stored { index, next: 0 } if index.0 == own && self.stored > 0 => {
                self.lose_pieces(now);
            }
            InstallProgress::Stored { index, next: 1 } if index.0 == own && self.awaits_comparison() => {
                self.duty = Some(Duty::Compare);
            }
            InstallProgress::Shared { index, parts } if index.0 == own && self.awaits_comparison() => {
                self.shared = Some(parts.clone());
                self.duty = Some(Duty::RequestMore);
            }
            InstallProgress::Failed { index, .. } if index.0 == own => {
                self.lose_pieces(now);
                // The fault may be in the parts that the replica has taken from its own state.
                self.shared.iter_mut().for_each(Bytes::clear);
            }
            _ => {}
        }
    }

    /// Checks that the replica stores exactly the pieces that its source has sent, in order.
    fn check_stored(&mut self, facts: &Facts, installs: &[Install]) -> CheckResult {
        let at = self.sequence;
        for Install { piece, repair } in installs {
            let is_next = piece.number == self.stored && piece.data == self.turn.arrived.remove(&self.stored);
            let agreed = facts.log.written.stable_digests.get(&at);
            let is_agreed = piece.meta.index.0 == at.0
                && agreed.map_or(facts.log.may_have_copied(piece.meta.index.into()), |digest| {
                    *digest == piece.meta.digest
                });
            ensure!(
                facts,
                is_next && is_agreed && *repair == facts.earlier.diverged.is_some(),
                "stored-pieces-were-requested",
                "stores piece {} of {} (repair: {repair}), but waits for piece {} of {at} from node {}",
                piece.number,
                piece.meta.index,
                self.stored,
                self.turn.source
            );
            self.stored += 1;
            probe!(Trigger, "a replica has half of a state", if self.stored == piece.meta.pieces / 2);
        }
        ensure!(
            facts,
            !self.turn.arrived.contains_key(&self.stored),
            "transfers-move-on",
            "does not store piece {} of the state at {at}",
            self.stored
        );
        Ok(())
    }

    fn begin_turn(&mut self, facts: &Facts, source: NodeId) {
        self.turns += 1;
        self.is_patient |= self.turns > facts.peers().count();
        self.turn =
            Turn { source, began: facts.now, heard: facts.now, requested: self.stored, ..Turn::default() };
    }

    /// Whether the turn has reached its limit, or its source has been silent for `silence` status intervals.
    fn is_turn_over(&self, facts: &Facts, silence: u64) -> bool {
        facts.now.since(self.turn.heard) >= facts.intervals(silence)
            || facts.now.since(self.turn.began) >= facts.intervals(TURN_INTERVALS)
    }

    fn check_request(&mut self, facts: &Facts, to: NodeId, fetch: &FetchState) -> CheckResult {
        let FetchState { sequence, number, ref shared } = *fetch;
        let source = self.turn.source;
        let may_switch = self.turn.failed.is_some() || self.is_turn_over(facts, SILENT_INTERVALS);
        // If the replica has only one peer, the next turn has the same source.
        let asks_again = number < self.turn.requested || may_switch && self.duty != Some(Duty::RequestMore);
        if to != source || asks_again {
            probe!("a transfer resumes at another replica", if self.stored > 0);
            ensure!(facts, may_switch, "transfers-are-frugal", "gives up on node {source} too early");
            let next = facts.peers().find(|peer| *peer > source).or(facts.peers().next());
            ensure!(
                facts,
                Some(to) == next || facts.has_reconfigured(),
                "transfers-move-on",
                "asks node {to} after node {source}, so not every peer gets a turn"
            );
            self.begin_turn(facts, to);
        }
        let is_first = self.turn.began == facts.now;
        ensure!(
            facts,
            number == self.turn.requested && number < self.request_limit(),
            "transfers-are-frugal",
            "requests piece {number} of the state at {sequence}, with {} pieces stored and {} requested",
            self.stored,
            self.turn.requested
        );
        let expected = self.shared.as_deref().unwrap_or_default();
        ensure!(
            facts,
            is_first || self.duty == Some(Duty::RequestMore),
            "transfers-are-partial",
            "requests piece {number} of the state at {sequence} before it has the last answer or comparison"
        );
        ensure!(
            facts,
            shared[..] == *expected,
            "transfers-are-partial",
            "requests piece {number} of the state at {sequence} without naming exactly the parts that it can reuse"
        );
        self.turn.requested += 1;
        Ok(())
    }

    /// The first piece that the replica may not request yet.
    fn request_limit(&self) -> u32 {
        self.pieces.map_or(1, |pieces| pieces.min(self.stored + PIECES_AT_ONCE))
    }

    /// Whether the source owes pieces, and bytes were in transit within the last `silence` status intervals.
    fn is_in_transit(&self, facts: &Facts, silence: u64) -> bool {
        let path = facts.paths.to(self.turn.source);
        let queued = path.last_queued(Lane::Request(lanes::FETCH_STATE));
        let active = queued.max(path.last_arriving(Lane::Response(lanes::FETCH_STATE)));
        let limit = self.turn.began + if self.is_patient { LONGEST_HOLD } else { FIRST_HOLD };
        self.stored < self.turn.requested
            && active.is_some_and(|active| facts.now < active.min(limit) + facts.intervals(silence))
    }

    fn check_progress(&mut self, facts: &Facts, round_trip: Duration, out: &Out) -> CheckResult {
        let at = self.sequence;
        let duty = self.duty.take();
        ensure!(
            facts,
            duty != Some(Duty::Compare) || out.stored == Some(StoredAction::Compare),
            "transfers-are-partial",
            "does not compare the state at {at} with its own state"
        );
        if self.is_complete() {
            ensure!(
                facts,
                out.committed.is_empty(),
                "installs-are-undisturbed",
                "executes slots while the state at {at} replaces its own state"
            );
            return Ok(());
        }
        ensure!(
            facts,
            at > facts.current.executed || facts.current.diverged.is_some(),
            "transfers-are-frugal",
            "still fetches the state at {at}, which it has reached"
        );
        ensure!(
            facts,
            duty != Some(Duty::TakeNewerState),
            "transfers-move-on",
            "still fetches the state at {at}, which all peers have refused"
        );
        ensure!(
            facts,
            duty != Some(Duty::RequestMore) || self.turn.requested == self.request_limit(),
            "transfers-move-on",
            "does not request piece {} of the state at {at}",
            self.turn.requested
        );
        probe!("a transfer continues across a membership change", if facts.has_reconfigured());
        let is_distant = round_trip > facts.intervals(SILENT_INTERVALS) / 2;
        let silence = if self.is_patient || is_distant { TURN_INTERVALS } else { SILENT_INTERVALS };
        let is_overdue = match self.turn.failed {
            Some(failed) => facts.now.since(failed) >= facts.intervals(1),
            None => self.is_turn_over(facts, silence) && !self.is_in_transit(facts, silence),
        };
        ensure!(
            facts,
            !is_overdue || facts.peers().next().is_none(),
            "transfers-move-on",
            "has waited {:?} for node {} to send the state at {at}",
            facts.now.since(self.turn.began),
            self.turn.source
        );
        Ok(())
    }
}

impl Fetching {
    pub(super) fn note_crash(&self) {
        let has_pieces = self.transfer.as_ref().is_some_and(|transfer| transfer.stored > 0);
        probe!("a replica restarts in the middle of a transfer", if has_pieces);
    }

    pub(super) fn before(&mut self, facts: &Facts, input: &Input<Message>) {
        if let Input::Install(InstallProgress::Done(_)) = input {
            *self = Self {
                rests_until: facts.now + facts.intervals(TURN_INTERVALS),
                round_trip: self.round_trip,
                ..Self::default()
            };
        }
        match input {
            Input::Link { event: LinkEvent::RoundTrip(measured), .. } => {
                self.round_trip = self.round_trip.max(measured.longest);
            }
            Input::Link {
                event: LinkEvent::Arriving { lane: Lane::Response(lanes::FETCH_BATCH), .. },
                ..
            } => {
                self.stalled = 0;
            }
            Input::Message { message, .. } => {
                if let Message::Batch { sequence, .. } = message.get()
                    && *sequence > facts.current.executed
                {
                    self.stalled = 0;
                }
            }
            _ => {}
        }
        let Some(transfer) = &mut self.transfer else { return };
        match input {
            Input::Message { from, message } => {
                if let Message::State(state) = message.get()
                    && (*from, state.sequence) == (transfer.turn.source, transfer.sequence)
                    && !transfer.is_complete()
                {
                    transfer.note_state(facts, state);
                }
            }
            Input::Install(progress) => transfer.note_progress(facts.now, progress),
            _ => {}
        }
        if facts.now.since(transfer.turn.began) >= facts.intervals(TURN_INTERVALS) {
            // The source may only finish the pieces that it owes.
            transfer.duty.take_if(|duty| *duty == Duty::RequestMore);
        }
    }

    pub(super) fn after(&mut self, facts: &Facts, out: &Out) -> CheckResult {
        if out.stored == Some(StoredAction::Abandon) {
            let abandoned = self.transfer.take();
            probe!(Rare, "messages overtake a transfer", if abandoned.is_some());
            let is_needed = abandoned.is_some_and(|it| it.is_complete() || facts.earlier.diverged.is_some());
            ensure!(
                facts,
                !is_needed && out.install.is_empty(),
                "installs-are-undisturbed",
                "abandons a state that must replace its own state"
            );
            return self.check_idle(facts);
        }
        let announced = self.fetched();
        if let Some(transfer) = &mut self.transfer {
            transfer.check_stored(facts, &out.install)?;
        } else {
            ensure!(
                facts,
                out.install.is_empty(),
                "stored-pieces-were-requested",
                "stores a piece, but fetches no state"
            );
        }
        let mut status = None;
        for sent in &out.messages {
            match &sent.message {
                Message::FetchState(fetch) => self.check_request(facts, sent.to, fetch)?,
                Message::Status(signed) => status = Some(signed.body.fetching),
                _ => {}
            }
        }
        // Peers keep a state only if a STATUS names it. A replica sends no STATUS before its view is durable.
        let fetched = self.fetched();
        let must_announce = facts.log.is_synced() && facts.is_member();
        ensure!(
            facts,
            status.unwrap_or(announced) == fetched || fetched != announced && !must_announce,
            "statuses-are-true",
            "fetches the state at {fetched}, but announces {status:?}"
        );
        if let Some(transfer) = &mut self.transfer {
            transfer.check_progress(facts, self.round_trip, out)?;
        }
        self.check_idle(facts)
    }

    /// The slot of the state that the replica fetches; zero if there is no such state.
    fn fetched(&self) -> Sequence {
        self.transfer.as_ref().map_or(Sequence::ZERO, |transfer| transfer.sequence)
    }

    fn check_request(&mut self, facts: &Facts, to: NodeId, fetch: &FetchState) -> CheckResult {
        let mut transfer = match self.transfer.take() {
            Some(transfer) if transfer.sequence == fetch.sequence => transfer,
            older => self.begin(facts, older, to, fetch.sequence)?,
        };
        transfer.check_request(facts, to, fetch)?;
        self.transfer = Some(transfer);
        Ok(())
    }

    /// Checks that the replica has a reason to fetch the state at `sequence`, in place of the `older` transfer if any.
    fn begin(
        &self,
        facts: &Facts,
        older: Option<Transfer>,
        source: NodeId,
        sequence: Sequence,
    ) -> CheckResult<Transfer> {
        let is_repair = facts.current.diverged.is_some();
        if let Some(older) = &older {
            probe!("a transfer switches to a newer state");
            ensure!(
                facts,
                older.stored == 0 || older.duty == Some(Duty::TakeNewerState),
                "transfers-are-frugal",
                "drops {} pieces of the state at {}, which a peer may still have",
                older.stored,
                older.sequence
            );
        } else {
            probe!(Trigger, "a replica begins to fetch a state");
            let has_waited = self
                .behind_since
                .is_some_and(|since| facts.now.since(since) >= facts.intervals(GAP_INTERVALS));
            ensure!(
                facts,
                has_waited || is_repair,
                "transfers-are-frugal",
                "fetches the state at {sequence} without waiting for the messages that it has missed"
            );
        }
        let is_newest = (facts.earlier.stable..=facts.current.stable).contains(&sequence);
        ensure!(
            facts,
            is_newest || !facts.is_member(),
            "transfers-are-frugal",
            "begins to fetch the state at {sequence}, but its stable checkpoint is {}",
            facts.current.stable
        );
        let Transfer { turns, is_patient, .. } = older.unwrap_or_default();
        let mut transfer = Transfer {
            sequence,
            shared: is_repair.then(Bytes::new),
            turns,
            is_patient,
            ..Transfer::default()
        };
        transfer.begin_turn(facts, source);
        Ok(transfer)
    }

    /// Checks that a replica which needs a state begins to fetch that state.
    fn check_idle(&mut self, facts: &Facts) -> CheckResult {
        let Standing { stable, executed, diverged, .. } = facts.current;
        self.behind_since = (executed < stable).then(|| self.behind_since.unwrap_or(facts.now));
        let needs_state = if diverged.is_some() { facts.saved < stable } else { executed < stable };
        let is_stalled = needs_state
            && self.transfer.is_none()
            && executed == facts.earlier.executed
            && facts.now >= self.rests_until
            && facts.is_member()
            && facts.peers().next().is_some()
            && facts.pressure == Pressure::Ok
            && !facts.is_disk_behind();
        self.stalled = if is_stalled { self.stalled + u64::from(facts.is_tick) } else { 0 };
        let round_trips = self.round_trip.min(facts.intervals(GAP_INTERVALS)) * STALLED_ROUND_TRIPS;
        ensure!(
            facts,
            facts.intervals(self.stalled) <= facts.intervals(STALLED_INTERVALS) + round_trips,
            "transfers-move-on",
            "is stuck at {:?}, but fetches no state",
            facts.current
        );
        Ok(())
    }
}
