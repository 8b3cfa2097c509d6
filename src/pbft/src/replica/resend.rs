//! STATUS: how replicas get the messages that they lack (TOCS §5.2).
//!
//! Each replica reports its progress at regular intervals, and every other one sends it what it lacks. So messages may
//! be lost without harm, and no replica has to remember who received what. The reports also show a replica which others
//! it can hear.

use consensusctl_core::transport::Lane;
use consensusctl_core::{Decode as _, Lsn, NodeId, Pressure, ReadRecords, RecordRequest, probe};

use super::Replica;
use crate::message::{Message, Sequence, Status, lanes};
use crate::state::context::{Handled, Out};
use crate::state::record::Record;
use crate::state::slot_help::{OwnProgress, Slots};

impl Replica {
    pub(super) fn on_status_timer(&mut self, out: &mut Out) {
        if !self.peers.begin_interval(&self.ctx) {
            return;
        }
        self.recount(out);
        let mut excused = self.peers.catching_up(self.ctx.now);
        excused.extend(self.peers.own_helper(self.views.view(), &self.ctx));
        self.repeat_status(out);
        self.invite_silent_members(out);
        // A primary should detect a disk that stalls while there is nothing to order, before the first request does.
        out.probe |=
            self.is_primary() && self.ctx.disk.probe(self.ctx.now, self.ctx.options.view_change_timer());
        let is_behind = self.peers.is_behind(self.ordering.executed(), &self.ctx);
        self.suspicions.judge_traffic(self.ctx.now, &excused, is_behind);
        self.accept_early(out);
        self.repeats.forget_old(&self.ctx);
        self.consider_transfer(out);
        self.relay_neglected(out);
        self.trim_log(out);
        let can_propose = self.ctx.is_voter() && self.ctx.disk.pressure() == Pressure::Ok;
        if can_propose && self.checkpoints.needs_slot(self.ordering.executed()) {
            probe!("a replica orders a barrier to release its old states");
            out.barrier = true;
        }
    }

    /// Resumes a checkpoint, view change or membership change that was interrupted by a crash or a slow disk.
    ///
    /// Normally, such work resumes when a peer retransmits a message. But that message may never come, because this
    /// replica may be the only voter, or all replicas may have crashed at the same point.
    fn recount(&mut self, out: &mut Out) {
        if !self.ctx.is_voter() || self.ctx.disk.is_behind() {
            return;
        }
        if self.ctx.quorum.quorum() == 1 {
            if let Some(stable) = self.checkpoints.recount_own(self.ordering.executed(), &self.ctx) {
                self.follow_stable(stable, out);
            }
            self.settle_view_change(out);
        }
        if self.ctx.successor.is_some() {
            self.follow_successor(&self.checkpoints.stable().clone(), out);
        }
    }

    pub(super) fn broadcast_status(&mut self, out: &mut Out) {
        if let Some(status) = self.report() {
            self.ctx.broadcast(&status, Lsn::ZERO, out);
        }
    }

    /// Sends the periodic STATUS to each peer for which no earlier STATUS is still queued.
    fn repeat_status(&mut self, out: &mut Out) {
        let Some(status) = self.report() else { return };
        for peer in self.ctx.others().filter(|peer| !self.ctx.is_queued(*peer, Lane::Request(lanes::STATUS)))
        {
            self.ctx.send(peer, status.clone(), Lsn::ZERO, out);
        }
    }

    /// Asks for missing batches. Also asks for more slots if this replica is far behind and has used all that it got.
    ///
    /// Without this request, the replica would get more slots only after its next periodic STATUS, and would catch up
    /// much more slowly.
    pub(super) fn ask_for_more(&mut self, out: &mut Out) {
        let executed = self.ordering.executed();
        if executed < self.checkpoints.low_water_mark() && self.peers.has_used_help(executed, &self.ctx) {
            self.broadcast_status(out);
        }
        self.ordering.fetch_missing(self.transfer.fetching(), &self.peers, &self.position(), &self.ctx, out);
    }

