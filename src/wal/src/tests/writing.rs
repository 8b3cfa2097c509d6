//! Writing the log: batches, segments, retention, failures, a full disk.

use consensusctl_core::{Pressure, Shortage};

use super::*;
use crate::Probe;

#[test]
fn records_are_read_back_in_order_across_segments() {
    let mut model = Model::new();
    for number in 0..40 {
        model.batch(&[number * 5, 0, 100]).unwrap();
    }
    assert!(model.disk.list(Path::new(DIR)).unwrap().len() > 3, "the test needs several segments");
    let (wal, opened) = open(&model.disk).unwrap();
    assert_eq!(opened.records, model.written);
    assert_eq!((opened.next_lsn, opened.torn), (Lsn(121), None));
    assert_eq!(wal.durable(), Lsn(120));
}

#[test]
fn a_new_log_is_empty_and_has_one_segment() {
    let disk = disk_with_log();
    let (wal, opened) = open(&disk).unwrap();
    assert_eq!((opened.records.len(), opened.next_lsn, opened.torn), (0, Lsn(1), None));
    assert_eq!((wal.durable(), wal.pressure()), (Lsn::ZERO, Pressure::Ok));
    assert_eq!(disk.list(Path::new(DIR)).unwrap(), ["0000000000000001.wal"]);
}

#[test]
fn a_batch_takes_one_write_and_one_sync() {
    let (mut model, before) = {
        let model = Model::new();
        let before = model.disk.counters();
        (model, before)
    };
    model.batch(&[10; 20]).unwrap();
    let after = model.disk.counters();
    assert_eq!(after.operations - before.operations, 2);
    assert_eq!((after.writes - before.writes, after.syncs - before.syncs), (1, 1));
    let expected = LogCounters { batches: 1, records: 20, bytes: 320, syncs: 1, last_sync_bytes: 320 };
    assert_eq!(model.wal.counters(), expected);
    model.wal.sync().unwrap();
    assert_eq!(model.disk.counters(), after, "a sync with nothing to do does not touch the disk");
}

#[test]
fn a_probe_waits_for_the_disk_and_changes_nothing() {
    let mut model = Model::new();
    model.batch(&[10; 3]).unwrap();
    let counters = model.wal.counters();
    for (probe, writes) in [(Probe::Sync, 0), (Probe::Write, 1)] {
        let before = model.disk.counters();
        model.wal.probe(probe).unwrap();
        assert_eq!(model.wal.sync().unwrap(), Lsn(3));
        let after = model.disk.counters();
        assert_eq!((after.writes - before.writes, after.syncs - before.syncs), (writes, 1));
    }
    let after = model.disk.counters();
    assert_eq!(model.wal.counters(), counters, "a probe is not a batch");
    model.wal.sync().unwrap();
    assert_eq!(model.disk.counters(), after);
    model.batch(&[10]).unwrap();
    let (_, opened) = open(&model.disk).unwrap();
    assert_eq!((opened.records.len(), opened.torn), (4, None));
    model.disk.fail_next_sync();
    model.wal.probe(Probe::Sync).unwrap();
    assert!(model.wal.sync().is_err(), "a failed probe is permanent, like any failed sync");
    assert!(model.wal.failure().is_some());
}

#[test]
#[should_panic(expected = "invariant 1")]
fn writing_a_batch_before_the_previous_one_is_synced_is_a_caller_bug() {
    let (mut wal, _) = open(&disk_with_log()).unwrap();
    wal.write(&[record(1, 8, 0)]).unwrap();
    let _ = wal.write(&[record(2, 8, 0)]);
}

#[test]
#[should_panic(expected = "invariant 2")]
fn a_gap_in_the_record_numbers_is_a_caller_bug() {
    let (mut wal, _) = open(&disk_with_log()).unwrap();
    let _ = wal.write(&[record(2, 8, 0)]);
}

#[test]
fn records_that_exceed_a_segment_are_split_into_batches() {
    let mut model = Model::new();
    model.batch(&[700; 9]).unwrap();
    assert_eq!(model.wal.counters().batches, 5);
    assert_eq!(open(&model.disk).unwrap().1.records, model.written);
}

