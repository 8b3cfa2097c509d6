//! The accounting of the log, and the checkpoints that free it.

use consensusctl_core::{Index, SnapshotMeta, SnapshotSize};

use super::*;
use crate::state::archive::Archive;
use crate::state::checkpoints::Checkpoints;

fn snapshot(slot: u64) -> SnapshotMeta {
    let configuration = Configuration::default();
    SnapshotMeta { index: Index(slot), epoch: crate::EPOCH, configuration, digest: DIGEST, pieces: 1 }
}

#[test]
fn each_vote_in_a_record_counts_as_much_as_an_empty_record() {
    let signers = Signers::new(4);
    let commits = vec![commit(1, 0, 1, DIGEST); 4];
    let records = [
        Record::Prepared(signers.prepared(View::ZERO, Sequence(1), DIGEST)),
        Record::Stable(signers.stable(Sequence(1), DIGEST)),
        Record::Decision { sequence: Sequence(1), commits, configuration: None },
    ];
    assert_eq!(records.map(|record| record.size()), [3, 4, 5].map(|parts| parts * decided(1).size()));
}

#[test]
fn the_archive_measures_the_log_across_gaps_repeated_slots_and_truncation() {
    let size = decided(1).size();
    let mut archive = Archive::default();
    (1..).zip([1, 5, 6, 7, 7, 8]).for_each(|(lsn, slot)| archive.note(Lsn(lsn), &decided(slot)));
    assert_eq!(archive.base(), Sequence(4));
    archive.forget(Sequence(5));
    archive.forget(Sequence(5));
    let records = [4, 5, 7, 8, 9].map(|slot| archive.bytes_since(Sequence(slot)).map(|bytes| bytes / size));
    assert_eq!(records, [None, Some(4), Some(2), Some(0), Some(0)]);
    assert_eq!([0, size, size + 1].map(|keep| archive.before_tail(Sequence(7), keep).0), [7, 6, 5]);
}

#[test]
fn the_disk_is_behind_above_its_limit_and_is_probed_only_while_it_is_idle() {
    // With its batch, the record is awaited.
    let decided =
        |slot| Record::Committed { sequence: Sequence(slot), digest: DIGEST, batch: Some(Batch::default()) };
    let mut disk = ReplicaDisk::new(Lsn(5), decided(1).size(), at(50));
    let probes = [149, 150, 300].map(|now| disk.probe(at(now), Duration::from_millis(100)));
    assert_eq!(probes, [false, true, false]);
    for (slot, is_behind) in [(1, false), (2, true), (3, true)] {
        disk.write(at(300), decided(slot), &mut Vec::new());
        assert_eq!(disk.is_behind(), is_behind);
    }
    for (lsn, is_behind, lag) in [(5, true, 7), (6, false, 7), (7, false, 0)] {
        disk.on_durable(at(400), Lsn(lsn));
        assert_eq!((disk.is_behind(), disk.lag(at(407)).as_millis()), (is_behind, lag));
    }
    disk.count_since(Sequence(2));
    assert_eq!(disk.bytes(), decided(3).size());
}

#[test]
fn the_delay_of_a_record_that_is_not_awaited_does_not_count_as_lag() {
    let mut disk = ReplicaDisk::new(Lsn(5), usize::MAX, at(0));
    disk.write(at(0), Record::Stable(Signers::new(4).stable(Sequence(4), DIGEST)), &mut Vec::new());
    disk.write(at(1), decided(5), &mut Vec::new());
    assert_eq!(disk.lag(at(2)).as_millis(), 2);
    disk.on_durable(at(2), Lsn(5));
    disk.write(at(3), decided(6), &mut Vec::new());
    assert_eq!(disk.lag(at(9)), Duration::ZERO);
}

#[test]
fn checkpoints_are_kept_for_a_window_and_resent_only_to_peers_that_lack_them() {
    let signers = Signers::new(4);
    let mut ctx = context();
    let mut out = Out::default();
    let own = [4, 8].map(|slot| (signers.checkpoint(2, Sequence(slot), DIGEST), Lsn::ZERO));
    let mut checkpoints =
        Checkpoints::recover(signers.stable(Sequence(4), DIGEST), Some(snapshot(4)), own, &ctx);
    assert_eq!([4, 8].map(|slot| checkpoints.holds(Sequence(slot))), [true, false]);
    for (stable, messages) in [(0, 2), (4, 1), (8, 0)] {
        checkpoints.help(&Status { stable: Sequence(stable), ..status(1, 8) }, &ctx, &mut out);
        assert_eq!(receivers(&mut out).len(), messages);
    }
    ctx.options.checkpoint_interval = 4;
    ctx.options.window = 12;
    // If one request can be as large as four batches, every second slot can have a checkpoint.
    for (batches_per_request, kept) in [(4, 8), (1, 5)] {
        ctx.options.max_request_bytes = batches_per_request * ctx.options.max_batch_bytes;
        for slot in 10..20 {
            checkpoints.on_checkpoint(signers.checkpoint(1, Sequence(slot), Digest::default()), &ctx);
        }
        assert_eq!(checkpoints.most_kept(), kept);
    }
    let stable = signers.stable(Sequence(16), DIGEST);
    assert_eq!(checkpoints.become_stable(stable, &[].into(), &mut ctx, &mut out), [NodeId(1)]);
    checkpoints.reconfigure(Sequence(17));
    assert_eq!(checkpoints.most_kept(), 1);
}

#[test]
fn an_idle_replica_asks_once_for_a_slot_if_a_large_state_has_shrunk_by_an_eighth() {
    for (before, after, asks) in
        [(16, 14, true), (16, 15, false), (15, 1, false), (16, 0, false), (0, 16, false)]
    {
        let mut ctx = context();
        let mut checkpoints = Checkpoints::default();
        ctx.disk.snapshot_size = SnapshotSize(before << 20);
        checkpoints.on_snapshot_size(SnapshotSize(after << 20), Sequence(5), &mut ctx);
        assert_eq!([5, 5, 6].map(|executed| checkpoints.needs_slot(Sequence(executed))), [asks, false, asks]);
    }
}

#[test]
fn one_state_is_saved_at_a_time_and_is_saved_again_after_a_shortage_of_space() {
    let mut ctx = context();
    let mut out = Out::default();
    ctx.options.snapshot_log_bytes = 0;
    let mut checkpoints =
        Checkpoints::recover(Signers::new(4).stable(Sequence(8), DIGEST), Some(snapshot(4)), [], &ctx);
    checkpoints.on_computed(Sequence(8), DIGEST, &mut ctx, &mut out);
    for (size, saved, saves) in [(0, 4, true), (0, 4, false), (1, 4, true), (1, 4, false), (1, 8, false)] {
        checkpoints.on_snapshot_size(SnapshotSize(size), Sequence(8), &mut ctx);
        assert_eq!(checkpoints.on_saved(snapshot(saved), &mut out), saved == 8);
        assert!(!checkpoints.is_state_wrong(&mut ctx, &mut out));
        assert_eq!(out.save.take(), saves.then_some(Index(8)));
    }
}
