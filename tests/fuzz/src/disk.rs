//! Files: logs, snapshots, backups and the configuration.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use consensusctl_cluster::config::{ClusterConfig, Draft, with_cluster_id};
use consensusctl_core::machine::{Restore as _, RestoreError};
use consensusctl_core::{
    Configuration, DataId, Digest, Epoch, FaultModel, Index, Lsn, NodeId, SnapshotMeta, State,
    StateMachine as _, WallTime,
};
use consensusctl_engine::{Backup, BackupOrigin, write_backup};
use consensusctl_kv::{RangeRequest, Store};
use consensusctl_server::etcd_snapshot::{RestoredCluster, SnapshotFile};
use consensusctl_wal::{
    Crash, DataDir, Disk as _, FaultyDisk, Identity, InspectOptions, OpenMode, Wal, WalOptions, inspect,
    read_as_far_as_possible, verify,
};

use crate::{join, split, store};

const DIR: &str = "/node";
const SEGMENT_BYTES: u64 = 4096;

fn data_dir(disk: &FaultyDisk) -> DataDir {
    let owner = Identity { cluster_id: 1, node: NodeId(1), protocol: "raft".to_owned() };
    let options = WalOptions::with_segment_bytes(SEGMENT_BYTES);
    let id = Some(DataId::BOOTSTRAP);
    DataDir::open(Arc::new(disk.clone()), DIR.as_ref(), owner, options, id, WallTime(0)).unwrap()
}

/// The paths and contents of the files in a folder of the data directory.
fn files(disk: &FaultyDisk, folder: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let folder = Path::new(DIR).join(folder);
    let read = |path: PathBuf| {
        let file = disk.open(&path, OpenMode::Read).unwrap();
        let mut content = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut content).unwrap();
        (path, content)
    };
    let mut names = disk.list(&folder).unwrap();
    names.sort();
    names.into_iter().map(|name| read(folder.join(name))).collect()
}

fn write(disk: &FaultyDisk, path: &str, content: &[u8]) {
    let path = Path::new(DIR).join(path);
    let _ = disk.create_dir(path.parent().unwrap());
    disk.open(&path, OpenMode::Create).unwrap().write_at(0, content).unwrap();
}

/// Repairs the checksums of a segment's header and batches (`docs/internals/wal-format.md`). `skipped` has a bit for
/// each checksum, and the bits repeat. If a bit is set, its checksum stays as it is.
fn seal(segment: &mut [u8], mut skipped: u8) {
    let mut set = |field: &mut [u8], covered: &[&[u8]]| {
        if skipped & 1 == 0 {
            field.copy_from_slice(&crc_fast::crc32_iscsi(&covered.concat()).to_le_bytes());
        }
        skipped = skipped.rotate_right(1);
    };
    let (header, mut batches) = segment.split_at_mut(512);
    let old = header.to_vec();
    set(&mut header[12..16], &[&old[..12], &[0; 4], &old[16..]]);
    let id_and_salt = &old[32..48];
    while batches.len() >= 40 && batches.starts_with(b"BTCH") {
        let (covered, field) = batches.split_at_mut(32);
        set(&mut field[..4], &[id_and_salt, &covered[8..]]);
        let length =
            (40 + u32::from_le_bytes(covered[24..28].try_into().unwrap()) as usize).next_multiple_of(8);
        let Some((batch, rest)) = batches.split_at_mut_checked(length) else { return };
        let (start, covered) = batch.split_at_mut(8);
        set(&mut start[4..], &[id_and_salt, covered]);
        batches = rest;
    }
}

