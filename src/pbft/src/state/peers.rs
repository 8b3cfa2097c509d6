//! [`Peers`]: what a replica knows about the others, and what it may still send them.
//!
//! Each replica reports its progress at regular intervals (TOCS §5.2). The reports also show which others it can hear.
//! Everything that a replica requests is limited here, so that a flood of requests costs no more than a few of them.

use std::collections::BTreeSet;
use std::time::Duration;

use consensusctl_core::{NodeId, Time, VecMap};

use super::context::{Handled, ReplicaContext};
use super::transfer::{PIECES_AT_ONCE, PIECES_PER_REPLICA};
use crate::message::{Sequence, Status};

/// The maximum number of slots that are resent to a peer in response to one STATUS message.
///
/// A peer that makes no progress is sent fewer.
pub(crate) const SLOTS_AT_ONCE: usize = 64;
/// The longest pause in resending slots to a peer, measured in STATUS messages from that peer.
///
/// While the peer makes no progress, the pause grows exponentially up to this limit.
const LONGEST_PAUSE: u32 = 15;
/// The maximum number of batches that one peer may fetch per status interval.
///
/// This bounds the cost of a flood of requests. A lagging peer can still fetch a whole window of slots within a few
/// intervals.
const BATCHES_AT_ONCE: usize = 128;
/// The maximum number of concurrent log reads on behalf of one peer.
///
/// This is enough for the batches that a lagging peer fetches at once, plus a few lists of COMMITs.
const READS_PER_REPLICA: usize = 2 * SLOTS_AT_ONCE;
/// The maximum number of "snapshot no longer available" answers to one peer per status interval. This matches the
/// number of pieces that a peer requests at once.
const REFUSALS_AT_ONCE: usize = PIECES_AT_ONCE as usize;
/// How many status intervals a peer counts as reachable after its last message.
const HEARD_INTERVALS: u32 = 5;
/// The number of slots by which a replica may trail others before it counts as lagging.
///
/// Some slack is needed because a STATUS is outdated when it arrives: under full load, about this many slots are
/// executed while it is in transit.
const LAG_THRESHOLD: u64 = 8;
/// The number of slots by which a replica may trail others and still get its turn as primary. The fastest clusters execute
/// fewer slots between two STATUS messages.
const MAX_LEADER_LAG: u64 = 128;
/// The number of status intervals without a message after which a peer counts as absent.
const AWAY_INTERVALS: u32 = 3;
/// The grace period in which a peer that was unreachable is assumed to be catching up.
pub(crate) const CATCH_UP_PERIOD: Duration = Duration::from_secs(3);

/// How many bytes the log may grow while this replica retains data for a peer's state transfer.
///
/// If the log grows further, the data is released, and the peer has to fetch a newer state. A higher limit applies if
/// the state is large.
const KEPT_BYTES: usize = 64 << 20;

/// Tracks the progress and reachability of the other replicas, and rate-limits what is sent at their request.
#[derive(Debug)]
pub(crate) struct Peers {
    others: VecMap<NodeId, PeerState>,
    /// When this replica's next STATUS is due.
    status_due: Time,
    /// The last executed slot that this replica has reported in a STATUS.
    reported: Sequence,
    /// The replica that was last asked for more slots.
    asked: NodeId,
}

/// What to send to a replica in answer to its STATUS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Help {
    /// The maximum number of slots whose messages are resent.
    pub(crate) slots: usize,
    /// Whether to resend everything that the peer lacks, such as the NEW-VIEW, rather than only the messages for slots.
    pub(crate) everything: bool,
}

/// What is known about another replica.
#[derive(Clone, Debug, Default)]
struct PeerState {
    /// The peer's last STATUS.
    status: Option<Status>,
    /// When the last message from the peer arrived.
    heard: Time,
    /// When the peer was heard again after an absence.
    returned: Option<Time>,
    /// When the peer was last sent what it lacks.
    helped: Option<Time>,
    /// Limits how many slots are resent to the peer in answer to its STATUS.
    slot_limit: SlotLimit,
    /// The last slot that the peer was sent in the latest answer to its STATUS; `None` if that answer had no slots.
    sent: Option<Sequence>,
    /// The number of batches that the peer has been sent in this status interval.
    batches: usize,
    /// How often in this status interval the peer was told that a requested snapshot piece is no longer available.
    refusals: usize,
    /// The number of pieces of a state that are being read for the peer.
    pieces: usize,
    /// The number of reads from the log that are in progress for the peer.
    reads: usize,
    /// Whether the peer is catching up by state transfer.
    ///
    /// Set when the peer reports that it is fetching a snapshot. Cleared once it has finished fetching and has reached
    /// the last stable checkpoint.
    catches_up: bool,
}

