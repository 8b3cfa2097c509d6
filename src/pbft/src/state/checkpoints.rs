//! Checkpoints, and the garbage collection that they allow (TOCS §4.4).
//!
//! A checkpoint is a digest of the state. It is taken every K slots, after each null request, and once the commands
//! since the last checkpoint have reached a certain size. The state itself is kept in memory. The checkpoint is
//! *stable* when Q replicas have signed the same digest: then the messages about the slots up to it are no longer
//! needed.
//!
//! A stable state is written to disk only from time to time, depending on the bytes written since the last one.
//! Until then, the executed batches stay in the log, and a restarted replica executes them again.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::{
    Digest, Index, Lsn, NodeId, Release, SnapshotMeta, SnapshotSize, TraceEvent, VecMap,
};

use super::context::{Out, OwnVote, ReplicaContext};
use super::record::Record;
use crate::message::{Checkpoint, Message, Sequence, Signed, Stable, Status};

/// How many CHECKPOINT messages are kept per sender, in addition to one for each checkpoint in the window. The extra
/// messages allow for senders that are far ahead.
const KEPT_PER_REPLICA: usize = 2;

/// What a replica knows about checkpoints.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    /// The last stable checkpoint.
    stable: Stable,
    /// The second-to-last stable checkpoint. The slots since then are kept in memory, for replicas that are behind.
    kept: Sequence,
    /// The older checkpoints whose states must stay in memory: the second-to-last stable checkpoint, and those that
    /// peers are fetching.
    needed: Vec<Index>,
    /// The digests of this replica's own states that are still kept.
    own: BTreeMap<Sequence, Digest>,
    /// The CHECKPOINTs above the last stable one that this replica has signed, with their records.
    signed: BTreeMap<Sequence, (Signed<Checkpoint>, Lsn)>,
    /// The latest CHECKPOINTs of each replica. This replica's own are added once they are durable.
    votes: VecMap<NodeId, VecMap<Sequence, Signed<Checkpoint>>>,
    /// The newest state on disk.
    saved: Option<SnapshotMeta>,
    /// The sequence number of the checkpoint that is being saved to disk, if any.
    saving: Option<Sequence>,
    /// The stable checkpoint at which this replica's own state differs from the digest that Q replicas signed.
    diverged: Option<Sequence>,
    /// The slot that the stable checkpoint must reach before memory or disk space can be freed, for example after a
    /// large deletion.
    ///
    /// The replica proposes empty commands to advance the checkpoint that far.
    outdated_until: Sequence,
    /// The last executed slot at the time when this replica last proposed an empty command to reach a checkpoint
    /// sooner.
    ///
    /// The next such command is proposed only after a later slot has been executed. See `outdated_until`.
    hurried: Sequence,
}

impl Checkpoints {
    /// Starts with the last stable checkpoint, the newest state on disk, and the CHECKPOINTs that this replica signed
    /// before a restart.
    pub(crate) fn recover(
        stable: Stable,
        saved: Option<SnapshotMeta>,
        signed: impl IntoIterator<Item = (Signed<Checkpoint>, Lsn)>,
        ctx: &ReplicaContext,
    ) -> Self {
        let low_water_mark = stable.sequence();
        let mut checkpoints = Self { stable, saved, ..Self::default() };
        for (checkpoint, lsn) in signed {
            if checkpoint.body.sequence > low_water_mark {
                checkpoints.signed.insert(checkpoint.body.sequence, (checkpoint, lsn));
                checkpoints.keep(checkpoint, ctx);
            }
        }
        checkpoints
    }

    /// The last stable checkpoint, with its proof.
    pub(crate) fn stable(&self) -> &Stable {
        &self.stable
    }

    /// h: the last stable checkpoint.
    pub(crate) fn low_water_mark(&self) -> Sequence {
        self.stable.sequence()
    }

    /// The slot of the newest state on disk.
    pub(crate) fn saved(&self) -> Sequence {
        self.saved.as_ref().map_or(Sequence::ZERO, |meta| meta.index.into())
    }

    /// The second-to-last stable checkpoint. The slots after it are kept in memory for lagging peers.
    pub(crate) fn kept(&self) -> Sequence {
        self.kept
    }

    /// Returns the stable checkpoint at which this replica's state was found to differ from the agreed state, if any.
    pub(crate) fn diverged(&self) -> Option<Sequence> {
        self.diverged
    }

