//! What a replica keeps of its slots, and how it fetches their batches.

use consensusctl_core::{Pressure, Shortage};

use super::*;
use crate::message::Message;
use crate::proof::VoteUse;
use crate::state::ordering::{Accepted, Ordering, Slot};
use crate::state::peers::Peers;

fn accept(slot: &mut Slot, view: u64) {
    let digest = batch(view).digest();
    let pre_prepare = Signers::new(4).pre_prepare(View(view), Sequence(1), digest);
    slot.keep_batch(digest, batch(view));
    slot.accept(Accepted { pre_prepare, lsn: Lsn::ZERO });
}

#[test]
fn a_slot_keeps_the_batches_of_its_last_five_views_until_the_members_change() {
    let mut slot = Slot::default();
    (0..7).for_each(|view| accept(&mut slot, view));
    assert_eq!([1, 2, 6].map(|view| slot.needs_log(&batch(view).digest())), [false, true, true]);
    slot.take_for_log(&batch(6).digest()).unwrap();
    assert!(!slot.needs_log(&batch(6).digest()));
    slot.prepared = Some(Signers::new(4).prepared(View(5), Sequence(1), batch(5).digest()));
    for (first, kept) in [(5, 2), (6, 1), (7, 0)] {
        slot.forget_before(View(first));
        assert_eq!(slot.batches_kept(), kept);
    }
}

#[test]
fn an_inspection_shows_only_the_votes_that_count_together() {
    let mut slot = Slot::default();
    let digest = batch(1).digest();
    accept(&mut slot, 1);
    for (id, view, digest) in [(1, 0, digest), (3, 1, digest), (4, 1, DIGEST), (4, 1, digest)] {
        slot.keep_prepare(&Signers::new(4).prepare(id, View(view), Sequence(1), digest));
        slot.keep_commit(&commit(id, view, 1, digest));
    }
    let votes = [("PREPARE", vec![NodeId(3), NodeId(2)]), ("COMMIT", vec![NodeId(3), NodeId(4)])];
    assert_eq!(slot.inspect(Sequence(1)).unwrap().votes, votes);
}

#[test]
fn a_lagging_replica_collects_commits_only_near_its_execution_and_near_the_window() {
    let mut ctx = context();
    let mut ordering = Ordering::recover([].into(), Sequence(3), None, &position(40), &mut ctx);
    for slot in [3, 4, 11, 12, 32, 33, 34, 48, 49] {
        let _ =
            ordering.on_commit(NodeId(1), &commit(1, 0, slot, DIGEST), VoteUse::Counts, &position(40), &ctx);
    }
    let kept = |ordering: &Ordering| ordering.slots().keys().map(|slot| slot.0).collect::<Vec<_>>();
    assert_eq!(kept(&ordering), [4, 11, 33, 34, 48]);
    ordering.forget(Sequence(3), &position(49));
    assert_eq!(kept(&ordering), [4, 11, 34, 48]);
}

#[test]
fn a_decided_batch_is_requested_from_one_peer_after_another_until_it_arrives() {
    let mut ctx = context();
    let mut out = Out::default();
    let window = position(0);
    let mut ordering = Ordering::recover([].into(), Sequence::ZERO, None, &window, &mut ctx);
    for id in [1, 3, 4] {
        ordering
            .on_commit(NodeId(id), &commit(id, 0, 1, batch(1).digest()), VoteUse::Counts, &window, &ctx)
            .unwrap();
    }
    ordering.try_decide(Sequence(1), NodeId(4), &window, &ctx, &mut out).unwrap();
    for (now, asked) in [(0, 4), (100, 3), (200, 1), (300, 4)] {
        ctx.now = at(now);
        ordering.fetch_missing(Sequence::ZERO, &Peers::new(&ctx), &window, &ctx, &mut out);
        assert_eq!(receivers(&mut out), [asked]);
    }
    for (counter, is_wanted) in [(2, false), (1, true)] {
        let handled =
            ordering.on_batch(NodeId(4), (Sequence(1), batch(counter)), &window, &mut ctx, &mut out);
        assert_eq!((handled.is_ok(), ordering.can_execute(Sequence(1))), (is_wanted, is_wanted));
    }
}

