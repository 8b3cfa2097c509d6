//! Data directories: creation, ownership, locks, incarnations.

use consensusctl_core::{CommitHistory, CommitPoint, Epoch, EpochStart, Index, RequestId};

use super::*;

const HOME: &str = "/state/node-3";

/// Returns a fixed id for a new data directory if `create` is true, and `None` otherwise.
fn id(create: bool) -> Option<DataId> {
    create.then_some(DataId::new(70, 1))
}

fn open_dir(disk: &FaultyDisk, create: bool) -> Result<DataDir, WalError> {
    DataDir::open(as_disk(disk), Path::new(HOME), identity(), options(), id(create), WallTime::default())
}

#[test]
fn a_new_directory_is_created_and_the_incarnation_grows_with_each_start() {
    let disk = FaultyDisk::new();
    for run in 1..4 {
        let dir = open_dir(&disk, run == 1).unwrap();
        assert_eq!((dir.incarnation(), dir.data_id()), (70 + run, DataId::new(70, 1)));
        let (mut wal, opened) = dir.open_wal().and_then(read).unwrap();
        assert_eq!(opened.next_lsn, Lsn(run));
        append(&mut wal, 10);
        assert!(dir.open_snapshots().unwrap().newest().is_none());
    }
}

#[test]
fn incarnations_are_not_used_again_after_a_rollback() {
    let disk = FaultyDisk::new();
    let run = |disk: &FaultyDisk, now| {
        let dir =
            DataDir::open(as_disk(disk), Path::new(HOME), identity(), options(), id(true), WallTime(now));
        dir.unwrap().incarnation()
    };
    assert_eq!(run(&disk, 1000), 1000);
    let copy = disk.crash(&Crash::Keep);
    assert_eq!((run(&disk, 1000), run(&disk, 2000)), (1001, 2000));
    assert_eq!(run(&copy, 2500), 2500);
}

#[test]
fn if_creation_crashes_before_any_operation_the_next_open_completes_it() {
    for stop in 0.. {
        let disk = FaultyDisk::new();
        disk.power_off_after(stop);
        let opened = open_dir(&disk, true).map(|dir| dir.incarnation());
        let crashes = (0..20).map(Crash::Random).chain((0..32).map(Crash::Subset));
        for crash in crashes.chain([Crash::Lose, Crash::Keep, Crash::Cut(900)]) {
            let left = disk.crash(&crash);
            // Callers create only where there is no data.
            let create = !holds_data(&left, Path::new(HOME));
            let dir = open_dir(&left, create).unwrap_or_else(|error| panic!("{stop}, {crash:?}: {error}"));
            if let Ok(incarnation) = opened {
                assert_eq!(dir.incarnation(), incarnation + 1, "{crash:?}");
            }
            append(&mut dir.open_wal().unwrap().0, 10);
        }
        if opened.is_ok() {
            return;
        }
    }
}

#[test]
fn a_directory_in_use_is_refused_until_it_is_released() {
    let disk = FaultyDisk::new();
    let dir = open_dir(&disk, true).unwrap();
    assert_eq!(open_dir(&disk, true).unwrap_err(), WalError::InUse { dir: HOME.into() });
    assert!(in_use(&disk, Path::new(HOME)).unwrap());
    drop(dir);
    assert!(!in_use(&disk, Path::new(HOME)).unwrap());
    open_dir(&disk, false).unwrap();
}

#[test]
fn the_lock_of_a_real_disk_excludes_other_users_in_this_process() {
    let home = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let open = |create| {
        let now = WallTime::default();
        DataDir::open(Arc::clone(&disk), home.path(), identity(), options(), id(create), now)
    };
    let dir = open(true).unwrap();
    assert!(matches!(open(false), Err(WalError::InUse { .. })));
    let (mut wal, _) = dir.open_wal().unwrap();
    for _ in 0..20 {
        append(&mut wal, 300);
    }
    drop((wal, dir));
    let dir = open(false).unwrap();
    assert_eq!((dir.incarnation(), dir.open_wal().and_then(read).unwrap().1.records.len()), (72, 20));
}

