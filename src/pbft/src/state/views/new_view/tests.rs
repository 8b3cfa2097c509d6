//! What follows from VIEW-CHANGEs, and what makes a NEW-VIEW invalid.

use consensusctl_core::NodeId;

use super::*;
use crate::testing::Signers;

const WINDOW: u64 = 16;

fn digest(number: u8) -> Digest {
    Digest([number; 32])
}

/// Builds a prepared certificate for each `(view, sequence, digest)` in `slots`, as for the set P of a VIEW-CHANGE.
fn prepared(signers: &Signers, slots: &[(u64, u64, u8)]) -> Vec<Prepared> {
    let slot = |&(view, sequence, number)| signers.prepared(View(view), Sequence(sequence), digest(number));
    slots.iter().map(slot).collect()
}

/// VIEW-CHANGEs for view 2 from replicas 1, 2 and 3 of four. Only the first one has certificates.
fn view_changes(signers: &Signers, slots: &[(u64, u64, u8)]) -> Vec<Signed<ViewChange>> {
    let first = signers.view_change(1, View(2), Stable::default(), prepared(signers, slots));
    let others = [2, 3].map(|replica| signers.view_change(replica, View(2), Stable::default(), Vec::new()));
    [first].into_iter().chain(others).collect()
}

/// Checks a NEW-VIEW completely, as a `Checker` does.
fn validate(
    new_view: &Signed<NewView>,
    members: &VerifiedConfiguration,
    window: u64,
) -> Result<(), &'static str> {
    new_view.body.check(members, window)?;
    let signed = members.verifier.verify(new_view) && new_view.body.verify_proofs(members);
    require(signed, "a NEW-VIEW has an invalid signature")
}

#[test]
fn prepared_batches_are_proposed_again_and_gaps_are_null() {
    let signers = Signers::new(4);
    let plan = Plan::of(&view_changes(&signers, &[(0, 1, 1), (1, 3, 3)]));
    let null = Batch::default().digest();
    assert_eq!(plan.stable, Stable::default());
    assert_eq!(plan.pre_prepares, [(Sequence(1), digest(1)), (Sequence(2), null), (Sequence(3), digest(3))]);
    assert_eq!(plan.last(), Sequence(3));
    let empty = Plan::of(&view_changes(&signers, &[]));
    assert_eq!((empty.pre_prepares.len(), empty.last()), (0, Sequence::ZERO));
}

#[test]
fn the_certificate_of_the_highest_view_wins_whoever_sends_it() {
    let signers = Signers::new(4);
    let old = signers.view_change(1, View(3), Stable::default(), prepared(&signers, &[(0, 1, 9)]));
    let new = signers.view_change(2, View(3), Stable::default(), prepared(&signers, &[(2, 1, 2)]));
    let middle = signers.view_change(3, View(3), Stable::default(), prepared(&signers, &[(1, 1, 5)]));
    for order in [[&old, &new, &middle], [&new, &middle, &old], [&middle, &old, &new]] {
        let plan = Plan::of(&order.map(Clone::clone));
        assert_eq!(plan.pre_prepares, [(Sequence(1), digest(2))]);
    }
}

#[test]
fn nothing_below_the_latest_stable_checkpoint_is_proposed_again() {
    let signers = Signers::new(4);
    let mut changes = view_changes(&signers, &[(0, 7, 7), (0, 8, 8), (0, 10, 10)]);
    let stable = signers.stable(Sequence(8), digest(88));
    changes[2] = signers.view_change(3, View(2), stable.clone(), Vec::new());
    let plan = Plan::of(&changes);
    assert_eq!(plan.stable, stable);
    let null = Batch::default().digest();
    assert_eq!(plan.pre_prepares, [(Sequence(9), null), (Sequence(10), digest(10))]);
}

#[test]
fn a_view_change_has_certificates_of_earlier_views_within_its_window() {
    let signers = Signers::new(4);
    let verdict = |view: u64, stable: &Stable, slots: &[(u64, u64, u8)]| {
        let change = signers.view_change(1, View(view), stable.clone(), prepared(&signers, slots));
        change.body.check(&signers.configurations().latest(), WINDOW)
    };
    let none = Stable::default();
    let at_8 = signers.stable(Sequence(8), digest(88));
    assert_eq!(verdict(2, &none, &[(0, 1, 1), (1, 16, 2)]), Ok(()));
    assert_eq!(verdict(2, &at_8, &[(0, 9, 1), (1, 24, 2)]), Ok(()));
    let ascend = Err("a VIEW-CHANGE's certificates are not in ascending order above its checkpoint");
    assert_eq!(verdict(2, &at_8, &[(0, 8, 1)]), ascend);
    assert_eq!(verdict(2, &none, &[(0, 2, 1), (0, 1, 1)]), ascend);
    assert_eq!(verdict(2, &none, &[(0, 2, 1), (1, 2, 1)]), ascend);
    assert_eq!(verdict(2, &none, &[(0, 17, 1)]), Err("a VIEW-CHANGE's certificate is above the window"));
    assert_eq!(
        verdict(2, &none, &[(2, 1, 1)]),
        Err("a VIEW-CHANGE's certificate is not from an earlier view")
    );
    assert_eq!(verdict(0, &none, &[]), Err("there is no view change to the first view"));
    let slots: Vec<_> = (1..=17).map(|sequence| (0, sequence, 1)).collect();
    assert_eq!(verdict(2, &none, &slots), Err("a VIEW-CHANGE has more certificates than the window allows"));
}

