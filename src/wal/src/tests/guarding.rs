//! Real files that are lost or damaged, while their node runs and while it is stopped.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use consensusctl_core::{Configuration, Digest, Epoch, Index, SnapshotMeta, Time};

use super::*;
use crate::directory::small_file::replace_checksummed;
use crate::directory::{LOCK, RESTORING, SMALL_FILES};

/// The storage of a running node, with every kind of file.
struct Running {
    disk: GuardedDisk,
    wal: Wal,
    snapshots: Snapshots,
    scrubber: Scrubber,
    _dir: DataDir,
}

impl Running {
    fn create(path: &Path, owner: &Identity) -> Self {
        let disk = GuardedDisk::new(path.to_owned(), owner.clone());
        let dir = DataDir::open(
            Arc::new(disk.clone()),
            path,
            owner.clone(),
            options(),
            Some(DataId::BOOTSTRAP),
            WallTime(0),
        )
        .unwrap();
        let (wal, _) = dir.open_wal().unwrap();
        let snapshots = dir.open_snapshots().unwrap();
        disk.guard().unwrap();
        let scrubber = Scrubber::new(disk.clone(), wal.reader().clone(), Time::ZERO);
        // No node runs in a directory whose restore is unfinished.
        let names = SMALL_FILES.iter().filter(|name| **name != RESTORING);
        for file in names.map(|name| path.join(name)).filter(|file| !file.exists()) {
            let no_lines: &[(&str, u64)] = &[];
            replace_checksummed(&disk, &file, owner, no_lines).unwrap();
        }
        let mut node = Self { disk, wal, snapshots, scrubber, _dir: dir };
        node.work(1);
        node
    }

    /// Appends several records to the log, saves a snapshot at `index`, and drops the segments that hold only older
    /// records.
    fn work(&mut self, index: u64) {
        let first = self.wal.next_lsn();
        for _ in 0..6 {
            append(&mut self.wal, 500);
        }
        let meta = SnapshotMeta {
            index: Index(index),
            epoch: Epoch(1),
            configuration: Configuration::default(),
            digest: Digest::default(),
            pieces: 1,
        };
        let mut writer = self.snapshots.begin(meta).unwrap();
        writer.put(0, &[7; 1000]).unwrap();
        writer.finish().unwrap();
        self.wal.retain_from(first);
        while let Some(preparation) = self.wal.preparation() {
            self.wal.prepared(preparation.run()).unwrap();
        }
    }

    /// Checks all files, whether or not the file system has seen them change.
    fn check(&mut self) -> Result<(), WalError> {
        self.disk.check_names()?;
        let later = Time::ZERO + Duration::from_hours(1);
        names_in(self.disk.dir()).iter().try_for_each(|_| self.scrubber.step(later, u64::MAX))
    }
}

fn names_in(dir: &Path) -> Vec<PathBuf> {
    let files = list_data_dir(&RealDisk, dir).unwrap().files;
    files.iter().map(|file| file.path.strip_prefix(dir).unwrap().to_owned()).collect()
}

fn restart(path: &Path) -> Result<(), WalError> {
    let dir = DataDir::open(Arc::new(RealDisk), path, identity(), options(), None, WallTime(0))?;
    dir.open_snapshots()?;
    dir.open_wal().map(drop)
}

#[track_caller]
fn assert_names(error: Option<WalError>, file: &Path, case: &str) {
    let message = error.map_or_default(|error| error.to_string());
    assert!(message.contains(file.to_str().unwrap()), "{} was {case}: {message:?}", file.display());
}

#[test]
fn every_fault_of_every_file_is_found_and_names_the_file() {
    let other = tempfile::tempdir().unwrap();
    Running::create(other.path(), &Identity { cluster_id: 9, ..identity() });
    for name in names_in(other.path()) {
        for case in ["removed", "emptied", "truncated", "overwritten", "of another cluster"] {
            let home = tempfile::tempdir().unwrap();
            let mut node = Running::create(home.path(), &identity());
            let file = home.path().join(&name);
            let content = fs::read(&file).unwrap();
            match case {
                "removed" => fs::remove_file(&file),
                "emptied" => fs::write(&file, []),
                "truncated" => fs::write(&file, &content[..content.len() / 2]),
                "overwritten" => fs::write(&file, vec![b'x'; content.len()]),
                _ => fs::write(&file, fs::read(other.path().join(&name)).unwrap()),
            }
            .unwrap();
            assert_names(node.check().err(), &file, case);
            drop(node);
            if name == Path::new(LOCK) {
                restart(home.path()).unwrap();
            } else {
                assert_names(
                    verify(&RealDisk, home.path()).unwrap().problems.into_iter().next(),
                    &file,
                    case,
                );
                assert_names(restart(home.path()).err(), &file, case);
            }
        }
    }
}

