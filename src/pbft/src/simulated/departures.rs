//! Checks that honest replicas leave a view only for a reason.
//!
//! The check times the requests itself, from the messages that arrived until their slot is handed to the store. How
//! long the store takes is no reason to leave a view. Nor is a request that others may have executed while the replica
//! was down, as long as it has not caught up with them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{Committed, Configuration, Digest, NodeId, RequestId, Time, VecMap};

use super::voter_sets::VoterSets;
use crate::message::{Batch, Message, Sequence, Status, View};
use crate::replica::Replica;
use crate::state::record::Record;

/// The number of slots by which a replica may lag and still blame the primary for a delayed request.
const SLIGHTLY_BEHIND: u64 = 8;

/// How long a replica that is lagging after a restart must wait before it may request a view change, in request
/// timeouts.
///
/// Its timer first expires after one timeout. It then gets two timeouts to catch up, and the timer expires again after
/// the fourth.
const CATCHES_UP_FOR: u32 = 4;

/// How long the others must wait before they join a view change that only one replica asked for, in request timeouts.
/// The wait doubles each time they join that replica.
const FOLLOWED_AFTER: u32 = 20;

/// The time after which one doubling of that wait is forgiven, in seconds.
const FORGIVEN_AFTER_SECONDS: u64 = 120;

/// For how long requests must have waited for their proposals in total before a replica may find the primary slow, in
/// request timeouts. One slot counts for half a timeout at most.
const SLOW_AFTER: u32 = 2;

/// The number of commands that a replica must have seen before a turn can end.
const LOAD_COMMANDS: usize = 32;

/// How many status intervals a successor must have been silent to miss its turn.
const SILENT_INTERVALS: u32 = 5;
/// By how many slots a successor must lag to miss its turn.
const FAR_BEHIND: u64 = 128;

/// Checks that honest replicas ask for a view change only with a valid reason.
#[derive(Debug)]
pub(super) struct Departures {
    voter_sets: VoterSets,
    adversaries: BTreeSet<NodeId>,
    /// The sequence number at which each request was committed first.
    committed: BTreeMap<RequestId, Sequence>,
    /// The requests in each batch.
    batches: BTreeMap<Digest, Vec<RequestId>>,
    nodes: VecMap<NodeId, ObservedReplica>,
}

#[derive(Debug, Default)]
struct ObservedReplica {
    view: View,
    /// Whether the replica has entered `view`, rather than still waiting for it to start.
    active: bool,
    /// When the replica entered its current view or began to wait for it, by the replica's own clock.
    since: Time,
    /// The requests that the replica knows, and when it learned of them.
    known: BTreeMap<RequestId, Time>,
    /// The last slot that was handed to the replica's store.
    executed: Sequence,
    /// The highest view that each other replica has asked for.
    wanted: VecMap<NodeId, View>,
    /// For how long the slots of this view have kept requests waiting, in total.
    delay: Duration,
    /// The number of commands that the replica has accepted in this view.
    commands: usize,
    /// The number of null requests that the replica has accepted in this view.
    null_requests: usize,
    /// Whether the replica was in a planned view change before the current step.
    was_handing_over: bool,
    /// The last STATUS of each peer, and when it arrived.
    heard: VecMap<NodeId, (Status, Time)>,
    /// When the replica started, and up to which slot the others had executed by then.
    started: (Time, Sequence),
    /// The committed sequence number that each honest peer has reported to this replica in a STATUS message.
    reported: VecMap<NodeId, Sequence>,
    /// When this replica learned how far the cluster had progressed by the time of the replica's restart; `None` if it
    /// has not learned that yet.
    ///
    /// It takes STATUS messages from f + 1 honest peers to learn this.
    informed: Option<Time>,
    /// For each peer: since when it has been waiting for a later view, if it is, how often this replica has changed
    /// views just to join it, and when this replica last did so.
    lone_view_changes: VecMap<NodeId, (Option<Time>, u32, Time)>,
    /// The requests that reached the replica in the current simulation step, and have not been given a timestamp yet.
    arrived: Vec<RequestId>,
    statuses: Vec<Status>,
    records: Vec<ViewEvent>,
    /// Whether the operator has asked the replica to transfer leadership in the current step.
    is_dismissed: bool,
}

