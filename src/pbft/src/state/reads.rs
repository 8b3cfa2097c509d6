//! [`Reads`]: the linearizable reads of this node's callers that wait for a read point.
//!
//! The papers order reads, or compare the results of a quorum (TOCS §5.1.3). A replica trusts its own state, so it only
//! has to know that its state is recent enough. `docs/explanation/pbft.md` has the argument.
//!
//! # Invariants
//!
//! 1. A report counts only for reads that arrived before its READ was first sent, in this incarnation.
//! 2. A barrier counts only for reads that arrived before it was signed.
//! 3. Each read gets a read point or is rejected, once.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use consensusctl_core::transport::Overtime;
use consensusctl_core::{NodeId, ReadId, RequestId, Time};

use crate::message::{ReadRound, Sequence};

/// How many status intervals reads wait for a barrier (an empty command) to be executed before another is proposed. A
/// barrier can get lost: it may be rejected, or skipped by a state transfer.
const BARRIER_INTERVALS: u32 = 10;

/// The linearizable reads that wait until this replica's state is known to be recent enough.
///
/// Reads are batched in rounds. For each round, a READ message asks the voters for their highest prepared slot. If that
/// takes too long, the replica proposes a *barrier*: an empty command whose execution releases all earlier reads.
#[derive(Debug)]
pub(crate) struct Reads {
    /// The id of the most recent round of READ messages that this replica has started.
    newest: ReadRound,
    /// The batches of reads for which a READ message has been sent, oldest first.
    rounds: VecDeque<Round>,
    /// The reads for which no READ message has been sent yet, each with its arrival time.
    next: Vec<(Time, ReadId)>,
    /// When to resend the READ message, if reads are still waiting.
    retry_at: Time,
    /// Whether a barrier (an empty command that reads wait for) was requested from the engine and has not been proposed
    /// yet.
    wants_barrier: bool,
    /// The empty commands that were proposed to release waiting reads, oldest first.
    barriers: VecDeque<Barrier>,
    /// Until this time, linearizable reads fall back to a barrier immediately.
    ///
    /// A barrier is an empty command whose execution shows that this replica's state is recent enough. Normally, a read
    /// first waits for the peers to answer a READ message. That wait is skipped for a while after a barrier was needed,
    /// so that a faulty primary cannot delay every read.
    impatient_until: Time,
    /// The time after which an unanswered READ message is resent. Equal to the interval between STATUS messages.
    interval: Duration,
    timeout: Duration,
    pub(crate) overtime: Overtime,
}

#[derive(Debug)]
struct Round {
    number: u64,
    /// The reads of the round, in the order of their arrival.
    reads: VecDeque<(Time, ReadId)>,
    /// The prepared slot that each voter has reported. If a voter has reported several times, the lowest value is kept.
    reports: BTreeMap<NodeId, Sequence>,
}

#[derive(Debug)]
struct Barrier {
    id: RequestId,
    /// The last round of reads that this barrier covers.
    ///
    /// Once the barrier is executed, the reads of all rounds up to this number can be served.
    last: u64,
    proposed: Time,
}

