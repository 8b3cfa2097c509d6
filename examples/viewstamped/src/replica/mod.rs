//! [`Replica`]: its state (Figure 2), and which handler gets which input. Each part of the paper has a file.

mod checkpoints;
mod clients;
mod disk;
mod normal;
mod state_transfer;
mod status;
mod view_change;

use std::collections::BTreeMap;
use std::sync::Arc;

use checkpoints::Checkpoints;
use clients::Clients;
use consensusctl_core::{
    Configuration, Input, Message as _, NodeId, Outgoing, Recovered, Setup, SnapshotPiece, Time, TraceEvent,
};
use disk::Disk;
use state_transfer::{Download, Transfer};

use crate::log::Log;
use crate::recovery::{Replayed, replay};
use crate::{Body, LogRank, Message, OpNumber, Options, Out, Record, View};

/// One replica of Viewstamped Replication.
#[derive(Debug)]
pub struct Replica {
    id: NodeId,
    pub(crate) configuration: Arc<Configuration>,
    pub(crate) options: Options,
    now: Time,
    pub(crate) next_tick: Time,

    pub(crate) view: View,
    /// The latest view in which the replica was normal. The paper's status is *normal* if this is the current view, and
    /// *view-change* otherwise.
    last_normal_view: View,
    pub(crate) log: Log,
    /// The last operation that was handed to the state machine.
    commit_number: OpNumber,
    /// The last operation that is known to be committed. The log may not have it yet.
    known_commit: OpNumber,
    /// The last operation that the state machine has finished.
    applied: OpNumber,

    current: CurrentView,
    clients: Clients,
    checkpoints: Checkpoints,
    download: Option<Download>,
    disk: Disk,
}

/// The state that belongs to the current view, and is reset when the replica leaves that view.
#[derive(Debug, Default)]
struct CurrentView {
    /// When the replica entered the view, or last heard from the primary.
    heard_at: Time,
    /// The op-number up to which the replica's log is known to equal the view's log. In the normal status, this covers
    /// the whole log.
    matched: OpNumber,
    transfer: Option<Transfer>,
    /// When each replica last voted to leave the view.
    votes: BTreeMap<NodeId, Time>,
    /// On the primary: how recent each replica's log is, according to its `DoViewChange`.
    ranks: BTreeMap<NodeId, LogRank>,
    /// On the primary: how much each backup has acknowledged, and when it last did.
    acknowledged: BTreeMap<NodeId, (OpNumber, Time)>,
}

impl Replica {
    pub(crate) fn new(setup: Setup<Options>, recovered: Recovered<'_, Record>) -> Self {
        let Replayed { view, last_normal_view, commit_number, log } =
            replay(recovered.snapshot.as_ref(), recovered.records);
        let mut replica = Self {
            id: setup.id,
            configuration: Arc::new(setup.configuration),
            options: setup.options,
            now: setup.now,
            next_tick: setup.now,
            view,
            last_normal_view,
            commit_number: log.base(),
            known_commit: commit_number,
            applied: log.base(),
            current: CurrentView { heard_at: setup.now, ..CurrentView::default() },
            clients: Clients::new(setup.request_timeout),
            checkpoints: Checkpoints::new(log.base(), recovered.snapshot_size),
            download: None,
            disk: Disk::new(recovered.next_lsn),
            log,
        };
        // Invariant 2: a primary may have sent operations that never reached its own disk, so it must not continue its
        // view. This needs no record, because every restart from this disk does the same.
        if replica.is_primary() {
            replica.view = view.next();
        }
        replica.current.matched = if replica.is_normal() { replica.log.op_number() } else { commit_number };
        replica
    }

