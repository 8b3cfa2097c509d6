//! [`Scrubber`]: rereads the files of a running node, a small part at a time.

use std::collections::BTreeMap;
use std::fs;
use std::iter;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use consensusctl_core::Time;

use super::disk::{FileKind, GuardedDisk};
use crate::defect::Defect;
use crate::directory::small_file::ChecksummedFile;
use crate::disk::{RealDisk, read_file};
use crate::error::WalError;
use crate::log::reader::LogReader;
use crate::log::scan::SegmentScan;
use crate::log::segment::SegmentHeader;
use crate::snapshot::SnapshotReader;

/// How long the scrubber waits before it rereads an unchanged file. Only a fault below the file system can damage such
/// a file.
const REREAD_INTERVAL: Duration = Duration::from_mins(10);

/// The remaining checks of a file. Each check reads one part of the file, and yields the part's size in bytes.
type Parts = Box<dyn Iterator<Item = Result<u64, WalError>> + Send>;

/// When the file system has last seen a change of a file, in seconds and nanoseconds.
type ChangeTime = Option<(i64, i64)>;

/// The last time that the scrubber began to read a file.
#[derive(Clone, Copy)]
struct Visit {
    at: Time,
    changed: ChangeTime,
}

/// Rereads a running node's files in the background, to detect corruption early.
///
/// It works in rounds. A round covers the files that have changed, and one file that has not been read for a long time.
pub struct Scrubber {
    disk: GuardedDisk,
    log: LogReader,
    visits: BTreeMap<PathBuf, Visit>,
    /// The files that the scrubber has yet to check in its current pass. The next file is last.
    round: Vec<PathBuf>,
    current: Option<(PathBuf, Parts)>,
}

impl Scrubber {
    /// Creates a scrubber that treats all files as checked at `now`, because the node has just read them during
    /// recovery.
    pub fn new(disk: GuardedDisk, log: LogReader, now: Time) -> Self {
        let mut visits = BTreeMap::new();
        for path in disk.paths() {
            let changed = change_time(&path);
            visits.insert(path, Visit { at: now, changed });
        }
        Self { disk, log, visits, round: Vec::new(), current: None }
    }

    /// Continues to verify files, until the current round of files is done or `budget` bytes have been read. The last
    /// read may exceed the budget.
    pub fn step(&mut self, now: Time, mut budget: u64) -> Result<(), WalError> {
        if self.current.is_none() && self.round.is_empty() {
            self.begin_round(now);
        }
        while budget > 0
            && let Some((path, mut parts)) = self.current.take().or_else(|| self.next_file(now))
        {
            let checked = parts.next();
            // The node has removed or recycled the file in the meantime.
            if !self.disk.has(&path) {
                continue;
            }
            if let Some(bytes) = checked.transpose()? {
                budget = budget.saturating_sub(bytes);
                self.current = Some((path, parts));
            }
        }
        Ok(())
    }

    fn begin_round(&mut self, now: Time) {
        self.visits.retain(|path, _| self.disk.has(path));
        let oldest = self.visits.iter().min_by_key(|(_, visit)| visit.at);
        if let Some((path, _)) = oldest.filter(|(_, visit)| now.since(visit.at) >= REREAD_INTERVAL) {
            #[cfg(target_os = "linux")]
            evict_from_cache(path);
            self.round.push(path.clone());
        }
        let has_changed =
            |path: &PathBuf| self.visits.get(path).is_none_or(|visit| visit.changed != change_time(path));
        self.round.extend(self.disk.paths().into_iter().filter(has_changed));
    }

    fn next_file(&mut self, now: Time) -> Option<(PathBuf, Parts)> {
        let path = self.round.pop()?;
        self.visits.insert(path.clone(), Visit { at: now, changed: change_time(&path) });
        let parts = self.parts_of(&path).unwrap_or_else(|error| Box::new(iter::once(Err(error))));
        Some((path, parts))
    }

    fn parts_of(&self, path: &Path) -> Result<Parts, WalError> {
        match FileKind::of(path) {
            Some(FileKind::Segment(id)) => self.parts_of_segment(path, id),
            Some(FileKind::Snapshot) => {
                let snapshot = SnapshotReader::open(&RealDisk, path, self.disk.owner())?;
                let numbers = 0..snapshot.meta().pieces;
                Ok(Box::new(numbers.map(move |number| Ok(snapshot.piece(number)?.len() as u64))))
            }
            Some(FileKind::Small) | None => {
                ChecksummedFile::check(&RealDisk, path, self.disk.owner())?;
                Ok(Box::new(iter::empty()))
            }
        }
    }

    fn parts_of_segment(&self, path: &Path, id: u64) -> Result<Parts, WalError> {
        let damaged = |defect| Err(WalError::Damaged { path: path.to_owned(), defect });
        let header = SegmentHeader::read(&RealDisk, path)?;
        self.disk.owner().check(path, &header.identity)?;
        if header.id != id {
            return damaged(Defect::SegmentMisnamed { id: header.id });
        }
        let spans = self.log.reread(id);
        if spans.len() > 0 {
            return Ok(Box::new(spans));
        }
        // The log needs no record of this segment, but a gap in it would keep the node from starting.
        let scan = SegmentScan::of(path, &read_file(&RealDisk, path)?)?;
        let is_being_written = self.log.reread(id).len() > 0;
        match scan.gaps.first() {
            Some(gap) if !is_being_written => damaged(Defect::BatchUnreadable { offset: gap.offset }),
            _ => Ok(Box::new(iter::once(Ok(header.bytes)))),
        }
    }
}

fn change_time(path: &Path) -> ChangeTime {
    fs::metadata(path).ok().map(|metadata| (metadata.ctime(), metadata.ctime_nsec()))
}

/// Asks the kernel to drop a file from the page cache, so that the next read comes from the device.
///
/// Errors are ignored. The scrubber then checks the cached content instead.
#[cfg(target_os = "linux")]
fn evict_from_cache(path: &Path) {
    use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
    if let Ok(file) = fs::File::open(path) {
        let _ = posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    }
}
