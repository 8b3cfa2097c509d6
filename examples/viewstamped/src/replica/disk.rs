//! Writing records, and what the replica knows about its disk.

use consensusctl_core::{Lsn, Pressure, Time};

use super::Replica;
use crate::{Op, OpNumber, Out, Record};

#[derive(Debug, Default)]
pub(super) struct Disk {
    /// The last record that was written, durable or not.
    written: Lsn,
    /// The last record that is durable.
    durable: Lsn,
    /// The newest [`Record::View`] since the start.
    pub(super) view_lsn: Lsn,
    /// Since when the replica has been waiting for the next sync, if any records are not durable.
    waiting_since: Time,
    pub(super) pressure: Pressure,
}

impl Disk {
    pub(super) fn new(next: Lsn) -> Self {
        Self { written: next.prev(), durable: next.prev(), ..Self::default() }
    }
}

impl Replica {
    /// Adds an operation to the end of the log.
    pub(super) fn append(&mut self, op: Op, out: &mut Out) {
        let last = self.log.op_number();
        let previous = self.log.view_at(last).expect("the log knows the view of its last operation");
        let op_number = last.next();
        let commit_number = self.commit_number;
        let lsn = self.write(Record::Op { op_number, previous, commit_number, op: op.clone() }, out);
        self.log.push(op, lsn);
        self.current.matched = op_number;
    }

    pub(super) fn write_view(&mut self, out: &mut Out) {
        let view = self.view;
        let last_normal_view = self.last_normal_view;
        let op_number = self.log.op_number();
        self.disk.view_lsn = self.write(Record::View { view, last_normal_view, op_number }, out);
    }

    fn write(&mut self, record: Record, out: &mut Out) -> Lsn {
        if self.disk.written == self.disk.durable {
            self.disk.waiting_since = self.now;
        }
        self.disk.written = self.disk.written.next();
        out.records.push((self.disk.written, record));
        self.disk.written
    }

    /// §4.1, step 4: a backup acknowledges operations once they are durable.
    pub(super) fn on_durable(&mut self, lsn: Lsn, out: &mut Out) {
        self.disk.durable = lsn;
        self.disk.waiting_since = self.now;
        if self.is_normal() && !self.is_primary() {
            self.send_prepare_ok(out);
        }
    }

    pub(super) fn durable_op_number(&self) -> OpNumber {
        self.log.durable_op_number(self.disk.durable)
    }

    pub(super) fn is_view_durable(&self) -> bool {
        self.disk.view_lsn <= self.disk.durable
    }

    pub(super) fn is_disk_stalled(&self) -> bool {
        let waited = self.now.since(self.disk.waiting_since);
        self.disk.durable < self.disk.written && waited >= self.options.view_timeout()
    }

    /// Whether the disk is healthy enough for this replica to commit operations as the primary.
    pub(super) fn is_disk_working(&self) -> bool {
        !self.is_disk_stalled() && !self.disk.pressure.is_full()
    }
}