#[test]
fn one_wrong_byte_in_a_record_or_a_piece_is_found() {
    for name in ["wal/0000000000000001.wal", "snapshots/0000000000000001.snap"] {
        let home = tempfile::tempdir().unwrap();
        let mut node = Running::create(home.path(), &identity());
        let file = home.path().join(name);
        let wrong = !fs::read(&file).unwrap()[700];
        fs::File::options().write(true).open(&file).unwrap().write_all_at(&[wrong], 700).unwrap();
        assert_names(node.check().err(), &file, "changed");
    }
}

#[test]
fn nothing_becomes_durable_in_a_directory_that_was_replaced() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("node");
    let mut node = Running::create(&path, &identity());
    fs::rename(&path, home.path().join("moved")).unwrap();
    let mut successor = Running::create(&path, &identity());
    node.wal.write(&[record(node.wal.next_lsn().0, 10, 0)]).unwrap();
    node.wal.sync().unwrap_err();
    PeerMarkers::default().write(&node.disk, &path, &identity()).unwrap_err();
    for name in names_in(&path) {
        node.disk.remove(&path.join(name)).unwrap_err();
    }
    successor.check().unwrap();
}

#[test]
fn what_a_node_does_to_its_own_files_is_no_fault() {
    let home = tempfile::tempdir().unwrap();
    let mut node = Running::create(home.path(), &identity());
    let disk = node.disk.clone();
    let mut scrubber = Scrubber::new(disk.clone(), node.wal.reader().clone(), Time::ZERO);
    let worker = std::thread::spawn(move || (2..40).for_each(|index| node.work(index)));
    while !worker.is_finished() {
        disk.check_names().unwrap();
        scrubber.step(Time::ZERO, 1).unwrap();
    }
    worker.join().unwrap();
    restart(home.path()).unwrap();
}

#[test]
fn a_restore_does_not_remove_the_interrupted_restore_of_another_cluster() {
    let disk = FaultyDisk::new();
    let restore = |owner: &Identity| {
        restore_into(&disk, Path::new("/node"), owner, Digest::default(), || Err(WalError::Unprepared))
    };
    assert_eq!(restore(&identity()), Err(WalError::Unprepared));
    assert!(matches!(restore(&Identity { cluster_id: 9, ..identity() }), Err(WalError::OtherOwner { .. })));
}

#[test]
fn the_check_of_names_tells_how_a_file_has_changed() {
    let home = tempfile::tempdir().unwrap();
    let node = Running::create(home.path(), &identity());
    let path = home.path().join("boots");
    let content = fs::read(&path).unwrap();
    let damaged = |defect| Err(WalError::Damaged { path: path.clone(), defect });
    fs::write(&path, "x").unwrap();
    assert_eq!(
        node.disk.check_names(),
        damaged(Defect::Resized { found: 1, expected: content.len() as u64 })
    );
    replace_file(&RealDisk, &path, &content).unwrap();
    assert_eq!(node.disk.check_names(), damaged(Defect::Replaced));
    fs::remove_file(&path).unwrap();
    assert_eq!(node.disk.check_names(), Err(WalError::FileMissing { path: path.clone() }));
    std::os::unix::fs::symlink("boots", &path).unwrap();
    assert!(matches!(node.disk.check_names(), Err(WalError::Io { .. })));
}

#[test]
fn an_unchanged_file_is_reread_only_after_a_long_time_and_within_the_budget() {
    let home = tempfile::tempdir().unwrap();
    let node = Running::create(home.path(), &identity());
    let file = home.path().join("boots");
    fs::write(&file, "rot").unwrap();
    let mut scrubber = Scrubber::new(node.disk.clone(), node.wal.reader().clone(), Time::ZERO);
    let after = |minutes| Time::ZERO + Duration::from_mins(minutes);
    scrubber.step(after(9), u64::MAX).unwrap();
    scrubber.step(after(10), 0).unwrap();
    assert_names(scrubber.step(after(10), 1).err(), &file, "rotten");
}

#[test]
fn damage_is_found_in_a_last_batch_and_in_a_segment_that_is_no_longer_needed() {
    for (needed_from, offset) in [(1, 1200), (6, 700)] {
        let home = tempfile::tempdir().unwrap();
        let mut node = Running::create(home.path(), &identity());
        node.wal.retain_from(Lsn(needed_from));
        let file = home.path().join("wal/0000000000000001.wal");
        fs::File::options().write(true).open(&file).unwrap().write_all_at(b"rot", offset).unwrap();
        assert_names(node.check().err(), &file, "changed");
    }
}

#[test]
fn a_listed_snapshot_may_be_missing_only_if_a_newer_one_exists() {
    for (index, is_accepted) in [(0, false), (2, true)] {
        let home = tempfile::tempdir().unwrap();
        Running::create(home.path(), &identity());
        let snapshot = |index: u64| home.path().join(format!("snapshots/{index:016x}.snap"));
        fs::rename(snapshot(1), snapshot(index)).unwrap();
        assert_eq!(crate::directory::inventory::check(&RealDisk, home.path()).is_ok(), is_accepted);
    }
}
