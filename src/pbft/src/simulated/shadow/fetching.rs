//! Checks how a replica fetches a state: which pieces it asks for, and which pieces it stores.

use std::collections::BTreeMap;

use bytes::Bytes;
use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Input, Install, InstallProgress, NodeId, StoredAction, probe};

use super::facts::Facts;
use crate::message::{FetchState, Message, Sequence, State};
use crate::state::context::Out;
use crate::state::transfer::MAX_PIECES;

/// The state transfer to one replica, if any.
#[derive(Debug, Default)]
pub(super) struct Fetching(Option<Transfer>);

#[derive(Debug, Default)]
struct Transfer {
    sequence: Sequence,
    /// The number of pieces in the state; `None` until a piece arrives, and again after the pieces are lost.
    pieces: Option<u32>,
    /// The number of pieces that the replica has handed to its snapshot store, and that are still of use.
    stored: u32,
    /// Whether the replica knows which parts of its own state it can reuse.
    is_compared: bool,
    /// Whether the current input says that the manifest is stored, which the replica must compare with its own state.
    must_compare: bool,
    /// The peer that the replica has asked last.
    source: NodeId,
    /// The first piece that the replica has not requested from `source`.
    requested: u32,
    /// The requested pieces that have arrived and are not stored.
    arrived: BTreeMap<u32, Bytes>,
}

impl Transfer {
    fn is_complete(&self) -> bool {
        self.pieces == Some(self.stored)
    }

    fn awaits_comparison(&self) -> bool {
        self.stored > 0 && !self.is_compared
    }

    fn lose_pieces(&mut self) {
        self.pieces = None;
        self.stored = 0;
        self.requested = 0;
        self.arrived.clear();
    }

    fn note_state(&mut self, state: &State) {
        let Some(data) = &state.data else { return };
        if state.pieces > MAX_PIECES || self.pieces.is_some_and(|pieces| pieces != state.pieces) {
            self.lose_pieces();
        } else if (self.stored..self.requested).contains(&state.number) {
            probe!("a piece overtakes an earlier piece", if state.number > self.stored);
            self.pieces = Some(state.pieces);
            self.arrived.insert(state.number, data.clone());
        }
    }

    fn note_progress(&mut self, progress: &InstallProgress) {
        let own = self.sequence.0;
        match progress {
            InstallProgress::Stored { index, next: 0 } if index.0 == own && self.stored > 0 => {
                self.lose_pieces();
            }
            InstallProgress::Stored { index, next: 1 } if index.0 == own => {
                self.must_compare = self.awaits_comparison();
            }
            InstallProgress::Shared { index, .. } if index.0 == own && self.awaits_comparison() => {
                self.is_compared = true;
            }
            InstallProgress::Failed { index, .. } if index.0 == own => self.lose_pieces(),
            _ => {}
        }
    }

    /// Checks that the replica stores exactly the pieces that its source has sent, in order.
    fn check_stored(&mut self, facts: &Facts, installs: &[Install]) -> CheckResult {
        let at = self.sequence;
        for Install { piece, repair } in installs {
            let is_next = piece.number == self.stored && piece.data == self.arrived.remove(&self.stored);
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
                self.source
            );
            self.stored += 1;
            probe!(Trigger, "a replica has half of a state", if self.stored == piece.meta.pieces / 2);
        }
        Ok(())
    }

    /// Checks that the replica asks for the pieces in order, and continues where it was if it asks again.
    fn check_request(&mut self, facts: &Facts, to: NodeId, number: u32) -> CheckResult {
        if to != self.source || number < self.requested {
            probe!("a transfer resumes at another replica", if self.stored > 0);
            self.source = to;
            self.requested = self.stored;
            self.arrived.clear();
        }
        ensure!(
            facts,
            number == self.requested,
            "transfers-are-frugal",
            "requests piece {number} of the state at {}, with {} pieces stored and {} requested",
            self.sequence,
            self.stored,
            self.requested
        );
        self.requested += 1;
        Ok(())
    }

    fn check_progress(&mut self, facts: &Facts, out: &Out) -> CheckResult {
        let at = self.sequence;
        ensure!(
            facts,
            !std::mem::take(&mut self.must_compare) || out.stored == Some(StoredAction::Compare),
            "transfers-are-partial",
            "does not compare the state at {at} with its own state"
        );
        ensure!(
            facts,
            !self.is_complete() || out.committed.is_empty(),
            "installs-are-undisturbed",
            "executes slots while the state at {at} replaces its own state"
        );
        probe!("a transfer continues across a membership change", if facts.has_reconfigured());
        Ok(())
    }
}

impl Fetching {
    pub(super) fn note_crash(&self) {
        let has_pieces = self.0.as_ref().is_some_and(|transfer| transfer.stored > 0);
        probe!("a replica restarts in the middle of a transfer", if has_pieces);
    }

    pub(super) fn before(&mut self, input: &Input<Message>) {
        let Some(transfer) = &mut self.0 else { return };
        match input {
            Input::Message { from, message } => {
                if let Message::State(state) = message.get()
                    && (*from, state.sequence) == (transfer.source, transfer.sequence)
                    && !transfer.is_complete()
                {
                    transfer.note_state(state);
                }
            }
            Input::Install(InstallProgress::Done(_)) => self.0 = None,
            Input::Install(progress) => transfer.note_progress(progress),
            _ => {}
        }
    }

    pub(super) fn after(&mut self, facts: &Facts, out: &Out) -> CheckResult {
        if out.stored == Some(StoredAction::Abandon) {
            let abandoned = self.0.take();
            probe!(Rare, "messages overtake a transfer", if abandoned.is_some());
            let is_needed = abandoned.is_some_and(|it| it.is_complete() || facts.earlier.diverged.is_some());
            ensure!(
                facts,
                !is_needed && out.install.is_empty(),
                "installs-are-undisturbed",
                "abandons a state that must replace its own state"
            );
            return Ok(());
        }
        if let Some(transfer) = &mut self.0 {
            transfer.check_stored(facts, &out.install)?;
        } else {
            ensure!(
                facts,
                out.install.is_empty(),
                "stored-pieces-were-requested",
                "stores a piece, but fetches no state"
            );
        }
        for sent in &out.messages {
            if let Message::FetchState(fetch) = &sent.message {
                self.transfer_of(facts, fetch).check_request(facts, sent.to, fetch.number)?;
            }
        }
        self.0.as_mut().map_or(Ok(()), |transfer| transfer.check_progress(facts, out))
    }

    /// The transfer to which `fetch` belongs. A request for another state begins a new transfer.
    fn transfer_of(&mut self, facts: &Facts, fetch: &FetchState) -> &mut Transfer {
        probe!(Trigger, "a replica begins to fetch a state", if self.0.is_none());
        let older = self.0.take_if(|transfer| transfer.sequence != fetch.sequence);
        probe!("a transfer switches to a newer state", if older.is_some());
        // A repair reuses nothing, because the replica's own state is wrong.
        let is_compared = facts.current.diverged.is_some();
        self.0.get_or_insert_with(|| Transfer {
            sequence: fetch.sequence,
            is_compared,
            ..Transfer::default()
        })
    }
}
