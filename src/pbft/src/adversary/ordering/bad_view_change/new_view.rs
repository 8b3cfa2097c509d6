//! Invalid NEW-VIEWs.

use consensusctl_core::Digest;

use super::certificates;
use crate::adversary::attack::FaultyReplica;
use crate::message::{Batch, NewView, PrePrepare, Signed};
use crate::state::views::Plan;

/// The tag passed to [`FaultyReplica::choose`] when picking how to corrupt a NEW-VIEW. It keeps that random choice
/// independent of others.
const VARIANT: u64 = 21;

/// Corrupts a NEW-VIEW and signs the result.
///
/// In half of the cases its PRE-PREPAREs are made wrong, and otherwise its VIEW-CHANGEs. The corruption is the same for
/// all receivers and for each retransmission.
pub(super) fn corrupted(me: &FaultyReplica, mut body: NewView) -> Signed<NewView> {
    match me.choose(6, &[VARIANT, body.view.0]) {
        // Too few VIEW-CHANGEs.
        0 => drop(body.view_changes.pop()),
        // A duplicate VIEW-CHANGE.
        1 => {
            body.view_changes.pop();
            body.view_changes.extend(body.view_changes.first().cloned());
        }
        // Made-up certificates in its own VIEW-CHANGE, and the O that follows from them.
        2 => make_up_certificates(me, &mut body),
        _ => corrupt_pre_prepares(me, &mut body),
    }
    me.sign(body)
}

fn make_up_certificates(me: &FaultyReplica, body: &mut NewView) {
    let Some(own) = body.view_changes.iter_mut().find(|signed| signed.body.replica == me.id()) else {
        return corrupt_pre_prepares(me, body);
    };
    let mut view_change = own.body.clone();
    certificates::make_up(me, &mut view_change);
    *own = me.sign(view_change);
    let view = body.view;
    let planned = Plan::of(&body.view_changes).pre_prepares.into_iter();
    let pre_prepares = planned.map(|(sequence, digest)| me.pre_prepare((view, sequence), digest));
    body.pre_prepares = pre_prepares.collect();
}

/// Removes the last PRE-PREPARE, replaces a prepared batch with the null request, swaps two batches, or adds a
/// PRE-PREPARE.
fn corrupt_pre_prepares(me: &FaultyReplica, body: &mut NewView) {
    let view = body.view;
    let null = Batch::default().digest();
    let mut pre_prepares: Vec<PrePrepare> = body.pre_prepares.iter().map(|signed| signed.body).collect();
    let prepared: Vec<usize> =
        (0..pre_prepares.len()).filter(|at| pre_prepares[*at].digest != null).collect();
    match (me.choose(3, &[view.0]), prepared.as_slice()) {
        (0, [.., _]) => pre_prepares.truncate(pre_prepares.len() - 1),
        (1, [at, ..]) => pre_prepares[*at].digest = null,
        (_, [first, .., last]) => {
            let digests: [Digest; 2] = [pre_prepares[*last].digest, pre_prepares[*first].digest];
            [pre_prepares[*first].digest, pre_prepares[*last].digest] = digests;
        }
        _ => {
            let sequence = Plan::of(&body.view_changes).last().next();
            pre_prepares.push(PrePrepare { view, sequence, digest: null, replica: me.id() });
        }
    }
    body.pre_prepares = pre_prepares.into_iter().map(|pre_prepare| me.sign(pre_prepare)).collect();
}
