//! Inspecting and verifying intact, torn and damaged logs.

use consensusctl_core::{Configuration, Digest, Epoch, Index, SnapshotMeta};

use super::*;

fn inspect_from(disk: &FaultyDisk, from: u64) -> Vec<InspectedEntry> {
    let before = disk.counters();
    let render = |bytes: &[u8]| format!("{} bytes", bytes.len());
    let inspection = InspectOptions { from: Lsn(from), render: Some(&render) };
    let mut entries = Vec::new();
    inspect(disk, Path::new(DIR), &inspection, &mut |entry| entries.push(entry)).unwrap();
    assert_eq!(disk.counters(), before, "inspection changes nothing");
    entries
}

fn batches(entries: &[InspectedEntry]) -> Vec<(u64, u64, Option<u64>, BatchState)> {
    let batch = |entry: &InspectedEntry| match entry {
        InspectedEntry::Batch(batch) => Some((batch.segment, batch.offset, batch.batch, batch.state)),
        _ => None,
    };
    entries.iter().filter_map(batch).collect()
}

fn log() -> Model {
    let mut model = Model::new();
    for bytes in [300, 500, 400, 700] {
        model.batch(&[bytes, 8]).unwrap();
    }
    model
}

#[test]
fn an_intact_log_is_shown_from_the_requested_record() {
    let model = log();
    let entries = inspect_from(&model.disk, 0);
    let ok = BatchState::Ok;
    assert_eq!(
        batches(&entries),
        [(1, 512, Some(1), ok), (1, 872, Some(2), ok), (1, 1432, Some(3), ok), (2, 512, Some(4), ok)]
    );
    let text = RecordReport { lsn: 2, bytes: 8, text: "8 bytes".to_owned() };
    assert!(entries.contains(&InspectedEntry::Record(text)));
    assert_eq!(batches(&inspect_from(&model.disk, 5)), batches(&entries)[2..]);
}

#[test]
fn torn_writes_and_bit_rot_are_distinguished() {
    let mut model = log();
    model.wal.write(&[record(9, 100, 0)]).unwrap();
    let torn = model.disk.crash(&Crash::Cut(90));
    assert_eq!(batches(&inspect_from(&torn, 0)).last(), Some(&(2, 1272, Some(5), BatchState::Torn)));
    torn.rot(&segment(1), 900, 4);
    let shown = batches(&inspect_from(&torn, 0));
    assert_eq!(shown[1], (1, 872, Some(2), BatchState::Rot));
    assert_eq!(shown[2], (1, 1432, Some(3), BatchState::Ok), "readable batches are still shown");
}

#[test]
fn a_segment_with_a_damaged_header_is_reported() {
    let model = log();
    model.disk.rot(&segment(2), 20, 4);
    let problem = inspect_from(&model.disk, 0).into_iter().find_map(|entry| match entry {
        InspectedEntry::Segment(SegmentReport { id: 2, problem, .. }) => problem,
        _ => None,
    });
    assert!(problem.is_some_and(|problem| problem.contains("header")));
}

#[test]
fn each_entry_is_one_json_object() {
    let entries = inspect_from(&log().disk, 8);
    let lines: Vec<String> = entries.iter().map(|entry| serde_json::to_string(entry).unwrap()).collect();
    assert!(lines[2].starts_with(r#"{"kind":"batch","segment":2,"offset":512"#), "{}", lines[2]);
    assert!(lines[2].ends_with(r#""state":"ok"}"#));
}

pub(super) fn data_dir() -> FaultyDisk {
    let disk = FaultyDisk::new();
    let dir = DataDir::open(
        as_disk(&disk),
        Path::new("/d"),
        identity(),
        options(),
        Some(DataId::BOOTSTRAP),
        WallTime(0),
    )
    .unwrap();
    let (mut wal, _) = dir.open_wal().unwrap();
    (0..9).for_each(|_| drop(append(&mut wal, 400)));
    let configuration = Configuration::without_addresses([NodeId(3)]);
    let digest = Digest([1; 32]);
    let meta = SnapshotMeta { index: Index(4), epoch: Epoch(1), configuration, digest, pieces: 1 };
    let mut writer = dir.open_snapshots().unwrap().begin(meta).unwrap();
    writer.put(0, &[5; 100]).unwrap();
    writer.finish().unwrap();
    disk
}

#[test]
fn an_intact_directory_has_no_problems() {
    let disk = data_dir();
    let before = disk.counters();
    let report = verify(&disk, Path::new("/d")).unwrap();
    assert_eq!(disk.counters(), before);
    assert_eq!(report.problems, []);
    assert_eq!((report.batches, report.records, report.boots), (9, 9, Some(1)));
    assert_eq!((report.first_lsn, report.next_lsn, report.torn), (Some(1), Some(10), None));
    assert_eq!((report.snapshots.len(), report.snapshots[0].bytes), (1, 100));
}

#[test]
fn damage_in_any_file_is_reported_with_the_file_name() {
    for (name, offset) in [
        ("identity", 4),
        ("boots", 4),
        ("wal/0000000000000001.wal", 600),
        ("snapshots/0000000000000004.snap", 120),
    ] {
        let disk = data_dir();
        disk.rot(&Path::new("/d").join(name), offset, 2);
        let problems = verify(&disk, Path::new("/d")).unwrap().problems;
        assert!(problems.len() == 1 && problems[0].to_string().contains(name), "{name}: {problems:?}");
    }
}

#[test]
fn each_damaged_range_is_shown_with_its_place_and_length() {
    for (id, flipped, expected) in [
        (1, 900, (1, 872, 560, Some(2))),
        (1, 1000, (1, 872, 560, Some(2))),
        (1, 1500, (1, 1432, 0, Some(3))),
        (2, 600, (2, 512, 0, Some(4))),
        (3, 1700, (3, 1624, 77, Some(7))),
    ] {
        let mut model = log();
        model.batch(&[1000]).unwrap();
        model.batch(&[20]).unwrap();
        model.disk.rot(&segment(id), flipped, 1);
        let mut shown = Vec::new();
        for entry in inspect_from(&model.disk, u64::MAX) {
            if let InspectedEntry::Batch(bad) = entry {
                shown.push((bad.segment, bad.offset, bad.bytes, bad.batch));
            }
        }
        assert_eq!(shown, [expected]);
    }
}