impl Reads {
    /// Creates an empty queue of linearizable reads. A read is rejected once it has waited for `timeout`.
    pub(crate) fn new(incarnation: u64, interval: Duration, timeout: Duration) -> Self {
        Self {
            newest: ReadRound { incarnation, number: 0 },
            rounds: VecDeque::new(),
            next: Vec::new(),
            retry_at: Time::ZERO,
            wants_barrier: false,
            barriers: VecDeque::new(),
            impatient_until: Time::ZERO,
            interval,
            timeout,
            overtime: Overtime::default(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rounds.is_empty() && self.next.is_empty()
    }

    pub(crate) fn add(&mut self, now: Time, ids: Vec<ReadId>) {
        self.next.extend(ids.into_iter().map(|id| (now, id)));
    }

    /// Returns the round for which a READ message should be sent now, or `None` if no message is due.
    ///
    /// Newly queued reads start a round as soon as the previous round has `quorum` answers. A READ is also due after
    /// each retry interval, as long as any reads are waiting. [`Repeats`](super::repeats::Repeats) decides which
    /// voters get another copy.
    pub(crate) fn ask(&mut self, now: Time, quorum: usize) -> Option<ReadRound> {
        let is_answered = self.rounds.back().is_none_or(|round| round.reports.len() >= quorum);
        let is_due = (is_answered && !self.next.is_empty()) || (self.retry_at <= now && !self.is_empty());
        if !is_due {
            return None;
        }
        if !self.next.is_empty() {
            self.newest.number += 1;
            let reads = std::mem::take(&mut self.next).into();
            self.rounds.push_back(Round { number: self.newest.number, reads, reports: BTreeMap::new() });
        }
        self.retry_at = now + self.interval;
        Some(self.newest)
    }

    /// Records a voter's answer to the READ message of round `asked`. `prepared` is the prepared sequence number that
    /// the voter reports.
    ///
    /// The answer also counts for all earlier rounds that are still waiting.
    pub(crate) fn on_report(&mut self, from: NodeId, asked: ReadRound, prepared: Sequence) {
        if asked.incarnation != self.newest.incarnation {
            return;
        }
        for round in self.rounds.iter_mut().take_while(|round| round.number <= asked.number) {
            let reported = round.reports.entry(from).or_insert(prepared);
            *reported = prepared.min(*reported);
        }
    }

    /// Handles a membership change: discards the answers collected so far, so that the new voters are asked.
    pub(crate) fn reconfigure(&mut self, now: Time) {
        self.rounds.iter_mut().for_each(|round| round.reports.clear());
        self.retry_at = now;
    }

    /// Removes and returns the reads that can be served, because `quorum` voters have reported that they prepared
    /// nothing above `executed`.
    pub(crate) fn take_confirmed(&mut self, executed: Sequence, quorum: usize) -> Vec<ReadId> {
        self.take_while(|round| round.reports.values().filter(|slot| **slot <= executed).count() >= quorum)
    }

    fn take_while(&mut self, is_ready: impl Fn(&Round) -> bool) -> Vec<ReadId> {
        let ready = std::iter::from_fn(|| self.rounds.pop_front_if(|round| is_ready(round)));
        ready.flat_map(|round| round.reads).map(|(_, id)| id).collect()
    }

    fn oldest(&self) -> Option<Time> {
        self.rounds.front().and_then(|round| round.reads.front()).map(|(arrived, _)| *arrived)
    }

    /// Whether to propose a barrier now: an empty command whose execution releases the waiting reads. This is the
    /// fallback for reads that the voters have not confirmed within a status interval.
    pub(crate) fn needs_barrier(&mut self, now: Time) -> bool {
        let (Some(first), Some(arrived)) = (self.rounds.front(), self.oldest()) else { return false };
        self.barriers.retain(|barrier| barrier.last >= first.number);
        let is_recent = |barrier: &Barrier| now.since(barrier.proposed) < self.interval * BARRIER_INTERVALS;
        let is_due = now < self.impatient_until || arrived + self.interval <= now;
        let is_needed = is_due && !self.wants_barrier && !self.barriers.back().is_some_and(is_recent);
        self.wants_barrier |= is_needed;
        is_needed
    }

    /// Makes the newly proposed command `id` a barrier, if [`needs_barrier`](Self::needs_barrier) has asked for one.
    ///
    /// Once a barrier is executed, all reads that arrived before it can be served.
    pub(crate) fn on_proposed(&mut self, now: Time, id: RequestId) {
        if std::mem::take(&mut self.wants_barrier) {
            self.barriers.push_back(Barrier { id, last: self.newest.number, proposed: now });
        }
    }

    /// Removes and returns the reads that can be served now that the command `id` has been executed.
    ///
    /// This applies only if the command is a barrier: a command whose execution shows that the state is recent enough
    /// for all earlier reads.
    ///
    /// Once reads have needed a barrier, further barriers are proposed without the usual delay for a while. Otherwise,
    /// a primary could delay every read by a status interval, by leaving a gap below a prepared slot.
    pub(crate) fn on_executed(&mut self, now: Time, id: RequestId) -> Vec<ReadId> {
        let Some(&Barrier { last, .. }) = self.barriers.iter().find(|it| it.id == id) else {
            return Vec::new();
        };
        let reads = self.take_while(|round| round.number <= last);
        if !reads.is_empty() {
            self.impatient_until = now + self.interval * BARRIER_INTERVALS;
        }
        reads
    }

    /// Removes the reads that have waited for too long.
    pub(crate) fn take_expired(&mut self, now: Time) -> Vec<ReadId> {
        let mut expired = Vec::new();
        while self
            .oldest()
            .is_some_and(|arrived| self.overtime.extend(arrived + self.timeout, self.timeout) <= now)
        {
            expired.extend(self.rounds[0].reads.pop_front().map(|(_, id)| id));
            self.rounds.pop_front_if(|round| round.reads.is_empty());
        }
        expired
    }

    /// When to resend the READ message; `None` if no reads are waiting.
    pub(crate) fn deadline(&self) -> Option<Time> {
        (!self.is_empty()).then_some(self.retry_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(100);

    fn at(intervals: u32) -> Time {
        Time::ZERO + INTERVAL * intervals
    }

    fn with_one_read() -> (Reads, ReadRound) {
        let mut reads = Reads::new(7, INTERVAL, INTERVAL * 50);
        reads.add(at(0), vec![ReadId(1)]);
        let round = reads.ask(at(0), 3).unwrap();
        (reads, round)
    }

    fn report(reads: &mut Reads, round: ReadRound, slots: &[u64]) {
        (1..).zip(slots).for_each(|(from, slot)| reads.on_report(NodeId(from), round, Sequence(*slot)));
    }

    #[test]
    fn neither_a_low_nor_a_high_report_decides() {
        let (mut reads, round) = with_one_read();
        report(&mut reads, round, &[0, 4, 5, u64::MAX]);
        assert_eq!(reads.take_confirmed(Sequence(4), 3), []);
        assert_eq!(reads.take_confirmed(Sequence(5), 3), [ReadId(1)]);
        assert_eq!(reads.deadline(), None);
    }

    #[test]
    fn reports_do_not_count_for_later_reads_or_in_another_incarnation_or_configuration() {
        let (mut reads, round) = with_one_read();
        report(&mut reads, ReadRound { incarnation: 6, ..round }, &[0, 0, 0]);
        assert_eq!(reads.take_confirmed(Sequence(9), 3), []);
        reads.add(at(0), vec![ReadId(2)]);
        let next = reads.ask(at(1), 3).unwrap();
        report(&mut reads, round, &[0, 0, 0]);
        assert_eq!(reads.take_confirmed(Sequence(9), 3), [ReadId(1)]);
        report(&mut reads, next, &[0, 0, 0]);
        reads.reconfigure(at(1));
        assert_eq!(reads.take_confirmed(Sequence(9), 3), []);
        assert_eq!(reads.take_expired(at(50)), [ReadId(2)]);
    }

    #[test]
    fn a_barrier_is_repeated_and_serves_only_earlier_reads() {
        let id = |counter| RequestId { origin: NodeId(1), incarnation: 7, counter };
        let (mut reads, _) = with_one_read();
        assert_eq!([0, 1, 1].map(|time| reads.needs_barrier(at(time))), [false, true, false]);
        reads.on_proposed(at(1), id(1));
        assert_eq!([10, 11].map(|time| reads.needs_barrier(at(time))), [false, true]);
        reads.on_proposed(at(11), id(2));
        reads.add(at(11), vec![ReadId(2)]);
        reads.ask(at(11), 3).unwrap();
        assert_eq!(reads.on_executed(at(11), id(2)), [ReadId(1)]);
        assert!(reads.needs_barrier(at(11)), "the next read does not wait");
    }

    #[test]
    fn the_next_round_starts_once_a_quorum_has_answered_and_is_repeated_in_each_interval() {
        let (mut reads, round) = with_one_read();
        reads.add(at(0), vec![ReadId(2)]);
        assert_eq!((reads.ask(at(0), 3), reads.deadline()), (None, Some(at(1))));
        report(&mut reads, round, &[5, 5, 5]);
        let asked = [0, 0, 1].map(|time| reads.ask(at(time), 3).map(|round| round.number));
        assert_eq!(asked, [Some(2), None, Some(2)]);
    }
}
