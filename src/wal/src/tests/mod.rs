//! Tests of the whole layer on the faulty disk, and the model that they share.

mod crashes;
mod damage;
mod data_dirs;
mod disks;
mod guarding;
mod inspecting;
mod reading;
mod repairing;
mod snapshots;
mod writing;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::{DataId, Lsn, NodeId, WallTime};

use super::*;

const DIR: &str = "/wal";

fn identity() -> Identity {
    Identity { cluster_id: 0xC1, node: NodeId(3), protocol: "raft".to_owned() }
}

/// Options with small segments, so that a few records fill one.
fn options() -> WalOptions {
    WalOptions { salt: 77, reserve: 300, ..WalOptions::with_segment_bytes(2048) }
}

/// A record whose content depends on its number and on the run in which it was written.
fn record(lsn: u64, bytes: usize, run: u64) -> (Lsn, Bytes) {
    let content = (0..bytes as u64).map(|at| (lsn * 31 + at * 7 + run * 101) as u8);
    (Lsn(lsn), content.collect())
}

/// A disk with an empty log.
fn disk_with_log() -> FaultyDisk {
    let disk = FaultyDisk::new();
    disk.create_dir(Path::new(DIR)).unwrap();
    disk.sync_dir(Path::new("/")).unwrap();
    Wal::create(&as_disk(&disk), Path::new(DIR), &identity(), options()).unwrap();
    disk
}

fn as_disk(disk: &FaultyDisk) -> Arc<dyn Disk> {
    Arc::new(disk.clone())
}

/// A log that was opened, with its records.
#[derive(Debug)]
struct Contents {
    records: Vec<(Lsn, Bytes)>,
    next_lsn: Lsn,
    torn: Option<TornTail>,
}

fn read((wal, Opened { records, next_lsn, torn }): (Wal, Opened)) -> Result<(Wal, Contents), WalError> {
    let records = wal.reader().read(vec![records]).collect::<Result<_, _>>()?;
    Ok((wal, Contents { records, next_lsn, torn }))
}

fn open(disk: &FaultyDisk) -> Result<(Wal, Contents), WalError> {
    Wal::open(as_disk(disk), Path::new(DIR), identity(), options()).and_then(read)
}

fn segment(id: u64) -> PathBuf {
    Path::new(DIR).join(format!("{id:016x}.wal"))
}

/// Writes and syncs one batch with one record.
fn append(wal: &mut Wal, bytes: usize) -> (Lsn, Bytes) {
    let record = record(wal.next_lsn().0, bytes, 0);
    wal.write(std::slice::from_ref(&record)).unwrap();
    wal.sync().unwrap();
    record
}

/// A log, and what is expected of it: the records written, the last durable one, and the first still needed.
struct Model {
    disk: FaultyDisk,
    wal: Wal,
    /// How many times the log was reopened.
    run: u64,
    written: Vec<(Lsn, Bytes)>,
    durable: Lsn,
    retained_from: Lsn,
}

impl Model {
    fn new() -> Self {
        let disk = disk_with_log();
        let (wal, _) = open(&disk).unwrap();
        Self { disk, wal, run: 0, written: Vec::new(), durable: Lsn::ZERO, retained_from: Lsn(1) }
    }

    /// Writes and syncs one batch with records of these lengths.
    fn batch(&mut self, lengths: &[usize]) -> Result<(), WalError> {
        let from = self.wal.next_lsn().0;
        let records: Vec<_> =
            (from..).zip(lengths).map(|(lsn, bytes)| record(lsn, *bytes, self.run)).collect();
        self.written.extend(records.iter().cloned());
        self.wal.write(&records)?;
        self.durable = self.wal.sync()?;
        Ok(())
    }

    fn retain_from(&mut self, lsn: Lsn) {
        self.retained_from = self.retained_from.max(lsn.min(self.durable));
        self.wal.retain_from(self.retained_from);
    }

    fn prepare(&mut self) -> Result<(), WalError> {
        match self.wal.preparation() {
            Some(preparation) => self.wal.prepared(preparation.run()),
            None => Ok(()),
        }
    }

    /// Simulates a crash of the disk, reopens the log, and checks the data that survived. The test then continues with
    /// the reopened log.
    fn crash(&mut self, crash: &Crash) {
        self.reopen(self.disk.crash(crash)).unwrap_or_else(|error| panic!("after {crash:?}: {error}"));
    }

    fn reopen(&mut self, disk: FaultyDisk) -> Result<(), WalError> {
        let (wal, opened) = open(&disk)?;
        self.check(&opened);
        self.written.truncate(opened.next_lsn.0 as usize - 1);
        self.disk = disk;
        self.wal = wal;
        self.run += 1;
        self.durable = self.wal.durable();
        Ok(())
    }

    /// Checks that everything durable is there, that nothing is there that was not written, and that there are no gaps.
    fn check(&self, opened: &Contents) {
        let numbers: Vec<u64> = opened.records.iter().map(|(lsn, _)| lsn.0).collect();
        let first = numbers.first().copied().unwrap_or(opened.next_lsn.0);
        assert_eq!(numbers, (first..opened.next_lsn.0).collect::<Vec<_>>(), "no gaps");
        assert!(
            first <= self.retained_from.0,
            "the first record is {first}, but {} is still needed",
            self.retained_from
        );
        assert!(
            opened.next_lsn > self.durable,
            "the next record is {}, but {} was durable",
            opened.next_lsn,
            self.durable
        );
        for (lsn, content) in &opened.records {
            assert_eq!(*content, self.written[lsn.0 as usize - 1].1, "record {lsn}");
        }
    }
}
