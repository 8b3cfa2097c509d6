//! [`Peers`]: what a replica knows about the others, and what it may still send them.
//!
//! Each replica reports its progress at regular intervals (TOCS §5.2). The reports also show which others it can hear.
//! Everything that a replica requests is limited here, so that a flood of requests costs no more than a few of them.

use std::collections::BTreeSet;
use std::time::Duration;

use consensusctl_core::{NodeId, Time, VecMap};

use super::context::{Handled, ReplicaContext};
use super::slot_help::{LAG_THRESHOLD, OwnProgress, SLOTS_AT_ONCE, SlotHelp, Slots, slots_at_once};
use super::transfer::{PIECES_AT_ONCE, PIECES_PER_REPLICA};
use crate::message::{Sequence, Status, View};

/// The maximum number of batches that one peer may fetch per status interval.
///
/// This bounds the cost of a flood of requests. A lagging peer can still fetch a whole window of slots within a few
/// intervals.
pub(super) const BATCHES_AT_ONCE: usize = 128;
/// The maximum number of concurrent log reads on behalf of one peer.
///
/// This is enough for the batches that a lagging peer fetches at once, plus a few lists of COMMITs.
const READS_PER_REPLICA: usize = 2 * SLOTS_AT_ONCE;
/// The maximum number of "snapshot no longer available" answers to one peer per status interval. This matches the
/// number of pieces that a peer requests at once.
const REFUSALS_AT_ONCE: usize = PIECES_AT_ONCE as usize;
/// How many status intervals a peer counts as reachable after its last message.
const HEARD_INTERVALS: u32 = 5;
/// The number of slots by which a replica may trail others and still get its turn as primary. The fastest clusters
/// execute fewer slots between two STATUS messages.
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
}

/// What to send to a replica in answer to its STATUS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Help {
    /// The slots whose votes are resent.
    pub(crate) slots: Option<Slots>,
    /// Whether to look for proofs that the peer lacks, such as the NEW-VIEW.
    pub(crate) proofs: bool,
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
    /// When this replica last looked for proofs that the peer lacks.
    helped: Option<Time>,
    slot_help: SlotHelp,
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

/// How long a peer counts as reachable after its last message. On slow machines, honest peers are silent for longer.
///
/// The measured part has a limit, because a replica must notice the loss of its quorum well within the shortest lease,
/// which lasts for four request timers.
fn longest_silence(ctx: &ReplicaContext) -> Duration {
    let measured = ctx.patience.least_timeout().min(ctx.options.request_timer().saturating_mul(5)) / 2;
    (ctx.options.status_interval() * HEARD_INTERVALS).max(measured)
}

impl Peers {
    /// Creates an entry for each peer, treating it as having just become reachable.
    pub(crate) fn new(ctx: &ReplicaContext) -> Self {
        let others = ctx.others().map(|member| (member, PeerState::new(ctx.now))).collect();
        Self { others, status_due: ctx.now, reported: Sequence::ZERO }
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

    /// Whether a replica is heard, and not far behind. Such a replica could order requests at once as the primary.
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

    /// Records a peer's STATUS, and returns what should be resent to help the peer catch up.
    pub(crate) fn on_status(&mut self, status: Status, own: OwnProgress, ctx: &ReplicaContext) -> Help {
        let is_first_helper = self
            .first_helper(status.replica, status.view, status.committed, ctx)
            .is_none_or(|helper| helper == ctx.id);
        let Some(peer) = self.others.get_mut(&status.replica) else { return Help::default() };
        peer.status = Some(status);
        // After it has fetched a state, it still needs the slots that follow.
        peer.catches_up =
            status.fetching > Sequence::ZERO || peer.catches_up && status.committed < own.stable;
        // A flood of STATUS messages costs no more than a few of them.
        let pause = ctx.options.status_interval() / 2;
        let proofs = peer.helped.is_none_or(|helped| ctx.now.since(helped) >= pause);
        if proofs {
            peer.helped = Some(ctx.now);
        }
        Help { slots: peer.slot_help.next(&status, own, is_first_helper, ctx), proofs }
    }

    /// The peer that sends far more than the others, because this replica's last STATUS has shown a lag.
    pub(crate) fn own_helper(&self, view: View, ctx: &ReplicaContext) -> Option<NodeId> {
        self.first_helper(ctx.id, view, self.reported, ctx).filter(|_| self.is_behind(self.reported, ctx))
    }

    /// The replica that answers a STATUS if its `sender` is far behind. The reachable backups take turns.
    ///
    /// The primary takes no turn, because its link is the busiest, and because it may have left the sender out.
    fn first_helper(
        &self,
        sender: NodeId,
        view: View,
        committed: Sequence,
        ctx: &ReplicaContext,
    ) -> Option<NodeId> {
        let excluded = [sender, ctx.quorum.primary(view)];
        let can_help = |id: &NodeId| !excluded.contains(id) && self.hears(*id, ctx);
        let mut helpers = ctx.quorum.members().iter().copied().filter(can_help);
        let turn = (committed.0 / slots_at_once(ctx)).checked_rem(helpers.clone().count() as u64)?;
        helpers.nth(turn as usize)
    }

    /// Records that this replica has sent a STATUS with `executed` as its last executed slot.
    pub(crate) fn report(&mut self, executed: Sequence) {
        self.reported = executed;
    }

    /// Whether this replica has executed, since its last STATUS, as many slots as its peers resend at once.
    pub(crate) fn has_used_help(&self, executed: Sequence, ctx: &ReplicaContext) -> bool {
        executed.0 >= self.reported.0 + slots_at_once(ctx)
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
