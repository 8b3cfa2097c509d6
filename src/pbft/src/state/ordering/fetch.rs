//! Fetches batches that this replica needs but does not have. They are requested by digest, which also proves them.
//!
//! Each peer has a [`SendWindow`]. The lowest slots are requested first, from the peers that have voted for their
//! batches, and each answer makes room for the next request.
//!
//! A peer can hold its window's timer by trickling bytes. So an idle peer takes over a request that is overdue, and a
//! peer that has delayed a batch is avoided for a multiple of that delay.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use consensusctl_core::transport::{Lane, ResendRule, SendWindow};
use consensusctl_core::{Backoff, Digest, Lsn, NodeId, Time, VecMap};

use super::log::Ordering;
use super::slot::Slot;
use crate::message::{FetchBatch, Message, Sequence, View, lanes};
use crate::state::context::{Out, Position, ReplicaContext};
use crate::state::peers::{BATCHES_AT_ONCE, Peers};
use crate::state::slot_help::SLOTS_AT_ONCE;

const ANSWERS: Lane = Lane::Response(lanes::FETCH_BATCH);
/// The estimated size of the batches that one peer may owe. A needless timeout wastes at most this much.
const WINDOW_BYTES: usize = 512 << 10;
/// The estimated size of a batch until a batch has arrived. A window starts with four requests, as in TCP.
const FIRST_ESTIMATE: usize = WINDOW_BYTES / 4;
/// The lowest estimate, with which a window holds as many slots as a peer resends at once.
const LOWEST_ESTIMATE: usize = WINDOW_BYTES / SLOTS_AT_ONCE;
/// The longest silence after which a request counts as lost, in status intervals.
const LONGEST_TIMEOUT: u32 = 16;
/// For how many status intervals a batch is not fetched while its PRE-PREPARE seems to arrive. The limit keeps a
/// primary that trickles bytes from holding a replica back.
const PROPOSAL_INTERVALS: u32 = 20;
/// After how many status intervals an idle peer may take over a request from a peer that sends nothing.
const SILENT_INTERVALS: u32 = 2;
/// After how many status intervals an idle peer may take over a request from a peer whose bytes are arriving.
const ARRIVING_INTERVALS: u32 = 10;
/// A peer is slow if it takes this many times as long as another peer.
const SLOW_FACTOR: u32 = 4;
/// A peer is avoided for this multiple of the delay that it has caused, so a liar costs a small share of the time.
const AVOIDANCE_FACTOR: u32 = 10;

/// The batches that are being fetched: at most one per slot of the window.
#[derive(Debug, Default)]
pub(super) struct Fetches {
    wanted: BTreeMap<Sequence, WantedBatch>,
    sources: VecMap<NodeId, Source>,
    /// The expected size of the next batch, which follows the sizes of the latest batches.
    estimate: Option<usize>,
    /// The latest PRE-PREPARE that has arrived with its batch. No earlier proposal is still under way.
    last_proposal: (View, Sequence),
    /// When a batch last arrived for one of the next slots to execute.
    last_useful: Option<Time>,
    /// Whether a batch has become wanted or has arrived since the windows were last filled.
    has_changed: bool,
    /// When to look at the requests again.
    due: Option<Time>,
    /// Until when no request times out, because this replica was not running and may have unread answers.
    excused_until: Time,
}

#[derive(Debug)]
struct WantedBatch {
    digest: Digest,
    since: Time,
    /// The replica whose message referred to the batch.
    referrer: NodeId,
    /// The peer in whose window the request is.
    source: Option<NodeId>,
    /// When each peer was last asked.
    asked: VecMap<NodeId, Time>,
}

impl WantedBatch {
    fn waited_for(&self, peer: NodeId, now: Time) -> Option<Duration> {
        self.asked.get(&peer).map(|asked| now.since(*asked))
    }

    /// Whether `peer` has shown that it has the batch.
    fn is_held_by(&self, peer: NodeId, slot: &Slot) -> bool {
        peer == self.referrer || slot.has_vote_of(peer, self.digest)
    }
}