impl PeerState {
    /// Creates the entry for a peer, treating it as having just become reachable.
    fn new(now: Time) -> Self {
        Self { heard: now, returned: Some(now), ..Self::default() }
    }

    /// Whether the peer has ever sent a STATUS, and was last heard less than `recent` ago.
    fn heard_within(&self, recent: Duration, now: Time) -> bool {
        self.status.is_some() && now.since(self.heard) < recent
    }
}

/// Limits the slots that are sent to a peer.
///
/// A peer that reports the same progress again and again is lying, or does not use what it gets, for example because
/// its disk has stalled. So the peer gets half as many slots each time. Finally it gets only the next slot, which is
/// enough to continue, at longer and longer intervals. Without the limit, the peer would keep all others sending large
/// batches forever, and a few Byzantine replicas could cause most of the traffic of a large cluster.
#[derive(Clone, Copy, Debug)]
struct SlotLimit {
    /// The highest committed sequence number that the peer has reported in a STATUS.
    furthest: Sequence,
    /// Whether the peer has been behind this replica since it last made progress. If not, its lack of progress may only
    /// mean that the cluster is idle.
    was_behind: bool,
    slots: usize,
    /// The length of the current backoff: how many STATUS messages are skipped between two retransmissions of a slot.
    pause: u32,
    /// How many more STATUS messages to skip before a slot is resent.
    left: u32,
}

impl Default for SlotLimit {
    fn default() -> Self {
        Self { furthest: Sequence::ZERO, was_behind: false, slots: 2 * SLOTS_AT_ONCE, pause: 0, left: 0 }
    }
}

impl SlotLimit {
    /// Updates the limit for a new STATUS, and returns how many slots to resend. `committed` is the peer's last
    /// committed slot, and `executed` is this replica's last executed slot.
    fn next(&mut self, committed: Sequence, executed: Sequence) -> usize {
        let is_behind = committed < executed;
        if committed > self.furthest || (is_behind && !self.was_behind) {
            let furthest = self.furthest.max(committed);
            *self = Self { furthest, was_behind: is_behind, slots: SLOTS_AT_ONCE, pause: 0, left: 0 };
        } else if self.slots > 1 {
            self.slots /= 2;
        } else if self.left > 0 {
            self.left -= 1;
            return 0;
        } else {
            self.pause = (2 * self.pause + 1).min(LONGEST_PAUSE);
            self.left = self.pause;
        }
        self.slots
    }
}

/// Returns the maximum number of slots to send to a peer at once: `SLOTS_AT_ONCE`, capped by the size of the log
/// window.
fn slots_at_once(ctx: &ReplicaContext) -> usize {
    SLOTS_AT_ONCE.min(ctx.options.window as usize)
}

/// How long a peer counts as reachable after its last message. On slow machines, honest peers are silent for longer.
fn longest_silence(ctx: &ReplicaContext) -> Duration {
    (ctx.options.status_interval() * HEARD_INTERVALS).max(ctx.patience.least_timeout() / 2)
}

impl Peers {
    /// Creates an entry for each peer, treating it as having just become reachable.
    pub(crate) fn new(ctx: &ReplicaContext) -> Self {
        let others = ctx.others().map(|member| (member, PeerState::new(ctx.now))).collect();
        Self { others, status_due: ctx.now, reported: Sequence::ZERO, asked: ctx.id }
    }

    /// Handles a membership change: drops the peers that have left, and creates fresh entries for the `new` members.
    pub(crate) fn reconfigure(&mut self, new: &[NodeId], ctx: &ReplicaContext) {
        self.others.retain(|id, _| ctx.is_peer(*id));
        self.others.extend(new.iter().map(|member| (*member, PeerState::new(ctx.now))));
    }