#[test]
fn records_that_are_longer_than_a_segment_are_written_and_recovered() {
    let mut model = Model::new();
    for lengths in [&[10_000][..], &[10, 20_001, 10], &[20_009], &[10]] {
        model.batch(lengths).unwrap();
        assert_eq!(open(&model.disk).unwrap().1.records, model.written);
        model.crash(&Crash::Lose);
    }
}

#[test]
fn after_a_failed_sync_every_call_returns_the_same_error() {
    let mut model = Model::new();
    model.batch(&[10]).unwrap();
    model.disk.fail_next_sync();
    let error = model.batch(&[10]).unwrap_err();
    assert!(matches!(error, WalError::Final { action: "sync", .. }), "{error}");
    let later = [record(3, 1, 0)];
    assert_eq!(model.wal.write(&later).unwrap_err(), error);
    assert_eq!(model.wal.sync().unwrap_err(), error);
    assert!(model.wal.preparation().is_none());
    assert_eq!(model.wal.durable(), Lsn(1));
    model.crash(&Crash::Lose);
    assert_eq!(model.wal.next_lsn(), Lsn(2), "the batch whose sync failed was never durable");
}

#[test]
fn after_a_failed_write_every_call_returns_the_same_error_and_the_partial_batch_is_cut() {
    let mut model = Model::new();
    model.batch(&[10]).unwrap();
    model.disk.fail_next_write();
    let error = model.batch(&[200]).unwrap_err();
    assert!(matches!(error, WalError::Final { action: "write", .. }), "{error}");
    assert_eq!(model.wal.sync().unwrap_err(), error);
    let (wal, opened) = open(&model.disk).unwrap();
    assert_eq!(wal.next_lsn(), Lsn(2));
    assert_eq!(opened.torn.map(|torn| (torn.batch, torn.offset)), Some((2, 512 + 56)));
}

/// Checks that reopening the log makes a batch durable even if its sync had failed.
///
/// After a failed sync, the operating system may mark pages as clean although they never reached the disk. A restarted
/// node could read these pages and lose them later. To prevent that, opening the log rewrites the last batch.
#[test]
fn data_from_a_failed_sync_is_durable_after_the_log_is_reopened() {
    let mut model = Model::new();
    model.batch(&[10]).unwrap();
    model.disk.fail_next_sync();
    model.batch(&[300]).unwrap_err();
    assert_eq!(model.disk.crash(&Crash::Keep).crash(&Crash::Lose).used(), model.disk.used());
    model.reopen(model.disk.clone()).unwrap();
    assert_eq!(model.wal.durable(), Lsn(2), "the batch is readable, so it counts");
    model.crash(&Crash::Lose);
    assert_eq!(model.wal.durable(), Lsn(2), "so it must not disappear later");
}

#[test]
fn unneeded_segments_are_recycled_so_that_the_log_does_not_grow() {
    let mut model = Model::new();
    let mut most = 0;
    for _ in 0..100 {
        model.batch(&[300, 300]).unwrap();
        model.retain_from(model.durable);
        model.prepare().unwrap();
        most = most.max(model.disk.used());
    }
    assert!(most <= 4 * 2048, "{most} bytes are more than four segments");
    model.crash(&Crash::Lose);
}

#[test]
fn the_last_durable_batch_is_kept_even_if_its_records_are_no_longer_needed() {
    let mut model = Model::new();
    model.batch(&[1000]).unwrap();
    model.prepare().unwrap();
    let next = record(2, 1000, 0);
    model.wal.write(std::slice::from_ref(&next)).unwrap();
    model.wal.retain_from(Lsn(2));
    model.prepare().unwrap();
    model.written.push(next);
    model.crash(&Crash::Lose);
    assert_eq!(model.wal.next_lsn(), Lsn(2), "the log knows its position although segment 2 is empty");
}

#[test]
fn old_batches_in_a_recycled_segment_never_come_back() {
    let mut model = Model::new();
    // With records of equal length, the batches of old and new segments have the same offsets.
    for _ in 0..60 {
        model.batch(&[200]).unwrap();
        model.retain_from(model.durable);
        model.prepare().unwrap();
        let (_, opened) = open(&model.disk.crash(&Crash::Lose)).unwrap();
        model.check(&opened);
        assert_eq!(opened.next_lsn, model.durable.next());
        assert_eq!(opened.torn, None, "old batches after the end are not a torn write");
    }
}