#[test]
fn a_node_that_existed_before_does_not_start_with_an_empty_directory() {
    let missing = WalError::Missing { dir: HOME.into() };
    let disk = FaultyDisk::new();
    assert_eq!(open_dir(&disk, false).unwrap_err(), missing);
    assert_eq!(disk.counters().operations, 0);
    disk.create_dir(Path::new("/state")).unwrap();
    disk.create_dir(Path::new(HOME)).unwrap();
    assert_eq!(open_dir(&disk, false).unwrap_err(), missing);
}

#[test]
fn a_directory_of_another_cluster_node_protocol_or_format_is_refused() {
    let disk = FaultyDisk::new();
    drop(open_dir(&disk, true).unwrap());
    let others = [
        ("cluster", Identity { cluster_id: 9, ..identity() }),
        ("node", Identity { node: NodeId(4), ..identity() }),
        ("protocol", Identity { protocol: "pbft".to_owned(), ..identity() }),
    ];
    for (differs, other) in others {
        let now = WallTime::default();
        let error =
            DataDir::open(as_disk(&disk), Path::new(HOME), other, options(), id(true), now).unwrap_err();
        assert!(matches!(error, WalError::OtherOwner { what, .. } if what == differs), "{error}");
    }
    let path = Path::new(HOME).join("identity");
    let newer = FORMAT + 1;
    let older = FORMAT - 1;
    let known = FORMAT;
    let expected = [
        (newer, WalError::NewerFormat { path: path.clone(), found: newer, known }),
        (older, WalError::OlderFormat { path: path.clone(), found: older, known }),
    ];
    for (found, error) in expected {
        let lines = [("format", found.to_string())];
        crate::directory::small_file::replace_checksummed(&disk, &path, &identity(), &lines).unwrap();
        assert_eq!(open_dir(&disk, true).unwrap_err(), error);
    }
    let message = open_dir(&disk, true).unwrap_err().to_string();
    assert!(message.contains("older consensusctl") && message.contains("cluster recover"), "{message}");
}

#[test]
fn the_error_names_a_damaged_identity_or_boot_count() {
    for name in ["identity", "boots"] {
        let disk = FaultyDisk::new();
        drop(open_dir(&disk, true).unwrap());
        disk.rot(&Path::new(HOME).join(name), 3, 1);
        let error = open_dir(&disk, true).unwrap_err();
        assert!(matches!(&error, WalError::Damaged { path, .. } if path.ends_with(name)), "{error}");
    }
}

#[test]
fn a_missing_boot_count_is_not_restarted_from_zero() {
    let disk = FaultyDisk::new();
    drop(open_dir(&disk, true).unwrap());
    disk.remove(&Path::new(HOME).join("boots")).unwrap();
    assert!(open_dir(&disk, true).unwrap_err().to_string().contains("boots is missing"));
}

#[test]
fn a_directory_with_unknown_files_is_not_taken_over() {
    let disk = FaultyDisk::new();
    disk.create_dir(Path::new("/state")).unwrap();
    disk.create_dir(Path::new(HOME)).unwrap();
    disk.open(&Path::new(HOME).join("thesis.tex"), OpenMode::Create).unwrap();
    let foreign = WalError::NotADataDirectory { dir: HOME.into(), entry: "thesis.tex".to_owned() };
    assert_eq!(open_dir(&disk, true).unwrap_err(), foreign);
    assert_eq!(list_data_dir(&disk, Path::new(HOME)).unwrap_err(), foreign);
    assert_eq!(clean(&disk, Path::new(HOME)).unwrap_err(), foreign);
}

#[test]
fn a_log_without_its_identity_file_is_not_taken_for_a_new_directory() {
    let disk = FaultyDisk::new();
    append(&mut open_dir(&disk, true).unwrap().open_wal().unwrap().0, 10);
    disk.remove(&Path::new(HOME).join("identity")).unwrap();
    let error = open_dir(&disk, true).unwrap_err();
    assert!(error.to_string().contains("a log with records"), "{error}");
}