/// An event in a replica's log that shows how a view starts, makes progress or ends.
#[derive(Debug)]
enum ViewEvent {
    /// The replica has logged a VIEW-CHANGE that asks to move to the given view.
    Left(View),
    /// The replica entered this view.
    Entered(View),
    /// The replica accepts a batch from the primary.
    Accepted(Digest),
}

impl Departures {
    pub(super) fn new(members: &[NodeId], adversaries: &[NodeId]) -> Self {
        Self {
            voter_sets: VoterSets::new(members),
            adversaries: adversaries.iter().copied().collect(),
            committed: BTreeMap::new(),
            batches: BTreeMap::new(),
            nodes: VecMap::new(),
        }
    }

    pub(super) fn reconfigure(&mut self, configuration: &Configuration) {
        self.voter_sets.begin(configuration);
    }

    pub(super) fn corrupted(&mut self, node: NodeId) {
        self.adversaries.insert(node);
        for state in self.nodes.values_mut() {
            state.reported.remove(&node);
        }
    }

    fn node(&mut self, node: NodeId) -> &mut ObservedReplica {
        self.nodes
            .entry(node)
            .or_insert_with(|| ObservedReplica { active: true, ..ObservedReplica::default() })
    }

    /// Records that the operator has asked the replica to transfer leadership to `successor`. The request is a reason
    /// to leave the view only if `successor` is the next primary, or is left open.
    pub(super) fn dismissed(&mut self, node: NodeId, successor: Option<NodeId>) {
        let next = self.node(node).view.next();
        self.node(node).is_dismissed = successor.is_none() || successor == self.voter_sets.primary(next);
    }

