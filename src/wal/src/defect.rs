//! [`Defect`]: how a file is damaged, and what helps against that damage.

use std::path::PathBuf;

use consensusctl_core::{DecodeError, Index, Lsn};

/// The way in which a file in a data directory is damaged. The `Display` messages refer to the file as "it".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each variant describes the variant and its fields")]
pub enum Defect {
    // Small files, such as `identity`.
    #[error("its content does not match its checksum")]
    Checksum,
    #[error("it names no owner")]
    NoOwner,
    #[error("it has no valid `{key}`")]
    InvalidValue { key: String },

    // Segments of the log.
    #[error("it is not a log segment")]
    NotASegment,
    #[error("the file ends within the segment's header")]
    SegmentHeaderTruncated,
    #[error("the segment's header does not match its checksum")]
    SegmentHeaderChecksum,
    #[error("the segment has {found} bytes and should have {expected}")]
    SegmentLength { found: u64, expected: u64 },
    #[error("its header is that of segment {id:016x}")]
    SegmentMisnamed { id: u64 },
    #[error("the file is missing, although {successor} exists")]
    SegmentMissing { successor: PathBuf },

    // Snapshots.
    #[error("it is not a snapshot")]
    NotASnapshot,
    #[error("the file is too short")]
    SnapshotTruncated,
    #[error("its header does not match its checksum")]
    SnapshotHeaderChecksum,
    #[error("{0}")]
    SnapshotHeaderMalformed(DecodeError),
    #[error("its footer is missing or damaged")]
    SnapshotFooter,
    #[error("its table of pieces does not match its checksum")]
    SnapshotTableChecksum,
    #[error("piece {number} at offset {offset} does not match its checksum")]
    SnapshotPieceChecksum { number: u32, offset: u64 },
    #[error("piece {number} passes its checksum, but does not match the digests of the state")]
    SnapshotPieceDigest { number: u32 },
    #[error("its index is {index}, which does not match its name")]
    SnapshotMisnamed { index: Index },

    // A data directory as a whole.
    #[error(
        "it has lost records that were durable, or is an older copy, so acknowledged writes may be missing"
    )]
    RecordsLost,
    #[error("the restore of a backup to it was interrupted")]
    PartlyRestored,
    #[error("a node refuses its content: {0}")]
    Refused(String),

    // Files that have changed under a running node.
    #[error("another file has replaced it")]
    Replaced,
    #[error("it was overwritten")]
    Overwritten,
    #[error("it has {found} bytes and should have {expected}")]
    Resized { found: u64, expected: u64 },
    #[error("the batch at offset {offset} can no longer be read")]
    BatchUnreadable { offset: u64 },
    #[error("the batch with record {lsn}, at offset {offset}, can no longer be read")]
    RecordUnreadable { lsn: Lsn, offset: u64 },
}

impl Defect {
    /// What to do about a file in the data directory that has this defect.
    pub(crate) fn remedy(&self) -> &'static str {
        match self {
            Self::Checksum | Self::NoOwner | Self::InvalidValue { .. } => {
                "Bring the node back with `member recover`. If the others have no quorum, use `cluster recover`"
            }
            Self::NotASegment
            | Self::SegmentHeaderTruncated
            | Self::SegmentHeaderChecksum
            | Self::SegmentLength { .. }
            | Self::RecordsLost
            | Self::Refused(_) => {
                "Let the node fetch the log from the others with `member recover`. If the others have no quorum, use \
                 `cluster recover` or `backup restore`"
            }
            Self::SegmentMisnamed { .. } | Self::SnapshotMisnamed { .. } => {
                "If the file was renamed, give the file its old name. Otherwise, use `member recover`"
            }
            Self::SegmentMissing { .. } => {
                "If the segment was moved, put the segment back. Otherwise, use `member recover`"
            }
            Self::NotASnapshot
            | Self::SnapshotTruncated
            | Self::SnapshotHeaderChecksum
            | Self::SnapshotHeaderMalformed(_)
            | Self::SnapshotFooter
            | Self::SnapshotTableChecksum
            | Self::SnapshotPieceChecksum { .. }
            | Self::SnapshotPieceDigest { .. } => {
                "Let the node fetch a snapshot from the others with `member recover`. If no other node has the data, \
                 use `backup restore`"
            }
            Self::PartlyRestored => "Repeat the restore",
            Self::Replaced | Self::Overwritten | Self::Resized { .. } => {
                "Stop the program that writes to the data directory, and run `doctor` before you stop the node"
            }
            Self::BatchUnreadable { .. } | Self::RecordUnreadable { .. } => {
                "Check the disk, and run `doctor` before you stop the node"
            }
        }
    }
}