    /// Whether this replica can read pieces of the state at a slot.
    pub(crate) fn holds(&self, sequence: Sequence) -> bool {
        self.own.contains_key(&sequence) || self.saved.as_ref().is_some_and(|meta| meta.index.0 == sequence.0)
    }

    fn keep(&mut self, checkpoint: Signed<Checkpoint>, ctx: &ReplicaContext) {
        let in_window = ctx.options.checkpoints_in_window();
        let of = self.votes.entry(checkpoint.body.replica).or_default();
        of.entry(checkpoint.body.sequence).or_insert(checkpoint);
        while of.len() > in_window + KEPT_PER_REPLICA {
            of.pop_first();
        }
    }

    /// The highest number of CHECKPOINTs that are kept from any one replica.
    pub(crate) fn most_kept(&self) -> usize {
        self.votes.values().map(VecMap::len).max().unwrap_or_default()
    }

    /// The CHECKPOINTs that match `checkpoint`.
    fn matching(&self, checkpoint: Checkpoint) -> impl Iterator<Item = &Signed<Checkpoint>> + '_ {
        let of = self.votes.values().filter_map(move |of| of.get(&checkpoint.sequence));
        let content = |vote: &Checkpoint| (vote.digest, vote.configuration);
        of.filter(move |vote| content(&vote.body) == content(&checkpoint))
    }

    /// Records that a snapshot fetched from a peer has replaced this replica's state, and discards the checkpoints of
    /// the old state.
    pub(crate) fn installed(&mut self, meta: SnapshotMeta) {
        let sequence = Sequence::from(meta.index);
        if self.diverged.is_some_and(|at| at <= sequence) {
            self.diverged = None;
        }
        // The later digests were those of the old state.
        self.own.clear();
        self.saving = None;
        self.saved = Some(meta);
    }
}

/// This replica's own checkpoints.
impl Checkpoints {
    /// Records the digest of this replica's state at the checkpoint `sequence`, and broadcasts a signed CHECKPOINT.
    ///
    /// Sends nothing if the checkpoint is already stable, if this replica is not a voter, or if it has signed a
    /// different CHECKPOINT for `sequence`.
    pub(crate) fn on_computed(
        &mut self,
        sequence: Sequence,
        digest: Digest,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) {
        self.own.insert(sequence, digest);
        if sequence <= self.low_water_mark() {
            // A replica that catches up passes one checkpoint after another that nobody needs any more.
            self.release(out);
            return;
        }
        if !ctx.is_voter() {
            return;
        }
        let configuration = ctx.configuration_digest(sequence);
        let body = Checkpoint { sequence, digest, configuration, replica: ctx.id };
        if let Some((signed, lsn)) = self.signed.get(&sequence) {
            if signed.body != body {
                out.trace.push(TraceEvent::Noted {
                    what: "computed a state different from the one it signed; it signs no second CHECKPOINT",
                    index: Index(sequence.0),
                });
                return;
            }
            return ctx.broadcast(&Message::Checkpoint(*signed), *lsn, out);
        }
        let checkpoint = ctx.signer.sign(body);
        // Written after the records of all slots up to it, so these are durable when the message leaves.
        let lsn = ctx.write(Record::Checkpoint(checkpoint), out);
        self.signed.insert(sequence, (checkpoint, lsn));
        ctx.broadcast(&Message::Checkpoint(checkpoint), lsn, out);
        ctx.count_once_durable(lsn, OwnVote::Checkpoint(sequence));
    }

    /// Returns the proof that the checkpoint at `sequence` is stable, if a quorum's CHECKPOINTs match this replica's
    /// state.
    ///
    /// A voter checks this when it counts its own CHECKPOINT. A learner signs no CHECKPOINTs, so it needs this method
    /// instead.
    pub(crate) fn confirmed(&self, sequence: Sequence, ctx: &ReplicaContext) -> Option<Stable> {
        let digest = *self.own.get(&sequence)?;
        let configuration = ctx.configuration_digest(sequence);
        let own = Checkpoint { sequence, digest, configuration, replica: ctx.id };
        if sequence > self.low_water_mark() { Stable::of(&ctx.quorum, self.matching(own)) } else { None }
    }

