//! [`verify_contents`]: tells whether a node would accept the content of files that pass their checksums.

use bytes::Bytes;
use consensusctl_core::machine::RestoreError;
use consensusctl_core::{DisasterRecovery, Keys, Lsn, Remains, StateMachine, TrustedCluster};
use consensusctl_wal::{Defect, DirectoryReport, Disk, SnapshotReader, WalError};

use crate::recovery::{OpenError, decode, restore};

/// Loads the newest snapshot in `report` and replays its `records`, with the code that a starting node uses. Executes no
/// command, and changes no file. `empty` is the state machine before its first command.
pub fn verify_contents<P: DisasterRecovery, M: StateMachine>(
    disk: &dyn Disk,
    report: &DirectoryReport,
    records: Vec<(Lsn, Bytes)>,
    empty: M,
) -> Result<(), WalError> {
    let Some(owner) = &report.identity else { return Ok(()) };
    let dir = &report.dir;
    let mut snapshot = None;
    if let Some(newest) = report.snapshots.last() {
        let reader = SnapshotReader::open(disk, &newest.file, owner)?;
        let path = newest.file.clone();
        restore(&reader, empty, P::FAULT_MODEL, dir).map_err(|error| match error {
            OpenError::Wal(error) => error,
            OpenError::Snapshot { source: RestoreError::OtherFormat { .. }, .. } => {
                WalError::OtherState { path }
            }
            other => WalError::Damaged { path, defect: Defect::Refused(other.to_string()) },
        })?;
        snapshot = Some(reader.meta().clone());
    }
    let refused = |error: OpenError| WalError::Damaged {
        path: dir.clone(),
        defect: Defect::Refused(error.to_string()),
    };
    let records = records.into_iter().map(|record| decode::<P>(record, dir)).collect::<Result<_, _>>();
    let remains =
        Remains { id: owner.node, intact: None, key: None, snapshot, records: records.map_err(refused)? };
    // Whether a log contradicts itself or its snapshot does not depend on the other members.
    let alone =
        TrustedCluster { cluster_id: owner.cluster_id, members: vec![owner.node], keys: Keys::default() };
    match P::salvage(&alone, vec![remains]).pop() {
        Some(Err(source)) => Err(refused(OpenError::Recover { path: dir.clone(), source })),
        _ => Ok(()),
    }
}