#[test]
fn cleaning_removes_everything_but_not_while_a_node_runs() {
    let disk = FaultyDisk::new();
    let dir = open_dir(&disk, true).unwrap();
    append(&mut dir.open_wal().unwrap().0, 10);
    let listed = list_data_dir(&disk, Path::new(HOME)).unwrap();
    assert_eq!(listed.identity, Some(identity()));
    assert_eq!((listed.files.len(), listed.bytes), (4, disk.used()));
    assert_eq!(clean(&disk, Path::new(HOME)).unwrap_err(), WalError::InUse { dir: HOME.into() });
    drop(dir);
    assert_eq!(clean(&disk, Path::new(HOME)).unwrap(), listed);
    assert!(!disk.exists(Path::new(HOME)).unwrap());
    assert_eq!(open_dir(&disk, true).unwrap().incarnation(), 71);
}

#[test]
fn an_interrupted_cleaning_can_be_repeated() {
    for stop in 0.. {
        let disk = FaultyDisk::new();
        let (mut wal, _) = open_dir(&disk, true).unwrap().open_wal().unwrap();
        (0..9).for_each(|_| drop(append(&mut wal, 500)));
        disk.power_off_after(stop);
        let cleaned = clean(&disk, Path::new(HOME));
        for seed in 0..20 {
            let left = disk.crash(&Crash::Random(seed));
            // A directory opened in between is complete, refused, or new, but never has only some of its records.
            if let Ok(dir) = open_dir(&left.crash(&Crash::Keep), true) {
                let opened = dir.open_wal().and_then(read).unwrap().1;
                assert!([0, 9].contains(&opened.records.len()), "{}", opened.records.len());
            }
            if left.exists(Path::new(HOME)).unwrap() {
                clean(&left, Path::new(HOME)).unwrap();
            }
            assert_eq!(left.used(), 0);
        }
        if cleaned.is_ok() {
            return;
        }
    }
}

#[test]
fn an_older_copy_of_a_directory_is_noticed_and_gets_a_new_id() {
    let disk = FaultyDisk::new();
    let opened = |disk: &FaultyDisk| {
        let dir = open_dir(disk, true).unwrap();
        let (mut wal, opened) = dir.open_wal().and_then(read).unwrap();
        append(&mut wal, 10);
        (dir, opened.next_lsn)
    };
    let (dir, last_lsn) = opened(&disk);
    let marker = RollbackMarker { data_id: dir.data_id(), incarnation: dir.incarnation(), last_lsn };
    drop(dir);
    let before_restart = disk.crash(&Crash::Keep);
    let (dir, last_lsn) = opened(&disk);
    assert!(!IncarnationStart::new(&dir, last_lsn).lacks(&marker), "this is the newest one");
    let newer = RollbackMarker { data_id: dir.data_id(), incarnation: dir.incarnation(), last_lsn };
    drop(dir);
    let (mut dir, last_lsn) = opened(&before_restart);
    assert!(IncarnationStart::new(&dir, last_lsn).lacks(&newer), "the copy does not know of the last start");
    let new_id = DataId::new(90, 1);
    dir.renew(new_id).unwrap();
    assert_eq!((dir.data_id(), dir.incarnation()), (new_id, 91));
    drop(dir);
    let dir = open_dir(&before_restart, false).unwrap();
    assert_eq!((dir.data_id(), dir.incarnation()), (new_id, 92));
    let new = open_dir(&FaultyDisk::new(), true).unwrap();
    assert!(IncarnationStart::new(&new, Lsn(0)).is_first(), "an operator has started over");
    let of_old_directory = RollbackMarker { last_lsn: Lsn(99), ..newer };
    assert!(!IncarnationStart::new(&dir, Lsn(1)).lacks(&of_old_directory), "the node has a new directory");

    let path = Path::new("/marker");
    assert_eq!(OwnMarker::read(&disk, path, &identity()), Ok(None));
    let two = [(NodeId(2), "b:2380".to_owned()), (NodeId(10), "[::1]:2380".to_owned())];
    for witnesses in [None, Some([].into()), Some(two.into())] {
        let own = OwnMarker { reached: newer, witnesses };
        own.write(&disk, path, &identity()).unwrap();
        assert_eq!(OwnMarker::read(&disk, path, &identity()), Ok(Some(own)));
    }

    let signed = |signature| SignedMarker { marker: newer, signature };
    let of =
        [(NodeId(2), signed(None)), (NodeId(3), signed(Some(consensusctl_core::Signature([7; 64]))))].into();
    let first = EpochStart { epoch: Epoch(1), index: Index(1), previous: Epoch(0), request: None };
    let request = Some(RequestId { origin: NodeId(5), incarnation: 6, counter: 7 });
    let second = EpochStart { epoch: Epoch(2), index: Index(3), previous: Epoch(1), request };
    let latest = Some(CommitPoint { epoch: Epoch(2), index: Index(4) });
    let committed = CommitHistory { latest, epoch_starts: [first, second].into() };
    let peers = PeerMarkers {
        founders: [NodeId(1), NodeId(2)].into(),
        reached: Some(newer),
        of,
        runs: crate::Lineage(vec![(3, Lsn(0)), (9, Lsn(4))]),
        old_copy: Some(new_id),
        floor: Some(4),
        committed,
        set_aside: true,
        answered: Some((3, Index(6))),
        lost: Some(Index(5)),
    };
    peers.write(&disk, Path::new(HOME), &identity()).unwrap();
    assert_eq!(PeerMarkers::read(&disk, Path::new(HOME)), Ok(peers));
}

