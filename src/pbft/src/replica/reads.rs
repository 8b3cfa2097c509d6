//! Read points for this node's callers, and reports for those of other nodes: see [`Reads`](crate::state::reads::Reads).

use consensusctl_core::{Lsn, NodeId, ReadId, RejectReason, Rejection, probe};

use super::Replica;
use crate::message::{Message, ReadReport, ReadRound, Sequence};
use crate::state::context::{Handled, Out};

impl Replica {
    pub(super) fn on_read(&mut self, ids: Vec<ReadId>, out: &mut Out) {
        if self.ctx.is_member() {
            self.reads.add(self.ctx.now, ids);
        } else {
            self.reject_reads(ids, RejectReason::NoLeader, out);
        }
    }

    /// Answers a peer's READ with this replica's highest prepared slot. The answer is not a vote, so it does not wait
    /// for the disk.
    pub(super) fn report_for_reads(&self, to: NodeId, round: ReadRound, out: &mut Out) -> Handled {
        if !self.ctx.is_voter() {
            return Err("this replica does not vote");
        }
        let configuration = self.ctx.configuration.index.into();
        let prepared = self.last_prepared();
        self.ctx.send(to, Message::ReadReport(ReadReport { round, configuration, prepared }), Lsn::ZERO, out);
        Ok(())
    }

    /// Returns the highest slot for which this replica may have sent a COMMIT.
    ///
    /// This is the last slot with a prepared certificate. The result is at least the stable checkpoint, because the
    /// certificates up to that checkpoint may have been discarded.
    fn last_prepared(&self) -> Sequence {
        self.ordering.last_prepared().max(self.checkpoints.low_water_mark())
    }

    pub(super) fn on_read_report(&mut self, from: NodeId, report: ReadReport) -> Handled {
        if report.configuration != self.ctx.configuration.index.into() || !self.ctx.quorum.contains(from) {
            return Err("it is not from a voter of this configuration");
        }
        self.reads.on_report(from, report.round, report.prepared);
        Ok(())
    }

    /// Advances the waiting linearizable reads: queries the voters, serves the reads that are confirmed, and rejects
    /// those that have timed out.
    pub(super) fn advance_reads(&mut self, out: &mut Out) {
        if self.reads.is_empty() {
            return;
        }
        let now = self.ctx.now;
        let quorum = self.ctx.quorum.quorum();
        if let Some(round) = self.reads.ask(now, quorum) {
            let read = Message::Read(round);
            let mut has_asked = self.ctx.quorum.n() == 1;
            for voter in self.ctx.others().filter(|id| self.ctx.quorum.contains(*id)) {
                if self.repeats.admits(voter, &read, &self.ctx) {
                    self.ctx.send(voter, read.clone(), Lsn::ZERO, out);
                    has_asked = true;
                }
            }
            if has_asked && self.ctx.is_voter() {
                self.reads.on_report(self.ctx.id, round, self.last_prepared());
            }
        }
        // The voters of a configuration that has ended know nothing about what the next one has executed.
        if self.ctx.successor.is_none() {
            let confirmed = self.reads.take_confirmed(self.ordering.executed(), quorum);
            self.serve_reads(confirmed, out);
        }
        let expired = self.reads.take_expired(now);
        self.reject_reads(expired, RejectReason::TimedOut, out);
        if self.reads.needs_barrier(now) {
            probe!("a read needs a barrier");
            out.barrier = true;
        }
    }

    /// Tells the engine to serve the reads `ids` once the state machine has executed all slots passed to it so far.
    ///
    /// Rejects the reads instead if this replica's state is known to have diverged.
    pub(super) fn serve_reads(&self, ids: Vec<ReadId>, out: &mut Out) {
        if self.checkpoints.diverged().is_some() {
            return self.reject_reads(ids, RejectReason::TimedOut, out);
        }
        out.reads.extend(ids.into_iter().map(|id| (id, Ok(self.ordering.executed().into()))));
    }

    fn reject_reads(&self, ids: Vec<ReadId>, reason: RejectReason, out: &mut Out) {
        let rejection = Rejection { reason, never_executed: true, leader: Some(self.primary()) };
        out.reads.extend(ids.into_iter().map(|id| (id, Err(rejection.clone()))));
    }
}
