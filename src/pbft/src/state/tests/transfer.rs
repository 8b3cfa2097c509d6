//! When a state is fetched, from whom, and which pieces are accepted.

use bytes::Bytes;
use consensusctl_core::transport::{Lane, LinkEvent};
use consensusctl_core::{SnapshotSize, StoredAction};

use super::*;
use crate::message::{State, lanes};
use crate::state::transfer::{Next, Refusal, Situation, StateTransfer};

const STABLE: Sequence = Sequence(1000);

/// A replica that has executed nothing, and knows of the checkpoint [`STABLE`].
struct Lagging {
    transfer: StateTransfer,
    at: Situation,
    ctx: ReplicaContext,
    out: Out,
}

impl Lagging {
    fn new(diverged: bool) -> Self {
        let at = Situation {
            executed: Sequence::ZERO,
            stable: STABLE,
            digest: Some(DIGEST),
            diverged,
            last_batch: None,
        };
        let mut replica =
            Self { transfer: StateTransfer::default(), at, ctx: context(), out: Out::default() };
        replica.learn(STABLE.0);
        replica
    }

    /// A replica that has the first of `pieces` pieces from replica 4.
    fn with_manifest(pieces: u32) -> Self {
        let mut replica = Self::new(false);
        replica.time_out();
        replica.piece(4, 0, pieces).unwrap();
        replica.out = Out::default();
        replica
    }

    fn follow(&mut self, next: Next) {
        if next == Next::Announce {
            self.transfer.ask_for_pieces(&self.ctx, &mut self.out);
        }
    }

    fn learn(&mut self, stable: u64) {
        self.at.stable = Sequence(stable);
        let next = self.transfer.consider(&self.at, |_| false, &self.ctx, &mut self.out);
        self.follow(next);
    }

    /// Lets the timer expire, and returns how many milliseconds that took.
    fn time_out(&mut self) -> u128 {
        let before = self.ctx.now;
        self.ctx.now = self.transfer.deadline(&self.ctx).unwrap();
        let next = self.transfer.on_timer(&self.at, &self.ctx, &mut self.out);
        self.follow(next);
        self.ctx.now.since(before).as_millis()
    }

    fn piece(&mut self, from: u64, number: u32, pieces: u32) -> Result<(), &'static str> {
        let state = State { sequence: STABLE, pieces, number, data: Some(Bytes::new()) };
        self.transfer.on_state(NodeId(from), state, &self.ctx, &mut self.out).map_err(Refusal::why)
    }
}

#[test]
fn only_requested_pieces_with_a_plausible_count_advance_the_transfer() {
    let invalid = Err("the number of pieces has changed or is invalid");
    let mut replica = Lagging::new(false);
    assert_eq!(replica.transfer.describe().unwrap(), "behind the stable checkpoint 1000");
    assert_eq!(replica.piece(3, 0, 6), Err("it was not requested"));
    replica.time_out();
    assert_eq!(replica.piece(3, 0, 6), Err("it was not requested"));
    let verdicts = [0, u32::MAX, 1 << 20, 6].map(|pieces| replica.piece(4, 0, pieces));
    assert_eq!(verdicts, [invalid, invalid, Ok(()), invalid]);
    let description = Lagging::with_manifest(6).transfer.describe().unwrap();
    assert_eq!(description, "fetches the state at 1000 from 4: 1 of 6 pieces");
}

#[test]
fn the_manifest_is_compared_once_and_a_failure_is_blamed_on_the_source_only_if_nothing_was_shared() {
    for (shared, blamed) in [(0, Some(NodeId(4))), (1, None)] {
        let Lagging { mut transfer, ctx, mut out, .. } = Lagging::with_manifest(9);
        for (state, next, compares) in
            [(Sequence(8), 0, false), (Sequence(8), 1, false), (STABLE, 2, false), (STABLE, 1, true)]
        {
            assert_eq!(transfer.on_stored(state, next, &ctx, &mut out), Next::Wait);
            assert_eq!(out.stored.take(), compares.then_some(StoredAction::Compare));
        }
        for parts in [shared, 7] {
            transfer.on_shared(STABLE, vec![parts].into(), &ctx, &mut out);
        }
        assert_eq!(receivers(&mut out), [4; 4]);
        assert_eq!(transfer.on_install_failed(STABLE, &ctx), blamed);
    }
}

#[test]
fn a_transfer_starts_over_once_if_the_store_has_lost_the_pieces() {
    let Lagging { mut transfer, ctx, mut out, .. } = Lagging::with_manifest(9);
    let steps = [0, 0, 1].map(|next| transfer.on_stored(STABLE, next, &ctx, &mut out));
    assert_eq!((steps, out.stored), ([Next::Announce, Next::Wait, Next::Wait], None));
}

#[test]
fn the_timeout_doubles_each_time_that_all_peers_were_too_slow() {
    let mut replica = Lagging::new(true);
    assert_eq!([(); 10].map(|()| replica.time_out() / 1000), [1, 1, 1, 2, 2, 2, 4, 4, 4, 5]);
    assert_eq!(receivers(&mut replica.out)[..4], [4, 1, 3, 4]);
}

