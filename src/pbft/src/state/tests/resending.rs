//! What a replica sends again on links that are slow.

use consensusctl_core::Message as _;
use consensusctl_core::transport::{Lane, LinkEvent};

use super::peers::after_reports;
use super::*;
use crate::message::{Message, lanes};
use crate::proof::VoteUse;
use crate::state::ordering::Ordering;
use crate::state::repeats::{Answer, Repeats};

#[test]
fn the_copies_of_every_kind_of_message_back_off_and_wait_for_the_queue() {
    for message in Signers::new(4).one_of_each(1, View(1), Sequence(9)) {
        let mut ctx = context();
        let mut repeats = Repeats::default();
        let is_sent = |now: &u64| {
            ctx.now = at(*now);
            if (1000..=2000).contains(now) {
                ctx.paths.on_event(ctx.now, NodeId(1), LinkEvent::Queued { lane: lanes::of(&message) });
            }
            let mut out = Out::default();
            ctx.send(NodeId(1), message.clone(), Lsn::ZERO, &mut out);
            repeats.forget_old(&ctx);
            repeats.withhold_copies(0, &ctx, &mut out);
            !out.messages.is_empty()
        };
        let sent: Vec<u64> = (0..2500).step_by(100).filter(is_sent).collect();
        assert_eq!(sent, [0, 100, 200, 400, 800, 2400], "{}", message.kind());
    }
}

#[test]
fn copies_wait_for_two_steps_of_a_slow_machine() {
    for message in Signers::new(4).one_of_each(1, View(1), Sequence(9)) {
        let mut ctx = context();
        for now in [0, 1000, 2000] {
            ctx.patience.note_delay(std::time::Duration::from_millis(300), at(now), &ctx.options);
        }
        let mut repeats = Repeats::default();
        for (now, is_sent) in [(2000, true), (2450, matches!(message, Message::Read(_))), (2600, true)] {
            ctx.now = at(now);
            assert_eq!(repeats.admits(NodeId(1), &message, &ctx), is_sent, "{} at {now}", message.kind());
        }
    }
}

#[test]
fn a_vote_on_a_slot_that_a_new_view_repeats_is_not_late() {
    for view in [0, 1] {
        let mut ctx = context();
        let window = position(0);
        let mut ordering = Ordering::recover([].into(), Sequence::ZERO, None, &window, &mut ctx);
        for id in 1..=3 {
            ordering
                .on_commit(NodeId(id), &commit(id, 0, 1, DIGEST), VoteUse::Counts, &window, &ctx)
                .unwrap();
        }
        ordering.try_decide(Sequence(1), NodeId(3), &window, &ctx, &mut Out::default()).unwrap();
        ctx.now = at(1000);
        if view > 0 {
            ordering.begin_view(Sequence(1));
        }
        let faults = ordering
            .on_commit(NodeId(4), &commit(4, view, 1, DIGEST), VoteUse::Counts, &window, &ctx)
            .unwrap();
        assert_eq!(faults.late, view == 0);
    }
}

#[test]
fn an_answer_is_not_queued_twice() {
    let mut ctx = context();
    let mut repeats = Repeats::default();
    ctx.paths.on_event(at(0), NodeId(1), LinkEvent::Queued { lane: Lane::Response(lanes::FETCH_BATCH) });
    for (now, slot, is_sent) in [(0, 1, true), (49, 1, false), (49, 2, true), (50, 1, true)] {
        ctx.now = at(now);
        assert_eq!(repeats.begin_answer(NodeId(1), Answer::Batch(Sequence(slot)), &ctx).is_ok(), is_sent);
    }
}

/// The time and the receiver of each request for the batches of `slots` slots, while `senders` trickle bytes on `lane`.
fn requests(slots: u64, senders: &[u64], lane: Lane) -> Vec<(u64, u64)> {
    let mut ctx = context();
    let mut out = Out::default();
    let window = Position { high_water_mark: Sequence(slots), ..position(0) };
    let mut ordering = Ordering::recover([].into(), Sequence::ZERO, None, &window, &mut ctx);
    for slot in 1..=slots {
        for id in [1, 3, 4] {
            ordering
                .on_commit(NodeId(id), &commit(id, 0, slot, DIGEST), VoteUse::Counts, &window, &ctx)
                .unwrap();
        }
        ordering.try_decide(Sequence(slot), NodeId(4), &window, &ctx, &mut out).unwrap();
    }
    let mut requests = Vec::new();
    for now in (0..=2000).step_by(50) {
        ctx.now = at(now);
        for id in senders {
            ctx.paths.on_event(ctx.now, NodeId(*id), LinkEvent::Arriving { lane, bytes: 1 });
        }
        let peers = after_reports(&[1, 3, 4].map(|id| status(id, slots)), &ctx);
        ordering.fetch_missing(Sequence::ZERO, &peers, &window, &ctx, &mut out);
        requests.extend(receivers(&mut out).into_iter().map(|to| (now, to)));
    }
    requests
}

#[test]
fn requests_fill_each_window_once_while_batches_are_arriving() {
    assert_eq!(
        requests(20, &[1, 3, 4], Lane::Response(lanes::FETCH_BATCH)),
        [(0, 4), (0, 3), (0, 1)].repeat(4)
    );
}

#[test]
fn an_idle_peer_takes_over_from_a_peer_that_trickles() {
    assert_eq!(requests(1, &[4], Lane::Response(lanes::FETCH_BATCH))[..2], [(0, 4), (1000, 1)]);
}

#[test]
fn a_proposal_that_is_arriving_puts_off_the_fetch_for_a_limited_time() {
    assert_eq!(requests(1, &[1], Lane::Request(lanes::PRE_PREPARE)), [(2000, 4)]);
}
