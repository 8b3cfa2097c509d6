//! [`Replica`]: its parts, and the dispatch of its inputs.
//!
//! Each part owns its state and sees only what the replica passes to it. The files in this folder connect the parts: a
//! handler asks one part what a message leads to, and passes the answer on to the others. Each file is an `impl` block
//! of [`Replica`], so they import this module and call each other.

mod checkpoints;
mod conviction;
mod judgement;
mod membership;
mod ordering;
mod reads;
mod recover;
mod requests;
mod resend;
pub(crate) mod salvage;
mod status;
mod transfer;
mod turns;
mod views;

use std::time::Duration;

use consensusctl_core::{Checked, Input, Message as _, NodeId, Time, TraceEvent};
pub(crate) use salvage::salvage;

use crate::client::Client;
use crate::evidence::{Detector, Retained};
use crate::message::{Evidence, Message, Request, Sequence, Signed, Status, View};
use crate::proof::VoteUse;
use crate::state::checkpoints::Checkpoints;
use crate::state::context::{Handled, Out, OwnVote, Position, ReplicaContext};
use crate::state::observers::{Disputes, Pace, Suspicions, Symptom};
use crate::state::ordering::Ordering;
use crate::state::peers::Peers;
use crate::state::reads::Reads;
use crate::state::repeats::Repeats;
use crate::state::requests::Pool;
use crate::state::transfer::StateTransfer;
use crate::state::views::{Passes, Turn, Views};

/// An honest PBFT replica.
#[derive(Debug)]
pub(crate) struct Replica {
    ctx: ReplicaContext,
    views: Views,
    ordering: Ordering,
    checkpoints: Checkpoints,
    transfer: StateTransfer,
    pool: Pool,
    /// Whether this replica, as primary, puts only one request into each slot. Only an attack sets this.
    proposes_singly: bool,
    /// The built-in PBFT client, which submits the commands that are proposed at this node.
    client: Client,
    reads: Reads,
    peers: Peers,
    /// The last STATUS that this replica has signed.
    last_status: Option<Signed<Status>>,
    pace: Pace,
    turn: Turn,
    passes: Passes,
    /// Whether this replica runs an attack, and so does not resign at the end of its turn.
    overstays: bool,
    suspicions: Suspicions,
    disputes: Disputes,
    detector: Detector,
    repeats: Repeats,
}

impl Replica {
    /// Handles one input and appends the results to `out`.
    pub(crate) fn handle(&mut self, now: Time, input: Input<Message>, out: &mut Out) {
        self.advance_clock(now);
        self.count_durable_votes(out);
        match input {
            Input::Message { from, message } => self.on_message(from, message, out),
            Input::Link { peer, event } => self.on_link_event(peer, event),
            Input::Propose(proposals) => self.on_propose(proposals, out),
            Input::Read(ids) => self.on_read(ids, out),
            Input::Timeout => {}
            Input::Durable(lsn) => {
                let sync_time = self.ctx.disk.lag(self.ctx.now);
                self.ctx.patience.note_delay(sync_time, self.ctx.now, &self.ctx.options);
                self.ctx.disk.on_durable(self.ctx.now, lsn);
                self.count_durable_votes(out);
                if self.ctx.disk.retention_due {
                    self.retain_needed(out);
                }
            }
            Input::Applied { index, outcomes } => self.on_applied(index, outcomes, out),
            Input::RequestStatuses(request_statuses) => self.on_request_status(request_statuses, out),
            Input::Checkpointed { index, digest } => self.on_checkpointed(index.into(), digest, out),
            Input::Saved(meta) => self.on_saved(meta, out),
            Input::SnapshotSize(size) => {
                self.checkpoints.on_snapshot_size(size, self.ordering.executed(), &mut self.ctx);
            }
            Input::Records(read) => self.on_records(read, out),
            Input::Piece(piece) => self.on_piece(piece, out),
            Input::Install(progress) => self.on_install(progress, out),
            Input::Storage(pressure) => self.ctx.disk.reported = pressure,
            Input::TransferLeadership(to) => self.resign(to, out),
        }
        self.on_timers(out);
        self.execute_decided(out);
        self.transfer.drop_unneeded(self.ordering.executed(), out);
        self.ask_for_more(out);
        self.advance_reads(out);
        self.propose(out);
        self.count_room(Duration::ZERO);
        self.note_wait();
        self.assert_invariants();
    }

