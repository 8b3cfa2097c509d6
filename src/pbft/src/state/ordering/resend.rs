//! Votes and batches for replicas that lack them (TOCS §5.2).

use consensusctl_core::transport::Lane;
use consensusctl_core::{Lsn, NodeId};

use super::log::Ordering;
use super::slot::Slot;
use crate::message::{Batch, FetchBatch, Message, Status, lanes};
use crate::state::context::{Handled, Out, Position, ReplicaContext};

/// The maximum size of a batch that is included when its PRE-PREPARE is resent, in bytes.
///
/// Including a batch can save a round trip. Larger batches are left out because the receiver usually has them already,
/// and can fetch them otherwise.
const SMALL_BATCH_BYTES: usize = 16 << 10;

impl Ordering {
    /// Resends the messages that the lagging sender of `status` needs to commit its next slots, for at most `slots`
    /// slots.
    ///
    /// For each slot, these are this replica's own votes and, if the slot is decided, the COMMITs that decided it.
    pub(crate) fn help(
        &self,
        status: &Status,
        slots: usize,
        at: &Position,
        ctx: &ReplicaContext,
        out: &mut Out,
    ) {
        let to = status.replica;
        let same_view = at.active && status.active && status.view == at.view;
        let lacking = self.slots.range(status.committed.next()..).take(slots);
        for (sequence, slot) in lacking {
            if same_view {
                // The COMMITs of a decided slot make the receiver fetch its batch, so that would arrive twice.
                let with_batch = slot.decided.is_none() || *sequence == status.committed.next();
                resend_accepted(to, (slot, with_batch), at, ctx, out);
            }
            if let Some(prepared) = slot.prepared.as_ref().filter(|prepared| ctx.has_key_of(prepared.view()))
            {
                let commit = ctx.own_commit(prepared.view(), *sequence, prepared.digest());
                ctx.send_again(to, Message::Commit(commit), slot.prepared_lsn, out);
            }
            pass_on_decision(to, slot, ctx, out);
        }
    }

    /// Sends a batch that another replica requests.
    pub(crate) fn on_fetch_batch(
        &self,
        from: NodeId,
        fetch: FetchBatch,
        ctx: &ReplicaContext,
        out: &mut Out,
    ) -> Handled {
        let FetchBatch { sequence, digest } = fetch;
        let batch = self.slots.get(&sequence).and_then(|slot| slot.batch(&digest));
        let batch = batch.ok_or("this replica does not have that batch")?.clone();
        ctx.send(from, Message::Batch { sequence, batch }, Lsn::ZERO, out);
        Ok(())
    }
}

/// Forwards to `to` the other replicas' COMMITs that decided this slot.
///
/// The receiver might not get a quorum of COMMITs directly. A Byzantine replica may withhold its COMMIT, and a replica
/// that decided without preparing has none to send.
fn pass_on_decision(to: NodeId, slot: &Slot, ctx: &ReplicaContext, out: &mut Out) {
    for commit in slot.commits_for_decided().filter(|commit| ![to, ctx.id].contains(&commit.body.replica)) {
        ctx.send(to, Message::Commit(*commit), Lsn::ZERO, out);
    }
}

/// Sends the PRE-PREPARE of a slot and this replica's own PREPARE. Only the primary includes the batch, if it is small.
fn resend_accepted(
    to: NodeId,
    (slot, with_batch): (&Slot, bool),
    at: &Position,
    ctx: &ReplicaContext,
    out: &mut Out,
) {
    let Some(accepted) = slot.accepted_in(at.view) else { return };
    let pre_prepare = accepted.pre_prepare;
    let is_primary = at.is_primary(ctx);
    let is_included = |batch: &&Batch| is_primary && with_batch && batch.size() <= SMALL_BATCH_BYTES;
    let batch = slot.batch(&pre_prepare.body.digest).filter(is_included).cloned().unwrap_or_default();
    if !ctx.is_queued(to, Lane::Request(lanes::PRE_PREPARE)) {
        ctx.send_again(to, Message::PrePrepare { pre_prepare, batch }, accepted.lsn, out);
    }
    if !is_primary && ctx.is_voter() {
        let prepare = ctx.own_prepare(&pre_prepare.body);
        ctx.send_again(to, Message::Prepare(prepare), accepted.lsn, out);
    }
}