#[test]
fn on_a_full_disk_the_log_uses_its_remaining_room_and_recovers_later() {
    let mut model = Model::new();
    model.disk.set_capacity(Some(2048));
    model.prepare().unwrap();
    assert_eq!(model.wal.pressure(), Pressure::Ok, "the first segment has room");
    while model.wal.pressure() == Pressure::Ok {
        model.batch(&[100]).unwrap();
    }
    let needed = 1000;
    let refused = model.wal.write(&[record(model.wal.next_lsn().0, needed, 0)]).unwrap_err();
    assert!(refused.shortage().is_some(), "{refused}");
    // The reserve is for small batches, such as those with a term and a vote.
    for bytes in (90..200).rev() {
        while model.batch(&[bytes]).is_ok() {}
        model.written.pop();
    }
    model.batch(&[80]).unwrap();
    model.batch(&[80]).unwrap();
    assert!(model.wal.failure().is_none());
    model.disk.set_capacity(None);
    model.prepare().unwrap();
    assert_eq!(model.wal.pressure(), Pressure::Ok);
    model.batch(&[needed]).unwrap();
    model.crash(&Crash::Lose);
}

#[test]
fn a_full_disk_leaves_no_partial_segment() {
    let mut model = Model::new();
    model.disk.set_capacity(Some(3000));
    let prepared = model.wal.preparation().unwrap().run();
    assert!(prepared.failure().is_some_and(|error| error.shortage().is_some()));
    assert_eq!(model.disk.used(), 2048);
}

#[test]
fn without_file_descriptors_the_log_waits_as_on_a_full_disk() {
    let mut model = Model::new();
    model.disk.refuse_opens(true);
    model.prepare().unwrap();
    while model.wal.pressure() == Pressure::Ok {
        model.batch(&[100]).unwrap();
    }
    assert_eq!(model.wal.pressure(), Pressure::Full(Shortage::Descriptors));
    assert!(model.wal.failure().is_none());
    model.disk.refuse_opens(false);
    model.prepare().unwrap();
    assert_eq!(model.wal.pressure(), Pressure::Ok);
    model.batch(&[600]).unwrap();
}

#[test]
fn segments_are_recycled_even_on_a_full_disk() {
    let mut model = Model::new();
    for _ in 0..8 {
        model.batch(&[600]).unwrap();
    }
    model.disk.set_capacity(Some(model.disk.used()));
    for _ in 0..20 {
        model.retain_from(model.durable);
        model.prepare().unwrap();
        model.batch(&[600]).unwrap();
        assert_eq!(model.wal.pressure(), Pressure::Ok);
    }
}

#[test]
fn a_removal_that_was_left_unfinished_is_finished_later() {
    let mut model = Model::new();
    for _ in 0..8 {
        model.batch(&[600]).unwrap();
    }
    model.retain_from(model.durable);
    // This is what a job leaves that has no descriptor to sync the directory.
    model.disk.remove(&segment(1)).unwrap();
    for _ in 0..8 {
        model.prepare().unwrap();
        model.batch(&[600]).unwrap();
    }
    model.crash(&Crash::Lose);
}

#[test]
fn a_segment_that_is_still_being_prepared_must_be_waited_for() {
    let mut model = Model::new();
    let preparation = model.wal.preparation().unwrap();
    assert!(model.wal.preparation().is_none(), "there is one preparation at a time");
    model.batch(&[1000]).unwrap();
    let next = record(2, 1000, 0);
    assert_eq!(model.wal.write(std::slice::from_ref(&next)).unwrap_err(), WalError::Unprepared);
    model.wal.prepared(preparation.run()).unwrap();
    model.wal.write(&[next]).unwrap();
    assert_eq!(model.wal.sync().unwrap(), Lsn(2));
}