/// Fuzzes the log. The first byte of the input is for [`seal`]. Then each part is a segment, without the zeros at its
/// end. A log that is refused stays as it is. A log that is accepted can be continued, and has the same records after a
/// restart.
pub(crate) fn log(input: &[u8]) -> bool {
    let disk = FaultyDisk::new();
    drop(data_dir(&disk));
    let [skipped, segments @ ..] = input else { return false };
    for (id, segment) in (1..=8).zip(split(segments)) {
        let mut segment = segment.to_vec();
        segment.resize(segment.len().max(SEGMENT_BYTES as usize), 0);
        seal(&mut segment, *skipped);
        write(&disk, &format!("wal/{id:016x}.wal"), &segment);
    }
    let before = files(&disk, "wal");
    let inspection = InspectOptions { from: Lsn::ZERO, render: Some(&|record| record.len().to_string()) };
    let _ = inspect(&disk, DIR.as_ref(), &inspection, &mut drop);
    let _ = (verify(&disk, DIR.as_ref()), read_as_far_as_possible(&disk, DIR.as_ref()));
    let Ok((mut wal, found)) = data_dir(&disk).open_wal() else {
        assert!(files(&disk, "wal") == before, "a log that is refused was changed");
        return false;
    };
    let read = |wal: &Wal, range| wal.reader().read(vec![range]).map(Result::unwrap).collect::<Vec<_>>();
    let mut records = read(&wal, found.records);
    let next = (found.next_lsn, Bytes::from_static(b"next"));
    if wal.write(std::slice::from_ref(&next)).is_ok() {
        wal.sync().unwrap();
        records.push(next);
    }
    let (wal, found) = data_dir(&disk.crash(&Crash::Keep)).open_wal().unwrap();
    assert_eq!(read(&wal, found.records), records);
    true
}

pub(crate) fn log_seeds() -> Vec<Vec<u8>> {
    let seed = |batches: u64| {
        let disk = FaultyDisk::new();
        let (mut wal, _) = data_dir(&disk).open_wal().unwrap();
        for batch in 0..batches {
            wal.preparation().into_iter().for_each(|preparation| wal.prepared(preparation.run()).unwrap());
            let record = |lsn| (Lsn(lsn), vec![lsn as u8; 100 * batch as usize].into());
            wal.write(&[record(2 * batch + 1), record(2 * batch + 2)]).unwrap();
            wal.sync().unwrap();
        }
        let trim = |(_, mut content): (PathBuf, Vec<u8>)| {
            let written = content.clone();
            seal(&mut content, 0);
            assert!(content == written, "the format of checksums has changed");
            content.truncate(content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
            content
        };
        [vec![0], join(&files(&disk, "wal").into_iter().map(trim).collect::<Vec<_>>())].concat()
    };
    [0, 1, 3, 7].map(seed).into()
}

/// Fuzzes snapshots. The first part of the input is the file of a snapshot, and all others are pieces from a peer,
/// which chooses their digest, too.
pub(crate) fn snapshot(input: &[u8]) -> bool {
    let disk = FaultyDisk::new();
    let parts = split(input);
    let dir = data_dir(&disk);
    write(&disk, "snapshots/0000000000000001.snap", parts[0]);
    let _ = verify(&disk, DIR.as_ref());
    let reader = dir.open_snapshots().and_then(|snapshots| snapshots.reader()).ok().flatten();
    let is_read =
        reader.is_some_and(|reader| (0..reader.meta().pieces).all(|number| reader.piece(number).is_ok()));
    let restore = |index, digest| {
        let mut restore = Store::restore(store::empty(), index, digest);
        (0..)
            .zip(&parts[1..])
            .try_for_each(|(number, piece)| restore.add(number, Bytes::copy_from_slice(piece)))?;
        restore.finish().map(|state| use_state(state, digest))
    };
    match restore(Index::ZERO, Digest::default()) {
        Err(RestoreError::WrongManifest { found, found_index, .. }) => restore(found_index, found).is_ok(),
        _ => is_read,
    }
}

/// Checks that a state that was accepted has the digest under which it came, and can be read.
fn use_state(mut state: State<Store>, digest: Digest) {
    assert_eq!(state.snapshot().digest(), digest);
    for revision in [0, state.compacted()] {
        let _ = state.range(&RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            revision,
            ..Default::default()
        });
    }
}

fn states() -> impl Iterator<Item = State<Store>> {
    store::command_seeds().into_iter().take(6).map(|commands| store::execute(&commands).0)
}