    pub(crate) fn step(&mut self, now: Time, input: Input<Message>, out: &mut Out) {
        self.now = now;
        match input {
            Input::Message { from, message } => self.on_message(from, message.into_inner(), out),
            Input::Propose(requests) => self.on_propose(requests, out),
            Input::Read(ids) => self.on_read(ids, out),
            Input::Timeout if now >= self.next_tick => self.on_tick(out),
            Input::Durable(lsn) => self.on_durable(lsn, out),
            Input::Storage(pressure) => self.disk.pressure = pressure,
            Input::Applied { index, .. } => self.applied = index,
            Input::Checkpointed { index, .. } => checkpoints::save(index, out),
            Input::Saved(meta) => self.on_checkpoint_durable(meta.index, out),
            Input::SnapshotSize(size) => self.checkpoints.size = size,
            Input::Piece(piece) => self.on_piece_read(piece, out),
            Input::Install(progress) => self.on_install(progress, out),
            // The successor is always the primary of the next view.
            Input::TransferLeadership(_) if self.is_primary() => {
                self.enter_view(self.view.next(), "the operator asked for another primary", out);
            }
            _ => {}
        }
        self.execute_committed(out);
        self.checkpoint_if_due(out);
    }

    fn on_message(&mut self, from: NodeId, message: Message, out: &mut Out) {
        let kind = message.kind();
        if message.view < self.view {
            return out.trace.push(TraceEvent::Ignored { from, kind, why: "it is from an earlier view" });
        }
        if message.view > self.view {
            self.enter_view(message.view, "another replica is in a later view", out);
        }
        let is_from_primary = from == self.primary();
        let is_from_source = self.current.transfer.is_some_and(|transfer| transfer.source == from);
        match message.body {
            Body::Request(requests) => self.on_request(requests, out),
            Body::Prepare { op_number, commit_number, requests } if is_from_primary => {
                self.on_prepare(op_number, requests, out);
                self.follow_primary(op_number, commit_number, out);
            }
            Body::PrepareOk(op_number) if self.is_primary() => self.on_prepare_ok(from, op_number),
            Body::Commit { op_number, commit_number } | Body::StartView { op_number, commit_number }
                if is_from_primary =>
            {
                self.follow_primary(op_number, commit_number, out);
            }
            Body::StartViewChange => self.on_start_view_change(from, out),
            Body::DoViewChange(rank) => self.on_do_view_change(from, rank, out),
            Body::GetState { after, piece } => self.on_get_state(from, after, piece, out),
            Body::NewState { after, commit_number, ops } if is_from_source => {
                self.on_new_state(after, ops, out);
                self.known_commit = self.known_commit.max(commit_number);
            }
            Body::Checkpoint { meta, number, data } if is_from_source => {
                self.on_piece(SnapshotPiece { peer: from, meta: *meta, number, data: Some(data) }, out);
            }
            _ => out.trace.push(TraceEvent::Ignored { from, kind, why: "it is not expected now" }),
        }
    }

    /// Handles the periodic timer. Resends the messages that the replica's current state calls for, because any of them
    /// may have been lost.
    fn on_tick(&mut self, out: &mut Out) {
        self.next_tick = self.now + self.options.tick();
        if self.is_primary() {
            self.lead_or_resign(out);
        } else if self.has_timed_out() {
            self.vote_for_next_view(out);
        } else if self.has_view_begun() {
            self.send_prepare_ok(out);
        } else {
            self.send_do_view_change(out);
        }
        self.retry_transfer(out);
        self.retry_requests(out);
        self.compact_log();
    }

    /// The primary of the current view. The replicas take turns (§4).
    fn primary(&self) -> NodeId {
        let position = self.view.prev().0 % self.configuration.ids().count() as u64;
        self.configuration.ids().nth(position as usize).expect("the position is below the count")
    }

    fn is_normal(&self) -> bool {
        self.last_normal_view == self.view
    }

    /// Whether this replica is the primary of a view that has begun.
    pub(crate) fn is_primary(&self) -> bool {
        self.is_normal() && self.primary() == self.id
    }

    pub(crate) fn others(&self) -> impl Iterator<Item = NodeId> {
        self.configuration.ids().filter(|id| *id != self.id)
    }

    /// Sends a message. The engine holds the message back until the view-number is durable (invariant 1).
    fn send(&self, to: NodeId, body: Body, out: &mut Out) {
        // Behind a stalled disk, messages would only pile up.
        if self.is_view_durable() || !self.is_disk_stalled() {
            let message = Message { view: self.view, body };
            out.messages.push(Outgoing { to, message, after: self.disk.view_lsn });
        }
    }

    fn broadcast(&self, body: &Body, out: &mut Out) {
        for to in self.others() {
            self.send(to, body.clone(), out);
        }
    }
}