    /// Creates this replica's signed STATUS message, and records it as sent.
    ///
    /// Returns `None` if the replica is not a member, or if its current view is not durable yet.
    fn report(&mut self) -> Option<Message> {
        let status = Status {
            view: self.views.view(),
            active: self.views.is_active(),
            view_changes: self.views.received(&self.ctx),
            stable: self.checkpoints.low_water_mark(),
            committed: self.ordering.executed(),
            fetching: self.transfer.fetching(),
            replica: self.ctx.id,
        };
        // Do not report a view before its record is durable: after a restart, the replica may be in an earlier one. If
        // the messages waited for the record instead, they would pile up behind a disk that stalls.
        let is_durable = self.ctx.disk.is_durable(self.views.lsn());
        (is_durable && self.ctx.is_member()).then(|| {
            self.peers.report(status.committed);
            // An idle replica repeats the same STATUS.
            self.last_status.take_if(|last| last.body != status);
            Message::Status(*self.last_status.get_or_insert_with(|| self.ctx.signer.sign(status)))
        })
    }

    /// Answers a STATUS: sends its sender the messages that the sender lacks and this replica has.
    pub(super) fn on_status(&mut self, from: NodeId, status: Status, out: &mut Out) {
        if status.replica != from {
            return;
        }
        let first_proof = out.messages.len();
        self.help_with_members(&status, out);
        let at = self.position();
        self.views.note_status(&status, &self.ctx);
        let executed = self.ordering.executed();
        let known = self.slots().last_key_value().map_or(executed, |(last, _)| executed.max(*last));
        let own = OwnProgress { stable: at.low_water_mark, executed, known };
        let help = self.peers.on_status(status, own, &self.ctx);
        if help.proofs {
            self.views.help(&status, &self.ctx, out);
            self.help_with_evidence(from, status.view, out);
            self.checkpoints.help(&status, &self.ctx, out);
        }
        self.repeats.withhold_copies(first_proof, &self.ctx, out);
        if let Some(Slots { after, count }) = help.slots {
            // The slots up to `after` are under way.
            let expected = Status { committed: after, ..status };
            let archived = self.help_from_log(&expected, count, out);
            self.ordering.help(&expected, count - archived, &at, &self.ctx, out);
        }
    }
}

/// Resending of slots that are no longer in memory and must be read from disk.
impl Replica {
    /// Starts reading the COMMITs of up to `slots` slots from disk for the lagging sender of `status`, and returns the
    /// number of slots.
    ///
    /// Reads nothing if the slots are in memory or the peer is fetching a snapshot.
    fn help_from_log(&mut self, status: &Status, slots: usize, out: &mut Out) -> usize {
        let disk = &self.ctx.disk;
        let lacking = (status.committed.0 + 1..).map(Sequence).take(slots);
        let evicted = lacking
            .take_while(|sequence| status.fetching == Sequence::ZERO && !self.slots().contains_key(sequence));
        let records: Vec<_> = evicted
            .map_while(|sequence| disk.archive.get(sequence)?.decision.filter(|lsn| disk.is_durable(*lsn)))
            .collect();
        let count = records.len();
        if count > 0 {
            // If too many reads are in progress, a later STATUS leads to another attempt.
            let _ = self.read_records(status.replica, records, out);
        }
        count
    }

    /// Asks for `records` to be read back from the log, so that their contents can be sent to `peer`.
    pub(super) fn read_records(&mut self, peer: NodeId, records: Vec<Lsn>, out: &mut Out) -> Handled {
        self.peers.begin_read(peer)?;
        out.read_records
            .push(RecordRequest { peer, ranges: records.into_iter().map(|lsn| lsn..=lsn).collect() });
        Ok(())
    }

    /// Handles log records that were read from disk for `peer`, by sending it the COMMITs and batches in them.
    pub(super) fn on_records(&mut self, ReadRecords { peer, records }: ReadRecords, out: &mut Out) {
        self.peers.end_read(peer);
        let mut send = |message| self.ctx.send(peer, message, Lsn::ZERO, out);
        for record in records.into_iter().flat_map(Record::from_bytes) {
            match (record.slot(), record) {
                (_, Record::Decision { commits, .. }) => {
                    commits.into_iter().map(Message::Commit).for_each(&mut send);
                }
                (
                    Some(sequence),
                    Record::PrePrepare { batch: Some(batch), .. }
                    | Record::Committed { batch: Some(batch), .. },
                ) => {
                    probe!("a replica sends a batch from its disk");
                    send(Message::Batch { sequence, batch });
                }
                _ => {}
            }
        }
    }
}