pub(crate) fn snapshot_seeds() -> Vec<Vec<u8>> {
    let disk = FaultyDisk::new();
    let configuration = Configuration::without_addresses([NodeId(1)]);
    let meta = SnapshotMeta {
        index: Index(1),
        epoch: Epoch(1),
        configuration,
        digest: Digest::default(),
        pieces: 2,
    };
    let mut writer = data_dir(&disk).open_snapshots().unwrap().begin(meta).unwrap();
    (0..2).for_each(|number| writer.put(number, b"piece").unwrap());
    writer.finish().unwrap();
    let of_peer = |mut state: State<Store>| {
        join(
            &[Vec::new()]
                .into_iter()
                .chain(store::pieces(&*state.snapshot()).map(Vec::from))
                .collect::<Vec<_>>(),
        )
    };
    states().map(of_peer).chain([files(&disk, "snapshots").remove(0).1]).collect()
}

pub(crate) fn backup(input: &[u8]) -> bool {
    let fault_model =
        |name: &str| Some(if name == "pbft" { FaultModel::Byzantine } else { FaultModel::Crash });
    Backup::read(input, Store::new(), fault_model)
        .map(|backup| use_state(backup.state, backup.digest))
        .is_ok()
}

pub(crate) fn backup_seeds() -> Vec<Vec<u8>> {
    let seed = |mut state: State<Store>| {
        let origin = BackupOrigin { cluster_id: 1, protocol: "raft".to_owned(), ..BackupOrigin::default() };
        let mut file = Vec::new();
        write_backup(&origin, &*state.snapshot(), &mut file).unwrap();
        file
    };
    states().map(seed).collect()
}

/// The page size of the seeds for [`etcd_snapshot`].
const PAGE_BYTES: usize = 4096;

/// Fuzzes the readers of etcd's files. Each part of the input is a page without the zeros at its end, which keeps inputs
/// small. The file has no checksum, which would hide every change.
pub(crate) fn etcd_snapshot(input: &[u8]) -> bool {
    let _ = RestoredCluster::read(input);
    let mut file = Vec::new();
    for page in crate::split(input).into_iter().take(64) {
        file.extend_from_slice(page);
        file.resize(file.len().next_multiple_of(PAGE_BYTES), 0);
    }
    consensusctl_server::etcd_snapshot::read(std::io::Cursor::new(file), "raft")
        .map(|backup| use_state(backup.state, backup.digest))
        .is_ok()
}

pub(crate) fn etcd_snapshot_seeds() -> Vec<Vec<u8>> {
    let seed = |state: State<Store>| {
        let origin = BackupOrigin { cluster_id: 1, protocol: "raft".to_owned(), ..BackupOrigin::default() };
        let mut file = Vec::new();
        SnapshotFile::new(&state, &origin).write(&mut file).unwrap();
        let trim =
            |page: &[u8; PAGE_BYTES]| page[..=page.iter().rposition(|byte| *byte != 0).unwrap_or(0)].to_vec();
        join(&file.as_chunks().0.iter().map(trim).collect::<Vec<_>>())
    };
    states().map(seed).collect()
}

/// Fuzzes the configuration. A configuration that is accepted stays the same when it is written out, and can be given
/// another id.
pub(crate) fn configuration(input: &[u8]) -> bool {
    consensusctl_protocols::register();
    let text = String::from_utf8_lossy(input);
    let path = Path::new("/cluster.toml");
    let Ok(draft) = Draft::parse(&text, path, None).map_err(|error| error.to_string()) else { return false };
    let written = draft.into_new().to_toml();
    assert_eq!(Draft::parse(&written, path, None).unwrap().into_new().to_toml(), written);
    let renamed = with_cluster_id(&text, path, 7, 1).unwrap();
    assert_eq!(Draft::parse(&renamed, path, None).unwrap().named_id(), Some(7));
    true
}

pub(crate) fn configuration_seeds() -> Vec<Vec<u8>> {
    let defaults =
        [consensusctl_protocols::raft(), consensusctl_protocols::pbft()].map(ClusterConfig::defaults);
    let example = include_str!("../cluster.toml").to_owned();
    defaults.iter().map(ClusterConfig::to_toml).chain([example]).map(String::into_bytes).collect()
}
