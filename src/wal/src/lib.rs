//! The write-ahead log, the snapshots that bound it, and the data directory that holds both.
//!
//! This layer sees a record as numbered bytes ([`Lsn`](consensusctl_core::Lsn)); only the protocol knows what they
//! mean. It is synchronous and owns no thread or clock: the real node's log thread and the simulator drive the same
//! code, through a [`Disk`] that separates writing from syncing.
//!
//! ```
//! # use std::sync::Arc;
//! use consensusctl_core::{DataId, Lsn, NodeId, WallTime};
//! use consensusctl_wal::{Crash, DataDir, FaultyDisk, Identity, WalOptions};
//!
//! let open = |disk: FaultyDisk, create| {
//!     let owner = Identity { cluster_id: 1, node: NodeId(1), protocol: "raft".to_owned() };
//!     let options = WalOptions::with_segment_bytes(4096);
//!     DataDir::open(Arc::new(disk), "/node".as_ref(), owner, options, create, WallTime(0))
//! };
//! let disk = FaultyDisk::new(); // In memory. A real node uses `RealDisk`.
//! let dir = open(disk.clone(), Some(DataId::BOOTSTRAP))?;
//! let (mut wal, _) = dir.open_wal()?;
//! wal.write(&[(Lsn(1), "durable".into())])?;
//! wal.sync()?;
//! wal.write(&[(Lsn(2), "not synced".into())])?;
//!
//! let (wal, found) = open(disk.crash(&Crash::Lose), None)?.open_wal()?;
//! let records: Vec<_> = wal.reader().read(vec![found.records]).collect::<Result<_, _>>()?;
//! assert_eq!(records, [(Lsn(1), "durable".into())]);
//! # Ok::<(), consensusctl_wal::WalError>(())
//! ```
//!
//! # The idea
//!
//! The log is a sequence of **segments**: files of fixed length. A segment is filled with zeros and synced before use,
//! or recycled from an old one, so syncing a batch changes only that batch's bytes on the device. The unit of writing
//! is the **batch**: all waiting records, written with one write and made durable with one `fdatasync`. A batch is
//! written only after the previous one is durable. All of recovery rests on that:
//!
//! - An unreadable batch with nothing readable after it is the one write that a crash interrupted. No promise depended
//!   on it. It is cut off, and the node logs that.
//! - An unreadable batch with a later batch after it was durable once. That is bit rot: the node does not start, and
//!   the error names file, offset and batch. Cutting the log there would forget promises, and a quorum of nodes that
//!   forget the same ones overwrites what the cluster acknowledged (PAR and CTRL, FAST'18, made the distinction known).
//!
//! The file formats, byte by byte, and what a crash leaves behind are described at the end, from
//! `docs/internals/wal-format.md`.
//!
//! # Invariants
//!
//! [`Wal`] and [`DataDir`] list their own invariants, and [`Disk`]'s module lists what it expects of a disk. For the
//! whole layer:
//!
//! 1. Everything that [`Wal::sync`] reported as durable, and every record that [`Wal::open`] found, survives any
//!    crash.
//! 2. No record comes back that was not written, and none is missing between two that come back.
//! 3. A file of another cluster, node, protocol or newer format is never read as this node's own, and never changed.
//! 4. Damaged data is never changed, so that it can be examined.
//!
//! # What is left out
//!
//! - Damage in the very last durable batch cannot be distinguished from a torn write, so that batch is cut off. This is
//!   outside the fault model; telling the two apart would take a second sync for each batch.
//! - Encryption and compression.
//!
#![doc = include_str!("../FORMAT.md")]

mod defect;
mod directory;
mod disk;
mod error;
#[cfg(unix)]
mod guard;
mod identity;
mod log;
mod options;
mod snapshot;
mod tools;

pub use defect::Defect;
pub use directory::peer_markers::{PeerMarkers, SignedMarker};
pub use directory::results_file::ResultsFile;
pub use directory::revocations::{read_revocations, write_revocations};
pub use directory::rollback_marker::{IncarnationStart, Lineage, OwnMarker, RollbackMarker};
pub use directory::small_file::final_name;
pub use directory::spent_key::{is_spent, mark_spent};
pub use directory::{DataDir, EMBEDDED_DATA, RESULTS, RUNS, holds_data, read_identity};
pub use disk::{
    Crash, Disk, DiskCounters, DiskFault, DiskFaults, DiskFile, DiskLock, DurableFile, FaultyDisk, OpenMode,
};
pub use error::WalError;
#[cfg(unix)]
pub use guard::{GuardedDisk, Scrubber};
pub use identity::Identity;
pub use log::prepare::{Preparation, Prepared};
pub use log::reader::LogReader;
pub use log::recovery::{Opened, TornTail};
pub use log::segment::{FORMAT, Format};
pub use log::{LogCounters, Probe, Wal};
pub use options::WalOptions;
pub use snapshot::{SnapshotReader, SnapshotWriter, Snapshots};
pub use tools::clean::{DataDirContents, DataDirFile, clean, in_use, list_data_dir};
pub use tools::inspect::{
    BatchReport, BatchState, InspectOptions, InspectedEntry, RecordReport, Render, SegmentReport, inspect,
};
pub use tools::owners::{directory_owner, file_owners, older_owner, small_file_owner};
pub use tools::repair::{Cut, Damage, Readable, cut_off, read_as_far_as_possible, read_in_format};
pub use tools::restoring::{is_partly_restored, restore_into, restored_from};
pub use tools::verify::{DirectoryReport, SnapshotReport, verify, verify_files};
#[cfg(unix)]
pub use {directory::bytes_on_disk, directory::small_file::replace_file, disk::RealDisk};

#[cfg(test)]
mod tests;
