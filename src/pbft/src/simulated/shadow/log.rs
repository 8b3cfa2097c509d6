//! [`ShadowLog`]: the records that a replica has written, and where in the log each slot is.

use std::collections::VecDeque;

use consensusctl_core::{Digest, Lsn, VecMap, probe};

use super::replay::{Entry, Lasting, Members, Replay};
use crate::message::Sequence;
use crate::replica::Replica;
use crate::state::record::Record;

/// What a record holds for a peer that lags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    Batch(Sequence, Digest),
    Commits(Sequence),
}

/// The place in the log at which the records of an executed slot end.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlotEnd {
    lsn: Lsn,
    /// The total size of all records up to this place, in bytes.
    pub(super) bytes: usize,
}

/// The model of a replica's log.
#[derive(Debug, Default)]
pub(super) struct ShadowLog {
    /// What all records say, whether they are durable or not.
    pub(super) written: Replay,
    /// What the durable records say.
    synced: Replay,
    /// The records that are not durable, each with its size in bytes.
    unsynced: VecDeque<(Lsn, Entry, usize)>,
    pub(super) unsynced_bytes: usize,
    pub(super) last: Lsn,
    pub(super) durable: Lsn,
    /// The total size of all records, in bytes.
    bytes: usize,
    /// The records that a peer may need, in the order of the log.
    contents: Vec<(Lsn, Content)>,
    /// The last slot whose records the replica was entitled to release.
    pub(super) released: Sequence,
    /// The first record of each slot from `released` on.
    pub(super) starts: VecMap<Sequence, Lsn>,
    /// The ends of the latest consecutive executed slots from `released` on.
    pub(super) ends: VecMap<Sequence, SlotEnd>,
    /// Whether the log began as an older copy of a disk. The model does not know the records of that copy.
    pub(super) is_copy: bool,
    /// The stable checkpoint that the model has taken from the replica unchecked, because the log began as an older
    /// copy. `None` if a restart no longer needs any record of such a copy.
    pub(super) adopted: Option<Sequence>,
}

impl ShadowLog {
    pub(super) fn new(members: Members) -> Self {
        let empty = Replay { members, ..Replay::default() };
        Self { written: empty.clone(), synced: empty, ..Self::default() }
    }

    pub(super) fn append(&mut self, lsn: Lsn, record: &Record) {
        let entry = Entry::of(record);
        let size = record.size();
        self.last = lsn;
        self.bytes += size;
        self.unsynced_bytes += size;
        if let Entry::Stable(at, _) = entry {
            probe!(Trigger, "a replica's durable CHECKPOINT becomes stable", if self.is_unstable_below(at.next()));
        }
        self.written.read(lsn, &entry);
        if let Entry::Accepted(at, ..) | Entry::Prepared(at, ..) | Entry::Decided(at, _) = entry {
            self.starts.entry(at).or_insert(lsn);
        }
        self.unsynced.push_back((lsn, entry, size));
        match record {
            Record::PrePrepare { pre_prepare, batch: Some(_) } => {
                self.contents.push((lsn, Content::Batch(pre_prepare.body.sequence, pre_prepare.body.digest)));
            }
            Record::Decision { sequence, .. } => {
                self.starts.entry(*sequence).or_insert(lsn);
                self.contents.push((lsn, Content::Commits(*sequence)));
            }
            Record::Committed { sequence, digest, batch } => {
                self.contents.extend(batch.is_some().then_some((lsn, Content::Batch(*sequence, *digest))));
                if self.ends.last_key_value().is_some_and(|(last, _)| last.next() < *sequence) {
                    // The slots in between came with a state, so no peer can catch up from the earlier slots.
                    self.release(sequence.prev());
                }
                self.ends.entry(*sequence).or_insert(SlotEnd { lsn, bytes: self.bytes });
            }
            _ => {}
        }
    }

    pub(super) fn sync(&mut self, up_to: Lsn) {
        self.durable = up_to;
        while let Some((lsn, entry, size)) = self.unsynced.pop_front_if(|(lsn, ..)| *lsn <= up_to) {
            self.synced.read(lsn, &entry);
            self.unsynced_bytes -= size;
        }
    }

    /// Whether the durable records have a CHECKPOINT of the replica below `end`, but no proof that covers it.
    pub(super) fn is_unstable_below(&self, end: Sequence) -> bool {
        end > self.synced.stable
            && self
                .synced
                .lasting
                .keys()
                .any(|subject| matches!(subject, Lasting::Checkpoint(at) if *at < end))
    }

    pub(super) fn durable_members(&self) -> &Members {
        &self.synced.members
    }

    /// Whether the proof of the checkpoint `at` may be among the unknown records of a copy.
    pub(super) fn may_have_copied(&self, at: Sequence) -> bool {
        self.adopted.is_some_and(|adopted| at <= adopted)
    }

    /// Drops the records after `last`, which a crash has lost.
    pub(super) fn crash(&mut self, last: Lsn) {
        self.sync(last);
        self.last = last;
        self.unsynced.clear();
        self.unsynced_bytes = 0;
        self.written.clone_from(&self.synced);
        self.contents.retain(|(lsn, _)| *lsn <= last);
        self.starts.retain(|_, lsn| *lsn <= last);
        self.ends.retain(|_, end| end.lsn <= last);
    }

    /// Takes the view, the members and the stable checkpoint from a replica whose log began as an older copy.
    pub(super) fn adopt(&mut self, replica: &Replica) {
        self.is_copy = true;
        self.adopted = Some(replica.low_water_mark());
        self.synced.members = Members::of(&replica.context().configuration);
        self.synced.view = replica.view();
        self.synced.is_changing = !replica.is_active();
        self.synced.stable = replica.low_water_mark();
        self.crash(replica.context().disk.last());
    }

    /// Notes that the replica is entitled to release the slots up to `last`.
    pub(super) fn release(&mut self, last: Sequence) {
        self.released = self.released.max(last);
        self.starts = self.starts.split_off(&self.released);
        self.ends = self.ends.split_off(&self.released);
    }

    pub(super) fn content(&self, lsn: Lsn) -> Option<Content> {
        let position = self.contents.binary_search_by_key(&lsn, |(lsn, _)| *lsn).ok()?;
        Some(self.contents[position].1)
    }

    /// The size of the records after an executed slot, in bytes; `None` if the log may lack some of these records.
    pub(super) fn bytes_since(&self, sequence: Sequence) -> Option<usize> {
        self.ends.get(&sequence).filter(|_| sequence >= self.released).map(|end| self.bytes - end.bytes)
    }
}
