//! What a replica concludes from its peers' reports, and how much the peers may request.

use consensusctl_core::SnapshotSize;

use super::*;
use crate::state::context::Handled;
use crate::state::peers::{Help, Peers, SLOTS_AT_ONCE};
use crate::state::transfer::PIECES_AT_ONCE;

/// The stable checkpoint and the last executed slot of this replica.
const PROGRESS: (Sequence, Sequence) = (Sequence(4), Sequence(100));

fn after_reports(reports: &[Status], ctx: &ReplicaContext) -> Peers {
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
fn a_replica_is_behind_what_f_plus_1_report_and_asks_those_that_are_ahead_in_turn() {
    let ctx = context();
    let mut peers = after_reports(&[status(1, 900), status(3, 74), status(4, 90)], &ctx);
    assert_eq!([81, 82].map(|executed| peers.is_behind(Sequence(executed), &ctx)), [true, false]);
    peers.report(Sequence(10));
    let asked = [73, 74, 74, 74, 900].map(|executed| peers.next_to_ask(Sequence(executed), &ctx));
    assert_eq!(asked, [None, Some(NodeId(4)), Some(NodeId(1)), Some(NodeId(4)), None]);
}

#[test]
fn only_a_peer_that_is_stuck_or_far_behind_is_sent_slots() {
    let mut ctx = context();
    let mut peers = after_reports(&[status(1, 2)], &ctx);
    for (now, committed, help) in [
        (49, 65, None),
        (49, 66, Some((64, false))), // The peer has used all slots that it was sent.
        (99, 91, Some((64, true))),
        (149, 92, Some((0, true))),
        (199, 92, Some((64, true))),
        (199, 156, None), // This replica has not executed that far.
    ] {
        ctx.now = at(now);
        let help = help.map(|(slots, everything)| Help { slots, everything });
        assert_eq!(peers.on_status(status(1, committed), PROGRESS, &ctx), help, "{committed} at {now} ms");
    }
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
