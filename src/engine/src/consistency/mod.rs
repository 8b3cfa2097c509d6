//! The consistency check: a replica that computes something else than it did before, or than its peers do, stops serving.
//!
//! The executor keeps two kinds of evidence ([`sampler`]):
//!
//! * A hash of the commands and of the replies of every slot. This is cheap, and names the first slot that differs.
//! * The digest of the whole state, about once a second. This also shows a difference that no reply has shown yet.
//!
//! The [`ConsistencyChecker`] puts both to two uses:
//!
//! * It writes them to the file `results` ([`journal`]). When the node starts, it executes its log again, and
//!   [refuses to start](ReplayError) if the results are others. A slot without a recorded result passes, so a program that
//!   only fixes a panic recovers.
//! * It tells its peers, and compares what they tell ([`comparison`]). The outcome is a
//!   [`Divergence`].
//!
//! The checker adds nothing to the log or to the protocol's messages, and no command waits for it.
//!
//! # Invariants
//!
//! 1. An honest replica finds no divergence while at most f replicas are faulty, and a quorum of the others is heard.
//! 2. A divergence ends only when a quorum has the replica's digest at a later slot. A restart does not end it.
//! 3. Results that peers have contradicted are not kept, so a corrected program may compute others.

mod comparison;
mod journal;
mod pace;
mod sampler;

use std::time::Duration;

use bytes::Bytes;
use comparison::{Comparison, Verdict};
use consensusctl_core::machine::Divergence;
use consensusctl_core::{FaultModel, Index, NodeId, State, StateMachine, Time};
use consensusctl_wal::DataDir;
pub(crate) use journal::ReplayCheck;
pub use journal::ReplayError;
use journal::{Journal, StateHash};
use pace::Pace;
pub use sampler::{Results, SampleRequest};
pub(crate) use sampler::{Sampler, SlotHash};

/// How often the driver of a [`ConsistencyChecker`] must begin a round.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// For how many rounds a replica goes on serving while another differs and no quorum agrees with either. The reports of
/// the other peers need this long to arrive.
const UNDECIDED_ROUNDS: u32 = 6;

/// What the node knows at the beginning of a round, apart from the executor's [`Results`].
#[derive(Debug, Default)]
pub struct Round {
    /// The last [report](ConsistencyChecker::report) of each peer, as it has arrived.
    pub reports: Vec<(NodeId, Bytes)>,
    /// The index of the newest durable snapshot. A restart executes no slot up to this index.
    pub snapshot: Index,
}

/// Compares what a replica computes with what its peers compute, and records it for the replica's next start.
///
/// In each round, the driver passes the checker's [`request`](Self::request) to
/// [`Executor::take_results`](crate::Executor::take_results), and the answer to [`on_round`](Self::on_round). The driver
/// passes each state that the executor has sampled to [`hash`](Self::hash), and sends the [`report`](Self::report) to the
/// peers. All of this may run on a thread of its own.
#[derive(Debug)]
pub struct ConsistencyChecker {
    comparison: Comparison,
    journal: Journal,
    pace: Pace,
    divergence: Option<Divergence>,
    /// For how many rounds in a row the verdict has been [`Verdict::Undecided`].
    undecided_rounds: u32,
    /// Whether memory has changed under the state's cached hashes. Equal digests then prove nothing.
    is_damaged: bool,
}

impl ConsistencyChecker {
    /// Reads what the node in `dir` has recorded. Returns the check for the replay of its log, too.
    pub(crate) fn open<M: StateMachine>(
        dir: &DataDir,
        fault_model: FaultModel,
        now: Time,
    ) -> (Self, ReplayCheck) {
        let (journal, replay) = Journal::open(dir, M::SNAPSHOT_FORMAT);
        let checker = Self {
            comparison: Comparison::new(dir.owner().node, fault_model),
            divergence: journal.doubt().map(|index| Divergence { index, is_certain: false }),
            journal,
            pace: Pace::new(now, M::DIGEST_PERIOD_PER_COST),
            undecided_rounds: 0,
            is_damaged: false,
        };
        (checker, replay)
    }

    /// Takes the results of the slots that were executed at the start, after they have passed the `replay` check.
    pub(crate) fn on_replayed<M>(&mut self, results: &Results<M>, replay: &ReplayCheck) {
        self.comparison.add_slots(results.after, &results.slots);
        self.journal.add_replayed(results.after, &results.slots, replay);
    }

    /// Which states the executor should sample in the next round.
    pub fn request(&self, now: Time) -> SampleRequest {
        self.pace.request(now)
    }

    /// Hashes a state that the executor has sampled. This takes long if the state is large. `clock` reads the time.
    pub fn hash<M: StateMachine>(&mut self, mut state: State<M>, clock: &dyn Fn() -> Time) {
        let began = clock();
        let digest = M::compared_digest(&mut state);
        self.pace.on_hashed(began, clock());
        if self.pace.take_scrub(began) && !state.is_intact() {
            self.on_damage(state.applied);
        }
        let hash = StateHash::new(state.applied, &digest);
        self.comparison.add_state(hash);
        self.journal.add_state(hash);
    }

    fn on_damage(&mut self, index: Index) {
        self.is_damaged = true;
        self.doubt(Divergence { index, is_certain: true });
    }

    /// Records the executor's results, and compares them with the reports of the peers.
    pub fn on_round<M: StateMachine>(
        &mut self,
        round: &Round,
        mut results: Results<M>,
        clock: &dyn Fn() -> Time,
    ) {
        if results.was_repaired {
            self.comparison.forget();
            self.journal.restart(self.journal.doubt());
        }
        if let Some(state) = results.sample.take() {
            self.hash(state, clock);
        }
        self.pace.on_round(clock(), results.slots.len() as u64);
        self.comparison.add_slots(results.after, &results.slots);
        self.comparison.compare(&round.reports);
        let confirm_from = self.divergence.map(|divergence| divergence.index);
        self.act_on(self.comparison.verdict(&results.configuration, confirm_from));
        self.journal.add_slots(results.after, results.slots);
        self.journal.forget_up_to(round.snapshot);
    }

    fn act_on(&mut self, verdict: Verdict) {
        let undecided_rounds = std::mem::take(&mut self.undecided_rounds);
        match verdict {
            Verdict::Outvoted(index) => self.doubt(Divergence { index, is_certain: true }),
            Verdict::Undecided(index) => {
                self.undecided_rounds = undecided_rounds.saturating_add(1);
                if self.undecided_rounds >= UNDECIDED_ROUNDS {
                    self.doubt(Divergence { index, is_certain: false });
                }
            }
            Verdict::Confirmed if !self.is_damaged => {
                self.divergence = None;
                self.journal.restart(None);
            }
            Verdict::Confirmed | Verdict::NoObjection => {}
        }
    }

    fn doubt(&mut self, found: Divergence) {
        let Some(known) = &mut self.divergence else {
            self.divergence = Some(found);
            return self.journal.restart(Some(found.index));
        };
        known.is_certain |= found.is_certain;
    }

    /// What to tell the peers.
    pub fn report(&self) -> Bytes {
        self.comparison.report()
    }

    /// Why the replica must not serve clients, if it must not.
    pub fn divergence(&self) -> Option<Divergence> {
        self.divergence
    }
}

#[cfg(test)]
mod tests;
