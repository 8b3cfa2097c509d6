//! The disks with injected faults behave as documented.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use super::*;

fn file(disk: &dyn Disk, path: &str) -> Arc<dyn DiskFile> {
    disk.open(Path::new(path), OpenMode::Create).unwrap()
}

fn content(disk: &FaultyDisk, path: &str) -> Vec<u8> {
    disk::read_file(disk, Path::new(path)).unwrap()
}

#[test]
fn a_name_is_durable_after_its_directory_is_synced_and_content_after_its_file_is_synced() {
    let disk = FaultyDisk::new();
    let file = file(&disk, "/a");
    file.write_at(0, b"one").unwrap();
    file.sync_data().unwrap();
    assert!(!disk.crash(&Crash::Lose).exists(Path::new("/a")).unwrap());
    disk.sync_dir(Path::new("/")).unwrap();
    file.write_at(1, b"XYZ").unwrap();
    assert_eq!(content(&disk.crash(&Crash::Lose), "/a"), b"one");
    assert_eq!(content(&disk.crash(&Crash::Cut(2)), "/a"), b"oXY");
    assert_eq!(content(&disk.crash(&Crash::Keep), "/a"), b"oXYZ");
    assert_eq!(content(&disk, "/a"), b"oXYZ");
}

#[test]
fn any_subset_of_unsynced_writes_can_survive() {
    let disk = FaultyDisk::new();
    let file = file(&disk, "/a");
    disk.sync_dir(Path::new("/")).unwrap();
    file.write_at(0, b"....").unwrap();
    file.sync_data().unwrap();
    (0..3).for_each(|at| file.write_at(at, b"x").unwrap());
    assert_eq!(content(&disk.crash(&Crash::Subset(0b101)), "/a"), b"x.x.");
    assert_eq!(content(&disk.crash(&Crash::Subset(0b010)), "/a"), b".x..");
}

#[test]
fn a_random_crash_is_reproducible_from_its_seed_and_tears_within_sectors() {
    let disk = FaultyDisk::new();
    let file = file(&disk, "/a");
    disk.sync_dir(Path::new("/")).unwrap();
    file.write_at(0, &[1; 2048]).unwrap();
    file.sync_data().unwrap();
    file.write_at(0, &[2; 2048]).unwrap();
    let left = |seed| content(&disk.crash(&Crash::Random(seed)), "/a");
    assert_eq!((0..50).map(left).collect::<Vec<_>>(), (0..50).map(left).collect::<Vec<_>>());
    let mixed = |sector: &[u8]| sector.iter().any(|byte| *byte != sector[0]);
    let torn = (0..50).flat_map(|seed| left(seed).chunks(512).map(mixed).collect::<Vec<_>>());
    assert!(torn.filter(|torn| *torn).count() > 5);
}

#[test]
fn a_lost_rename_leaves_the_old_name_and_a_durable_one_the_new() {
    let disk = FaultyDisk::new();
    file(&disk, "/a").sync_data().unwrap();
    disk.sync_dir(Path::new("/")).unwrap();
    disk.rename(Path::new("/a"), Path::new("/b")).unwrap();
    assert_eq!(disk.crash(&Crash::Lose).list(Path::new("/")).unwrap(), ["a"]);
    assert_eq!(disk.crash(&Crash::Keep).list(Path::new("/")).unwrap(), ["b"]);
}

#[test]
fn a_full_disk_refuses_only_growth() {
    let disk = FaultyDisk::new();
    disk.set_capacity(Some(10));
    let file = file(&disk, "/a");
    file.write_at(0, &[0; 10]).unwrap();
    assert_eq!(file.write_at(5, &[0; 6]).unwrap_err().kind(), std::io::ErrorKind::StorageFull);
    file.write_at(5, &[1; 5]).unwrap();
}

#[test]
fn switched_faults_fail_and_fill_any_disk() {
    let under = FaultyDisk::new();
    let faults = DiskFaults::default();
    let disk = faults.wrap(as_disk(&under));
    let file = file(&*disk, "/a");
    file.write_at(0, &[0; 10]).unwrap();
    faults.set(DiskFault::Full);
    file.write_at(2, &[1; 8]).unwrap();
    assert_eq!(file.write_at(2, &[1; 9]).unwrap_err().kind(), std::io::ErrorKind::StorageFull);
    faults.set(DiskFault::Fail);
    assert!(
        file.write_at(0, &[1]).is_err()
            && file.sync_data().is_err()
            && disk.sync_dir(Path::new("/")).is_err()
    );
    faults.set(DiskFault::Ok);
    file.sync_data().unwrap();
}