#[test]
fn a_correct_new_view_is_accepted_for_every_number_of_replicas() {
    for n in 1..=7 {
        let signers = Signers::new(n);
        let slots: &[_] = &[(0, 1, 1), (0, 4, 4)];
        let senders = 1..=signers.quorum.quorum() as u64;
        let change =
            |replica| signers.view_change(replica, View(2), Stable::default(), prepared(&signers, slots));
        let new_view = signers.new_view(View(2), senders.map(change).collect());
        assert_eq!(new_view.body.pre_prepares.len(), 4);
        assert_eq!(validate(&new_view, &signers.configurations().latest(), WINDOW), Ok(()), "n = {n}");
    }
}

/// Builds a NEW-VIEW for view 2 of four replicas, alters it with `corrupt`, signs it, and returns the result of
/// validating it.
fn verdict_on(corrupt: impl FnOnce(&Signers, &mut NewView)) -> Result<(), &'static str> {
    let signers = Signers::new(4);
    let mut body = signers.new_view(View(2), view_changes(&signers, &[(0, 1, 1), (1, 3, 3)])).body;
    corrupt(&signers, &mut body);
    let signed = signers.signer(body.replica.0).sign(body);
    validate(&signed, &signers.configurations().latest(), WINDOW)
}

#[test]
fn o_must_be_what_follows_from_v() {
    let wrong = Err("a NEW-VIEW's O does not follow from its V");
    assert_eq!(verdict_on(|_, _| ()), Ok(()));
    assert_eq!(verdict_on(|_, body| body.pre_prepares.clear()), wrong, "drops everything that prepared");
    let drops_the_last = |_: &Signers, body: &mut NewView| {
        body.pre_prepares.pop();
    };
    assert_eq!(verdict_on(drops_the_last), wrong);
    let null_instead = |signers: &Signers, body: &mut NewView| {
        body.pre_prepares[0] = signers.pre_prepare(View(2), Sequence(1), Batch::default().digest());
    };
    assert_eq!(verdict_on(null_instead), wrong);
    let one_more = |signers: &Signers, body: &mut NewView| {
        body.pre_prepares.push(signers.pre_prepare(View(2), Sequence(4), digest(4)));
    };
    assert_eq!(verdict_on(one_more), wrong);
    let of_another_view = |signers: &Signers, body: &mut NewView| {
        body.pre_prepares[0] = signers.pre_prepare(View(6), Sequence(1), digest(1));
    };
    assert_eq!(verdict_on(of_another_view), Err("a NEW-VIEW's O is for another view"));
}

#[test]
fn v_must_be_from_q_replicas_for_the_same_view() {
    let few = |_: &Signers, body: &mut NewView| {
        body.view_changes.pop();
    };
    assert_eq!(verdict_on(few), Err("a NEW-VIEW does not have Q VIEW-CHANGEs"));
    let twice = |_: &Signers, body: &mut NewView| body.view_changes[2] = body.view_changes[1].clone();
    assert_eq!(verdict_on(twice), Err("a NEW-VIEW's V is not from different members"));
    let stale = |signers: &Signers, body: &mut NewView| {
        body.view_changes[1] = signers.view_change(2, View(1), Stable::default(), Vec::new());
    };
    assert_eq!(verdict_on(stale), Err("a NEW-VIEW's V is for another view"));
    let of_a_backup = |_: &Signers, body: &mut NewView| body.replica = NodeId(1);
    assert_eq!(verdict_on(of_a_backup), Err("a NEW-VIEW is not from the primary of its view"));
}

#[test]
fn every_signature_is_checked() {
    const FORGED: Result<(), &str> = Err("a NEW-VIEW has an invalid signature");
    let forged_o =
        |_: &Signers, body: &mut NewView| body.pre_prepares[1].signature = body.pre_prepares[0].signature;
    assert_eq!(verdict_on(forged_o), FORGED);
    let forged_v =
        |_: &Signers, body: &mut NewView| body.view_changes[1].signature = body.view_changes[0].signature;
    assert_eq!(verdict_on(forged_v), FORGED);
    // A lying replica signs a VIEW-CHANGE whose certificate is forged.
    let forged_p = |signers: &Signers, body: &mut NewView| {
        let mut change = body.view_changes[0].body.clone();
        change.prepared[0].prepares[0].signature = change.prepared[0].prepares[1].signature;
        body.view_changes[0] = signers.signer(1).sign(change);
    };
    assert_eq!(verdict_on(forged_p), FORGED);
}