/// An ordering in which the batch of view 0 is accepted, prepared and decided in slot 1.
fn with_decided_slot(ctx: &mut ReplicaContext) -> Ordering {
    let digest = batch(0).digest();
    let mut slot = Slot::default();
    accept(&mut slot, 0);
    slot.prepared = Some(Signers::new(4).prepared(View::ZERO, Sequence(1), digest));
    (1..=3).for_each(|id| slot.keep_commit(&commit(id, 0, 1, digest)));
    let mut ordering =
        Ordering::recover([(Sequence(1), slot)].into(), Sequence::ZERO, None, &position(0), ctx);
    ordering.try_decide(Sequence(1), NodeId(3), &position(0), ctx, &mut Out::default()).unwrap();
    ordering
}

#[test]
fn a_commit_is_late_if_it_is_its_senders_first_vote_and_contradicts_only_in_the_deciding_view() {
    let right = batch(0).digest();
    for (now, from, vote, expected) in [
        (250, 4, commit(4, 0, 1, DIGEST), (false, true)),
        (251, 4, commit(4, 1, 1, DIGEST), (true, false)),
        (251, 3, commit(3, 0, 1, right), (false, false)),
        (251, 4, commit(3, 0, 1, right), (false, false)),
    ] {
        let mut ctx = context();
        let mut ordering = with_decided_slot(&mut ctx);
        ctx.now = at(now);
        let faults = ordering.on_commit(NodeId(from), &vote, VoteUse::Counts, &position(0), &ctx).unwrap();
        assert_eq!((faults.late, faults.contradicts), expected, "{vote:?} from {from}");
    }
}

#[test]
fn a_slow_disk_stops_only_catching_up_and_a_full_disk_stops_a_batch_that_is_not_logged() {
    for (pressure, stable, executes) in [
        (Pressure::Ok, 1, true),
        (Pressure::Slow, 0, true),
        (Pressure::Slow, 1, false),
        (Pressure::Full(Shortage::Disk), 0, false),
    ] {
        let mut ctx = context();
        ctx.disk.reported = pressure;
        let executed =
            with_decided_slot(&mut ctx).execute_next(&position(stable), &mut ctx, &mut Out::default());
        assert_eq!(executed.map(|slot| (slot.is_progress, slot.displaced)), executes.then_some((true, None)));
    }
}

#[test]
fn commits_are_resent_to_any_peer_but_the_proposal_only_within_the_view_and_its_batch_only_by_the_primary() {
    for (id, view, active, expected) in [
        (1, 0, true, (4, true)),
        (2, 0, true, (5, false)),
        (2, 1, true, (3, false)),
        (2, 0, false, (3, false)),
    ] {
        let mut ctx = ReplicaContext::new(&setup(id), Signers::new(4).configurations(), context().disk);
        let mut out = Out::default();
        let report = Status { view: View(view), active, ..status(4, 0) };
        with_decided_slot(&mut ctx).help(&report, 1, &position(0), &ctx, &mut out);
        let has_batch =
            matches!(&out.messages[0].message, Message::PrePrepare { batch, .. } if !batch.is_null());
        assert_eq!((out.messages.len(), has_batch), expected);
    }
}

#[test]
fn the_first_early_proposal_is_kept_unless_its_view_has_ended_or_the_current_view_has_one() {
    // The proposals arrive in views 0 and 4. Replica 1 is the primary of all views here.
    for (first, second, kept) in [(0, 8, 8), (4, 8, 4), (8, 12, 8), (8, 4, 4)] {
        let mut ctx = context();
        let out = &mut Out::default();
        let in_view = |view| Position { view: View(view), ..position(0) };
        let mut ordering = Ordering::recover([].into(), Sequence::ZERO, None, &in_view(0), &mut ctx);
        for (current, view) in [(0, first), (4, second)] {
            let proposal = Signers::new(4).pre_prepare(View(view), Sequence(1), batch(view).digest());
            let handled = ordering.on_pre_prepare(
                NodeId(1),
                (proposal, Batch::default()),
                &in_view(current),
                &mut ctx,
                out,
            );
            assert_eq!(handled, Ok(None));
        }
        let accepted =
            ordering.on_batch(NodeId(4), (Sequence(1), batch(kept)), &in_view(kept), &mut ctx, out);
        assert_eq!(accepted, Ok(Some(Sequence(1))), "view {first}, then view {second}");
    }
}