    /// Forgets what was observed about `node`. Called when the node's disk is replaced.
    pub(super) fn lost(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Records that the requests `ids` have reached `node`, either from clients or from other replicas.
    pub(super) fn requested(&mut self, node: NodeId, ids: impl Iterator<Item = RequestId>) {
        self.node(node).arrived.extend(ids);
    }

    pub(super) fn arrived(&mut self, node: NodeId, from: NodeId, message: &Message) {
        match message {
            Message::Status(signed) if signed.body.replica == from => {
                self.node(node).statuses.push(signed.body);
            }
            Message::Request(request) => self.requested(node, request.body.ids()),
            Message::ViewChange(signed) if signed.body.replica != node => {
                let wanted = self.node(node).wanted.entry(signed.body.replica).or_default();
                *wanted = signed.body.view.max(*wanted);
            }
            _ => {}
        }
    }

    pub(super) fn wrote(&mut self, node: NodeId, record: &Record) {
        let step = match record {
            Record::ViewChange(signed) => ViewEvent::Left(signed.body.view),
            Record::NewView(signed) => ViewEvent::Entered(signed.body.view),
            Record::Members(next) => ViewEvent::Entered(View::first_after(next.stable.sequence())),
            Record::PrePrepare { pre_prepare, batch } => {
                let digest = pre_prepare.body.digest;
                if let Some(batch) = batch {
                    self.batches.entry(digest).or_insert_with(|| ids(batch));
                }
                ViewEvent::Accepted(digest)
            }
            _ => return,
        };
        self.node(node).records.push(step);
    }

    /// Records the sequence number of each request in a committed slot, unless the request was committed before.
    pub(super) fn committed(&mut self, slot: &Committed) {
        for proposal in &slot.proposals {
            self.committed.entry(proposal.id).or_insert(slot.index.into());
        }
    }

    /// Checks that the replica had a valid reason for each VIEW-CHANGE in the simulation step that has just ended.
    pub(super) fn stepped(&mut self, node: NodeId, replica: &Replica) -> CheckResult {
        let now = replica.context().now;
        let state = self.node(node);
        let is_uneventful = state.arrived.is_empty() && state.statuses.is_empty() && state.records.is_empty();
        if is_uneventful && !replica.context().is_recovering() {
            state.executed = replica.executed();
            state.is_dismissed = false;
            return Ok(());
        }
        let mut state = std::mem::take(state);
        for id in std::mem::take(&mut state.arrived) {
            state.known.entry(id).or_insert(now);
        }
        for status in std::mem::take(&mut state.statuses) {
            self.note_status(&mut state, status, now);
        }
        for step in std::mem::take(&mut state.records) {
            match step {
                ViewEvent::Accepted(digest) => {
                    let ids = self.batches.get(&digest).map_or(&[][..], Vec::as_slice);
                    let waited =
                        ids.iter().filter_map(|id| state.known.get(id)).map(|since| now.since(*since));
                    let longest = waited.max().unwrap_or_default();
                    state.delay += longest.min(
                        replica
                            .context()
                            .options
                            .request_timer()
                            .max(replica.context().patience.least_timeout())
                            / 2,
                    );
                    state.commands += ids.len();
                    state.null_requests += usize::from(ids.is_empty());
                }
                // When the log drops old records, it repeats the last one about the view.
                ViewEvent::Left(view) if view == state.view => {}
                ViewEvent::Entered(view) if view < state.view || view == state.view && state.active => {}
                ViewEvent::Left(view) => {
                    if !self.may_leave(&state, view, replica) && !may_follow(&mut state, view, replica) {
                        return Err(without_reason(node, &state, view));
                    }
                    state.enter(view, false, now);
                }
                ViewEvent::Entered(view) => state.enter(view, true, now),
            }
        }
        state.executed = replica.executed();
        state.is_dismissed = false;
        state.was_handing_over = replica.has_left_as_planned();
        if replica.context().is_recovering() {
            // It does not listen.
            state.wanted.clear();
            state.reported.clear();
            state.informed = None;
        }
        *self.node(node) = state;
        Ok(())
    }

    fn note_status(&self, state: &mut ObservedReplica, status: Status, now: Time) {
        state.heard.insert(status.replica, (status, now));
        let waits = !status.active && status.view > state.view;
        let (since, ..) = state.lone_view_changes.entry(status.replica).or_default();
        *since = waits.then(|| since.unwrap_or(now));
        if !self.adversaries.contains(&status.replica) {
            state.reported.insert(status.replica, status.committed);
        }
        let (_, others) = state.started;
        let ahead = state.reported.values().filter(|reported| **reported >= others).count();
        let informed = others == Sequence::ZERO || ahead > self.voter_sets.thresholds(state.view).f;
        state.informed = informed.then(|| state.informed.unwrap_or(now));
    }

    /// Returns the highest slot that at least f + 1 replicas have executed.
    ///
    /// `executed` yields the last executed slot of each honest replica. f is the number of faults that are tolerated in
    /// `view`.
    fn settled(&self, executed: impl Iterator<Item = Sequence>, view: View) -> Sequence {
        let mut executed: Vec<Sequence> = executed.collect();
        executed.sort_unstable();
        executed.into_iter().nth_back(self.voter_sets.thresholds(view).f).unwrap_or_default()
    }

    /// Whether `replica` has a legitimate reason to leave its current view and request a change to `view`.
    fn may_leave(&self, state: &ObservedReplica, view: View, replica: &Replica) -> bool {
        let has_reason = if state.active {
            state.delay > replica.context().options.request_timer() * SLOW_AFTER
                || self.may_end_turn(state, replica)
                || state.null_requests > 1
                || self.has_primary_resigned(state, replica)
                || self.is_request_ignored(state, replica)
        } else {
            self.is_new_view_late(state, replica) || self.may_pass_turn(state, replica)
        };
        view == state.view.next() && has_reason
            || self.may_join(state, view)
            || self.may_leave_convicted(state, view, replica)
    }

    /// Whether the primary has asked for the next view, or is this replica and was told to hand over.
    fn has_primary_resigned(&self, state: &ObservedReplica, replica: &Replica) -> bool {
        self.voter_sets.primary(state.view).is_some_and(|primary| {
            state.wanted.get(&primary) == Some(&state.view.next())
                || primary == replica.context().id && state.is_dismissed
        })
    }

    /// Returns whether the replica has waited a full request timeout in its current view for a request that it has not
    /// executed.
    ///
    /// Always `false` while the replica is catching up.
    fn is_request_ignored(&self, state: &ObservedReplica, replica: &Replica) -> bool {
        if is_catching_up(state, replica) {
            return false;
        }
        state.known.iter().rev().any(|(id, since)| {
            let waited = replica.context().now.since(state.since.max(*since));
            let is_open = self.committed.get(id).is_none_or(|at| *at > state.executed);
            is_open && waited >= replica.context().options.request_timer()
        })
    }

    /// Whether `replica` has waited a full view-change timeout for its new view to start, and a quorum has asked for
    /// that view or a later one.
    fn is_new_view_late(&self, state: &ObservedReplica, replica: &Replica) -> bool {
        let wanting = state.wanted.values().filter(|wanted| **wanted >= state.view).count() + 1;
        let waited = replica.context().now.since(state.since);
        wanting >= self.voter_sets.thresholds(state.view).quorum
            && (waited >= replica.context().options.view_change_timer() || self.may_skip_turn(state, replica))
    }

    /// Whether the view has had enough time and load for its primary's turn to end. A primary may resign after three
    /// fifths of its turn. A backup waits for the whole turn.
    fn may_end_turn(&self, state: &ObservedReplica, replica: &Replica) -> bool {
        let context = replica.context();
        let turn = context.options.request_timer() * context.quorum.n() as u32 * 5 / 2;
        let is_primary = self.voter_sets.primary(state.view) == Some(context.id);
        let shortest = if is_primary { turn * 3 / 5 } else { turn };
        context.now.since(state.since) >= shortest
            && state.commands + state.known.len() >= LOAD_COMMANDS
            && self.voter_sets.thresholds(state.view).f > 0
    }

    /// Whether the replica is in a planned view change, and the next primary is this replica or wants a later view.
    fn may_pass_turn(&self, state: &ObservedReplica, replica: &Replica) -> bool {
        let passes = |id| id == replica.context().id || state.wanted.get(&id) > Some(&state.view);
        state.may_hand_over(replica) && self.voter_sets.primary(state.view).is_some_and(passes)
    }

    /// Whether the replica is in a planned view change, and the next primary has not shown that it is ready.
    fn may_skip_turn(&self, state: &ObservedReplica, replica: &Replica) -> bool {
        let context = replica.context();
        let furthest = state.heard.values().map(|(status, _)| status.committed.0).max().unwrap_or(0);
        let is_ready = |(status, at): &(Status, Time)| {
            context.now.since(*at) < context.options.status_interval() * SILENT_INTERVALS
                && status.fetching == Sequence::ZERO
                && furthest - status.committed.0 <= FAR_BEHIND
        };
        let successor = self.voter_sets.primary(state.view).and_then(|id| state.heard.get(&id));
        state.may_hand_over(replica) && !successor.is_some_and(is_ready)
    }

    /// Whether the replica may request `view` under the rule for joining other replicas' view change.
    ///
    /// At least f + 1 other replicas must have requested views above its current one, and `view` must be the lowest of
    /// those.
    fn may_join(&self, state: &ObservedReplica, view: View) -> bool {
        let later: BTreeMap<_, _> = state.wanted.iter().filter(|(_, wanted)| **wanted > state.view).collect();
        later.len() > self.voter_sets.thresholds(state.view).f && later.values().min() == Some(&&view)
    }

    /// Returns whether a replica's change to `view` is justified by proof that primaries are Byzantine.
    ///
    /// The replica must hold such proof against the primaries of its current view and of all skipped views, but not
    /// against the primary of `view`.
    fn may_leave_convicted(&self, state: &ObservedReplica, view: View, replica: &Replica) -> bool {
        let convicted: BTreeSet<NodeId> = replica.convicted().collect();
        let is_convicted = |view: u64| {
            self.voter_sets.primary(View(view)).is_some_and(|primary| convicted.contains(&primary))
        };
        (state.view.0..view.0).all(is_convicted) && !is_convicted(view.0)
    }

    /// Resets what was observed about `node` after a restart, because a restarted replica has forgotten its pending
    /// requests and the VIEW-CHANGEs of its peers.
    pub(super) fn restarted(&mut self, node: NodeId, replica: &Replica) {
        let honest = self.nodes.iter().filter(|(id, _)| **id != node && !self.adversaries.contains(id));
        let others = self.settled(honest.map(|(_, state)| state.executed), replica.view());
        let now = replica.context().now;
        let state = ObservedReplica {
            view: replica.view(),
            active: replica.is_active(),
            since: now,
            started: (now, others),
            executed: replica.executed(),
            ..ObservedReplica::default()
        };
        self.nodes.insert(node, state);
    }
}

impl ObservedReplica {
    /// Whether a view change of the current step may be planned. One step can leave several views.
    fn may_hand_over(&self, replica: &Replica) -> bool {
        self.was_handing_over || replica.has_left_as_planned()
    }

