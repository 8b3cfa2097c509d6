//! What a replica concludes from its peers' reports, and how much the peers may request.

use consensusctl_core::SnapshotSize;

use super::*;
use crate::state::context::Handled;
use crate::state::peers::Peers;
use crate::state::slot_help::{OwnProgress, SLOTS_AT_ONCE};
use crate::state::transfer::PIECES_AT_ONCE;

const PROGRESS: OwnProgress =
    OwnProgress { stable: Sequence(4), executed: Sequence(300), known: Sequence(300) };

pub(super) fn after_reports(reports: &[Status], ctx: &ReplicaContext) -> Peers {
    let mut peers = Peers::new(ctx);
    for report in reports {
        peers.on_status(*report, PROGRESS, ctx);
    }
    peers
}

#[test]
fn a_peer_may_have_two_rounds_of_reads_in_progress() {
    let mut peers = Peers::new(&context());
    let mut check = |begin: fn(&mut Peers, NodeId) -> Handled, end: fn(&mut Peers, NodeId), round| {
        let granted = |peers: &mut Peers| (0..1000).filter(|_| begin(peers, NodeId(1)).is_ok()).count();
        assert_eq!(granted(&mut peers), 2 * round);
        end(&mut peers, NodeId(1));
        assert_eq!(granted(&mut peers), 1);
    };
    check(Peers::begin_read, Peers::end_read, SLOTS_AT_ONCE);
    check(Peers::begin_piece, Peers::end_piece, PIECES_AT_ONCE as usize);
}

#[test]
fn a_peer_is_heard_for_five_intervals_and_catches_up_after_an_absence_of_three() {
    let mut ctx = context();
    let mut peers = after_reports(&[status(1, 0)], &ctx);
    for (now, hears, heard) in [(499, true, 2), (500, false, 1)] {
        ctx.now = at(now);
        assert_eq!((peers.hears(NodeId(1), &ctx), peers.heard(&ctx)), (hears, heard));
    }
    for (now, id) in [(299, 1), (300, 3)] {
        ctx.now = at(now);
        peers.note_heard(NodeId(id), &ctx);
    }
    assert_eq!([2999, 3000, 3300].map(|now| peers.catching_up(at(now)).len()), [3, 1, 0]);
    peers.reconfigure(&[NodeId(4)], &ctx);
    assert_eq!(peers.catching_up(at(3000)), [3, 4].map(NodeId).into());
    assert!(peers.all().any(|peer| peer == (NodeId(4), None, at(300))));
}

#[test]
fn a_replica_is_behind_what_f_plus_1_report_and_asks_for_more_once_it_has_used_its_help() {
    let ctx = context();
    let mut peers = after_reports(&[status(1, 900), status(3, 74), status(4, 90)], &ctx);
    assert_eq!([81, 82].map(|executed| peers.is_behind(Sequence(executed), &ctx)), [true, false]);
    peers.report(Sequence(10));
    assert_eq!([73, 74].map(|executed| peers.has_used_help(Sequence(executed), &ctx)), [false, true]);
}

#[test]
fn only_a_peer_that_is_stuck_or_far_behind_is_sent_slots() {
    let mut ctx = context();
    let mut peers = after_reports(&[status(3, 300)], &ctx);
    for (case, now, committed, expected) in [
        ("this replica is the first helper", 0, 2, Some((2, 64))),
        ("the window moves", 10, 30, Some((66, 28))),
        ("replica 3 is the first helper", 20, 94, None),
        ("the slots are under way", 100, 94, None),
        ("slow progress", 200, 95, Some((95, 64))),
        ("each slot is sent once", 300, 96, Some((159, 1))),
        ("no progress", 400, 96, Some((96, 16))),
        ("too soon", 499, 96, None),
        ("going back is no progress", 499, 0, None),
        ("fewer slots", 500, 96, Some((96, 8))),
        ("backoff", 699, 96, None),
        ("the first copies were lost", 700, 104, Some((104, 64))),
        ("slightly behind", 800, 292, None),
        ("stuck", 900, 292, Some((292, 64))),
    ] {
        ctx.now = at(now);
        let slots = peers.on_status(status(4, committed), PROGRESS, &ctx).slots;
        assert_eq!(slots.map(|slots| (slots.after.0, slots.count)), expected, "{case}");
    }
}

#[test]
fn a_peer_that_stalls_and_then_loses_slots_in_a_restart_gets_many_slots_at_once() {
    let mut ctx = context();
    let mut peers = Peers::new(&ctx);
    let mut count_at = |now, committed| {
        ctx.now = at(now);
        peers.on_status(status(4, committed), PROGRESS, &ctx).slots.map(|slots| slots.count)
    };
    let while_stalled: Vec<_> = (0..10).map(|round| count_at(round * 2000, 200)).collect();
    assert_eq!(while_stalled[9], Some(1));
    assert_eq!(count_at(20_000, 100), Some(SLOTS_AT_ONCE));
    assert_eq!(count_at(20_100, 164), None, "a liar gains nothing by going back and forth");
    assert_eq!(count_at(22_000, 164), Some(SLOTS_AT_ONCE));
}

#[test]
fn more_of_the_log_is_kept_from_the_start_of_a_transfer_until_the_peer_reaches_the_checkpoint() {
    let mut ctx = context();
    (1..=9).for_each(|slot| ctx.disk.note(Lsn(slot), &decided(slot)));
    ctx.disk.snapshot_size = SnapshotSize(2 * decided(1).size());
    let fetches = Status { fetching: Sequence(2), ..status(1, 0) };
    let needed = |reports: &[Status]| after_reports(reports, &ctx).oldest_needed(&ctx).map(|slot| slot.0);
    assert_eq!([3, 6, 7].map(|slot| needed(&[status(1, slot)])), [None, None, Some(7)]);
    assert_eq!([3, 4].map(|slot| needed(&[fetches, status(1, slot)])), [Some(3), None]);

    let peers = after_reports(&[fetches, status(3, 0)], &ctx);
    assert_eq!(peers.fetching(&ctx), [Sequence(2)].into());
    ctx.now = at(3000);
    assert_eq!((peers.fetching(&ctx).len(), peers.oldest_needed(&ctx)), (0, None), "the peer is silent");
}

#[test]
fn a_peer_that_never_catches_up_ties_up_at_most_64_mib_of_the_log() {
    let mut ctx = context();
    let fetches = Status { fetching: Sequence(2), ..status(1, 0) };
    let kept = |ctx: &ReplicaContext| {
        let peers = after_reports(&[fetches], ctx);
        (peers.oldest_needed(ctx), peers.fetching(ctx).pop_first())
    };
    let last_within_limit = 2 + (64 << 20) / decided(1).size() as u64;
    (1..=last_within_limit).for_each(|slot| ctx.disk.note(Lsn(slot), &decided(slot)));
    assert_eq!(kept(&ctx), (Some(Sequence(2)), Some(Sequence(2))));
    ctx.disk.note(Lsn(last_within_limit + 1), &decided(last_within_limit + 1));
    assert_eq!(kept(&ctx), (None, None));
}
