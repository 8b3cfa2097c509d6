//! Where normal behaviour ends and a suspicion begins.

use super::*;
use crate::state::observers::{Pace, Suspicions, Symptom};
use crate::state::peers::Peers;

#[test]
fn traffic_is_suspicious_only_if_it_is_heavy_and_far_above_that_of_other_peers() {
    // Each pair is the number of a peer's messages, and the number of those without effect.
    for (suspect, other, is_behind, verdict) in [
        ((120, 0), (1, 0), false, ""),
        ((121, 0), (15, 0), true, "floods"),
        ((128, 0), (16, 0), false, ""),
        ((8, 8), (0, 0), false, ""),
        ((17, 9), (2, 2), false, "replays"),
        ((17, 9), (2, 2), true, ""),
        ((18, 9), (0, 0), false, ""),
        ((12, 12), (3, 3), false, ""),
    ] {
        let ctx = context();
        let mut suspicions = Suspicions::default();
        let verdicts = [(); 3].map(|()| {
            for (id, (messages, ignored)) in [(1, suspect), (3, other)] {
                (0..messages).for_each(|number| suspicions.note_traffic(NodeId(id), number < ignored, &ctx));
            }
            suspicions.judge_traffic(ctx.now, &[].into(), is_behind);
            suspicions.describe(&Peers::new(&ctx), ctx.now).into_iter().map(|it| it.what).collect::<String>()
        });
        assert_eq!(verdicts, ["", "", verdict], "{suspect:?} beside {other:?}");
    }
}

#[test]
fn late_votes_are_reported_with_their_times_once_they_continue_and_until_they_expire() {
    let mut ctx = context();
    let mut suspicions = Suspicions::default();
    for second in 1..=8 {
        ctx.now = at(second * 1000);
        assert_eq!(suspicions.describe(&Peers::new(&ctx), ctx.now), []);
        suspicions.suspect(NodeId(1), Symptom::LateVotes, &ctx);
    }
    ctx.now = at(37_900);
    let peers = Peers::new(&ctx);
    let why = "its votes arrive long after the decision; first 36.9 s ago, last 29.9 s ago";
    assert_eq!(suspicions.describe(&peers, ctx.now)[0].why, why);
    assert_eq!(suspicions.describe(&peers, at(38_000)), []);
    for (now, last) in [(37_999, Some(at(8000))), (38_000, None)] {
        suspicions.judge_traffic(at(now), &[].into(), false);
        assert_eq!(suspicions.last_observed(Symptom::LateVotes), last);
    }
}

/// Measures many slots at one instant, whose times are in milliseconds. Returns whether the primary is too slow.
fn is_slow(pace: &mut Pace, wait: u64, agreement: u64) -> bool {
    let ctx = context();
    let mut is_late = false;
    pace.judge(true, Sequence::ZERO, ctx.now);
    for slot in (1..=1001).map(Sequence) {
        is_late = pace.on_accepted(slot, Some(Duration::from_millis(wait)), &ctx);
        pace.on_decided(slot, at(agreement));
    }
    assert_eq!(pace.is_primary_slow(&position(0), &ctx), is_late);
    assert!(!pace.is_primary_slow(&Position { active: false, ..position(0) }, &ctx));
    assert!(!pace.decided_since(at(agreement)));
    is_late
}

#[test]
fn a_primary_may_take_four_agreements_or_twice_as_long_as_the_best_of_f_plus_1_predecessors() {
    let cases: [(&[u64], u64, u64); 5] =
        [(&[], 1, 4), (&[], 100, 400), (&[300], 1, 4), (&[100, 300, 400], 1, 600), (&[300, 300, 4], 1, 4)];
    for (predecessors, agreement, limit) in cases {
        let mut pace = Pace::default();
        for wait in predecessors {
            is_slow(&mut pace, *wait, 1);
            pace.on_left(&context());
        }
        assert_eq!([limit, limit + 1].map(|wait| is_slow(&mut pace, wait, agreement)), [false, true]);
    }
}

#[test]
fn time_counts_against_a_primary_only_while_it_has_room_and_is_watched() {
    for (proposed, executed, judges, counted) in
        [(7, 7, true, 5), (7, 6, true, 0), (8, 8, true, 0), (7, 7, false, 0)]
    {
        let mut ctx = context();
        let mut pace = Pace::default();
        pace.judge(judges, Sequence(executed), ctx.now);
        pace.on_accepted(Sequence(proposed), None, &ctx);
        pace.count_room(Sequence(executed), &position(0), &ctx);
        ctx.now = at(5);
        assert_eq!(pace.count_room(Sequence(executed), &position(0), &ctx).as_millis(), counted);
    }
}