    fn enter(&mut self, view: View, active: bool, now: Time) {
        self.view = view;
        self.active = active;
        self.since = now;
        self.delay = Duration::ZERO;
        self.commands = 0;
        self.null_requests = 0;
    }
}

/// Whether a recently restarted replica is still behind, and learned so before its first request timeout. Such a
/// replica must not blame the primary for delays yet.
fn is_catching_up(state: &ObservedReplica, replica: &Replica) -> bool {
    let (started, others) = state.started;
    let timer = replica.context().options.request_timer();
    let knew = state.informed.is_some_and(|informed| informed < started + timer);
    let is_late = replica.context().now >= started + timer * CATCHES_UP_FOR;
    knew && !is_late && state.executed.0 + SLIGHTLY_BEHIND < others.0
}

/// Whether the replica may request `view` in order to join a view change that only a single peer has requested.
///
/// The peer must have waited long enough. If this returns `true`, that peer must wait twice as long the next time.
fn may_follow(state: &mut ObservedReplica, view: View, replica: &Replica) -> bool {
    let context = replica.context();
    let first = context.options.request_timer() * FOLLOWED_AFTER;
    let doublings = |followed: u32, at| {
        followed.saturating_sub((context.now.since(at).as_secs() / FORGIVEN_AFTER_SECONDS) as u32)
    };
    let has_waited = |(since, followed, at): &&mut (Option<Time>, u32, Time)| {
        since.is_some_and(|since| context.now.since(since) >= first * (1 << doublings(*followed, *at)))
    };
    if !state.active || view != state.view.next() {
        return false;
    }
    let Some((since, followed, at)) = state.lone_view_changes.values_mut().find(has_waited) else {
        return false;
    };
    *since = None;
    *followed = doublings(*followed, *at) + 1;
    *at = context.now;
    true
}

fn ids(batch: &Batch) -> Vec<RequestId> {
    batch.0.iter().flat_map(|request| request.body.ids()).collect()
}

fn without_reason(node: NodeId, state: &ObservedReplica, view: View) -> Violation {
    let detail = format!(
        "node {node} leaves view {} for view {view}, but its primary ordered all requests in time, and no f + 1 others \
         asked for that view",
        state.view
    );
    Violation::new("views-left-for-a-reason", detail)
}