/// A peer as a source of batches.
#[derive(Debug)]
struct Source {
    window: SendWindow<Sequence>,
    /// The times of the requests within the last status interval. The peer ignores requests beyond its limit.
    recent: VecDeque<Time>,
    /// How long the last answer took.
    latency: Option<Duration>,
    /// When the latest answered request was sent. Answers arrive in order, so no earlier answer is under way.
    answered: Time,
    avoided_until: Time,
    is_heard: bool,
    /// Whether the window was empty before the windows were filled.
    was_idle: bool,
}

impl Source {
    fn new(ctx: &ReplicaContext) -> Self {
        let timeout = Backoff { first: ctx.options.status_interval(), limit: longest_timeout(ctx) };
        let rule = ResendRule { request: Lane::Request(lanes::FETCH_BATCH), answer: ANSWERS, timeout };
        Self {
            window: SendWindow::new(rule, WINDOW_BYTES),
            recent: VecDeque::new(),
            latency: None,
            answered: Time::ZERO,
            avoided_until: Time::ZERO,
            is_heard: false,
            was_idle: true,
        }
    }

    fn has_room(&self) -> bool {
        self.window.has_room() && self.recent.len() < BATCHES_AT_ONCE
    }

    fn avoid(&mut self, delay: Duration, ctx: &ReplicaContext) {
        let until = ctx.now + delay.min(longest_timeout(ctx)) * AVOIDANCE_FACTOR;
        self.avoided_until = self.avoided_until.max(until);
    }

    /// When the requests count as lost. The link's round trip omits the peer's disk, so the last latency counts too.
    fn deadline(
        &self,
        id: NodeId,
        wanted: &BTreeMap<Sequence, WantedBatch>,
        ctx: &ReplicaContext,
    ) -> Option<Time> {
        let oldest = wanted.get(self.window.unanswered().next()?)?;
        let usual = (self.latency.unwrap_or_default() * 2).min(longest_timeout(ctx));
        self.window.deadline(ctx.paths.to(id)).max(oldest.asked.get(&id).map(|asked| *asked + usual))
    }
}

fn longest_timeout(ctx: &ReplicaContext) -> Duration {
    ctx.options.status_interval() * LONGEST_TIMEOUT
}

impl Fetches {
    /// Notes that a batch is missing, to which a message of `referrer` has referred.
    pub(super) fn want(&mut self, sequence: Sequence, digest: Digest, referrer: NodeId, now: Time) {
        if self.wanted.get(&sequence).is_none_or(|wanted| wanted.digest != digest) {
            let wanted = WantedBatch { digest, since: now, referrer, source: None, asked: VecMap::new() };
            self.wanted.insert(sequence, wanted);
            self.has_changed = true;
        }
    }

    /// Notes that a PRE-PREPARE of the current view has arrived with its batch.
    pub(super) fn on_proposal(&mut self, view: View, sequence: Sequence) {
        self.last_proposal = self.last_proposal.max((view, sequence));
        self.has_changed = true;
    }

    /// Notes that `from` has sent the missing batch of `sequence`, whose size is `bytes`.
    pub(super) fn on_answer(
        &mut self,
        from: NodeId,
        (sequence, bytes): (Sequence, usize),
        executed: Sequence,
        ctx: &ReplicaContext,
    ) {
        self.has_changed = true;
        let decayed = self.estimate.unwrap_or(FIRST_ESTIMATE) / 2;
        self.estimate = Some(bytes.max(decayed).max(LOWEST_ESTIMATE));
        if sequence > executed && sequence.0 <= executed.0 + SLOTS_AT_ONCE as u64 {
            self.last_useful = Some(ctx.now);
        }
        let Some(&asked) = self.wanted.get(&sequence).and_then(|it| it.asked.get(&from)) else { return };
        let latency = ctx.now.since(asked);
        let others = self.sources.iter().filter(|(id, _)| **id != from);
        let fastest = others.filter_map(|(_, other)| other.latency).min();
        let Some(source) = self.sources.get_mut(&from) else { return };
        source.window.on_answered(ctx.now, &sequence);
        source.latency = Some(latency);
        source.answered = source.answered.max(asked);
        if fastest.is_some_and(|fastest| latency > fastest * SLOW_FACTOR) {
            source.avoid(latency, ctx);
        }
    }