#[test]
fn a_disk_failure_during_preparation_stops_the_log() {
    let mut model = Model::new();
    model.batch(&[10]).unwrap();
    let preparation = model.wal.preparation().unwrap();
    model.disk.fail_next_sync();
    let error = model.wal.prepared(preparation.run()).unwrap_err();
    assert!(matches!(error, WalError::Final { .. }), "{error}");
    model.crash(&Crash::Lose);
}

#[test]
fn segments_of_another_length_are_filled_before_new_ones_are_used() {
    let mut model = Model::new();
    model.batch(&[300]).unwrap();
    model.prepare().unwrap();
    let longer = WalOptions { salt: 5, ..WalOptions::with_segment_bytes(8192) };
    let (mut wal, _) = Wal::open(as_disk(&model.disk), Path::new(DIR), identity(), longer).unwrap();
    append(&mut wal, 7000);
    append(&mut wal, 10);
    drop(wal);
    let (mut wal, opened) = open(&model.disk).unwrap();
    assert_eq!(opened.records.iter().map(|(_, record)| record.len()).collect::<Vec<_>>(), [300, 7000, 10]);
    append(&mut wal, 500);
}

/// If a process is killed between a rename and the sync of the directory, the new name is visible but not durable.
#[test]
fn a_segment_whose_name_was_not_durable_is_durable_after_the_log_is_opened() {
    let mut model = Model::new();
    model.batch(&[10]).unwrap();
    let elsewhere = Path::new(DIR).join("elsewhere");
    model.disk.rename(&segment(1), &elsewhere).unwrap();
    model.disk.sync_dir(Path::new(DIR)).unwrap();
    model.disk.rename(&elsewhere, &segment(1)).unwrap();
    model.reopen(model.disk.clone()).unwrap();
    model.crash(&Crash::Lose);
}

#[test]
fn segments_are_long_enough_for_the_longest_record() {
    let options = WalOptions { salt: 3, ..WalOptions::with_segment_bytes(4096) };
    assert_eq!(options.with_room_for(1000), options);
    let longer = options.with_room_for(10_000);
    assert_eq!(longer.salt, 3);
    assert!((10_512..10_600).contains(&longer.segment_bytes), "{longer:?}");
}

#[test]
fn the_margins_scale_with_the_length_of_a_segment() {
    for (options, expected) in [
        (WalOptions::with_segment_bytes(0), [1024, 256, 64, 128]),
        (options().with_room_for(3540), [4096, 1024, 256, 128]),
        (WalOptions::default(), [8 << 20, 2 << 20, 512 << 10, 4096]),
    ] {
        assert_eq!([options.segment_bytes, options.full_below, options.reserve, options.small], expected);
    }
}

#[test]
fn a_full_disk_is_reported_below_the_margin_and_a_small_batch_may_take_the_last_byte() {
    let mut model = Model::new();
    model.disk.set_capacity(Some(2048));
    model.prepare().unwrap();
    model.batch(&[980]).unwrap();
    assert_eq!(model.wal.pressure(), Pressure::Ok, "exactly the margin is left");
    for _ in 0..4 {
        model.batch(&[84]).unwrap();
        assert_eq!(model.wal.pressure(), Pressure::Full(Shortage::Disk));
    }
    assert_eq!(model.batch(&[5, 5]), Err(WalError::Full { needed: 64, room: 0 }));
}

#[test]
fn a_batch_is_padded_to_the_end_of_its_page() {
    let disk = disk_with_log();
    let options = WalOptions::with_segment_bytes(16 << 10);
    let (mut wal, _) = Wal::open(as_disk(&disk), Path::new(DIR), identity(), options).unwrap();
    append(&mut wal, 3540); // Fills the first page of a new segment.
    let before = disk.counters().bytes;
    append(&mut wal, 10);
    assert_eq!(disk.counters().bytes - before, 4096);
}

#[test]
fn a_segment_that_cannot_be_opened_now_is_recycled_later() {
    let mut model = Model::new();
    model.batch(&[1000, 1000]).unwrap();
    model.retain_from(model.durable);
    model.disk.refuse_opens(true);
    model.prepare().unwrap();
    model.disk.refuse_opens(false);
    let before = model.disk.counters().bytes;
    model.prepare().unwrap();
    assert_eq!(model.disk.counters().bytes - before, 512, "only the header is written");
}