    /// Handles a message from `from`, after examining it for evidence that a replica has signed contradictory
    /// statements.
    fn on_message(&mut self, from: NodeId, message: Checked<Message>, out: &mut Out) {
        if self.ctx.is_recovering() && !matches!(message.get(), Message::Members(_) | Message::Successors(_))
        {
            return;
        }
        self.peers.note_heard(from, &self.ctx);
        let vote_use = self.ctx.vote_use(from, message.get());
        if vote_use == Ok(VoteUse::Counts) {
            let retained = Retained { views: &self.views, remembered: self.remembered() };
            self.detector.observe(message.get(), &retained, &mut self.ctx, out);
        }
        let kind = message.get().kind();
        let before = out.trace.len();
        // A replica with many callers may well be the only one that reads.
        let is_read = matches!(message.get(), Message::Read(_));
        let is_handed_over =
            matches!(message.get(), Message::Request(_)) && self.suspicions.expects_relays(self.ctx.now);
        let handled = vote_use.and_then(|vote_use| self.dispatch(from, message, vote_use, out));
        if let Err(why) = handled {
            // The trace names the reason before its consequences.
            out.trace.insert(before, TraceEvent::Ignored { from, kind, why });
        }
        if !is_read && !is_handed_over {
            self.suspicions.note_traffic(from, handled.is_err(), &self.ctx);
        }
    }

    fn dispatch(
        &mut self,
        from: NodeId,
        message: Checked<Message>,
        vote_use: VoteUse,
        out: &mut Out,
    ) -> Handled {
        match message.into_inner() {
            Message::Request(request) => self.on_request(from, request, out)?,
            Message::PrePrepare { pre_prepare, batch } => {
                self.on_pre_prepare(from, pre_prepare, batch, out)?;
            }
            Message::Prepare(prepare) => self.on_prepare(&prepare, vote_use, out)?,
            Message::Commit(commit) => self.on_commit(from, &commit, vote_use, out)?,
            Message::Checkpoint(checkpoint) => self.on_checkpoint(checkpoint, out),
            Message::Stable(stable) => self.follow_stable(stable, out),
            Message::ViewChange(view_change) => self.on_view_change(view_change, out)?,
            Message::NewView(new_view) => self.on_new_view(new_view, out)?,
            Message::Status(status) => self.on_status(from, status.body, out),
            Message::FetchBatch(fetch) => self.on_fetch_batch(from, fetch, out)?,
            Message::Batch { sequence, batch } => self.on_batch(from, sequence, batch, out)?,
            Message::FetchState(fetch) => self.on_fetch_state(from, fetch, out)?,
            Message::State(state) => self.on_state(from, state, out)?,
            Message::Disputed(reply) => self.on_disputed(&reply.body, out)?,
            Message::Evidence(evidence) => self.detector.add(from, &evidence, &mut self.ctx, out)?,
            Message::FetchMembers(fetch) => self.on_fetch_members(from, fetch, out)?,
            Message::Members(successors) | Message::Successors(successors) => {
                self.on_successors(from, successors, out)?;
            }
            Message::Reply(reply) => self.on_reply(reply, out),
            Message::Read(round) => self.report_for_reads(from, round, out)?,
            Message::ReadReport(report) => self.on_read_report(from, report)?,
        }
        Ok(())
    }

    fn count_durable_votes(&mut self, out: &mut Out) {
        while let Some(vote) = self.ctx.next_durable_vote() {
            self.count_own_vote(&vote, out);
        }
    }

    /// Counts one of this replica's own votes, now that its log record is durable. A vote must not count earlier,
    /// because a crash could erase it.
    fn count_own_vote(&mut self, vote: &OwnVote, out: &mut Out) {
        match vote {
            OwnVote::PrePrepare(sequence) => self.try_prepare(*sequence, out),
            OwnVote::Prepare(prepare) => {
                if self.ordering.count_own_prepare(prepare) {
                    self.try_prepare(prepare.body.sequence, out);
                }
            }
            OwnVote::Commit(commit) => {
                if self.ordering.count_own_commit(commit) {
                    self.try_decide(commit.body.sequence, self.ctx.id, out);
                }
            }
            OwnVote::Checkpoint(sequence) => {
                if let Some(stable) = self.checkpoints.count_own(*sequence, &self.ctx) {
                    self.follow_stable(stable, out);
                }
            }
            OwnVote::ViewChange(view) => {
                if self.views.count_own(*view) {
                    self.settle_view_change(out);
                }
            }
        }
    }

    fn on_timers(&mut self, out: &mut Out) {
        self.drive_client(out);
        self.update_judgement();
        self.on_request_timer(out);
        self.on_view_change_timer(out);
        self.follow_lone_view_change(out);
        self.on_transfer_timer(out);
        self.on_status_timer(out);
        self.judge_pace(out);
        self.end_turn(out);
        self.skip_unfit_successor(out);
        // Last, because the others choose the next view no matter who its primary is.
        self.leave_convicted_primary(out);
    }

    /// When the next timer is due.
    pub(crate) fn deadline(&self) -> Option<Time> {
        if self.ordering.has_more() {
            return Some(self.ctx.now);
        }
        let timers = [
            self.client.next_deadline(),
            self.reads.deadline(),
            self.request_deadline()
                .or(self.views.deadline())
                .filter(|_| !self.ctx.patience.awaits_transfer()),
            self.proposal_deadline(),
            self.transfer.deadline(&self.ctx),
            self.ordering.fetch_deadline(),
            Some(self.peers.status_due()),
        ];
        Time::earliest(&timers)
    }