    /// The last STATUS of each replica, and when it was last heard.
    pub(crate) fn all(&self) -> impl Iterator<Item = (NodeId, Option<Status>, Time)> + '_ {
        self.others.iter().map(|(id, peer)| (*id, peer.status, peer.heard))
    }

    /// The number of voters from which a message has arrived recently. This replica counts too, if it is a voter.
    pub(crate) fn heard(&self, ctx: &ReplicaContext) -> usize {
        ctx.quorum.members().iter().filter(|id| self.hears(**id, ctx)).count()
    }

    /// Whether messages from a quorum, including this replica, arrive here.
    pub(crate) fn hears_a_quorum(&self, ctx: &ReplicaContext) -> bool {
        // This runs several times in each step, so it looks up no peer and stops at a quorum.
        let recent = longest_silence(ctx);
        let needed = ctx.quorum.quorum() - usize::from(ctx.quorum.contains(ctx.id));
        let heard = self.others.iter().filter(|(_, peer)| peer.heard_within(recent, ctx.now));
        heard.filter(|(id, _)| ctx.quorum.contains(**id)).take(needed).count() == needed
    }

    /// Whether a replica was heard recently.
    pub(crate) fn hears(&self, id: NodeId, ctx: &ReplicaContext) -> bool {
        self.heard_within(id, longest_silence(ctx), ctx)
    }

    /// Whether a replica was heard less than `recent` ago.
    pub(crate) fn heard_within(&self, id: NodeId, recent: Duration, ctx: &ReplicaContext) -> bool {
        id == ctx.id || self.others.get(&id).is_some_and(|peer| peer.heard_within(recent, ctx.now))
    }

    /// Whether a replica could order requests at once if it became the primary: it is heard, and not far behind.
    pub(crate) fn could_lead(&self, id: NodeId, ctx: &ReplicaContext) -> bool {
        let status = self.others.get(&id).and_then(|peer| peer.status);
        let lags = |status: Status| {
            status.fetching > Sequence::ZERO
                || self.settled(ctx).0.saturating_sub(status.committed.0) > MAX_LEADER_LAG
        };
        self.hears(id, ctx) && !status.is_some_and(lags)
    }

    /// Notes that a message from a peer has arrived.
    pub(crate) fn note_heard(&mut self, from: NodeId, ctx: &ReplicaContext) {
        let away = ctx.options.status_interval() * AWAY_INTERVALS;
        if let Some(peer) = self.others.get_mut(&from) {
            if ctx.now.since(peer.heard) >= away {
                peer.returned = Some(ctx.now);
            }
            peer.heard = ctx.now;
        }
    }

    /// Whether a peer has recently become reachable again. Heavy traffic and late votes from such a peer are not
    /// suspicious.
    pub(crate) fn is_catching_up(&self, id: NodeId, now: Time) -> bool {
        let returned = self.others.get(&id).and_then(|peer| peer.returned);
        returned.is_some_and(|returned| now.since(returned) < CATCH_UP_PERIOD)
    }

    /// Returns the highest sequence number up to which at least f + 1 other voters report having committed.
    ///
    /// At least one of them is honest, so this replica can catch up that far.
    pub(crate) fn settled(&self, ctx: &ReplicaContext) -> Sequence {
        let voters = self.others.iter().filter(|(id, _)| ctx.quorum.contains(**id));
        let reported = voters.filter_map(|(_, peer)| peer.status);
        let mut committed: Vec<Sequence> = reported.map(|status| status.committed).collect();
        committed.sort_unstable();
        committed.into_iter().nth_back(ctx.quorum.weak() - 1).unwrap_or_default()
    }

    /// Whether this replica, having executed up to `executed`, lags its peers by more than `LAG_THRESHOLD` slots. Peers
    /// then send it the missing slots.
    pub(crate) fn is_behind(&self, executed: Sequence, ctx: &ReplicaContext) -> bool {
        self.settled(ctx).0 > executed.0 + LAG_THRESHOLD
    }

    /// The replicas that are catching up.
    pub(crate) fn catching_up(&self, now: Time) -> BTreeSet<NodeId> {
        self.others.keys().copied().filter(|id| self.is_catching_up(*id, now)).collect()
    }

    /// The checkpoints whose states must be kept because peers are fetching them.
    ///
    /// A checkpoint is left out once too much has been written since. This bounds the memory that a peer can tie up by
    /// pretending to fetch.
    pub(crate) fn fetching(&self, ctx: &ReplicaContext) -> BTreeSet<Sequence> {
        let most = KEPT_BYTES.max(ctx.disk.snapshot_size.0 / 2);
        let heard = self.others.iter().filter(|(id, _)| self.heard_within(**id, CATCH_UP_PERIOD, ctx));
        let fetching = heard.filter_map(|(_, peer)| Some(peer.status?.fetching));
        let is_recent =
            |state: &Sequence| ctx.disk.archive.bytes_since(*state).is_some_and(|bytes| bytes <= most);
        fetching.filter(|state| *state > Sequence::ZERO && is_recent(state)).collect()
    }

    /// The slot after which the log must be kept for the slowest peer; `None` if no peer needs it. Peers that are so
    /// far behind that they will fetch a snapshot are ignored.
    pub(crate) fn oldest_needed(&self, ctx: &ReplicaContext) -> Option<Sequence> {
        let size = ctx.disk.snapshot_size;
        let needed = |(id, peer): (&NodeId, &PeerState)| {
            let needed = peer.status.map(|status| status.committed.max(status.fetching))?;
            let is_catching_up = peer.catches_up && self.heard_within(*id, CATCH_UP_PERIOD, ctx);
            let most = if is_catching_up {
                size.most_missed_after_snapshot().max(KEPT_BYTES)
            } else {
                size.most_missed()
            };
            ctx.disk.archive.bytes_since(needed).filter(|bytes| *bytes <= most).map(|_| needed)
        };
        self.others.iter().filter_map(needed).min()
    }

    /// Records a peer's STATUS, and returns what should be resent to help the peer catch up. Returns `None` if the peer
    /// was helped too recently.
    ///
    /// `stable` and `executed` are this replica's stable checkpoint and last executed slot.
    pub(crate) fn on_status(
        &mut self,
        status: Status,
        (stable, executed): (Sequence, Sequence),
        ctx: &ReplicaContext,
    ) -> Option<Help> {
        let most = slots_at_once(ctx);
        let peer = self.others.get_mut(&status.replica)?;
        let before = peer.status.replace(status);
        // After it has fetched a state, it still needs the slots that follow.
        peer.catches_up = status.fetching > Sequence::ZERO || peer.catches_up && status.committed < stable;
        // A flood of STATUS messages costs no more than a few of them. Only a replica that has executed all slots that
        // it was sent, and is further than ever, gets the next ones at once. If it lies about that, it gets each slot
        // once.
        let pause = ctx.options.status_interval() / 2;
        let everything = peer.helped.is_none_or(|helped| ctx.now.since(helped) >= pause);
        let is_further = status.committed > peer.slot_limit.furthest;
        let has_used_all =
            is_further && peer.sent.is_some_and(|sent| sent <= status.committed && sent <= executed);
        if !everything && !has_used_all {
            return None;
        }
        peer.helped = Some(ctx.now);
        // It gets slots only if it is stuck, because all replicas would otherwise send everything twice. It is stuck if
        // it has committed nothing since its last STATUS, or is further behind than the slots that are in flight or
        // were executed in the meantime.
        let is_stuck = before.is_none_or(|before| before.committed == status.committed)
            || status.committed.0 + ctx.options.max_in_flight.max(LAG_THRESHOLD) < executed.0;
        let slots = if is_stuck { peer.slot_limit.next(status.committed, executed).min(most) } else { 0 };
        peer.sent = is_stuck.then_some(Sequence(status.committed.0 + slots as u64));
        Some(Help { slots, everything })
    }

    /// Records that this replica has sent a STATUS with `executed` as its last executed slot.
    pub(crate) fn report(&mut self, executed: Sequence) {
        self.reported = executed;
    }

    /// Chooses the peer to ask for more slots while this replica catches up, rotating among the peers that are ahead of
    /// `executed`.
    ///
    /// Returns `None` if no peer is ahead. Also returns `None` until this replica has executed, since its last STATUS,
    /// as many slots as a peer resends at once.
    pub(crate) fn next_to_ask(&mut self, executed: Sequence, ctx: &ReplicaContext) -> Option<NodeId> {
        if executed.0 < self.reported.0 + slots_at_once(ctx) as u64 {
            return None;
        }
        let is_ahead =
            |(_, peer): &(&NodeId, &PeerState)| peer.status.is_some_and(|status| status.committed > executed);
        let after = self.others.range(self.asked.next()..).find(is_ahead);
        let next = after.or_else(|| self.others.iter().find(is_ahead)).map(|(id, _)| *id)?;
        self.asked = next;
        Some(next)
    }

    /// Counts a peer's request for a batch. Fails if the peer has exceeded its limit for this status interval.
    pub(crate) fn count_batch(&mut self, from: NodeId) -> Handled {
        let Some(peer) = self.others.get_mut(&from) else { return Ok(()) };
        peer.batches += 1;
        if peer.batches > BATCHES_AT_ONCE { Err("it requests too many batches") } else { Ok(()) }
    }

    /// When this replica's next STATUS is due.
    pub(crate) fn status_due(&self) -> Time {
        self.status_due
    }

    /// Starts the next status interval if it is due. Returns whether it was.
    pub(crate) fn begin_interval(&mut self, ctx: &ReplicaContext) -> bool {
        if self.status_due > ctx.now {
            return false;
        }
        self.status_due = ctx.now + ctx.options.status_interval();
        self.others.values_mut().for_each(|peer| (peer.batches, peer.refusals) = (0, 0));
        true
    }

    /// Registers the start of reading a snapshot piece for a peer. Fails if too many such reads are in progress for
    /// that peer.
    pub(crate) fn begin_piece(&mut self, from: NodeId) -> Handled {
        let Some(peer) = self.others.get_mut(&from) else { return Ok(()) };
        if peer.pieces >= PIECES_PER_REPLICA {
            return Err("it requests too many pieces");
        }
        peer.pieces += 1;
        Ok(())
    }

    /// Registers the start of a log read for a peer. Fails if too many such reads are in progress for that peer.
    pub(crate) fn begin_read(&mut self, from: NodeId) -> Handled {
        let peer = self.others.get_mut(&from).filter(|peer| peer.reads < READS_PER_REPLICA);
        peer.map(|peer| peer.reads += 1).ok_or("it requests too many slots from the log")
    }

    /// Registers the end of a log read for the peer `to`.
    pub(crate) fn end_read(&mut self, to: NodeId) {
        if let Some(peer) = self.others.get_mut(&to) {
            peer.reads = peer.reads.saturating_sub(1);
        }
    }

    /// Counts a peer's request for a snapshot that is no longer available. Fails if the peer has exceeded its limit for
    /// this status interval.
    pub(crate) fn count_refusal(&mut self, from: NodeId) -> Handled {
        let Some(peer) = self.others.get_mut(&from) else { return Ok(()) };
        peer.refusals += 1;
        if peer.refusals > REFUSALS_AT_ONCE {
            Err("it requests too many states that are not here")
        } else {
            Ok(())
        }
    }

    /// Registers that a snapshot piece has been read for the peer `to`.
    pub(crate) fn end_piece(&mut self, to: NodeId) {
        if let Some(peer) = self.others.get_mut(&to) {
            peer.pieces = peer.pieces.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_that_make_no_progress_are_sent_fewer_and_fewer_slots() {
        let mut slot_limit = SlotLimit::default();
        let mut next = |committed| slot_limit.next(Sequence(committed), Sequence(u64::MAX));
        assert_eq!([next(0), next(0), next(0)], [64, 32, 16]);
        assert_eq!([next(3), next(3)], [64, 32]);
        assert_eq!(
            [next(0), next(3), next(0), next(3)],
            [16, 8, 4, 2],
            "going back and forth is no progress"
        );
        assert_eq!([next(3), next(3), next(3), next(3)], [1, 1, 0, 1], "the next slot is enough to continue");
        assert_eq!([next(3), next(3), next(3), next(3)], [0, 0, 0, 1], "and comes less and less often");
        assert_eq!(next(4), 64);
    }
}
