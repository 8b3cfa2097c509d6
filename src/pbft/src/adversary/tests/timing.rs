//! The attacks that slow a cluster down.

use std::time::Duration;

use super::*;

fn at(millis: u64) -> Time {
    Time::from_origin(Duration::from_millis(millis))
}

#[test]
fn every_attack_accepts_its_sample_aims_and_names_an_invalid_aim() {
    for kind in ATTACKS {
        for label in kind.variants() {
            assert_eq!(check(&Attack::from_label(&label, 1)), Ok(()), "{label}");
        }
        let refused = check(&Attack::new(kind.name, 1).aimed_at("nonsense")).unwrap_err();
        assert!(refused.contains("`nonsense`"), "{refused}");
    }
}

#[test]
fn a_delay_lasts_as_long_as_its_amount() {
    for (label, millis) in [("delay:by=1ms", 1), ("delay:by=60s", 60_000)] {
        let mut byzantine = adversary(label, 4);
        assert_eq!(tampered(&mut byzantine, vec![to(2, pre_prepare(1, &batch(&[1])))]), []);
        assert_eq!(byzantine.deadline(), Some(at(millis)));
    }
    for aim in ["10ms", "by=", "by=10", "by=0ms", "by=-1ms", "by=0.5s", "by=61s"] {
        assert!(check(&Attack::new("delay", 1).aimed_at(aim)).is_err(), "{aim}");
    }
}

#[test]
fn dragged_proposals_wait_just_under_four_agreements_and_less_than_a_timeout() {
    for (round_ms, held_ms) in [(10, 70), (100, 400)] {
        let mut byzantine = adversary("drag", 4);
        let first = batch(&[1]);
        tampered(&mut byzantine, vec![to(2, pre_prepare(9, &first))]);
        assert_eq!(due(&mut byzantine).len(), 1, "nothing is measured yet");
        for id in 2..=3 {
            observed(&mut byzantine, id, &prepare(id, 0, first.digest()));
        }
        byzantine.update(at(round_ms), View(0));
        for id in 2..=3 {
            observed(&mut byzantine, id, &commit(id, 0, first.digest()));
        }
        tampered(&mut byzantine, vec![to(2, pre_prepare(10, &batch(&[2])))]);
        assert_eq!(byzantine.deadline(), Some(at(round_ms + held_ms)));
    }
}

#[test]
fn a_dragged_agreement_needs_a_late_backup_which_changes_with_each_slot() {
    let mut byzantine = adversary("drag:on=agreement", 4);
    for sequence in 1..=3 {
        let proposals = (2..=4).map(|id| to(id, pre_prepare(sequence, &batch(&[sequence])))).collect();
        assert_eq!(tampered(&mut byzantine, proposals).len(), 2);
    }
    byzantine.update(byzantine.deadline().unwrap(), View(0));
    assert_eq!(due(&mut byzantine).iter().map(|late| late.to.0).collect::<Vec<_>>(), [4, 3, 2]);
    let as_primary = to(2, commit(1, 0, Digest([5; 32])));
    let as_backup = to(2, commit(1, 1, Digest([5; 32])));
    assert_eq!(tampered(&mut byzantine, vec![as_primary, as_backup.clone()]), [as_backup]);
}

#[test]
fn batches_are_dragged_only_from_the_first_view_of_the_attack() {
    let attack = Attack { from_epoch: 4, ..Attack::from_label("drag:on=batches", 7) };
    let mut byzantine = with_attack(&attack, 4).unwrap();
    assert!(!byzantine.proposes_singly());
    byzantine.update(Time::ZERO, View(4));
    assert!(byzantine.proposes_singly());
    assert!(!adversary("drag", 4).proposes_singly());
}

#[test]
fn a_starved_client_reaches_the_primary_only_through_a_backup() {
    let message = Message::Request(request(1));
    for (label, is_victim) in [("starve", true), ("starve:client=4", true), ("starve:client=3", false)] {
        let mut byzantine = adversary(label, 4);
        assert_eq!(delivers(&mut byzantine, message.clone()), !is_victim, "{label}");
        assert!(byzantine.strategy.delivers(&byzantine.me, NodeId(3), &message), "{label}");
        byzantine.update(Time::ZERO, View(1));
        assert!(delivers(&mut byzantine, message.clone()), "a backup starves nobody");
    }
}