    /// Records that `times` messages from the peer `from` failed validation.
    pub(crate) fn note_refused(&mut self, from: NodeId, times: u64) {
        self.suspicions.note_refused(from, times, &self.ctx);
    }
}

/// Accessors for the replica's view and progress.
impl Replica {
    pub(crate) fn context(&self) -> &ReplicaContext {
        &self.ctx
    }

    /// The view that the replica is in, or wants to enter.
    pub(crate) fn view(&self) -> View {
        self.views.view()
    }

    /// Whether the replica has entered its view, as opposed to waiting for the NEW-VIEW.
    pub(crate) fn is_active(&self) -> bool {
        self.views.is_active()
    }

    /// The last slot that was handed to the store.
    pub(crate) fn executed(&self) -> Sequence {
        self.ordering.executed()
    }

    /// The last slot that the store has executed. Used by the simulator.
    pub(crate) fn applied(&self) -> Sequence {
        self.ordering.applied()
    }

    fn position(&self) -> Position {
        Position {
            view: self.views.view(),
            active: self.views.is_active(),
            low_water_mark: self.checkpoints.low_water_mark(),
            high_water_mark: self.high_water_mark(),
        }
    }

    fn primary(&self) -> NodeId {
        self.ctx.quorum.primary(self.views.view())
    }

    /// Whether this replica is the primary of its view. Returns `false` during a view change.
    pub(crate) fn is_primary(&self) -> bool {
        self.views.is_active() && self.primary() == self.ctx.id && !self.ctx.is_recovering()
    }

    /// h: the last stable checkpoint. Used by the simulator.
    pub(crate) fn low_water_mark(&self) -> Sequence {
        self.checkpoints.low_water_mark()
    }

    /// The high water mark: H = h + L, the last stable checkpoint plus the window (TOCS §4.3).
    pub(crate) fn high_water_mark(&self) -> Sequence {
        Sequence(self.checkpoints.low_water_mark().0 + self.ctx.options.window)
    }

    /// The sequence number up to which all slots have been dropped from memory.
    pub(crate) fn floor(&self) -> Sequence {
        self.ordering.executed().min(self.checkpoints.kept())
    }

    /// The sequence number up to which messages are too old to affect a decision, and so are not checked for
    /// contradictions.
    pub(crate) fn horizon(&self) -> Sequence {
        self.floor().max(self.position().lost())
    }

    /// The sequence numbers for which the signed messages of peers are kept, to detect contradictions.
    fn remembered(&self) -> std::ops::RangeInclusive<Sequence> {
        self.horizon().next()..=self.high_water_mark()
    }

    /// The evidence that this replica holds.
    pub(crate) fn evidence(&self) -> impl Iterator<Item = &Evidence> + '_ {
        self.detector.evidence().all()
    }

    /// The slots after which a new configuration begins. Used by the simulator.
    pub(crate) fn membership_changes(&self) -> Vec<Sequence> {
        self.ctx.configurations.later_than(Sequence::ZERO).iter().map(|next| next.stable.sequence()).collect()
    }

    /// The replicas against which this replica holds evidence, including former members. Used by the simulator.
    pub(crate) fn accused(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.detector.evidence().accused()
    }

    /// The members against which this replica holds evidence.
    pub(crate) fn convicted(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.detector.evidence().convicted()
    }

    /// The requests that wait to be executed. Used by the simulator.
    pub(crate) fn waiting_requests(&self) -> impl ExactSizeIterator<Item = &Signed<Request>> {
        self.pool.requests()
    }

    /// How many requests have entered the pool so far. Used by the simulator.
    pub(crate) fn admitted_requests(&self) -> u64 {
        self.pool.admitted()
    }

    /// The highest numbers of CHECKPOINTs and of VIEW-CHANGEs that are kept from any one replica. Used by the
    /// simulator.
    pub(crate) fn votes_kept(&self) -> (usize, usize) {
        (self.checkpoints.most_kept(), self.views.most_kept())
    }

    /// When this replica last suspected a peer of sending a wrong state. Used by the simulator.
    pub(crate) fn last_wrong_state(&self) -> Option<Time> {
        self.suspicions.last_observed(Symptom::WrongState)
    }

    /// The slots that are kept.
    pub(crate) fn slots(&self) -> &std::collections::BTreeMap<Sequence, crate::state::ordering::Slot> {
        self.ordering.slots()
    }

    fn assert_invariants(&self) {
        assert!(
            self.ordering.applied() <= self.ordering.executed(),
            "invariant 4: the store executes only what it was handed"
        );
        assert!(
            !self.views.is_active() || self.views.installed_view() == self.views.view(),
            "invariant 3: a replica in a view has its NEW-VIEW"
        );
        assert!(
            self.slots().first_key_value().is_none_or(|(first, _)| *first > self.floor()),
            "invariant 7: executed slots that no replica needs are dropped"
        );
    }
}

#[cfg(test)]
mod tests;
