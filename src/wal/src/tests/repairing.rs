//! What can be learned and saved from the directory of a stopped node.

use super::inspecting::data_dir;
use super::*;

fn path(name: &str) -> PathBuf {
    Path::new("/d").join(name)
}

fn readable(disk: &FaultyDisk) -> Result<Readable, WalError> {
    read_as_far_as_possible(disk, Path::new("/d"))
}

#[test]
fn a_damaged_log_is_cut_before_the_damage_and_gets_a_new_id() {
    let disk = data_dir();
    let dir = Path::new("/d");
    crate::directory::write_boots(&disk, dir, &identity(), 5, DataId::new(70, 1)).unwrap();
    disk.rot(&path("wal/0000000000000001.wal"), 1100, 1);
    let found = readable(&disk).unwrap();
    let damage = found.damage.unwrap();
    assert_eq!((found.records.len(), damage.first_lost, damage.readable.len()), (1, Lsn(2), 7));
    let segments = disk.list(&path("wal")).unwrap();

    cut_off(&disk, dir, &damage.cut.unwrap(), DataId::new(3, 2), Path::new("/kept")).unwrap();
    let disk = disk.crash(&Crash::Lose);
    assert_eq!(disk.list(Path::new("/kept")).unwrap(), segments);
    let repaired = readable(&disk).unwrap();
    assert!(repaired.damage.is_none());
    let reached = RollbackMarker { data_id: DataId::new(76, 2), incarnation: 77, last_lsn: Lsn(1) };
    assert_eq!((repaired.records, repaired.reached), (found.records, Some(reached)));
}

#[test]
fn a_running_node_is_read_unless_its_log_looks_damaged() {
    let disk = data_dir();
    let _lock = disk.lock(&path("lock")).unwrap();
    let found = readable(&disk).unwrap();
    assert_eq!((found.records.len(), found.reached), (9, None));
    disk.rot(&path("wal/0000000000000001.wal"), 600, 1);
    assert!(matches!(readable(&disk), Err(WalError::InUse { .. })));
}

#[test]
fn without_its_identity_file_a_directory_can_be_read_but_not_opened() {
    let disk = data_dir();
    disk.remove(&path("identity")).unwrap();
    let found = readable(&disk).unwrap();
    assert_eq!((found.identity, found.records.len(), found.reached), (identity(), 9, None));
    let opened = DataDir::open(as_disk(&disk), Path::new("/d"), identity(), options(), None, WallTime(0));
    assert_eq!(opened.unwrap_err(), WalError::FileMissing { path: path("identity") });
}

#[test]
fn only_a_majority_of_the_files_overrules_the_identity_file() {
    let disk = data_dir();
    let other = Identity { cluster_id: 9, ..identity() };
    let files = file_owners(&disk, Path::new("/d"));
    assert!(files.contains_key(&path("snapshots/0000000000000004.snap")));
    let lines = [("format", FORMAT.to_string())];
    crate::directory::small_file::replace_checksummed(&disk, &path("identity"), &other, &lines).unwrap();
    // In the end, only `boots` and `identity` are left.
    for file in files.keys().skip(2) {
        assert_eq!(directory_owner(&disk, Path::new("/d")), Ok(Some(identity())));
        disk.remove(file).unwrap();
    }
    assert_eq!(directory_owner(&disk, Path::new("/d")), Ok(Some(other)));
}

#[test]
fn a_report_in_json_names_the_directory_its_owner_and_the_remedy() {
    let disk = data_dir();
    disk.rot(&path("boots"), 4, 1);
    let report = serde_json::to_value(verify(&disk, Path::new("/d")).unwrap()).unwrap();
    assert_eq!(report["dir"], "/d");
    assert_eq!(report["identity"]["cluster_id"], "00000000000000c1");
    assert_eq!(report["segments"], disk.list(&path("wal")).unwrap().len());
    assert!(report["problems"][0].as_str().unwrap().contains("`member recover`"));
}

#[test]
fn a_restored_directory_names_its_backup() {
    let disk = FaultyDisk::new();
    let state = consensusctl_core::Digest([7; 32]);
    restore_into(&disk, Path::new("/d"), &identity(), state, || Ok(())).unwrap();
    assert_eq!(restored_from(&disk, Path::new("/d")), Ok(Some(state.to_string())));
}