    /// Handles a membership change at slot `after`: drops all CHECKPOINTs for later slots.
    pub(crate) fn reconfigure(&mut self, after: Sequence) {
        drop(self.signed.split_off(&after.next()));
        for of in self.votes.values_mut() {
            drop(of.split_off(&after.next()));
        }
    }

    /// Counts this replica's own CHECKPOINT, now that it is durable. Returns the proof of a stable checkpoint if a
    /// quorum is reached.
    pub(crate) fn count_own(&mut self, sequence: Sequence, ctx: &ReplicaContext) -> Option<Stable> {
        let (checkpoint, _) = self.signed.get(&sequence).copied()?;
        self.on_checkpoint(checkpoint, ctx)
    }

    /// Recounts this replica's own vote for its latest checkpoint. Returns the checkpoint's proof if the vote makes it
    /// stable.
    ///
    /// Only durable CHECKPOINTs for slots up to `executed` are considered.
    pub(crate) fn recount_own(&mut self, executed: Sequence, ctx: &ReplicaContext) -> Option<Stable> {
        let (sequence, _) =
            self.signed.range(..=executed).rfind(|(_, (_, lsn))| ctx.disk.is_durable(*lsn))?;
        self.count_own(*sequence, ctx)
    }

    /// Returns whether this replica's state at the stable checkpoint differs from the state on which the quorum agreed.
    ///
    /// Returns `false` if either digest is still unknown. A mismatch is recorded. A matching state is saved to disk if
    /// a snapshot is due.
    pub(crate) fn is_state_wrong(&mut self, ctx: &mut ReplicaContext, out: &mut Out) -> bool {
        let sequence = self.low_water_mark();
        let (Some(own), Some(digest)) = (self.own.get(&sequence).copied(), self.stable.digest()) else {
            return false;
        };
        if own == digest {
            self.save(sequence, ctx, out);
            return false;
        }
        self.own.remove(&sequence);
        self.diverged = Some(sequence);
        out.trace.push(TraceEvent::Noted {
            what: "own state differs from the stable one",
            index: Index(sequence.0),
        });
        true
    }

    /// Starts saving the stable checkpoint at `sequence` as a snapshot, if the log has grown enough since the last one
    /// and no save is in progress.
    fn save(&mut self, sequence: Sequence, ctx: &mut ReplicaContext, out: &mut Out) {
        let enough = ctx.options.snapshot_log_bytes.max(ctx.disk.snapshot_size.next_snapshot_after());
        let due = ctx.disk.bytes() >= enough && sequence > self.saved();
        if due && self.saving.is_none() {
            self.saving = Some(sequence);
            ctx.disk.begin_saving();
            out.save = Some(Index(sequence.0));
        }
    }

    /// Records the newly reported snapshot size.
    ///
    /// Marks the saved snapshot as outdated if the state has shrunk, or if a shortage of disk space calls for a new
    /// snapshot.
    pub(crate) fn on_snapshot_size(
        &mut self,
        size: SnapshotSize,
        executed: Sequence,
        ctx: &mut ReplicaContext,
    ) {
        let before = std::mem::replace(&mut ctx.disk.snapshot_size, size);
        let is_replaced = size.ends_shortage(before) && self.saved.is_some() && self.saving.take().is_some();
        if is_replaced {
            ctx.disk.count_since(self.saved());
        }
        // A state that has halved may have grown by two thirds since its snapshot, which leaves five sixths of that.
        let has_shrunk =
            before.0 >= ctx.options.snapshot_log_bytes && (1..=before.0 / 8 * 7).contains(&size.0);
        if has_shrunk || is_replaced {
            self.outdated_until = Sequence(executed.0 + ctx.options.checkpoint_interval);
        }
        // Only the next checkpoint can free the disk, and clients that are refused do not lead there.
        let is_save_due = self.saving.is_none() && ctx.disk.bytes() >= ctx.options.snapshot_log_bytes;
        if size == SnapshotSize::NO_ROOM && is_save_due {
            self.outdated_until = self.outdated_until.max(executed);
        }
    }

    /// Whether to propose an empty command now. In an idle cluster, such commands advance to the next checkpoints, at
    /// which the space of deleted data is freed.
    pub(crate) fn needs_slot(&mut self, executed: Sequence) -> bool {
        self.low_water_mark() < self.outdated_until
            && std::mem::replace(&mut self.hurried, executed) < executed
    }

