//! The records that this server has written, and those that are known to be durable.

use std::collections::VecDeque;
use std::time::Duration;

use consensusctl_core::{Lsn, Pressure, Time};

use super::record::Record;

/// Assigns numbers to the records that a Raft server writes, and tracks which of them are durable.
#[derive(Debug, Default)]
pub(crate) struct ServerDisk {
    /// The log sequence number for the next record written. It never decreases, as invariant 2 of the `Protocol`
    /// contract requires.
    next: Lsn,
    /// The record up to which all records are durable.
    durable: Lsn,
    /// The newest record of term and vote.
    hard_state: Lsn,
    /// The writes that are not durable yet, oldest first.
    ///
    /// Writes are grouped by the time at which they were issued. Each element holds the number of a group's last
    /// record, and that time.
    waiting: VecDeque<(Lsn, Time)>,
    /// When the pending health check of the disk was requested; `None` if none is pending.
    probed: Option<Time>,
    /// When the disk last responded.
    answered: Time,
    /// Whether the disk can take more writes.
    pub(crate) pressure: Pressure,
}

impl ServerDisk {
    /// Creates the disk state of a server whose log records before `next` are all durable.
    ///
    /// `hard_state` is the LSN of the newest record that holds the term and the vote.
    pub(crate) fn new(next: Lsn, hard_state: Lsn, now: Time) -> Self {
        Self { next, durable: next.prev(), hard_state, answered: now, ..Self::default() }
    }

    /// Numbers a record and hands it to the log on disk.
    pub(crate) fn write(&mut self, now: Time, record: Record, records: &mut Vec<(Lsn, Record)>) -> Lsn {
        let lsn = self.next;
        self.next = lsn.next();
        if matches!(record, Record::HardState { .. }) {
            self.hard_state = lsn;
        }
        match self.waiting.back_mut() {
            Some((last, at)) if *at == now => *last = lsn,
            _ => self.waiting.push_back((lsn, now)),
        }
        records.push((lsn, record));
        lsn
    }

    /// Notes that all records up to `lsn` are on disk.
    pub(crate) fn on_durable(&mut self, now: Time, lsn: Lsn) {
        self.probed = None;
        self.answered = now;
        assert!(lsn < self.next, "record {lsn} was reported as durable, but never written");
        self.durable = self.durable.max(lsn);
        while self.waiting.front().is_some_and(|(last, _)| *last <= self.durable) {
            self.waiting.pop_front();
        }
    }

    /// Whether all records up to `lsn` are on disk.
    pub(crate) fn is_durable(&self, lsn: Lsn) -> bool {
        lsn <= self.durable
    }

    /// The newest record of term and vote.
    pub(crate) fn hard_state(&self) -> Lsn {
        self.hard_state
    }

    /// Whether the current term and vote are durable.
    pub(crate) fn is_hard_state_durable(&self) -> bool {
        self.is_durable(self.hard_state)
    }

    /// The record that must be durable before sending a message that depends on the log up to `lsn`. Every message
    /// contains the sender's term, so none is sent before the term is durable.
    pub(crate) fn after(&self, lsn: Lsn) -> Lsn {
        let needed = lsn.max(self.hard_state);
        if self.is_durable(needed) { Lsn::ZERO } else { needed }
    }

    /// Whether outgoing messages are blocked by a disk that has not responded for at least `patience`.
    ///
    /// No message may leave until the current term and vote are durable, so creating more messages would only make them
    /// pile up.
    pub(crate) fn blocks_messages(&self, now: Time, patience: Duration) -> bool {
        !self.is_hard_state_durable() && self.lag(now) >= patience
    }

    /// How long the oldest pending write or health check has been waiting for the disk.
    pub(crate) fn lag(&self, now: Time) -> Duration {
        let written = self.waiting.front().map(|(_, since)| *since);
        written.into_iter().chain(self.probed).min().map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Returns whether a health check of the disk is due, because nothing was written for `interval`. If so, marks the
    /// check as pending, and the caller must request it.
    pub(crate) fn probe(&mut self, now: Time, interval: Duration) -> bool {
        let due = self.waiting.is_empty() && self.probed.is_none() && now.since(self.answered) >= interval;
        if due {
            self.probed = Some(now);
        }
        due
    }
}
