//! The log in memory, and the records from which it is rebuilt after a crash.

use std::collections::VecDeque;

use consensusctl_core::{Committed, Decode, Encode, Index, Lsn, Proposal, SnapshotMeta};

use crate::{OpNumber, View};

/// An upper bound for the bytes that an operation or a request takes in addition to its content.
const OVERHEAD_BYTES: usize = 40;

/// The size of a request in bytes, as all limits count it.
pub(crate) fn request_bytes(request: &Proposal) -> usize {
    OVERHEAD_BYTES + request.command.len()
}

/// The size of a batch of requests.
pub(crate) fn batch_bytes(requests: &[Proposal]) -> usize {
    requests.iter().map(request_bytes).sum()
}

/// An operation: a batch of requests with one op-number (§6.2).
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Op {
    /// The view in which the operation got its op-number. Later views do not change this field.
    pub view: View,
    /// The commands for the state machine.
    pub requests: Vec<Proposal>,
}

impl Op {
    pub(crate) fn bytes(&self) -> usize {
        OVERHEAD_BYTES + batch_bytes(&self.requests)
    }
}

/// What a replica writes to its disk.
#[derive(Clone, Debug, Encode, Decode)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Record {
    /// The replica is in `view`, and its log ends at `op_number`.
    View { view: View, last_normal_view: View, op_number: OpNumber },
    /// Stores `op` at `op_number` as the new end of the log. `previous` is the view of the preceding operation.
    Op { op_number: OpNumber, previous: View, commit_number: OpNumber, op: Op },
}

/// The in-memory log: the operations after op-number `base`. A checkpoint covers the earlier operations.
#[derive(Debug, Default)]
pub(crate) struct Log {
    base: OpNumber,
    base_view: View,
    base_offset: usize,
    entries: VecDeque<Entry>,
}

#[derive(Debug)]
struct Entry {
    op: Op,
    /// The record that holds the operation.
    lsn: Lsn,
    /// The running total of bytes, up to and including this operation.
    offset: usize,
}

impl Log {
    /// An empty log that continues after a checkpoint.
    pub(crate) fn after(checkpoint: &SnapshotMeta) -> Self {
        Self { base: checkpoint.index, base_view: checkpoint.epoch, ..Self::default() }
    }

    pub(crate) fn base(&self) -> OpNumber {
        self.base
    }

    /// The number of the last operation.
    pub(crate) fn op_number(&self) -> OpNumber {
        self.number_after(self.entries.len())
    }

    /// The number of the last operation that is safely on disk, given that all records up to `durable` are synced.
    pub(crate) fn durable_op_number(&self, durable: Lsn) -> OpNumber {
        self.number_after(self.entries.partition_point(|entry| entry.lsn <= durable))
    }

    /// The view of the operation `number`; `None` if `number` is before the base or after the last operation.
    pub(crate) fn view_at(&self, number: OpNumber) -> Option<View> {
        if number == self.base { Some(self.base_view) } else { self.entry(number).map(|entry| entry.op.view) }
    }

    pub(crate) fn lsn_at(&self, number: OpNumber) -> Option<Lsn> {
        self.entry(number).map(|entry| entry.lsn)
    }

    /// An operation as the state machine gets it.
    pub(crate) fn slot(&self, number: OpNumber) -> Option<Committed> {
        self.entry(number).map(|Entry { op, .. }| Committed::new(number, op.view, op.requests.clone()))
    }

    /// The operations that follow `number`, until they have reached `max_bytes`.
    pub(crate) fn ops_after(&self, number: OpNumber, max_bytes: usize) -> Vec<Op> {
        let start = self.offset(number);
        let following = self.entries.iter().skip(self.count_up_to(number));
        let wanted = following.take_while(|entry| entry.offset - entry.op.bytes() - start < max_bytes);
        wanted.map(|entry| entry.op.clone()).collect()
    }

    /// The size of the operations in memory that follow `number`.
    pub(crate) fn bytes_after(&self, number: OpNumber) -> usize {
        self.offset(self.op_number()) - self.offset(number)
    }

    pub(crate) fn push(&mut self, op: Op, lsn: Lsn) {
        let offset = self.offset(self.op_number()) + op.bytes();
        self.entries.push_back(Entry { op, lsn, offset });
    }

    /// Drops the operations after `number`.
    pub(crate) fn truncate(&mut self, number: OpNumber) {
        self.entries.truncate(self.count_up_to(number));
    }

    /// Drops the operations up to `number`, apart from the last `keep_bytes` of them.
    pub(crate) fn compact(&mut self, number: OpNumber, keep_bytes: usize) {
        let end = self.offset(number).saturating_sub(keep_bytes);
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.offset <= end) {
            self.base = self.base.next();
            self.base_view = entry.op.view;
            self.base_offset = entry.offset;
        }
    }

    fn number_after(&self, count: usize) -> OpNumber {
        Index(self.base.0 + count as u64)
    }

    fn count_up_to(&self, number: OpNumber) -> usize {
        number.min(self.op_number()).0.saturating_sub(self.base.0) as usize
    }

    fn entry(&self, number: OpNumber) -> Option<&Entry> {
        self.entries.get(number.0.checked_sub(self.base.0 + 1)?.try_into().ok()?)
    }

    fn offset(&self, number: OpNumber) -> usize {
        self.count_up_to(number).checked_sub(1).map_or(self.base_offset, |last| self.entries[last].offset)
    }
}
