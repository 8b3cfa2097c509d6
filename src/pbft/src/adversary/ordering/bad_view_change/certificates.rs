//! Invalid certificates.

use consensusctl_core::{NodeId, Signature};

use crate::adversary::attack::FaultyReplica;
use crate::adversary::forgery::corrupt_signature::corrupt;
use crate::message::{Batch, Checkpoint, PrePrepare, Prepare, Prepared, Sequence, Signed, View, ViewChange};

/// The tag passed to [`FaultyReplica::choose`] when picking a signature to corrupt. It keeps that random choice
/// independent of others.
const SIGNATURE: u64 = 11;
const DUPLICATE: u64 = 12;

/// Replaces the prepared certificates in a VIEW-CHANGE with forged ones, which claim that the null request prepared in
/// the previous view.
///
/// If there are no certificates, one is forged for the first slot after the stable checkpoint. The forgeries are
/// well-formed but have invalid signatures. A replica that failed to verify them would lose committed batches.
pub(super) fn make_up(me: &FaultyReplica, body: &mut ViewChange) {
    let view = View(body.view.0.saturating_sub(1));
    let mut slots: Vec<Sequence> = body.prepared.iter().map(Prepared::sequence).collect();
    if slots.is_empty() {
        slots.push(body.stable.sequence().next());
    }
    body.prepared = slots.into_iter().map(|sequence| made_up(me, view, sequence)).collect();
}

fn made_up(me: &FaultyReplica, view: View, sequence: Sequence) -> Prepared {
    let digest = Batch::default().digest();
    let primary = me.quorum.primary(view);
    // It does not have the other replicas' keys, so this is a signature of another statement.
    let signature =
        me.sign(Checkpoint { sequence, digest, configuration: digest, replica: me.id() }).signature;
    let forged = |replica: NodeId| Signed { body: Prepare { view, sequence, digest, replica }, signature };
    let backups = me.quorum.members().iter().copied().filter(|member| *member != primary);
    let prepares = backups.take(me.quorum.quorum() - 1).map(forged).collect();
    let pre_prepare = Signed { body: PrePrepare { view, sequence, digest, replica: primary }, signature };
    Prepared { pre_prepare, prepares }
}

/// Removes a vote from each certificate, or replaces one with a duplicate of another.
pub(super) fn weaken(me: &FaultyReplica, body: &mut ViewChange) {
    let duplicate = me.choose(2, &[DUPLICATE, body.view.0]) == 0;
    for prepared in &mut body.prepared {
        weaken_votes(&mut prepared.prepares, duplicate);
    }
    weaken_votes(&mut body.stable.checkpoints, duplicate);
}

fn weaken_votes<T: Copy>(votes: &mut Vec<T>, duplicate: bool) {
    let last = votes.pop();
    if let (Some(first), Some(_), true) = (votes.first().copied(), last, duplicate) {
        votes.insert(0, first);
    }
}

/// Flips a bit in one signature of a certificate or of the stable checkpoint's proof.
pub(super) fn corrupt_signature(me: &FaultyReplica, body: &mut ViewChange) {
    let prepared = body.prepared.iter_mut().flat_map(|prepared| &mut prepared.prepares);
    let prepared = prepared.map(|signed| &mut signed.signature);
    let stable = body.stable.checkpoints.iter_mut().map(|signed| &mut signed.signature);
    let mut all: Vec<&mut Signature> = prepared.chain(stable).collect();
    if !all.is_empty() {
        let chosen = me.choose(all.len() as u64, &[SIGNATURE, body.view.0]) as usize;
        corrupt(me, all[chosen]);
    }
}