    /// Removes the requests that are lost or no longer needed from the windows.
    fn update_sources(&mut self, peers: &Peers, ctx: &ReplicaContext) {
        let interval = ctx.options.status_interval();
        if self.due.is_some_and(|due| due > self.excused_until && due + interval / 2 < ctx.now) {
            self.excused_until = ctx.now + interval / 2;
        }
        self.sources.retain(|id, _| ctx.is_peer(*id));
        for id in ctx.others() {
            let source = self.sources.entry(id).or_insert_with(|| Source::new(ctx));
            source
                .window
                .retain(|sequence| self.wanted.get(sequence).is_some_and(|it| it.source == Some(id)));
            source.recent.retain(|asked| ctx.now.since(*asked) < interval);
            source.is_heard = peers.hears(id, ctx);
            source.was_idle = source.window.unanswered().len() == 0;
            if source.deadline(id, &self.wanted, ctx).is_none_or(|due| ctx.now < due.max(self.excused_until))
            {
                continue;
            }
            for sequence in source.window.take_lost(ctx.now, ctx.paths.to(id)) {
                if let Some(wanted) = self.wanted.get_mut(&sequence) {
                    wanted.source = None;
                    source.avoid(wanted.waited_for(id, ctx.now).unwrap_or_default(), ctx);
                }
            }
        }
    }

    /// The peer to ask for the batch of `sequence` now, if any.
    fn choose(&self, sequence: Sequence, slot: &Slot, at: &Position, ctx: &ReplicaContext) -> Option<NodeId> {
        let wanted = self.wanted.get(&sequence)?;
        if let Some(source) = wanted.source.filter(|id| self.sources.contains_key(id)) {
            return self.replacement(source, wanted, slot, ctx);
        }
        let interval = ctx.options.status_interval();
        let primary = ctx.quorum.primary(at.view);
        let arriving = ctx.paths.to(primary).last_arriving(Lane::Request(lanes::PRE_PREPARE));
        let may_be_arriving = (at.view, sequence) > self.last_proposal
            && sequence > at.low_water_mark
            && arriving.is_some_and(|last| ctx.now.since(last) < interval * SILENT_INTERVALS);
        if may_be_arriving && ctx.now.since(wanted.since) < interval * PROPOSAL_INTERVALS {
            return None;
        }
        // Every peer gets a turn. A request waits for room at a peer of the best rank, unless that peer times out.
        let rank = |id: NodeId, source: &Source| {
            let avoidance = (ctx.now < source.avoided_until).then_some(source.window.timeouts());
            (wanted.asked.get(&id).copied(), !source.is_heard, avoidance, !wanted.is_held_by(id, slot))
        };
        let usable =
            self.sources.iter().filter(|(_, source)| source.has_room() || source.window.timeouts() == 0);
        let best = usable.map(|(id, source)| rank(*id, source)).min()?;
        let ready =
            self.sources.iter().filter(|(id, source)| source.has_room() && rank(**id, source) == best);
        let chosen = ready.min_by_key(|(id, source)| {
            (source.window.unanswered().len(), **id == primary, source.latency, **id != wanted.referrer)
        });
        chosen.map(|(id, _)| *id)
    }

    /// An idle peer that would long have sent the batch for which `source` was asked.
    fn replacement(
        &self,
        source: NodeId,
        wanted: &WantedBatch,
        slot: &Slot,
        ctx: &ReplicaContext,
    ) -> Option<NodeId> {
        let asked = *wanted.asked.get(&source)?;
        let is_arriving = ctx.paths.to(source).last_arriving(ANSWERS).is_some_and(|last| last > asked);
        // The earlier copies may share a link with the arriving copy.
        let copies = wanted.asked.len() as u32;
        let intervals = if is_arriving { ARRIVING_INTERVALS * copies * copies } else { SILENT_INTERVALS };
        let elapsed = ctx.now.since(asked);
        if elapsed < ctx.options.status_interval() * intervals || ctx.now < self.excused_until {
            return None;
        }
        let faster = self.sources.iter().find(|(id, other)| {
            let expected = ctx.paths.to(**id).round_trip().longest.max(other.latency.unwrap_or_default());
            let is_ready = other.was_idle && other.is_heard && other.has_room();
            let owes_no_copy = wanted.asked.get(id).is_none_or(|asked| *asked < other.answered);
            let is_promising = owes_no_copy && wanted.is_held_by(**id, slot);
            is_ready && is_promising && elapsed / SLOW_FACTOR > expected
        });
        faster.map(|(id, _)| *id)
    }

