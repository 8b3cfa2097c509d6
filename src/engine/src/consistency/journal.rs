//! [`Journal`]: records a replica's results on disk. [`ReplayCheck`] compares them when the replica starts again.
//!
//! A replica that cannot write its results goes on, because its peers still check it.

use bytes::Bytes;
use consensusctl_core::{Decode, Digest, Encode, Index, State, StateMachine};
use consensusctl_wal::{DataDir, ResultsFile};

use super::SlotHash;

/// The beginning of the digest of the state after a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct StateHash {
    pub(super) index: Index,
    prefix: u64,
}

impl StateHash {
    pub(super) fn new(index: Index, digest: &Digest) -> Self {
        Self { index, prefix: digest.0.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes)) }
    }
}

/// The results of consecutive slots. This is one record of the file, and also the sum of all its records.
#[derive(Debug, Default, Encode, Decode)]
struct Recorded {
    /// The index before the first of the `slots`.
    after: Index,
    slots: Vec<SlotHash>,
    /// The newest digest. A start checks only this one, because each takes long if the state is large.
    state: Option<StateHash>,
    /// The slot at which the replica has differed from its peers, until a quorum confirms its state.
    doubt: Option<Index>,
}

impl Recorded {
    fn of(records: Vec<Bytes>) -> Self {
        let mut all = Self::default();
        for record in records.into_iter().map_while(|bytes| Self::from_bytes(bytes).ok()) {
            all.extend(record);
        }
        all
    }

    /// Adds a later record. Its slots replace the earlier results from their index on.
    fn extend(&mut self, later: Self) {
        if !(self.after..=self.last()).contains(&later.after) {
            *self = later;
            return;
        }
        self.slots.truncate((later.after.0 - self.after.0) as usize);
        self.slots.extend(later.slots);
        self.state = later.state.or(self.state.filter(|state| state.index <= later.after));
        self.doubt = later.doubt;
    }

    fn last(&self) -> Index {
        Index(self.after.0 + self.slots.len() as u64)
    }

    fn slot(&self, index: Index) -> Option<SlotHash> {
        self.slots.get(usize::try_from(index.0.checked_sub(self.after.0 + 1)?).ok()?).copied()
    }
}

#[derive(Debug)]
pub(super) struct Journal {
    file: ResultsFile,
    /// The newest digest, until it is written with the slots that lead to it.
    state: Option<StateHash>,
    /// The index of the newest digest that was written.
    written_state: Index,
    doubt: Option<Index>,
    /// The file has no results up to this slot.
    forgotten: Index,
}

impl Journal {
    /// Reads the file of `dir`. A state machine with another snapshot `format` may hash differently, and starts afresh.
    pub(super) fn open(dir: &DataDir, format: u32) -> (Self, ReplayCheck) {
        let (file, records) = ResultsFile::open(dir, format);
        let recorded = Recorded::of(records);
        let journal = Self {
            file,
            state: None,
            written_state: Index::ZERO,
            doubt: recorded.doubt,
            forgotten: recorded.after,
        };
        (journal, ReplayCheck { recorded, passed: Index::ZERO })
    }

    pub(super) fn doubt(&self) -> Option<Index> {
        self.doubt
    }

    /// Drops all results. While there is `doubt`, no further results are recorded.
    pub(super) fn restart(&mut self, doubt: Option<Index>) {
        self.doubt = doubt;
        self.state = None;
        self.written_state = Index::ZERO;
        let _ = self.file.replace(&Recorded { doubt, ..Recorded::default() }.to_bytes());
    }

    pub(super) fn add_state(&mut self, state: StateHash) {
        self.state = Some(state).filter(|state| state.index != self.written_state).or(self.state);
    }

    /// Records the slots after the slot `after`, with the newest digest.
    pub(super) fn add_slots(&mut self, after: Index, slots: Vec<SlotHash>) {
        let mut record = Recorded { after, slots, state: None, doubt: None };
        record.state = self.state.take().filter(|state| state.index <= record.last());
        if self.doubt.is_none() && (record.state.is_some() || !record.slots.is_empty()) {
            self.written_state = record.state.map_or(self.written_state, |state| state.index);
            let _ = self.file.append(&record.to_bytes());
        }
    }

    /// Records those of the slots that were executed at the start which the file does not have yet.
    pub(super) fn add_replayed(&mut self, after: Index, slots: &[SlotHash], replay: &ReplayCheck) {
        let known = replay.passed.max(after);
        // The digest of a state that has not moved since the start would cut off the results of later slots.
        if known.0 > after.0 + slots.len() as u64 {
            self.written_state = Index(after.0 + slots.len() as u64);
        }
        let new = slots.get((known.0 - after.0) as usize..).unwrap_or_default();
        self.add_slots(known, new.to_vec());
    }

    /// Removes the results of the slots that a snapshot covers.
    pub(super) fn forget_up_to(&mut self, snapshot: Index) {
        if snapshot <= self.forgotten {
            return;
        }
        self.forgotten = snapshot;
        let mut recorded = Recorded::of(self.file.read());
        let covered = recorded.slots.len().min(snapshot.0.saturating_sub(recorded.after.0) as usize);
        if covered > 0 {
            recorded.slots.drain(..covered);
            recorded.after = Index(recorded.after.0 + covered as u64);
            let _ = self.file.replace(&recorded.to_bytes());
        }
    }
}

/// A node does not start, because this program executes its log differently than the program that has written it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this program would rewrite acknowledged history: the {} entry {index} of the log is not what the node has computed \
     before. Start the node with the program that has written the log",
    if *is_reply { "reply to" } else { "state after" }
)]
pub struct ReplayError {
    /// The first slot whose result is known to differ.
    pub index: Index,
    /// Whether a reply differs. Otherwise the state does, because of this slot or an earlier one.
    pub is_reply: bool,
}

/// Compares the slots that a starting replica executes with their recorded results.
#[derive(Debug)]
pub(crate) struct ReplayCheck {
    recorded: Recorded,
    /// The last slot that has had its recorded result.
    passed: Index,
}

impl ReplayCheck {
    /// Whether there are recorded results of this slot or of later ones.
    pub(crate) fn covers(&self, index: Index) -> bool {
        index <= self.recorded.last()
    }

    /// Checks the slot that has just led to `state`.
    pub(crate) fn check<M: StateMachine>(
        &mut self,
        hash: SlotHash,
        state: &mut State<M>,
    ) -> Result<(), ReplayError> {
        let index = state.applied;
        let Some(recorded) = self.recorded.slot(index) else { return Ok(()) };
        if recorded.commands != hash.commands {
            // A follower may execute an entry before its log has it, so a crash can leave an older entry at its place.
            self.recorded = Recorded::default();
            return Ok(());
        }
        let differs = |is_reply| Err(ReplayError { index, is_reply });
        if recorded.replies != hash.replies {
            return differs(true);
        }
        if let Some(recorded) = self.recorded.state.filter(|state| state.index == index)
            && recorded != StateHash::new(index, &M::compared_digest(state))
        {
            return differs(false);
        }
        self.passed = index;
        Ok(())
    }
}
