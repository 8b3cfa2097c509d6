//! Attacks on the view change, and which of them an honest replica refuses.

use std::collections::BTreeSet;

use super::*;
use crate::message::Status;

/// Creates an adversary that runs the `bad-view-change` attack as replica 1 of a four-replica cluster.
fn byzantine(signers: &Signers) -> Adversary {
    with_attack_kind("bad-view-change", signers)
}

fn with_attack_kind(name: &str, signers: &Signers) -> Adversary {
    let attack = Attack::new(name, 7);
    Adversary::new(&attack, signers.signer(1), signers.quorum.clone(), Options::default()).unwrap()
}

/// An honest VIEW-CHANGE of replica `of`, with a stable checkpoint and two prepared slots above it.
fn view_change(signers: &Signers, of: u64, view: u64) -> Signed<ViewChange> {
    let stable = signers.stable(Sequence(8), Digest([8; 32]));
    let slot =
        |view, sequence: u64| signers.prepared(View(view), Sequence(sequence), Digest([sequence as u8; 32]));
    let prepared = vec![slot(0, 9), slot(1, 10)];
    signers.signer(of).sign(ViewChange { view: View(view), stable, prepared, replica: NodeId(of) })
}

fn refusal(signers: &Signers, body: &ViewChange) -> Option<&'static str> {
    let window = Options::default().window;
    let members = signers.configurations().latest();
    let refused = body.check(&members, window).err();
    refused.or_else(|| (!body.verify_proofs(&members)).then_some("forged"))
}

#[test]
fn its_view_changes_are_refused_or_harmless() {
    let signers = Signers::new(4);
    let verifier = signers.verifier();
    let mut refusals = BTreeSet::new();
    let mut accepted = 0;
    let mut byzantine = byzantine(&signers);
    for view in 2..60 {
        let honest = view_change(&signers, 1, view);
        assert_eq!(refusal(&signers, &honest.body), None);
        let honest = Message::ViewChange(honest);
        let sent = tampered(&mut byzantine, vec![to(2, honest.clone()), to(3, honest)]);
        let [Message::ViewChange(one), Message::ViewChange(other)] = [&sent[0].message, &sent[1].message]
        else {
            panic!("{sent:?}")
        };
        assert_eq!(one, other, "the same for all receivers");
        assert!(verifier.verify(one));
        match refusal(&signers, &one.body) {
            Some(why) => drop(refusals.insert(why)),
            // Old or empty certificates are valid. This is harmless, because a new view uses Q VIEW-CHANGEs.
            None => accepted += 1,
        }
    }
    assert!(accepted > 5, "{accepted} accepted");
    let expected = [
        "forged",
        "a proof does not have Q CHECKPOINTs",
        "a proof's CHECKPOINTs are not from different members",
    ];
    assert!(expected.iter().all(|why| refusals.contains(why)), "{refusals:?}");
}

#[test]
fn all_its_new_views_are_refused() {
    let signers = Signers::new(4);
    let verifier = signers.verifier();
    let window = Options::default().window;
    let mut refusals = BTreeSet::new();
    for view in (4..200).step_by(4) {
        let view_changes: Vec<_> = (1..=3).map(|of| view_change(&signers, of, view)).collect();
        let plan = crate::state::views::Plan::of(&view_changes);
        let pre_prepares = plan.pre_prepares.into_iter().map(|(sequence, digest)| {
            signers.signer(1).sign(PrePrepare { view: View(view), sequence, digest, replica: NodeId(1) })
        });
        let pre_prepares = pre_prepares.collect();
        let body = NewView { view: View(view), view_changes, pre_prepares, replica: NodeId(1) };
        assert_eq!(body.check(&signers.configurations().latest(), window), Ok(()));
        let honest = Message::NewView(signers.signer(1).sign(body));
        let sent = tampered(&mut byzantine(&signers), vec![to(2, honest)]);
        let [Outgoing { message: Message::NewView(corrupted), .. }] = &sent[..] else { panic!("{sent:?}") };
        assert!(verifier.verify(corrupted));
        let refused = corrupted.body.check(&signers.configurations().latest(), window).err();
        let refused = refused.or_else(|| {
            (!corrupted.body.verify_proofs(&signers.configurations().latest())).then_some("forged")
        });
        refusals.insert(refused.expect("no backup enters such a view"));
    }
    let expected = [
        "a NEW-VIEW's O does not follow from its V",
        "a NEW-VIEW does not have Q VIEW-CHANGEs",
        "a NEW-VIEW's V is not from different members",
        "forged",
    ];
    assert!(expected.iter().all(|why| refusals.contains(why)), "{refusals:?}");
}

#[test]
fn with_each_status_it_asks_for_a_higher_view() {
    let signers = Signers::new(4);
    let mut byzantine = byzantine(&signers);
    let body = Status {
        view: View(1),
        active: true,
        view_changes: 0,
        stable: Sequence(8),
        committed: Sequence(9),
        fetching: Sequence::ZERO,
        replica: NodeId(1),
    };
    let mut last = View(1);
    for _ in 0..20 {
        let sent = tampered(&mut byzantine, vec![to(2, Message::Status(signers.signer(1).sign(body)))]);
        let [
            Outgoing { message: Message::ViewChange(asked), .. },
            Outgoing { message: Message::Status(_), .. },
        ] = &sent[..]
        else {
            panic!("{sent:?}")
        };
        assert!(asked.body.view > last);
        assert_eq!(refusal(&signers, &asked.body), None);
        last = asked.body.view;
    }
}

#[test]
fn a_replica_that_lies_only_as_primary_leaves_its_view_changes_alone() {
    let signers = Signers::new(4);
    let mut byzantine = with_attack_kind("bad-new-view", &signers);
    let honest = vec![to(2, Message::ViewChange(view_change(&signers, 1, 2)))];
    assert_eq!(tampered(&mut byzantine, honest.clone()), honest);

    let view_changes = (1..=3).map(|of| view_change(&signers, of, 4)).collect();
    let new_view = signers.new_view(View(4), view_changes);
    assert_eq!(new_view.body.check(&signers.configurations().latest(), Options::default().window), Ok(()));
    let sent = tampered(&mut byzantine, vec![to(2, Message::NewView(new_view.clone()))]);
    let [Outgoing { message: Message::NewView(corrupted), .. }] = &sent[..] else { panic!("{sent:?}") };
    assert!(signers.verifier().verify(corrupted) && *corrupted != new_view);
}