#[test]
fn a_renewed_directory_has_higher_incarnations_whatever_the_clock_says() {
    let disk = FaultyDisk::new();
    drop(open_dir(&disk, true).unwrap());
    let mut dir = open_dir(&disk, false).unwrap();
    dir.renew(DataId::new(3, 0)).unwrap();
    assert!(dir.data_id() > DataId::new(70, 1) && dir.incarnation() > 71, "{dir:?}");
}

#[test]
fn a_log_that_is_set_aside_stays_on_disk() {
    let disk = FaultyDisk::new();
    let dir = open_dir(&disk, true).unwrap();
    append(&mut dir.open_wal().unwrap().0, 10);
    let kept = Path::new(HOME).join(format!("wal/0000000000000001.wal.{}.old", dir.data_id()));
    let content = |path: &Path| crate::disk::read_file(&disk, path).unwrap();
    let before = content(&Path::new(HOME).join("wal/0000000000000001.wal"));
    // The second time stands for a repetition after a crash.
    for _ in 0..2 {
        dir.set_aside().unwrap();
        assert_eq!(dir.open_wal().and_then(read).unwrap().1.next_lsn, Lsn(1));
        assert!(content(&kept) == before);
    }
    drop(dir);
    clean(&disk, Path::new(HOME)).unwrap();
}

#[test]
fn a_directory_holds_data_if_it_has_any_file_of_a_node_but_the_lock() {
    for (name, expected) in [
        ("lock", false),
        ("notes", false),
        ("wal/notes", false),
        ("boots", true),
        ("wal/0000000000000001.wal", true),
        ("snapshots/0000000000000001.snap", true),
    ] {
        let disk = FaultyDisk::new();
        let path = Path::new(HOME).join(name);
        crate::directory::create_with_parents(&disk, path.parent().unwrap()).unwrap();
        disk.open(&path, OpenMode::Create).unwrap();
        assert_eq!(holds_data(&disk, Path::new(HOME)), expected, "{name}");
    }
}

fn marker(incarnation: u64, last_lsn: u64) -> RollbackMarker {
    RollbackMarker { data_id: DataId::new(70, 1), incarnation, last_lsn: Lsn(last_lsn) }
}