#[test]
fn a_stalled_or_slow_sync_wakes_when_the_fault_changes() {
    for fault in [DiskFault::Stall, DiskFault::Slow(Duration::from_hours(1))] {
        let under = FaultyDisk::new();
        let faults = DiskFaults::default();
        let file = file(&*faults.wrap(as_disk(&under)), "/a");
        faults.set(fault);
        let (done, finished) = mpsc::channel();
        let sync = thread::spawn(move || done.send(file.sync_data().is_ok()));
        assert!(finished.recv_timeout(Duration::from_millis(50)).is_err(), "{fault:?} delays the sync");
        assert_eq!(under.counters().syncs, 0);
        faults.set(DiskFault::Ok);
        assert!(finished.recv().unwrap());
        sync.join().unwrap().unwrap();
    }
}

#[test]
fn only_the_owner_can_access_a_data_directory_even_one_that_was_open_to_all() {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    fn modes(dir: &Path) -> Vec<u32> {
        let mut modes = vec![fs::metadata(dir).unwrap().permissions().mode() & 0o777];
        for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                modes.extend(modes_of_files(&path));
            }
            modes.push(fs::metadata(&path).unwrap().permissions().mode() & 0o777);
        }
        modes
    }

    fn modes_of_files(dir: &Path) -> Vec<u32> {
        let files = fs::read_dir(dir).unwrap();
        files.map(|file| file.unwrap().metadata().unwrap().permissions().mode() & 0o777).collect()
    }

    fn open_up(dir: &Path) {
        fs::set_permissions(dir, Permissions::from_mode(0o755)).unwrap();
        for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                open_up(&path);
            } else {
                fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
            }
        }
    }

    let temp = tempfile::tempdir().unwrap();
    let home = temp.path().join("node-1");
    for _ in 0..2 {
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let dir = DataDir::open(
            disk,
            &home,
            identity(),
            WalOptions::default(),
            Some(DataId::BOOTSTRAP),
            WallTime(0),
        )
        .unwrap();
        dir.open_wal().unwrap();
        let modes = modes(&home);
        assert!(modes.len() > 5 && modes.iter().all(|mode| [0o600, 0o700].contains(mode)), "{modes:?}");
        drop(dir);
        open_up(&home);
    }
}

/// Runs `test` in an empty directory of the real disk, and of each wrapper around the real disk.
fn on_real_disks(test: impl Fn(&dyn Disk, &Path)) {
    let switched = DiskFaults::default().wrap(Arc::new(RealDisk));
    let guarded = GuardedDisk::new(PathBuf::new(), identity());
    for disk in [&RealDisk, &*switched, &guarded] {
        test(disk, tempfile::tempdir().unwrap().path());
    }
}

#[test]
fn every_real_disk_reads_writes_and_resizes_files() {
    on_real_disks(|disk, home| {
        let path = home.join("file");
        assert!(disk.open(&path, OpenMode::Write).is_err());
        let file = disk.open(&path, OpenMode::Create).unwrap();
        assert!(file.is_empty().unwrap());
        file.write_at(1, b"abcdef").unwrap();
        file.set_len(5).unwrap();
        assert_eq!((file.len().unwrap(), file.is_empty().unwrap()), (5, false));
        let mut buf = [0; 5];
        assert_eq!(file.read_at(2, &mut buf).unwrap(), 3);
        assert_eq!(&buf, b"bcd\0\0");
        assert!(disk.open(&path, OpenMode::Read).unwrap().write_at(0, b"x").is_err());
        assert!(disk.open(home, OpenMode::Read).unwrap().read_at(0, &mut buf).is_err());
    });
}

#[test]
fn every_real_disk_manages_names_links_and_permissions() {
    use std::os::unix::fs::{PermissionsExt, symlink};

    on_real_disks(|disk, home| {
        let path = |name| home.join(name);
        disk.create_dir(&path("dir")).unwrap();
        disk.open(&path("old"), OpenMode::Create).unwrap();
        disk.rename(&path("old"), &path("new")).unwrap();
        symlink("new", path("link")).unwrap();
        assert_eq!(disk.list(home).unwrap(), ["dir", "link", "new"]);
        assert_eq!(
            ["old", "new", "link"].map(|name| disk.is_link(&path(name)).unwrap()),
            [false, false, true]
        );
        assert!(disk.is_link(&path("new/below")).is_err());

        std::fs::set_permissions(path("new"), PermissionsExt::from_mode(0o664)).unwrap();
        disk.make_private(&path("new")).unwrap();
        assert_eq!(path("new").metadata().unwrap().permissions().mode() & 0o777, 0o600);

        disk.remove(&path("link")).unwrap();
        disk.remove_dir(&path("dir")).unwrap();
        assert_eq!(
            ["dir", "link", "new"].map(|name| disk.exists(&path(name)).unwrap()),
            [false, false, true]
        );
        assert!(disk.sync_dir(&path("dir")).is_err());
    });
}

#[test]
fn a_disk_that_is_switched_to_full_lets_files_shrink_but_not_grow() {
    let faults = DiskFaults::default();
    let file = file(&*faults.wrap(as_disk(&FaultyDisk::new())), "/a");
    file.set_len(10).unwrap();
    faults.set(DiskFault::Full);
    assert_eq!([11, 10, 9].map(|bytes| file.set_len(bytes).is_ok()), [false, true, true]);
}
