//! Reading records back while the log is open, and keeping segments for recycling.

use super::*;
use crate::disk::OpenMode;

/// A log of 60 records in about ten segments.
fn filled() -> Model {
    let mut model = Model::new();
    for _ in 0..20 {
        model.prepare().unwrap();
        model.batch(&[200, 1, 600]).unwrap();
    }
    model
}

fn read_back(wal: &Wal, ranges: &[(u64, u64)]) -> Result<Vec<(Lsn, Bytes)>, WalError> {
    wal.reader().read(ranges.iter().map(|(first, last)| Lsn(*first)..=Lsn(*last)).collect()).collect()
}

#[test]
fn any_ranges_are_read_in_the_order_of_the_request() {
    let mut model = filled();
    for _ in 0..2 {
        let expected = [&model.written[40..55], &model.written[1..2], &model.written[58..]].concat();
        assert_eq!(read_back(&model.wal, &[(41, 55), (9, 8), (2, 2), (59, 70)]).unwrap(), expected);
        model.crash(&Crash::Lose);
    }
}

#[test]
fn records_that_were_released_are_left_out() {
    let mut model = filled();
    model.retain_from(Lsn(31));
    model.prepare().unwrap();
    assert_eq!(read_back(&model.wal, &[(1, 60), (31, 60)]).unwrap(), model.written[30..]);
}

#[test]
fn a_batch_that_has_rotted_since_the_log_was_opened_is_an_error() {
    let model = filled();
    model.disk.open(&segment(2), OpenMode::Write).unwrap().write_at(600, b"rot").unwrap();
    let error = read_back(&model.wal, &[(1, 60)]).unwrap_err().to_string();
    assert!(error.contains("0000000000000002.wal") && error.contains("offset 512"), "{error}");
}

#[test]
fn released_segments_are_kept_for_recycling_up_to_a_limit() {
    let mut model = filled();
    let files = |model: &Model| model.disk.list(Path::new(DIR)).unwrap().len();
    model.wal.recycle_up_to(5 * options().segment_bytes);
    model.retain_from(Lsn(60));
    (0..4).for_each(|_| model.prepare().unwrap());
    assert_eq!(files(&model), 8, "the current one, the next one, and six to recycle");
    for _ in 0..6 {
        model.batch(&[1000]).unwrap();
        model.prepare().unwrap();
        assert_eq!(files(&model), 8);
    }
    model.crash(&Crash::Lose);
}

#[test]
fn small_batches_are_reread_together_and_only_for_their_segment() {
    use crate::log::segment::HEADER_BYTES;

    // A span has at most 128 bytes with these options. The first segment keeps its length.
    let options = WalOptions::with_segment_bytes(16 << 10);
    let disk = disk_with_log();
    let (mut wal, _) = Wal::open(as_disk(&disk), Path::new(DIR), identity(), options).unwrap();
    for bytes in [20, 20, 20, 2004, 20] {
        append(&mut wal, bytes);
    }
    let spans = |id| wal.reader().reread(id).collect::<Result<Vec<_>, _>>();
    assert_eq!([1, 2, 3].map(|id| spans(id).unwrap()), [vec![128, 64], vec![2048, 64], vec![]]);
    let offset = HEADER_BYTES + 64;
    disk.rot(&segment(1), offset, 1);
    let defect = Defect::RecordUnreadable { lsn: Lsn(2), offset };
    assert_eq!(spans(1), Err(WalError::Damaged { path: segment(1), defect }));
}
