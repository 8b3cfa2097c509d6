//! Preparing segments ahead of use and removing those that are no longer needed: work that may be slow, and that a
//! background thread can do while the log is being written.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::segment::{HEADER_BYTES, Salt, SegmentHeader, UNFINISHED, segment_path};
use crate::disk::{Disk, DiskFile, OpenMode};
use crate::error::{WalError, cannot};
use crate::identity::Identity;
use crate::options::WalOptions;

/// The maximum number of obsolete segments that one background job removes.
///
/// The number is limited because the same job also prepares the next segment, for which writes may be waiting.
const REMOVED_AT_ONCE: usize = 8;

/// An open segment.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) id: u64,
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) salt: Salt,
    /// The file's length.
    pub(crate) bytes: u64,
    /// The offset of the next batch.
    pub(crate) end: u64,
}

impl Segment {
    pub(crate) const fn room(&self) -> u64 {
        self.bytes - self.end
    }

    pub(crate) fn open(
        disk: &dyn Disk,
        path: &Path,
        header: &SegmentHeader,
        end: u64,
    ) -> Result<Self, WalError> {
        let file = disk.open(path, OpenMode::Write).map_err(cannot("open", path))?;
        let id = header.id;
        let bytes = header.bytes;
        Ok(Self { id, path: path.to_owned(), file, salt: Salt::of(header), bytes, end })
    }
}

/// A background job of the log, which can [`run`](Self::run) on its own thread: it removes unneeded segments and
/// prepares the next one.
#[derive(Debug)]
pub struct Preparation {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    pub(crate) identity: Identity,
    pub(crate) options: WalOptions,
    /// The id of the log segment to prepare; `None` if no new segment is needed.
    pub(crate) id: Option<u64>,
    /// Segments that are no longer needed, oldest first.
    pub(crate) retired: VecDeque<u64>,
    /// How many of the `retired` segments are not removed, so that their files can be reused later.
    pub(crate) keep_retired: usize,
}

/// The result of a [`Preparation`]; pass it to [`crate::Wal::prepared`].
#[derive(Debug)]
pub struct Prepared {
    /// How many of the retired segments were removed, counted from the oldest.
    pub(crate) gone: usize,
    pub(crate) segment: Result<Option<Segment>, WalError>,
}

impl Prepared {
    /// Why no segment could be prepared, if that failed.
    pub fn failure(&self) -> Option<&WalError> {
        self.segment.as_ref().err()
    }
}

impl Preparation {
    /// Prepares the next log segment, and disposes of obsolete segments.
    ///
    /// Segments are removed oldest first, and each removal is made durable before the next. Otherwise, a crash could
    /// leave a gap in the log that would look like damage.
    pub fn run(mut self) -> Prepared {
        let retired = self.retired.len();
        let segment = self.make_ready();
        Prepared { gone: retired - self.retired.len(), segment }
    }

    fn make_ready(&mut self) -> Result<Option<Segment>, WalError> {
        let mut made = None;
        if let Some(id) = self.id {
            made = self.recycle(id)?;
        }
        for _ in 0..self.retired.len().saturating_sub(self.keep_retired).min(REMOVED_AT_ONCE) {
            self.drop_oldest()?;
        }
        match self.id {
            Some(id) if made.is_none() => self.create(id).map(Some),
            _ => Ok(made),
        }
    }

    /// Deletes the oldest segment file that the log no longer needs, and syncs the directory.
    fn drop_oldest(&mut self) -> Result<(), WalError> {
        let Some(&oldest) = self.retired.front() else { return Ok(()) };
        let path = segment_path(&self.dir, oldest);
        match self.disk.remove(&path) {
            // An earlier job has removed or renamed the file, and has then lacked a descriptor to sync the directory.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            removed => removed.map_err(cannot("remove", &path))?,
        }
        self.sync_dir()?;
        self.retired.pop_front();
        Ok(())
    }

    /// Reuses the file of the oldest obsolete segment as segment `id`, which needs no additional disk space.
    ///
    /// Returns `None` if there is no such file, or if it has the wrong length.
    ///
    /// The file's old contents are not erased. They cannot be mistaken for new records, because checksums are salted
    /// with the segment's id.
    fn recycle(&mut self, id: u64) -> Result<Option<Segment>, WalError> {
        let Some(&oldest) = self.retired.front() else { return Ok(None) };
        let old = segment_path(&self.dir, oldest);
        let unfinished = self.unfinished(id);
        let file = match self.disk.open(&old, OpenMode::Write) {
            Err(error) if error.kind() == ErrorKind::NotFound => return self.drop_oldest().map(|()| None),
            opened => opened.map_err(cannot("open", &old))?,
        };
        if file.len().map_err(cannot("read", &old))? != self.options.segment_bytes {
            self.drop_oldest()?;
            return Ok(None);
        }
        self.disk.rename(&old, &unfinished).map_err(cannot("rename", &old))?;
        // This must be durable first: the file must never be seen under its old name with a new header.
        self.sync_dir()?;
        self.retired.pop_front();
        self.finish(id, file, true).map(Some)
    }

    /// Creates segment `id` filled with zeros, so that later writes change no file system metadata and syncing a batch
    /// is one write to the device.
    pub(crate) fn create(&self, id: u64) -> Result<Segment, WalError> {
        let path = self.unfinished(id);
        let made = self.fill(&path).and_then(|file| self.finish(id, file, false));
        if made.is_err() {
            // A partial file would only keep the disk full. If it cannot be removed now, opening the log removes it.
            let _ = self.disk.remove(&path);
        }
        made
    }

    fn fill(&self, path: &Path) -> Result<Arc<dyn DiskFile>, WalError> {
        let file = self.disk.open(path, OpenMode::Create).map_err(cannot("create", path))?;
        let step = self.disk.fill_bytes();
        let zeros = vec![0; step.min(self.options.segment_bytes) as usize];
        for at in (0..self.options.segment_bytes).step_by(step as usize) {
            let count = (self.options.segment_bytes - at).min(step) as usize;
            file.write_at(at, &zeros[..count]).map_err(cannot("fill", path))?;
        }
        Ok(file)
    }

    /// Writes the header, makes the file durable, and renames it to its final name.
    fn finish(&self, id: u64, file: Arc<dyn DiskFile>, recycled: bool) -> Result<Segment, WalError> {
        let identity = self.identity.clone();
        let salt = self.options.salt;
        let header = SegmentHeader { identity, id, salt, bytes: self.options.segment_bytes, recycled };
        let unfinished = self.unfinished(id);
        let path = segment_path(&self.dir, id);
        file.write_at(0, &header.encode()).map_err(cannot("write", &unfinished))?;
        file.sync_data().map_err(cannot("sync", &unfinished))?;
        self.disk.rename(&unfinished, &path).map_err(cannot("rename", &unfinished))?;
        self.sync_dir()?;
        Ok(Segment { id, path, file, salt: Salt::of(&header), bytes: header.bytes, end: HEADER_BYTES })
    }

    fn unfinished(&self, id: u64) -> PathBuf {
        self.dir.join(format!("{id:016x}{UNFINISHED}"))
    }

    fn sync_dir(&self) -> Result<(), WalError> {
        self.disk.sync_dir(&self.dir).map_err(cannot("sync", &self.dir))
    }
}