    fn ask(&mut self, peer: NodeId, sequence: Sequence, ctx: &ReplicaContext, out: &mut Out) {
        let Some(wanted) = self.wanted.get_mut(&sequence) else { return };
        if let Some(id) = wanted.source.replace(peer)
            && let Some(replaced) = self.sources.get_mut(&id)
        {
            replaced.window.retain(|other| *other != sequence);
            replaced.avoid(wanted.waited_for(id, ctx.now).unwrap_or_default(), ctx);
        }
        let Some(source) = self.sources.get_mut(&peer) else { return };
        wanted.asked.insert(peer, ctx.now);
        source.window.on_sent(ctx.now, sequence, self.estimate.unwrap_or(FIRST_ESTIMATE));
        source.recent.push_back(ctx.now);
        ctx.send(peer, Message::FetchBatch(FetchBatch { sequence, digest: wanted.digest }), Lsn::ZERO, out);
    }

    /// Sets the time of the next look: the next timeout, or earlier for the requests that wait for something else.
    fn schedule(&mut self, ctx: &ReplicaContext) {
        let timeouts = self.sources.iter().filter_map(|(id, source)| source.deadline(*id, &self.wanted, ctx));
        let next = timeouts.fold(ctx.now + ctx.options.status_interval() / 2, Time::min);
        let due = if ctx.now < self.excused_until { self.excused_until } else { next };
        self.due = (!self.wanted.is_empty()).then_some(due);
        self.has_changed = false;
    }
}

impl Ordering {
    /// Requests missing batches, as far as the windows have room.
    ///
    /// `fetched_state` is the slot of the state that this replica fetches, or zero. The batches that the state covers
    /// are requested only one at a time.
    pub(crate) fn fetch_missing(
        &mut self,
        fetched_state: Sequence,
        peers: &Peers,
        at: &Position,
        ctx: &ReplicaContext,
        out: &mut Out,
    ) {
        let is_due = self.fetches.has_changed || self.fetches.due.is_some_and(|due| due <= ctx.now);
        if self.fetches.wanted.is_empty() || !is_due {
            return;
        }
        let mut fetches = std::mem::take(&mut self.fetches);
        fetches.wanted.retain(|sequence, wanted| self.lacks(*sequence, &wanted.digest, at.view));
        fetches.update_sources(peers, ctx);
        // While the disk is behind, a batch could not be written.
        if !ctx.disk.is_behind() {
            let is_needed =
                |sequence: &Sequence| *sequence > fetched_state || *sequence == self.executed.next();
            let needed: Vec<Sequence> = fetches.wanted.keys().copied().filter(is_needed).collect();
            for sequence in needed {
                if let Some(peer) =
                    self.slots.get(&sequence).and_then(|slot| fetches.choose(sequence, slot, at, ctx))
                {
                    fetches.ask(peer, sequence, ctx, out);
                }
            }
        }
        fetches.schedule(ctx);
        self.fetches = fetches;
    }

    /// When [`fetch_missing`](Self::fetch_missing) must run again.
    pub(crate) fn fetch_deadline(&self) -> Option<Time> {
        self.fetches.due
    }

    /// When a batch for one of the next slots to execute, or a part of such a batch, last arrived.
    pub(crate) fn last_fetched(&self, ctx: &ReplicaContext) -> Option<Time> {
        let source = self.fetches.wanted.get(&self.executed.next()).and_then(|wanted| wanted.source);
        source.and_then(|id| ctx.paths.to(id).last_arriving(ANSWERS)).max(self.fetches.last_useful)
    }
}