    /// Records that the snapshot of a stable checkpoint is on disk. Returns whether it is newer than the last one
    /// saved.
    pub(crate) fn on_saved(&mut self, meta: SnapshotMeta, out: &mut Out) -> bool {
        let sequence = Sequence::from(meta.index);
        if self.saving.is_some_and(|saving| saving <= sequence) {
            self.saving = None;
        }
        if sequence <= self.saved() {
            return false;
        }
        out.trace.push(TraceEvent::Noted { what: "saved the state", index: meta.index });
        self.saved = Some(meta);
        true
    }

    /// Appends the configuration certificates, the stable checkpoint and this replica's later CHECKPOINTs to the log
    /// again, so that they survive its truncation.
    pub(crate) fn write_again(&self, ctx: &mut ReplicaContext, out: &mut Out) {
        for link in ctx.configurations.links() {
            ctx.write_again(Record::MembersCopy(link), out);
        }
        if self.low_water_mark() > Sequence::ZERO {
            ctx.write_again(Record::Stable(self.stable.clone()), out);
        }
        for (checkpoint, _) in self.signed.values() {
            ctx.write_again(Record::Checkpoint(*checkpoint), out);
        }
    }
}

/// Collecting the replicas' CHECKPOINT messages and advancing the stable checkpoint.
impl Checkpoints {
    /// Keeps a CHECKPOINT. Returns the proof of a stable checkpoint if the CHECKPOINT completes that proof.
    pub(crate) fn on_checkpoint(
        &mut self,
        checkpoint: Signed<Checkpoint>,
        ctx: &ReplicaContext,
    ) -> Option<Stable> {
        let body = checkpoint.body;
        if body.sequence <= self.low_water_mark() {
            return None;
        }
        self.keep(checkpoint, ctx);
        // If it names members that this replica does not know, it first has to learn about them.
        let is_known = body.configuration == ctx.configuration_digest(body.sequence);
        if is_known { Stable::of(&ctx.quorum, self.matching(body)) } else { None }
    }

    /// Advances the low water mark to a new stable checkpoint. Returns the replicas that signed a different digest for
    /// it.
    ///
    /// Older states are released from memory, except for that of the previous stable checkpoint and those that peers
    /// are `fetching`.
    pub(crate) fn become_stable(
        &mut self,
        stable: Stable,
        fetching: &BTreeSet<Sequence>,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) -> Vec<NodeId> {
        let sequence = stable.sequence();
        let digest = stable.digest();
        ctx.write(Record::Stable(stable.clone()), out);
        let differs = |vote: &&Signed<Checkpoint>| Some(vote.body.digest) != digest;
        let votes = self.votes.values().filter_map(|of| of.get(&sequence));
        let dissenters = votes.filter(differs).map(|vote| vote.body.replica).collect();
        let previous = self.low_water_mark();
        self.needed =
            fetching.range(..sequence).chain([&previous]).map(|sequence| Index(sequence.0)).collect();
        self.stable = stable;
        self.kept = previous;
        self.signed = self.signed.split_off(&sequence.next());
        for of in self.votes.values_mut() {
            *of = of.split_off(&sequence.next());
        }
        self.release(out);
        dissenters
    }

    /// Releases this replica's checkpoint states below the low water mark, except those listed in `needed`.
    fn release(&mut self, out: &mut Out) {
        let release = Release { below: Index(self.low_water_mark().0), except: self.needed.clone() };
        self.own.retain(|sequence, _| release.keeps(Index(sequence.0)));
        out.release = Some(release);
    }

    /// Sends a peer the proof of the last stable checkpoint, if the peer lacks it. Also sends this replica's own
    /// CHECKPOINTs above the peer's last stable checkpoint.
    pub(crate) fn help(&self, status: &Status, ctx: &ReplicaContext, out: &mut Out) {
        let to = status.replica;
        if status.stable < self.low_water_mark() {
            ctx.send(to, Message::Stable(self.stable.clone()), Lsn::ZERO, out);
        }
        for (checkpoint, lsn) in self.signed.values() {
            if checkpoint.body.sequence > status.stable {
                ctx.send_again(to, Message::Checkpoint(*checkpoint), *lsn, out);
            }
        }
    }
}