#[test]
fn a_start_lacks_any_later_incarnation_or_record() {
    let disk = FaultyDisk::new();
    drop(open_dir(&disk, true).unwrap());
    let run = IncarnationStart::new(&open_dir(&disk, false).unwrap(), Lsn(5));
    assert!(!run.is_first());
    for (incarnation, lsn, lacks) in [(70, 4, false), (71, 5, false), (72, 5, true), (71, 6, true)] {
        assert_eq!(run.lacks(&marker(incarnation, lsn)), lacks, "{incarnation}, {lsn}");
    }
    assert_eq!([run.marker(Lsn(0)), run.marker(Lsn(9))], [marker(72, 5), marker(72, 9)]);
}

#[test]
fn a_lineage_includes_what_the_next_start_has_found_and_forgets_its_oldest_starts() {
    let mut lineage = Lineage::default();
    for start in 1..=1025 {
        lineage.begin(&IncarnationStart { incarnation: 10 * start, found: marker(0, start) });
    }
    assert_eq!([10, 20, 25].map(|incarnation| lineage.has(incarnation)), [false, true, false]);
    for (incarnation, lsn, included) in
        [(10, 2, true), (20, 3, true), (20, 4, false), (25, 1, false), (10_250, 1, false)]
    {
        assert_eq!(lineage.includes(&marker(incarnation, lsn)), included, "{incarnation}, {lsn}");
    }
}

#[test]
fn the_marker_of_another_node_is_refused_with_the_name_of_that_node() {
    let disk = FaultyDisk::new();
    let path = Path::new("/marker");
    OwnMarker::from(marker(1, 1)).write(&disk, path, &identity()).unwrap();
    let error = OwnMarker::read(&disk, path, &Identity { node: NodeId(4), ..identity() }).unwrap_err();
    assert!(error.to_string().contains("node 3 of the raft cluster 00000000000000c1"), "{error}");
}

#[test]
fn only_the_marked_key_is_spent() {
    use consensusctl_core::{Scheme, SecretKey};

    let disk = FaultyDisk::new();
    let dir = open_dir(&disk, true).unwrap();
    let keys = [1, 2].map(|seed| SecretKey::from_seed(Scheme::Tag, [seed; 32]).public());
    mark_spent(&disk, dir.path(), dir.owner(), &keys[0]).unwrap();
    assert_eq!(keys.map(|key| is_spent(&disk, Path::new(HOME), &key).unwrap()), [true, false]);
}

#[test]
fn a_replaced_file_is_durable_and_a_failed_replacement_leaves_nothing() {
    let disk = FaultyDisk::new();
    let path = Path::new("/file");
    replace_file(&disk, path, b"old").unwrap();
    disk.fail_next_sync();
    replace_file(&disk, path, b"new").unwrap_err();
    assert_eq!(disk.list(Path::new("/")).unwrap(), ["file"]);
    assert_eq!(disk::read_file(&disk.crash(&Crash::Lose), path).unwrap(), b"old");
}

#[test]
fn a_temporary_name_loses_only_its_suffix_and_its_random_part() {
    for (name, expected) in [
        ("a.toml", "a.toml"),
        ("a.toml.0123456789abcdef.tmp", "a.toml"),
        ("a.abc.tmp", "a.abc"),
        ("a.sixteen-letters-.tmp", "a.sixteen-letters-"),
    ] {
        assert_eq!(final_name(name), expected);
    }
}

#[test]
fn cleaning_spares_the_entries_of_the_system() {
    let home = tempfile::tempdir().unwrap();
    let entries = [".snapshot", "lost+found"].map(|name| home.path().join(name));
    for entry in &entries {
        RealDisk.create_dir(entry).unwrap();
    }
    clean(&RealDisk, home.path()).unwrap();
    assert!(entries.iter().all(|entry| entry.exists()));
}

#[test]
fn the_space_on_disk_includes_subdirectories() {
    let home = tempfile::tempdir().unwrap();
    RealDisk.create_dir(&home.path().join("wal")).unwrap();
    // Random bytes, because the file system may compress.
    let content: Vec<u8> = (0..64 << 10).map(|_| rand::random()).collect();
    disk::write_file(&RealDisk, &home.path().join("wal/file"), &content).unwrap();
    assert!((64 << 10..256 << 10).contains(&bytes_on_disk(home.path())));
}