#[test]
fn a_newer_state_is_fetched_only_if_no_piece_is_stored_or_all_peers_have_refused() {
    let mut replica = Lagging::new(true);
    replica.learn(2000);
    replica.time_out();
    assert_eq!(replica.transfer.fetching(), Sequence(2000));

    let mut replica = Lagging::with_manifest(9);
    replica.learn(2000);
    replica.time_out();
    replica.piece(1, 1, 9).unwrap();
    assert_eq!(receivers(&mut replica.out), [1; 5], "the next source continues after the manifest");
    let Lagging { mut transfer, at, ctx, mut out } = replica;
    let steps = [(); 6].map(|()| transfer.on_gone(&at, &ctx, &mut out) == Next::Announce);
    assert_eq!(steps, [false, false, true, true, true, false]);
    assert_eq!(transfer.fetching(), Sequence(2000));
}

#[test]
fn a_replica_keeps_waiting_for_messages_only_if_its_lag_shrinks_by_more_than_a_quarter() {
    for (lag, waits) in [(1100, 32), (750, 32), (749, 33)] {
        let mut replica = Lagging::new(false);
        let fetches = |wait: &u64| {
            replica.at.executed.0 += 500;
            replica.learn(replica.at.executed.0 + if *wait == 0 { 1000 } else { lag });
            replica.time_out();
            replica.transfer.fetching() == replica.at.stable
        };
        assert_eq!((0..100).find(fetches), Some(waits), "a lag of {lag}");
    }
}

#[test]
fn a_replica_waits_longer_before_it_fetches_a_large_state_or_repeats_a_long_transfer() {
    for (executed, waits) in [(1000, 1), (1001, 3)] {
        let mut replica = Lagging::with_manifest(1);
        replica.ctx.now = at(2100);
        replica.ctx.disk.snapshot_size = SnapshotSize(384 << 20);
        assert!(!replica.transfer.finish(&replica.ctx));
        replica.at.executed = Sequence(executed);
        replica.learn(2000);
        for _ in 0..waits {
            assert_eq!((replica.transfer.fetching(), replica.time_out()), (Sequence::ZERO, 700));
        }
        assert_eq!(replica.transfer.fetching(), Sequence(2000));
    }
}

#[test]
fn messages_end_a_transfer_unless_it_is_complete_or_a_repair() {
    for (pieces, executed, continues) in [(9, 999, true), (9, 1000, false), (1, 1000, true)] {
        let Lagging { mut transfer, mut out, .. } = Lagging::with_manifest(pieces);
        transfer.drop_unneeded(Sequence(executed), &mut out);
        assert_eq!((transfer.is_active(), out.stored.is_none()), (continues, continues));
        assert_eq!(transfer.is_replacing_store(), pieces == 1);
    }
    let mut replica = Lagging::new(false);
    replica.at.diverged = true;
    replica.learn(2000);
    replica.transfer.drop_unneeded(Sequence(2000), &mut replica.out);
    assert!(replica.transfer.finish(&replica.ctx), "the transfer has become a repair");
}

#[test]
fn a_newer_checkpoint_that_execution_can_reach_ends_only_an_incomplete_transfer() {
    for (pieces, continues) in [(9, false), (1, true)] {
        let mut replica = Lagging::with_manifest(pieces);
        replica.at.stable = Sequence(2000);
        let next = replica.transfer.consider(&replica.at, |_| true, &replica.ctx, &mut replica.out);
        assert_eq!(next, Next::Wait);
        assert_eq!(replica.transfer.is_active(), continues, "1 of {pieces} pieces");
        assert_eq!(replica.out.stored.is_none(), continues, "1 of {pieces} pieces");
    }
}

#[test]
fn a_source_may_finish_its_pieces_after_its_turn_but_may_not_trickle_forever() {
    let mut replica = Lagging::with_manifest(9);
    replica.transfer.on_shared(STABLE, Bytes::new(), &replica.ctx, &mut Out::default());
    let arriving = LinkEvent::Arriving { lane: Lane::Response(lanes::FETCH_STATE), bytes: 1 };
    for (now, deadline) in [(1000, 2000), (6000, 7000), (11_000, 11_400)] {
        replica.ctx.now = at(now);
        replica.ctx.paths.on_event(at(now), NodeId(4), arriving);
        assert_eq!(replica.transfer.deadline(&replica.ctx), Some(at(deadline)));
    }
    (1..=4).for_each(|number| replica.piece(4, number, 9).unwrap());
    assert_eq!(replica.transfer.on_timer(&replica.at, &replica.ctx, &mut replica.out), Next::Wait);
    assert_eq!(receivers(&mut replica.out), [1; 4]);
}

#[test]
fn arriving_batches_put_off_a_transfer_for_a_limited_time() {
    let mut replica = Lagging::new(false);
    let fetches = |_: &u64| {
        replica.at.last_batch = replica.transfer.deadline(&replica.ctx);
        replica.time_out();
        replica.transfer.fetching() == STABLE
    };
    assert_eq!((0..100).find(fetches), Some(32));
}
